//! Parses access log lines: the combined and common formats of nginx and Apache, and JSON of Corelane
//! or nginx. Other formats are passed on to [`proxy_logs`].

use std::net::IpAddr;

use jiff::Timestamp;
use serde_json::Value;

use super::replay::{Logged, Skip};
use super::{Entry, excerpt, hosts, json_reason, proxy_logs};

/// The length above which Corelane cuts a logged path and appends `...`.
const MAX_LOGGED_PATH_BYTES: usize = 1024;

/// The names under which JSON logs have a query that is not part of the path.
const QUERY_FIELDS: [&str; 4] = ["args", "query", "query_string", "request_query"];

/// Parses one line of an access log.
pub(super) fn parse_line(line: &str) -> Result<Logged, Skip> {
    if line.starts_with('{') {
        return parse_json(line);
    }
    proxy_logs::parse_text(line).unwrap_or_else(|| parse_combined(line))
}

/// Parses `[HOST] ADDRESS - USER [TIME] "METHOD PATH VERSION" STATUS ...`.
fn parse_combined(line: &str) -> Result<Logged, Skip> {
    let fields = || {
        let (before, rest) = line.split_once("] ")?;
        let (request, rest) = split_at_quote(rest.split_once('"')?.1)?;
        let status = rest.split_whitespace().next().and_then(|status| status.parse().ok());
        let (client, time) = before.rsplit_once('[')?;
        Some((virtual_host(client), time, request, status))
    };
    let (host, time, request, status) = fields().ok_or_else(|| {
        Skip::Malformed(format!("expected an access log line, and found {:?}", excerpt(line)))
    })?;
    let (method, target) = split_request_line(request)?;

    Ok(logged(parse_time(time)?, method, &decode_escapes(target), status)?.with_host(host))
}

/// Splits `text` at its first quote that no backslash escapes.
fn split_at_quote(text: &str) -> Option<(&str, &str)> {
    let mut is_escaped = false;

    for (index, byte) in text.bytes().enumerate() {
        if byte == b'"' && !is_escaped {
            return Some((&text[..index], &text[index + 1..]));
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }

    None
}

/// Replaces the escapes of a logged target with percent-encoding. nginx writes unusual bytes as
/// `\xHH`. Apache also writes `\"`, `\\` and C's escapes of control characters.
fn decode_escapes(target: &str) -> String {
    let mut decoded = String::with_capacity(target.len());
    let mut rest = target;

    while let Some((before, after)) = rest.split_once('\\') {
        decoded += before;

        let replacement = match after.bytes().next() {
            Some(b'x') => Some("%"),
            Some(b'"') => Some("%22"),
            Some(b'\\') => Some("%5C"),
            Some(b'b') => Some("%08"),
            Some(b't') => Some("%09"),
            Some(b'n') => Some("%0A"),
            Some(b'v') => Some("%0B"),
            Some(b'r') => Some("%0D"),
            _ => None,
        };
        decoded += replacement.unwrap_or("\\");
        rest = if replacement.is_some() { &after[1..] } else { after };
    }

    decoded + rest
}

/// The host in the fields before the time, if they are those of Apache's `vhost_combined`.
fn virtual_host(fields: &str) -> Option<&str> {
    let [host, client, "-", _user] = fields.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };

    // Other formats have a second address there, from `X-Forwarded-For`.
    let is_address = host.trim_end_matches(',').parse::<IpAddr>().is_ok();
    (client != "-" && host != "-" && !is_address).then_some(host)
}

