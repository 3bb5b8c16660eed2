//! The HeaderRules filter.
//!
//! The request's head is gone when the response arrives. The rules for the response therefore test
//! the request and render their values in advance, and keep the cases that may still apply.

use std::ops::Range;

use routing::config::header_rules::{self as config, HeaderAction};
use routing::config::template::{Part, Template};
use routing::route::rewrite::SearchCache;

use super::conditions::Conditions;
use super::template::{Syntax, render, render_parts};
use super::{RequestContext, ResponseContext, Verdict};
use crate::date::imf_fixdate;
use crate::error::ProxyError;

/// In a rendered value, precedes the number of a group that the response supplies. Templates and
/// their variables have no such control character.
const GROUP_MARK: u8 = 0;
/// A replacement stops at this length of a header, since each match can make it longer.
const MAX_VALUE_BYTES: usize = 64 << 10;
/// The last second that an HTTP date can name.
const MAX_DATE: i64 = 253_402_300_799;

/// Changes headers depending on conditions.
#[derive(Debug)]
pub(crate) struct HeaderRules {
    request: Vec<Rule>,
    response: Vec<Rule>,
}

#[derive(Debug)]
struct Rule {
    name: String,
    action: HeaderAction,
    statuses: Vec<u16>,
    cases: Vec<(Conditions, Template)>,
}

/// The cases that may apply to the response of one request. Its buffers are reused.
#[derive(Debug, Default)]
pub(crate) struct State {
    candidates: Vec<Candidate>,
    values: Vec<u8>,
    /// The lines of a header before and after a replacement, each followed by a line feed.
    lines: [Vec<u8>; 2],
}

/// A case whose conditions on the request hold.
#[derive(Debug)]
struct Candidate {
    /// The [`Rule::id`] of its rule.
    rule: usize,
    case: usize,
    /// The position of its rendered value in [`State::values`].
    value: Range<usize>,
}

impl State {
    /// Resets this state for another request, keeping its buffers.
    pub(super) fn reset(&mut self) {
        self.candidates.clear();
        self.values.clear();
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.candidates.is_empty()
    }
}

impl HeaderRules {
    pub(super) fn new(config: config::HeaderRules) -> Result<Self, ProxyError> {
        let build = |rules: Vec<_>| rules.into_iter().map(Rule::new).collect::<Result<_, _>>();
        Ok(Self { request: build(config.request)?, response: build(config.response)? })
    }

    pub(super) fn on_request(&self, cx: &mut RequestContext<'_>) -> Verdict {
        let ([input, value], search) = (&mut cx.services.scratch, &mut cx.services.search);
        for Rule { name, cases, .. } in &self.request {
            let found = cases.iter().find_map(|(when, template)| {
                Some((when.test_request(&cx.request, search, input)?, template))
            });
            let Some((matched, template)) = found else { continue };
            value.clear();
            render(
                template,
                (&cx.request, Syntax::HeaderValue),
                |n| matched.group(input, n),
                value,
            );
            match value.trim_ascii() {
                [] => cx.state.request.headers.remove(name),
                value => cx.state.request.headers.set(name, value),
            }
        }
        Verdict::Continue
    }

    pub(super) fn prepare(&self, cx: &mut RequestContext<'_>) {
        let (State { candidates, values, .. }, input) =
            (&mut cx.state.header_rules, &mut cx.services.scratch[0]);
        for rule in &self.response {
            for (case, (when, template)) in rule.cases.iter().enumerate() {
                let matched = when.test_request(&cx.request, &mut cx.services.search, input);
                let (Some(matched), start) = (matched, values.len()) else { continue };
                for part in &template.0 {
                    match part {
                        Part::Group(n) if when.ends_with_response() => {
                            values.extend([GROUP_MARK, *n])
                        }
                        _ => render_parts(
                            std::slice::from_ref(part),
                            (&cx.request, Syntax::HeaderValue),
                            |n| matched.group(input, n),
                            values,
                        ),
                    }
                }
                candidates.push(Candidate { rule: rule.id(), case, value: start..values.len() });
                if !when.tests_response() {
                    break;
                }
            }
        }
    }

    /// Applies the rules for the response. `now` is the time in seconds since 1970.
    pub(super) fn edit_response(&self, cx: &mut ResponseContext<'_>, now: u64) {
        let mut state = std::mem::take(&mut cx.state.header_rules);
        let mut search = std::mem::take(&mut cx.services.search);
        let mut input = std::mem::take(&mut cx.services.scratch[0]);
        let State { candidates, values, lines } = &mut state;
        let mut rules = self.response.iter();
        for own in candidates.chunk_by(|a, b| a.rule == b.rule) {
            // Another filter of this type may have candidates, too.
            let Some(at) = rules.clone().position(|rule| rule.id() == own[0].rule) else {
                continue;
            };
            let Some(rule) = rules.nth(at).filter(|it| it.applies_to(cx.status)) else { continue };
            let cases = own.iter().map(|it| (&rule.cases[it.case].0, &values[it.value.clone()]));
            match rule.action {
                HeaderAction::Replace => rule.replace(cases, cx, (&mut search, &mut input), lines),
                _ => rule.set(cases, cx, (&mut search, &mut input), (&mut lines[0], now)),
            }
        }
        (cx.state.header_rules, cx.services.search, cx.services.scratch[0]) =
            (state, search, input);
    }
}

