//! Normalizes request paths for routing and forwarding ([`routing::route::path`]). Paths that
//! cannot be normalized are rejected.

use routing::route::path::{PathError, normalize};

use super::ParseError;

/// Returns the normalized path: `path` itself if it is already normal, otherwise a copy in
/// `scratch`. `path` must come from a [`super::RequestHead`], whose percent-encodings are
/// validated.
///
/// # Errors
/// [`ParseError::PathAboveRoot`] and [`ParseError::HiddenDots`].
pub fn routable<'a>(path: &'a [u8], scratch: &'a mut Vec<u8>) -> Result<&'a [u8], ParseError> {
    normalize(path, scratch).map_err(|why| match why {
        PathError::AboveRoot => ParseError::PathAboveRoot,
        PathError::HiddenDots => ParseError::HiddenDots,
    })
}
