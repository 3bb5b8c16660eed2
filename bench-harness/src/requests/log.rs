//! Parses access log lines: nginx's combined and common formats, and JSON of Corelane or nginx.
//! Other formats are passed on to [`proxy_logs`].

use jiff::Timestamp;
use serde_json::Value;

use super::replay::{Logged, Skip};
use super::{Entry, excerpt, hosts, json_reason, proxy_logs};

/// The length above which Corelane cuts a logged path and appends `...`.
const MAX_LOGGED_PATH_BYTES: usize = 1024;

/// Parses one line of an access log.
pub(super) fn parse_line(line: &str) -> Result<Logged, Skip> {
    if line.starts_with('{') {
        return parse_json(line);
    }
    proxy_logs::parse_text(line).unwrap_or_else(|| parse_combined(line))
}

/// Parses `ADDRESS - USER [TIME] "METHOD PATH VERSION" STATUS ...`.
fn parse_combined(line: &str) -> Result<Logged, Skip> {
    let fields = || {
        let (before, rest) = line.split_once("] ")?;
        let (request, rest) = rest.split_once('"')?.1.split_once('"')?;
        let status = rest.split_whitespace().next().and_then(|status| status.parse().ok());
        Some((before.rsplit_once('[')?.1, request, status))
    };
    let (time, request, status) = fields().ok_or_else(|| {
        Skip::Malformed(format!("expected an access log line, and found {:?}", excerpt(line)))
    })?;
    let (method, target) = split_request_line(request)?;
    // nginx writes unusual bytes as `\xHH`.
    logged(parse_time(time)?, method, &target.replace("\\x", "%"), status)
}

fn parse_json(line: &str) -> Result<Logged, Skip> {
    let fields: Value =
        serde_json::from_str(line).map_err(|error| Skip::Malformed(json_reason(&error)))?;
    if fields["protocol"] == "tcp" {
        return Err(Skip::NotHttp);
    }
    if let Some(parsed) = proxy_logs::parse_json(&fields) {
        return parsed;
    }
    let host = fields["host"].as_str().or(fields["http_host"].as_str());
    let text = |names: &[&str]| {
        let value = names.iter().find_map(|name| fields.get(name));
        let value =
            value.ok_or_else(|| Skip::Malformed(format!("expected the field {:?}", names[0])))?;
        Ok(value.as_str().map_or_else(|| value.to_string(), str::to_owned))
    };
    let time = parse_time(&text(&["time", "msec", "time_iso8601", "time_local"])?)?;
    let status = text(&["status"]).ok().and_then(|status| status.parse().ok());
    if let Some(request) = fields["request"].as_str() {
        let (method, target) = split_request_line(request)?;
        return Ok(logged(time, method, target, status)?.with_host(host));
    }
    let (method, path) = (text(&["method", "request_method"])?, text(&["path", "request_uri"])?);
    if path.len() >= MAX_LOGGED_PATH_BYTES && path.ends_with("...") {
        return Err(Skip::Malformed("the log has only the start of the path".into()));
    }
    // Corelane writes each byte beyond ASCII as the character with that number.
    let restore = |c: char| match u32::from(c) {
        byte @ 0x80..=0xff if fields.get("path").is_some() => format!("%{byte:02X}"),
        _ => c.into(),
    };
    Ok(logged(time, &method, &path.chars().map(restore).collect::<String>(), status)?
        .with_host(host))
}

pub(super) fn split_request_line(request: &str) -> Result<(&str, &str), Skip> {
    let (method, rest) = request.split_once(' ').ok_or_else(|| {
        Skip::Malformed(format!("expected a request line, and found {:?}", excerpt(request)))
    })?;
    Ok((method, rest.rsplit_once(" HTTP/").map_or(rest, |(target, _)| target)))
}

pub(super) fn logged(
    time_us: i64,
    method: &str,
    target: &str,
    status: Option<u16>,
) -> Result<Logged, Skip> {
    if method == "CONNECT" || target == "*" {
        return Err(Skip::NotHttp);
    }
    let mut request = Entry::new(method, target).map_err(Skip::Malformed)?.request;
    request.recorded_status = status;
    Ok(Logged { time_us, host: hosts::authority(target).map(str::to_owned), request })
}

/// Parses a Unix time, an RFC 3339 time or nginx's `$time_local` into microseconds since 1970.
pub(super) fn parse_time(text: &str) -> Result<i64, Skip> {
    if let Some(seconds) = text.parse::<f64>().ok().filter(|seconds| (0.0..1e11).contains(seconds))
    {
        return Ok((seconds * 1e6).round() as i64);
    }
    Timestamp::strptime("%d/%b/%Y:%H:%M:%S %z", text)
        .or_else(|_| text.parse())
        .map(Timestamp::as_microsecond)
        .map_err(|_| Skip::Malformed(format!("expected a time, and found {:?}", excerpt(text))))
}
