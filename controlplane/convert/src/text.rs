//! Values with variables, and the conditions on which they depend.

use std::fmt::Write as _;

pub(super) use routing::config::header_rules::{Condition as When, Input, Test};
pub(super) use routing::config::template::{Part, Template, Variable};
use routing::route::rewrite::CapturePattern;

use super::report::{Unsupported, unsupported};

pub(super) const PATH: Part = Part::Variable(Variable::Path);
pub(super) const QUERY: Part = Part::Variable(Variable::Query);
/// The query with its question mark.
pub(super) const SEARCH: Part = Part::Variable(Variable::Search);
pub(super) const REQUEST_URI: Part = Part::Variable(Variable::RequestUri);

/// A template, and the regular expression that its groups refer to.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Text {
    pub(super) template: Template,
    pub(super) source: Option<When>,
}

/// Alternative values. The first whose conditions hold applies, and the last one has none.
pub(super) type Choice = Vec<(Vec<When>, Text)>;

/// A condition that `regex` is found in `input`.
pub(super) fn found_in(input: Input, regex: String) -> Result<When, Unsupported> {
    CapturePattern::new(&regex).or_else(|error| unsupported(format!("{regex} is {error}")))?;
    Ok(When { input, test: Test::Pattern(regex), is_negated: false })
}

/// A condition that `regex` matches all of `input`. The expression is not checked.
pub(super) fn matching(input: Input, regex: &str) -> When {
    When { input, test: Test::Pattern(format!("^(?:{regex})$")), is_negated: false }
}

pub(super) fn input(part: Part) -> Input {
    Input::Text(Template(vec![part]))
}

/// Whether a template has a part of the path or the query, which rewrites change.
pub(super) fn uses_target(template: &Template) -> bool {
    let is_of_target = |part: &Part| {
        matches!(*part, PATH | QUERY | SEARCH | Part::Variable(Variable::QueryParameter(_)))
    };
    template.0.iter().any(is_of_target)
}

pub(super) fn tests_target(when: &When) -> bool {
    matches!(&when.input, Input::Text(template) if uses_target(template))
}

/// Formats `parts` in the syntax of templates, passing the texts through `literal`.
pub(super) fn syntax(parts: &[Part], literal: impl Fn(&str) -> String) -> String {
    parts.iter().fold(String::new(), |mut out, part| {
        let _ = match part {
            Part::Text(text) => out.write_str(&literal(text).replace('$', "$$")),
            Part::Variable(variable) => write!(out, "${{{variable}}}"),
            Part::Group(group) => write!(out, "${{{group}}}"),
        };
        out
    })
}

/// Percent-encodes the bytes that a URL cannot have.
pub(super) fn url_text(text: &str) -> String {
    let byte = |byte: u8| match byte.is_ascii_graphic() && byte != b'\\' {
        true => char::from(byte).into(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(byte).collect()
}

/// Formats a header value as a single line.
pub(super) fn header_text(text: &str) -> String {
    let lines = text.split(char::is_control);
    lines.map(|it| if text.contains('\n') { it.trim() } else { it }).collect::<Vec<_>>().join(" ")
}

impl Text {
    pub(super) fn literal(text: &str) -> Self {
        Self { template: Template::literal(text), source: None }
    }

    pub(super) fn of(parts: impl IntoIterator<Item = Part>) -> Self {
        Self { template: parts.into_iter().collect(), source: None }
    }

    pub(super) fn group(number: u8, source: &When) -> Self {
        Self { template: Template(vec![Part::Group(number)]), source: Some(source.clone()) }
    }

    /// Joins texts, whose groups must all come from one regular expression.
    pub(super) fn joined(all: impl IntoIterator<Item = Self>) -> Result<Self, Unsupported> {
        let (mut parts, mut source) = (Vec::new(), None);
        for text in all {
            if text.source.is_some() && source.is_some() && text.source != source {
                return unsupported("it has the groups of several regular expressions");
            }
            source = source.or(text.source);
            parts.extend(text.template.0);
        }
        Ok(Self { source, ..Self::of(parts) })
    }

    pub(super) fn parts(&self) -> &[Part] {
        &self.template.0
    }

    pub(super) fn constant(&self) -> Option<&str> {
        self.template.constant()
    }

    /// The template, unless it has groups.
    pub(super) fn plain(self) -> Result<Template, Unsupported> {
        match self.source {
            None => Ok(self.template),
            Some(_) => unsupported("it cannot have the groups of a regular expression here"),
        }
    }

    /// The regular expression for the whole path from which the groups come, if there are any.
    pub(super) fn path_pattern(&self) -> Result<Option<String>, Unsupported> {
        match &self.source {
            None => Ok(None),
            Some(When { input: own, test: Test::Pattern(regex), .. }) if *own == input(PATH) => {
                Ok(Some(regex.clone()))
            }
            Some(_) => unsupported("a path can only have the groups of an expression for the path"),
        }
    }

    /// Whether a rewrite would change the value.
    pub(super) fn uses_target(&self) -> bool {
        uses_target(&self.template) || self.source.iter().any(tests_target)
    }

    /// Converts this text into the key of a rate limit or of consistent hashing.
    pub(super) fn as_key(&self) -> Result<String, Unsupported> {
        match self.parts() {
            [Part::Variable(it @ (Variable::ClientAddress | Variable::Header(_)))] => {
                Ok(it.to_string())
            }
            [PATH | REQUEST_URI] => Ok("path".into()),
            _ => unsupported("the key must be the client's address, a header or the path"),
        }
    }
}
