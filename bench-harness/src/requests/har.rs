//! Parses an HTTP Archive (HAR), as browsers export it.

use serde_json::Value;

use super::log::parse_time;
use super::replay::{Logged, Skip};
use super::{Entry, hosts, split_url};

/// Headers that are not replayed: those of the recorded connection and message framing, the usual
/// credentials of the recorded site, and overrides that could make a safe method unsafe.
const DROPPED_HEADERS: [&str; 18] = [
    "authorization",
    "connection",
    "content-length",
    "cookie",
    "expect",
    "host",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
    "x-api-key",
    "x-auth-token",
    "x-csrf-token",
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
];

/// Whether `text` is meant as a HAR file, rather than as JSON lines.
pub(super) fn is_har(text: &str) -> bool {
    let first_line = text.trim_start().lines().next().unwrap_or_default();
    let Some(rest) = text.trim_start().strip_prefix('{') else { return false };

    // In the files of Docker's `json-file` driver, `log` is a string.
    let log = rest.trim_start().strip_prefix("\"log\"");
    if log.is_some_and(|value| value.trim_start_matches([' ', ':']).starts_with('"')) {
        return false;
    }

    log.is_some()
        || (first_line.contains("\"log\"") && first_line.contains("\"entries\""))
        || first_line.trim() == "{"
}

/// Parses each entry of a HAR file.
pub(super) fn parse(text: &str) -> Result<Vec<Result<Logged, Skip>>, String> {
    let har: Value =
        serde_json::from_str(text).map_err(|error| format!("invalid HAR file: {error}"))?;
    let entries = har["log"]["entries"].as_array().ok_or("expected a HAR file with log.entries")?;
    Ok(entries.iter().map(parse_entry).collect())
}

fn parse_entry(entry: &Value) -> Result<Logged, Skip> {
    let text = |pointer: &str| {
        let text = entry.pointer(pointer).and_then(Value::as_str);
        text.ok_or_else(|| Skip::Malformed(format!("expected a string at {pointer}")))
    };
    let (method, url) = (text("/request/method")?, text("/request/url")?);
    if method == "CONNECT" || (url.contains(':') && split_url(url).is_none()) {
        return Err(Skip::NotHttp);
    }
    let mut request = Entry::new(method, url).map_err(Skip::Malformed)?.request;
    let mut has_content_type = false;
    for header in entry["request"]["headers"].as_array().into_iter().flatten() {
        let Some((name, value)) = header["name"].as_str().zip(header["value"].as_str()) else {
            continue;
        };
        if !name.starts_with(':') && !DROPPED_HEADERS.contains(&&*name.to_ascii_lowercase()) {
            has_content_type |= name.eq_ignore_ascii_case("content-type");
            request.headers.push(format!("{name}: {value}"));
        }
    }
    request.body = text("/request/postData/text").unwrap_or_default().into();
    // Browsers disagree on whether these values are encoded, so the body cannot be rebuilt.
    if request.body.is_empty() && entry.pointer("/request/postData/params/0").is_some() {
        return Err(Skip::Malformed("the body has only params; expected postData.text".into()));
    }
    if let Ok(kind) = text("/request/postData/mimeType")
        && !has_content_type
        && !kind.is_empty()
    {
        request.headers.push(format!("Content-Type: {kind}"));
    }
    request.recorded_status = entry["response"]["status"].as_u64().and_then(|n| n.try_into().ok());
    let host = hosts::authority(url).map(str::to_owned);
    Ok(Logged { time_us: parse_time(text("/startedDateTime")?)?, host, request })
}
