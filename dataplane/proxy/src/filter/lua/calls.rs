//! The arguments, results and errors of the functions that scripts call. Arguments may be text of a
//! client, so each is checked or encoded for its place.

use std::ops::Range;

use routing::config::is_framing_header;
use routing::route::aliases::escaped;
use store::tap::printable;

use super::replay::{CallLog, Replayed};
use crate::scripting::{CommandKind, Interpreter, ScriptFunction, ScriptTable};

/// Maximum total size of the headers, paths and queries that one run sets.
const MAX_EDIT_BYTES: usize = 64 << 10;

/// Implements the functions for one kind of script.
pub(super) trait Host {
    /// Runs a function. `text` is an empty buffer for [`Returned::Text`]. With another result, it
    /// holds the input that the function has searched, for which the script is charged.
    fn call(
        &mut self,
        function: ScriptFunction,
        arguments: Arguments<'_>,
        text: &mut Vec<u8>,
    ) -> Result<Returned, CallError>;

    /// The log in which the run records its commands, if it has one.
    fn recording(&mut self) -> Option<&mut CallLog> {
        None
    }

    /// Decides how a command gets its reply.
    fn replay(&mut self, _command: Arguments<'_>, _kind: CommandKind) -> Replayed<'_> {
        Replayed::Execute
    }
}

/// The result of a function.
#[derive(Debug)]
pub(super) enum Returned {
    Nil,
    Integer(i64),
    Text,
    /// A part of the text.
    Part(Range<usize>),
    Table(ScriptTable),
    /// The function ends the script.
    Exit,
}

/// Why a function raises an error in its script.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CallError {
    #[error("wrong number of arguments")]
    Arity,
    #[error("only a {0} script has this function")]
    OtherScript(&'static str),
    #[error("there is no variable '{0}'")]
    UnknownVariable(String),
    #[error("a response script must write the name '{0}' in quotes")]
    UnsavedVariable(String),
    #[error("'{0}' is not a valid name")]
    InvalidName(String),
    #[error("the header {0} frames the message, and cannot be changed")]
    FramingHeader(String),
    #[error("the value of {0} has a control character")]
    ControlCharacter(String),
    #[error("a path must begin with /")]
    RelativePath,
    #[error("the status must be a number from 200 to 599")]
    InvalidStatus,
    #[error("a response with the status {0} has no body")]
    UnexpectedBody(u16),
    #[error("the position must be a whole number from 1")]
    InvalidPosition,
    #[error("the filter needs readBody: true")]
    BodyNotRead,
    #[error("the script must name this function in its text")]
    UnnamedReroute,
    #[error("the {0} exceed {1} KiB")]
    TooLarge(&'static str, usize),
}

/// The arguments of a script's pending call.
#[derive(Clone, Copy)]
pub(super) struct Arguments<'a>(pub(super) &'a dyn Interpreter);

impl<'a> Arguments<'a> {
    pub(super) fn get(self, index: usize) -> Option<&'a [u8]> {
        self.0.argument(index)
    }

    pub(super) fn iter(self) -> impl Iterator<Item = &'a [u8]> {
        (0..).map_while(move |index| self.get(index))
    }

    /// Checks that there is no argument.
    pub(super) fn none(self) -> Result<(), CallError> {
        if self.get(0).is_none() { Ok(()) } else { Err(CallError::Arity) }
    }

    /// The only argument.
    pub(super) fn one(self) -> Result<&'a [u8], CallError> {
        self.get(0).filter(|_| self.get(1).is_none()).ok_or(CallError::Arity)
    }

    /// A name, and its value unless that is nil.
    pub(super) fn name_and_value(self) -> Result<(&'a [u8], Option<&'a [u8]>), CallError> {
        let name = self.get(0).filter(|_| self.get(2).is_none()).ok_or(CallError::Arity)?;
        Ok((name, self.get(1)))
    }

    /// The names and values of a table that begins at the argument `first`.
    pub(super) fn pairs(
        self,
        first: usize,
    ) -> impl Iterator<Item = Result<(&'a [u8], &'a [u8]), CallError>> {
        (first..).step_by(2).map_while(move |index| {
            let name = self.get(index)?;
            Some(self.get(index + 1).map(|value| (name, value)).ok_or(CallError::Arity))
        })
    }
}