fn parse_json(line: &str) -> Result<Logged, Skip> {
    let fields: Value =
        serde_json::from_str(line).map_err(|error| Skip::Malformed(json_reason(&error)))?;

    // Docker's `json-file` driver wraps each line of a container's output.
    if let Some(inner) = fields["log"].as_str()
        && fields["stream"].is_string()
    {
        return parse_line(inner.trim());
    }

    if fields["protocol"] == "tcp" {
        return Err(Skip::NotHttp);
    }
    if let Some(parsed) = proxy_logs::parse_json(&fields) {
        return parsed;
    }
    let host = ["host", "http_host", "vhost"].iter().find_map(|name| fields[*name].as_str());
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

    let method = text(&["method", "request_method"])?;
    let path = text(&["path", "request_uri"])
        .or_else(|missing: Skip| fields["uri"].as_str().map(encode_decoded_path).ok_or(missing))?;
    if path.len() >= MAX_LOGGED_PATH_BYTES && path.ends_with("...") {
        return Err(Skip::Malformed("the log has only the start of the path".into()));
    }
    // Corelane writes each byte beyond ASCII as the character with that number.
    let restore = |c: char| match u32::from(c) {
        byte @ 0x80..=0xff if fields.get("path").is_some() => format!("%{byte:02X}"),
        _ => c.into(),
    };
    let mut target: String = path.chars().map(restore).collect();

    if !target.contains('?')
        && let Some(query) = separate_query(&fields)?
    {
        target = format!("{target}?{query}");
    }

    Ok(logged(time, &method, &target, status)?.with_host(host))
}

/// The query of a JSON line that has it in a field of its own.
fn separate_query(fields: &Value) -> Result<Option<&str>, Skip> {
    for name in QUERY_FIELDS {
        match &fields[name] {
            Value::Null => {}
            Value::String(query) if matches!(query.as_str(), "" | "-" | "?") => {}
            Value::String(query) => return Ok(Some(query.strip_prefix('?').unwrap_or(query))),
            Value::Object(parameters) if parameters.is_empty() => {}
            _ => return Err(Skip::Malformed(format!("expected text in the field {name:?}"))),
        }
    }

    Ok(None)
}

/// Encodes nginx's `$uri` again. Many logs have `$request_uri` under that name, so an escape stays.
fn encode_decoded_path(path: &str) -> String {
    let mut encoded = String::with_capacity(path.len());

    for (index, character) in path.char_indices() {
        let digits = path.as_bytes().get(index + 1..index + 3);
        let starts_escape = digits.is_some_and(|it| it.iter().all(u8::is_ascii_hexdigit));

        match character {
            '%' if !starts_escape => encoded += "%25",
            '#' => encoded += "%23",
            other => encoded.push(other),
        }
    }

    encoded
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

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: &str = "[01/Jan/2026:10:00:00 +0000]";

    fn parsed(line: &str) -> Logged {
        parse_line(line).unwrap_or_else(|_| panic!("{line}"))
    }

    #[test]
    fn escapes_of_apache_become_percent_encoding() {
        let line = format!(r#"::1 - - {TIME} "GET /s?q=\"red\"&p=\\x\xc3\xbc HTTP/1.1" 404 12"#);

        let request = parsed(&line).request;

        assert_eq!(request.path, "/s?q=%22red%22&p=%5Cx%c3%bc");
        assert_eq!(request.recorded_status, Some(404));
    }

    #[test]
    fn only_a_virtual_host_counts_as_a_host() {
        for (fields, host) in [
            ("shop.example:443 192.0.2.1 - ann", Some("shop.example:443")),
            ("192.0.2.1 - -", None),
            ("192.0.2.1 - ann lee", None),
            ("192.0.2.1, 192.0.2.2 - -", None),
        ] {
            let line = format!(r#"{fields} {TIME} "GET / HTTP/1.1" 200 12"#);
            assert_eq!(parsed(&line).host.as_deref(), host, "{fields}");
        }
    }

    #[test]
    fn a_separate_query_is_appended_once() {
        for (fields, path) in [
            (r#""uri":"/5%/#x","args":"a=1""#, "/5%25/%23x?a=1"),
            (r#""uri":"/a%20b","args":"""#, "/a%20b"),
            (r#""path":"/a","query":"?b=2""#, "/a?b=2"),
            (r#""request_uri":"/a?b=2","uri":"/index.php","args":"b=2""#, "/a?b=2"),
        ] {
            let line = format!(r#"{{"time":1.5,"method":"GET",{fields}}}"#);
            assert_eq!(parsed(&line).request.path, path, "{fields}");
        }

        let structured = r#"{"time":1.5,"method":"GET","path":"/","query":{"a":"1"}}"#;
        assert!(matches!(parse_line(structured), Err(Skip::Malformed(_))));
    }
}
