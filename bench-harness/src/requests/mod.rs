//! Reads HTTP requests from files: the weighted list of `--targets`, and the log of `--replay`.

mod har;
mod hosts;
mod log;
mod proxy_logs;
pub(crate) mod replay;
pub(crate) mod targets;

use std::io::Read;
use std::path::Path;

use flate2::read::MultiGzDecoder;

use crate::clients::http::Request;
use crate::files::Files;
use crate::options::decode;

/// One HTTP request of a load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) weight: u32,
    /// The request's name in reports. `None` to use its method and path.
    pub(crate) name: Option<String>,
    /// The scheme and authority of the request's URL, if it was absolute.
    pub(crate) origin: Option<String>,
    pub(crate) request: Request,
}

impl Entry {
    /// Creates an entry of weight 1 from an absolute URL or a path.
    fn new(method: &str, url: &str) -> Result<Self, String> {
        let (origin, path) = split_url(url).ok_or_else(|| {
            format!("expected an http:// or https:// URL, or a path, and found {:?}", excerpt(url))
        })?;
        let request = Request { method: method.into(), path, ..Request::default() };
        Ok(Self { weight: 1, name: None, origin: origin.map(str::to_owned), request })
    }
}

/// Splits a URL into its origin, if it is absolute, and its path with the query.
fn split_url(url: &str) -> Option<(Option<&str>, String)> {
    let url = url.split('#').next()?;
    if url.starts_with('/') {
        return Some((None, url.into()));
    }
    let (scheme, rest) = url.split_once("://")?;
    let path = &rest[rest.find(['/', '?']).unwrap_or(rest.len())..];
    let is_http = ["http", "https"].iter().any(|known| scheme.eq_ignore_ascii_case(known));
    let host = rest[..rest.len() - path.len()].rsplit('@').next()?;
    let port = host.rsplit_once(':').map(|(_, port)| port).filter(|port| !port.ends_with(']'));
    let has_host = !host.is_empty()
        && !host.contains(' ')
        && port.is_none_or(|port| port.parse::<u16>().is_ok());
    let slash = if path.starts_with('/') { "" } else { "/" };
    (is_http && has_host).then(|| (Some(&url[..url.len() - path.len()]), format!("{slash}{path}")))
}

/// The start of a malformed input, for an error message.
fn excerpt(text: &str) -> String {
    text.chars().take(60).collect()
}

/// Reads a text file, which may be compressed with gzip. Bytes that are not UTF-8 become U+FFFD, so
/// that only their lines fail.
fn read_text(files: &Files, path: &Path) -> Result<String, String> {
    let mut bytes = files.read(path).map_err(|error| error.to_string())?;
    if bytes.starts_with(b"\x1f\x8b") {
        let mut plain = Vec::new();
        MultiGzDecoder::new(&*bytes)
            .read_to_end(&mut plain)
            .map_err(|error| format!("gzip: {error}"))?;
        bytes = plain.into();
    }
    let text = decode(&bytes).unwrap_or_else(|| String::from_utf8_lossy(&bytes).into_owned());
    // Concatenated files have a byte order mark at the start of each part.
    Ok(text.replace('\u{feff}', "").replace("\r\n", "\n").replace('\r', "\n"))
}

/// The message of a JSON error without its position.
fn json_reason(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(&*text, |(reason, _)| reason).to_owned()
}