/// A header that a script sets or removes.
#[derive(Clone, Copy)]
pub(super) struct Header<'a> {
    pub(super) name: &'a str,
    /// `None` removes the header.
    pub(super) value: Option<&'a [u8]>,
}

/// Counts the size of one run's edits.
#[derive(Debug, Default)]
pub(super) struct EditBudget(usize);

impl EditBudget {
    pub(super) fn spend(&mut self, bytes: usize) -> Result<(), CallError> {
        let total = self.0 + bytes;
        if total > MAX_EDIT_BYTES {
            return Err(CallError::TooLarge("edits of the script", MAX_EDIT_BYTES >> 10));
        }

        self.0 = total;
        Ok(())
    }

    /// Checks and counts a header (RFC 9110 section 5).
    pub(super) fn header<'a>(
        &mut self,
        name: &'a [u8],
        value: Option<&'a [u8]>,
    ) -> Result<Header<'a>, CallError> {
        self.spend(name.len() + value.map_or(0, <[u8]>::len) + b": \r\n".len())?;

        let name = token(name)?;
        if is_framing_header(name) {
            return Err(CallError::FramingHeader(name.into()));
        }
        if value.unwrap_or_default().iter().any(|byte| byte.is_ascii_control() && *byte != b'\t') {
            return Err(CallError::ControlCharacter(name.into()));
        }
        Ok(Header { name, value: value.map(<[u8]>::trim_ascii) })
    }
}

/// Checks that a name is a token (RFC 9110 section 5.6.2).
pub(super) fn token(name: &[u8]) -> Result<&str, CallError> {
    let is_token = |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
    let valid = str::from_utf8(name).ok().filter(|_| !name.is_empty() && name.iter().all(is_token));
    valid.ok_or_else(|| CallError::InvalidName(printable(name)))
}

/// The part of a URL into which a script writes.
#[derive(Clone, Copy)]
pub(super) enum UrlPart {
    Path,
    Query,
    /// The name or the value of a query parameter.
    Parameter,
}

/// Appends text to a URL, and percent-encodes each byte that would end its part. Valid escapes of a
/// path or a query stay, since `req.get` returns both in their encoded form.
pub(super) fn push_encoded(out: &mut Vec<u8>, text: &[u8], part: UrlPart) {
    for (at, byte) in text.iter().copied().enumerate() {
        let is_literal = match (part, byte) {
            (UrlPart::Parameter, _) => byte.is_ascii_alphanumeric() || b"-._~".contains(&byte),
            (_, b'%') => escaped(&text[at..]).is_some(),
            (UrlPart::Path, b'?') | (_, b'#' | b'\\') => false,
            _ => byte.is_ascii_graphic(),
        };

        if is_literal {
            out.push(byte);
        } else {
            let digit = |value: u8| b"0123456789ABCDEF"[usize::from(value)];
            out.extend([b'%', digit(byte >> 4), digit(byte & 15)]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_cannot_leave_its_part_of_a_url() {
        for (part, expected) in [
            (UrlPart::Path, "/a%20b%3Fc&%23%0D%0A%2F%25z%5C"),
            (UrlPart::Query, "/a%20b?c&%23%0D%0A%2F%25z%5C"),
            (UrlPart::Parameter, "%2Fa%20b%3Fc%26%23%0D%0A%252F%25z%5C"),
        ] {
            let mut out = Vec::new();
            push_encoded(&mut out, b"/a b?c&#\r\n%2F%z\\", part);
            assert_eq!(str::from_utf8(&out), Ok(expected));
        }
    }

    #[test]
    fn text_cannot_leave_its_header() {
        let is_valid = |name: &str, value: &str| {
            EditBudget::default().header(name.as_bytes(), Some(value.as_bytes())).is_ok()
        };

        assert!(is_valid("X-A", "é\tb"));
        for value in ["a\r\nb: c", "a\n", "\0", &"x".repeat(MAX_EDIT_BYTES)] {
            assert!(!is_valid("X-A", value));
        }
        for name in ["", "a: b", "a\r\nb", "Content-Length", "HOST"] {
            assert!(!is_valid(name, "1"), "{name}");
        }
    }
}
