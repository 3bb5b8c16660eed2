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

/// The names under which JSON logs have the time of a request.
const TIME_FIELDS: [&str; 5] = ["time", "msec", "time_iso8601", "time_local", "@timestamp"];

/// The number of lines from which [`UriEscapes`] is detected.
const SAMPLED_LINES: usize = 1_000;

/// What the field `uri` of a JSON log has done with the percent-encoding of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UriEscapes {
    /// The field may be nginx's `$request_uri`, so `%23` is an escape.
    Kept,
    /// The field is nginx's `$uri`, so `%23` was sent as `%2523`.
    Decoded,
}

impl UriEscapes {
    /// Recognizes `$uri` by the requests that have nginx's `$args`: it never includes them.
    pub(super) fn detect(log: &str) -> Self {
        let lacks_query = |line: &str| {
            let fields: Value = serde_json::from_str(line).ok()?;
            let args = fields["args"].as_str().or(fields["query_string"].as_str());
            let args = args.filter(|args| !matches!(*args, "" | "-"))?;
            Some(!includes_query(fields["uri"].as_str()?, args))
        };

        let samples: Vec<bool> = log.lines().take(SAMPLED_LINES).filter_map(lacks_query).collect();
        if samples.is_empty() || samples.contains(&false) { Self::Kept } else { Self::Decoded }
    }
}

/// Parses one line of an access log.
pub(super) fn parse_line(line: &str, escapes: UriEscapes) -> Result<Logged, Skip> {
    if line.starts_with('{') {
        return parse_json(line, escapes);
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

fn parse_json(line: &str, escapes: UriEscapes) -> Result<Logged, Skip> {
    let fields: Value =
        serde_json::from_str(line).map_err(|error| Skip::Malformed(json_reason(&error)))?;

    // Docker's `json-file` driver wraps each line of a container's output.
    if let Some(inner) = fields["log"].as_str()
        && fields["stream"].is_string()
    {
        return parse_line(inner.trim(), escapes);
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
    let time = parse_time(&text(&TIME_FIELDS)?)?;
    let status = text(&["status"]).ok().and_then(|status| status.parse().ok());
    if let Some(request) = fields["request"].as_str() {
        let (method, target) = split_request_line(request)?;
        return Ok(logged(time, method, target, status)?.with_host(host));
    }

    let method = text(&["method", "request_method"])?;
    let path = text(&["path", "request_uri"]).or_else(|missing: Skip| {
        fields["uri"].as_str().map(|uri| encode_path(uri, escapes)).ok_or(missing)
    })?;
    if path.len() >= MAX_LOGGED_PATH_BYTES && path.ends_with("...") {
        return Err(Skip::Malformed("the log has only the start of the path".into()));
    }
    // Corelane writes each byte beyond ASCII as the character with that number.
    let restore = |c: char| match u32::from(c) {
        byte @ 0x80..=0xff if fields.get("path").is_some() => format!("%{byte:02X}"),
        _ => c.into(),
    };
    let mut target: String = path.chars().map(restore).collect();

    let has_query_field = QUERY_FIELDS.iter().any(|name| fields[*name].is_string());
    let own_query = target.split_once('?').map(|(_, own)| own);

    // Beside a query in a field of its own, the path may be decoded, unless it is `$request_uri`.
    let is_complete = match (fields.get("path"), fields.get("request_uri")) {
        (Some(_), _) => own_query.is_some_and(|own| own.contains('=') || !has_query_field),
        (None, Some(_)) => own_query.is_some(),
        (None, None) => own_query.is_some() && !has_query_field,
    };
    if has_query_field && own_query.is_none() && fields.get("path").is_some() {
        target = encode_path(&target, UriEscapes::Kept);
    }

    if !is_complete
        && let Some(query) = separate_query(&fields)?
        && !includes_query(&target, query)
    {
        target = format!("{}?{query}", target.replace('?', "%3F"));
    }

    Ok(logged(time, &method, &target, status)?.with_host(host))
}

/// Whether `target` already has the `query` of a separate field, to which a rewrite may have added.
fn includes_query(target: &str, query: &str) -> bool {
    target.split_once('?').is_some_and(|(_, own)| !own.is_empty() && query.contains(own))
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

/// Encodes a path that the server may have decoded, such as nginx's `$uri`.
fn encode_path(path: &str, escapes: UriEscapes) -> String {
    let mut encoded = String::with_capacity(path.len());

    for (index, character) in path.char_indices() {
        let digits = path.as_bytes().get(index + 1..index + 3);
        let starts_escape = digits.is_some_and(|it| it.iter().all(u8::is_ascii_hexdigit));

        match character {
            '%' if !starts_escape || escapes == UriEscapes::Decoded => encoded += "%25",
            '?' if escapes == UriEscapes::Decoded => encoded += "%3F",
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
        parse_line(line, UriEscapes::Kept).unwrap_or_else(|_| panic!("{line}"))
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
            (r#""request_uri":"/a?b=2","args":"rewritten=1""#, "/a?b=2"),
            (r#""uri":"/a?b=2","args":"q=/a&b=2""#, "/a?b=2"),
            (r#""uri":"/what?","args":"a=1""#, "/what%3F?a=1"),
            (r#""path":"/100%/x","query":"a=1""#, "/100%25/x?a=1"),
            (r#""path":"/100%/x","query":"-""#, "/100%25/x"),
            (r#""path":"/a?q=b%20c","query":"b c""#, "/a?q=b%20c"),
            (r#""path":"/100%/x""#, "/100%/x"),
        ] {
            let line = format!(r#"{{"time":1.5,"method":"GET",{fields}}}"#);
            assert_eq!(parsed(&line).request.path, path, "{fields}");
        }

        let structured = r#"{"time":1.5,"method":"GET","path":"/","query":{"a":"1"}}"#;
        assert!(matches!(parse_line(structured, UriEscapes::Kept), Err(Skip::Malformed(_))));
    }
}
