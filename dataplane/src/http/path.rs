//! The one form of a path that is routed on and forwarded: its normal form
//! ([`routing::route::path`]), which routes have as well. What has none is refused.

use routing::route::path::{PathError, normalize};

use super::ParseError;

/// The path to route on and to forward; `path` itself where that is the same, else written to
/// `scratch`. `path` is one of a [`super::RequestHead`], so that its encodings are whole.
///
/// # Errors
/// [`ParseError::PathAboveRoot`] and [`ParseError::HiddenDots`].
pub fn routable<'a>(path: &'a [u8], scratch: &'a mut Vec<u8>) -> Result<&'a [u8], ParseError> {
    normalize(path, scratch).map_err(|why| match why {
        PathError::AboveRoot => ParseError::PathAboveRoot,
        PathError::HiddenDots => ParseError::HiddenDots,
    })
}