impl Rule {
    fn new(rule: config::HeaderRule) -> Result<Self, ProxyError> {
        let config::HeaderRule { name, action, statuses, cases } = rule;
        let cases = cases.into_iter().map(|it| Ok((Conditions::new(&it.when)?, it.value)));
        Ok(Self { name, action, statuses, cases: cases.collect::<Result<_, ProxyError>>()? })
    }

    /// Identifies the rule among those of a request's filters, which stay in place while it is open.
    fn id(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    fn applies_to(&self, status: u16) -> bool {
        self.statuses.is_empty() || self.statuses.contains(&status)
    }

    fn set<'c>(
        &self,
        mut cases: impl Iterator<Item = (&'c Conditions, &'c [u8])>,
        cx: &mut ResponseContext<'_>,
        (search, input): (&mut SearchCache, &mut Vec<u8>),
        (value, now): (&mut Vec<u8>, u64),
    ) {
        let read = |name: &str, out: &mut Vec<u8>| join_lines(cx, name, b", ", out);
        let found =
            cases.find_map(|(when, text)| Some((when.test_response(read, search, input)?, text)));
        let Some((matched, text)) = found else { return };
        value.clear();
        fill_groups(text, |n| matched.group(input, n), value);
        input.clear();
        if self.action == HeaderAction::Prepend {
            join_lines(cx, &self.name, b"\n", input);
        }
        let edits = &mut cx.state.response;
        match (value.trim_ascii(), self.action) {
            ([], _) => {}
            (value, HeaderAction::Prepend) => {
                edits.set(&self.name, value);
                let others = input.split(|byte| *byte == b'\n').filter(|it| !it.is_empty());
                others.for_each(|line| edits.add(&self.name, line));
            }
            (value, HeaderAction::Add) => edits.add(&self.name, value),
            (value, HeaderAction::SetDate) => {
                let seconds = str::from_utf8(value).ok().and_then(|it| it.parse().ok());
                let date = (now as i64).saturating_add(seconds.unwrap_or(0)).clamp(0, MAX_DATE);
                edits.set(&self.name, &imf_fixdate(date as u64));
            }
            (value, _) => edits.set(&self.name, value),
        }
    }

    fn replace<'c>(
        &self,
        cases: impl Iterator<Item = (&'c Conditions, &'c [u8])> + Clone,
        cx: &mut ResponseContext<'_>,
        (search, input): (&mut SearchCache, &mut Vec<u8>),
        [old, new]: &mut [Vec<u8>; 2],
    ) {
        old.clear();
        new.clear();
        join_lines(cx, &self.name, b"\n", old);
        if old.is_empty() {
            return;
        }
        for line in old.split(|byte| *byte == b'\n') {
            let read = |name: &str, out: &mut Vec<u8>| match name.eq_ignore_ascii_case(&self.name) {
                true => out.extend_from_slice(line),
                false => join_lines(cx, name, b", ", out),
            };
            let case =
                cases.clone().find(|(when, _)| when.test_response(read, search, input).is_some());
            let (mut end, start) = (0, new.len());
            if let Some((pattern, text)) =
                case.and_then(|(it, text)| Some((it.last_pattern()?, text)))
            {
                let mut next = pattern.find(line, search);
                while let Some(found) = next.filter(|_| new.len() - start < MAX_VALUE_BYTES) {
                    new.extend_from_slice(&line[end..found.range(0).start]);
                    fill_groups(text, |n| &line[found.range(n)], new);
                    end = found.range(0).end;
                    next = pattern.find_at(line, end, search).filter(|it| !it.range(0).is_empty());
                }
            }
            new.extend_from_slice(&line[end..]);
            new.push(b'\n');
        }
        if new[..new.len() - 1] != old[..] {
            cx.state.response.remove(&self.name);
            let lines = new.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
            lines.filter(|it| !it.is_empty()).for_each(|it| cx.state.response.add(&self.name, it));
        }
    }
}

/// Appends the values of a response header. A folded value becomes one line.
fn join_lines(cx: &ResponseContext<'_>, name: &str, separator: &[u8], out: &mut Vec<u8>) {
    for (n, value) in cx.headers(name.as_bytes()).enumerate() {
        out.extend_from_slice(if n > 0 { separator } else { b"" });
        out.extend(value.iter().map(|byte| if b"\r\n".contains(byte) { b' ' } else { *byte }));
    }
}

/// Appends a rendered value, with the groups in place of their marks.
fn fill_groups<'g>(text: &[u8], group: impl Fn(u8) -> &'g [u8], out: &mut Vec<u8>) {
    let mut bytes = text.iter().copied();
    while let Some(byte) = bytes.next() {
        match byte {
            GROUP_MARK => out.extend_from_slice(group(bytes.next().unwrap_or_default())),
            _ => out.push(byte),
        }
    }
}
