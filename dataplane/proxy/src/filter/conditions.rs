//! Tests the `when` conditions of HeaderRules, Reroute and TryFiles.

use routing::config::header_rules::{self as config, Input};
use routing::route::rewrite::{CapturePattern, Captures, SearchCache};

use super::template::{Syntax, render};
use crate::error::ProxyError;
use crate::views::ClientRequest;

/// Conditions that must all hold.
#[derive(Debug)]
pub(super) struct Conditions(Vec<Condition>);

#[derive(Debug)]
struct Condition {
    input: Input,
    test: Test,
    is_negated: bool,
}

#[derive(Debug)]
enum Test {
    Equals(String),
    Pattern(CapturePattern),
}

/// The result of conditions that hold: the groups of the last one that was tested, if it has any.
pub(super) struct Matched(Option<Captures>);

impl Matched {
    /// The text of a group. `input` is the text that the last condition has tested.
    pub(super) fn group<'t>(&self, input: &'t [u8], number: u8) -> &'t [u8] {
        self.0.as_ref().map_or(b"", |captures| &input[captures.range(number)])
    }
}

impl Condition {
    fn compare(&self, text: &[u8], search: &mut SearchCache) -> Option<Matched> {
        match &self.test {
            Test::Equals(own) => own.as_bytes().eq_ignore_ascii_case(text).then_some(Matched(None)),
            Test::Pattern(pattern) => pattern.find(text, search).map(|it| Matched(Some(it))),
        }
    }

    fn decide(&self, found: Option<Matched>) -> Option<Matched> {
        if self.is_negated { found.is_none().then_some(Matched(None)) } else { found }
    }
}

impl Conditions {
    pub(super) fn new(all: &[config::Condition]) -> Result<Self, ProxyError> {
        let compile = |config::Condition { input, test, is_negated }: &config::Condition| {
            let test = match test {
                config::Test::Equals(text) => Test::Equals(text.clone()),
                config::Test::Pattern(pattern) => {
                    Test::Pattern(CapturePattern::new(pattern).map_err(|_| ProxyError::NoFilter)?)
                }
            };
            Ok(Condition { input: input.clone(), test, is_negated: *is_negated })
        };
        all.iter().map(compile).collect::<Result<_, _>>().map(Self)
    }

    pub(super) fn tests_response(&self) -> bool {
        self.0.iter().any(|it| matches!(it.input, Input::ResponseHeader(_)))
    }

    /// Whether the groups come from a header of the response.
    pub(super) fn ends_with_response(&self) -> bool {
        self.0.last().is_some_and(|it| matches!(it.input, Input::ResponseHeader(_)))
    }

    pub(super) fn last_pattern(&self) -> Option<&CapturePattern> {
        if let Test::Pattern(pattern) = &self.0.last()?.test { Some(pattern) } else { None }
    }

    /// Tests the conditions on the request, and leaves the input of the last one in `text`.
    pub(super) fn test_request(
        &self,
        request: &ClientRequest<'_>,
        search: &mut SearchCache,
        text: &mut Vec<u8>,
    ) -> Option<Matched> {
        self.0.iter().try_fold(Matched(None), |earlier, condition| {
            let found = match &condition.input {
                Input::ResponseHeader(_) => return Some(earlier),
                Input::Text(template) => {
                    text.clear();
                    render(template, (request, Syntax::HeaderValue), |_| b"", text);
                    condition.compare(text, search)
                }
                Input::Header(name) => {
                    let lines = request.fields.named(request.bytes, name.as_bytes());
                    let mut lines = lines.map(|value| value.of(request.bytes));
                    let first = lines.next().unwrap_or_default();
                    [first].into_iter().chain(lines).find_map(|line| {
                        line.clone_into(text);
                        condition.compare(text, search)
                    })
                }
            };
            condition.decide(found)
        })
    }

    /// Tests the conditions on the response, and leaves the input of the last one in `text`. `read`
    /// appends the value of a header.
    pub(super) fn test_response(
        &self,
        read: impl Fn(&str, &mut Vec<u8>),
        search: &mut SearchCache,
        text: &mut Vec<u8>,
    ) -> Option<Matched> {
        self.0.iter().try_fold(Matched(None), |earlier, condition| {
            let Input::ResponseHeader(name) = &condition.input else { return Some(earlier) };
            text.clear();
            read(name, text);
            condition.decide(condition.compare(text, search))
        })
    }
}
