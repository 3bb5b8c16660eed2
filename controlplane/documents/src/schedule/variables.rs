//! Validates the names and values of run parameters, and of values passed between steps.

use std::collections::BTreeMap;

/// Run parameters or step output values, by name.
pub type Variables = BTreeMap<String, String>;

const MAX_NAME_BYTES: usize = 128;
const MAX_VALUE_BYTES: usize = 4_096;

/// Why a name or value cannot be a parameter.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidVariable {
    /// The name is not one that shells accept.
    #[error(
        "expected a name of at most {MAX_NAME_BYTES} letters, digits and underscores, as in DAY, not '{}'",
        .0.escape_debug()
    )]
    Name(String),
    /// The name has the reserved prefix `CORELANE_`.
    #[error("{0}: names with CORELANE_ are the node's own")]
    Reserved(String),
    /// The value is too long, or cannot be stored in an environment variable.
    #[error("{0}: expected a value of at most {MAX_VALUE_BYTES} bytes without NUL")]
    Value(String),
    /// An HTTP job cannot send the value as a header.
    #[error("{0}: an HTTP job sends it as a header, which cannot have control characters")]
    Header(String),
}

/// Checks the name and the value of a parameter.
///
/// # Errors
/// The first rule that they break.
pub fn check_variable(name: &str, value: &str) -> Result<(), InvalidVariable> {
    let is_name = (1..=MAX_NAME_BYTES).contains(&name.len())
        && !name.starts_with(|first: char| first.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if !is_name {
        Err(InvalidVariable::Name(name.into()))
    } else if name.starts_with("CORELANE_") {
        Err(InvalidVariable::Reserved(name.into()))
    } else if value.len() > MAX_VALUE_BYTES || value.contains('\0') {
        Err(InvalidVariable::Value(name.into()))
    } else {
        Ok(())
    }
}

/// Checks that an HTTP job can send a parameter as a header.
///
/// # Errors
/// If the value has a line break or another control character.
pub fn check_header_value(name: &str, value: &str) -> Result<(), InvalidVariable> {
    http::header::HeaderValue::from_bytes(value.as_bytes())
        .map(drop)
        .map_err(|_| InvalidVariable::Header(name.into()))
}
