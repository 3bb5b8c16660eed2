//! Decides which headers a task may bring along for the request of its HTTP job.

use http::header::{HeaderName, HeaderValue};
use routing::config::is_framing_header;

const CREDENTIALS: [&str; 3] = ["authorization", "cookie", "proxy-authorization"];

/// Why a task cannot have a header.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTaskHeader {
    /// The name is no token.
    #[error("expected the name of a header, not '{}'", .0.escape_debug())]
    Name(String),
    /// The value of this header cannot be sent.
    #[error("{0}: expected a value without control characters")]
    Value(String),
    /// The header frames or routes a request.
    #[error("the node itself writes {0}")]
    Framing(String),
    /// The header has credentials.
    #[error("{0} would be stored in plain text; the job's headersFrom can send credentials")]
    Credentials(String),
}

/// Checks the name and the value of a task's header.
///
/// # Errors
/// The first rule that they break.
pub fn check_task_header(name: &str, value: &str) -> Result<(), InvalidTaskHeader> {
    let lowercase = HeaderName::try_from(name).map_err(|_| InvalidTaskHeader::Name(name.into()))?;

    if is_framing_header(name) {
        Err(InvalidTaskHeader::Framing(name.into()))
    } else if CREDENTIALS.contains(&lowercase.as_str()) {
        Err(InvalidTaskHeader::Credentials(name.into()))
    } else if HeaderValue::from_bytes(value.as_bytes()).is_err() {
        Err(InvalidTaskHeader::Value(name.into()))
    } else {
        Ok(())
    }
}

/// Whether only the node may send a header to a job's handler. Some servers take an underscore for
/// a dash.
#[must_use]
pub fn is_own_header(name: &str) -> bool {
    let prefix = name.split_once(['-', '_']).map(|(prefix, _)| prefix);
    prefix.is_some_and(|prefix| prefix.eq_ignore_ascii_case("corelane"))
}
