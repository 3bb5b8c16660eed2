//! Normalizes request paths for routing and forwarding ([`routing::route::path`]). Paths that
//! cannot be normalized are rejected.

use routing::route::path::{PathError, normalize};

use super::{ParseError, bytes, target};

/// Performs the path checks that the parser skips with [`super::HeadLimits::is_lenient`].
///
/// # Errors
/// If the path has a byte outside visible ASCII, a backslash or an invalid percent-encoding.
pub fn validate(path: &[u8]) -> Result<(), ParseError> {
    match bytes::path_run(path, 0) {
        (end, _) if end < path.len() => Err(ParseError::Target),
        (_, classes) if classes & bytes::ODD != 0 => target::check_percents(path),
        _ => Ok(()),
    }
}

/// Returns the normalized path: `path` itself if it is already normal, otherwise a copy in
/// `scratch`. `path` must come from a [`super::RequestHead`], whose percent-encodings are
/// validated.
///
/// # Errors
/// [`ParseError::PathAboveRoot`] and [`ParseError::HiddenDots`].
pub fn routable<'a>(path: &'a [u8], scratch: &'a mut Vec<u8>) -> Result<&'a [u8], ParseError> {
    normalize(path, scratch).map_err(|reason| match reason {
        PathError::AboveRoot => ParseError::PathAboveRoot,
        PathError::HiddenDots => ParseError::HiddenDots,
    })
}
