//! Helpers for parsing the options of commands.

#![forbid(unsafe_code)]

use store::number;

use crate::command::CommandError;

/// Whether an argument is `keyword`, in any case.
pub(crate) fn is(arg: &[u8], keyword: &str) -> bool {
    arg.eq_ignore_ascii_case(keyword.as_bytes())
}

/// Parses an integer, or fails with the reply `error`.
pub(crate) fn integer_or(arg: &[u8], error: &'static str) -> Result<i64, CommandError> {
    number::integer(arg).ok_or(CommandError::Text(error))
}

/// Fails with the reply `error` unless `condition` holds.
pub(crate) fn require(condition: bool, error: &'static str) -> Result<(), CommandError> {
    if condition { Ok(()) } else { Err(CommandError::Text(error)) }
}
