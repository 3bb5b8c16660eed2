//! Parses the access logs of Caddy, Traefik, Envoy, HAProxy and AWS load balancers.
//!
//! Where a log has the end of a request and its duration, the request is replayed at its start.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use serde_json::Value;

use super::log::{logged, parse_time, split_request_line};
use super::replay::{Logged, Skip};
use super::{excerpt, json_reason};

/// The message of Caddy's access log entries.
const CADDY_MESSAGE: &str = "handled request";
/// The fields by which a line of Envoy is recognized.
const ENVOY_FIELDS: [&str; 3] = ["start_time", "method", "response_code"];

fn string<'a>(fields: &'a Value, name: &str) -> Result<&'a str, Skip> {
    fields[name].as_str().ok_or_else(|| Skip::Malformed(format!("expected the field {name:?}")))
}

fn status(value: &Value) -> Option<u16> {
    value.as_u64().and_then(|status| status.try_into().ok())
}

/// The start of a request that ended at `end_us` after `seconds`.
fn start_us(end_us: i64, seconds: f64) -> i64 {
    // Whole seconds stay whole, so that their requests are spread over them.
    if end_us % 1_000_000 == 0 { end_us } else { end_us - (seconds.clamp(0.0, 1e6) * 1e6) as i64 }
}

/// Parses a time without a zone. Only the differences between the times of a log matter.
fn parse_local_time(format: &str, text: &str) -> Option<i64> {
    let time = DateTime::strptime(format, text).ok()?;
    Offset::UTC.to_timestamp(time).ok().map(Timestamp::as_microsecond)
}

/// Parses a JSON line of Caddy, Traefik or Envoy. Returns `None` for other JSON.
pub(super) fn parse_json(fields: &Value) -> Option<Result<Logged, Skip>> {
    if fields.get("RequestMethod").is_some() || fields.get("RequestPath").is_some() {
        return Some(parse_traefik(fields));
    }
    if ENVOY_FIELDS.iter().all(|name| fields.get(*name).is_some()) {
        return Some(parse_envoy(fields));
    }
    let is_caddy = fields["request"].is_object()
        || (fields.get("ts").is_some()
            && fields.get("msg").is_some()
            && fields.get("path").is_none());
    is_caddy.then(|| match &fields["ts"] {
        Value::String(time) => parse_caddy(fields, time),
        time => parse_caddy(fields, &time.to_string()),
    })
}

fn parse_traefik(fields: &Value) -> Result<Logged, Skip> {
    let time = string(fields, "StartUTC")
        .or_else(|_| string(fields, "StartLocal"))
        .or_else(|_| string(fields, "time"))?;
    let (method, path) = (string(fields, "RequestMethod")?, string(fields, "RequestPath")?);
    let logged = logged(parse_time(time)?, method, path, status(&fields["DownstreamStatus"]))?;
    Ok(logged.with_host(fields["RequestAddr"].as_str().or(fields["RequestHost"].as_str())))
}

/// Parses a line with the field names of Istio or Envoy Gateway.
fn parse_envoy(fields: &Value) -> Result<Logged, Skip> {
    // A value that Envoy does not know is null or a dash.
    let known = |name: &str| fields[name].as_str().filter(|value| *value != "-");

    let method = known("method").ok_or(Skip::NotHttp)?;
    let path = known("x-envoy-origin-path").map_or_else(|| string(fields, "path"), Ok)?;
    let time_us = parse_time(string(fields, "start_time")?)?;

    // The code is 0 if no response was sent.
    let code = &fields["response_code"];
    let code = status(code).or_else(|| code.as_str()?.parse().ok()).filter(|code| *code != 0);

    let host = known("authority").or(known(":authority"));
    Ok(logged(time_us, method, path, code)?.with_host(host))
}

fn parse_caddy(fields: &Value, time: &str) -> Result<Logged, Skip> {
    // Error and debug entries repeat the request of an access log entry.
    let is_access = fields["logger"].as_str().is_none_or(|it| it.starts_with("http.log.access"));
    let request = &fields["request"];
    if !is_access || !request.is_object() {
        return Err(Skip::NotHttp);
    }
    let end_us = match time.parse::<f64>() {
        // `time_format unix_milli_float` and `unix_nano`.
        Ok(milliseconds) if (1e11..1e14).contains(&milliseconds) => (milliseconds * 1e3) as i64,
        Ok(nanoseconds) if nanoseconds >= 1e17 => (nanoseconds / 1e3) as i64,
        _ => parse_local_time("%Y/%m/%d %H:%M:%S%.f", time).map_or_else(|| parse_time(time), Ok)?,
    };
    // Only the default `duration_format` gives a fraction, and its unit is seconds.
    let seconds = fields["duration"].as_f64().filter(|_| fields["duration"].is_f64());
    let time_us = start_us(end_us, seconds.unwrap_or(0.0));
    let (method, uri) = (string(request, "method")?, string(request, "uri")?);
    Ok(logged(time_us, method, uri, status(&fields["status"]))?.with_host(request["host"].as_str()))
}

/// Parses a line of Caddy's console format, HAProxy or AWS. Returns `None` for other lines.
pub(super) fn parse_text(line: &str) -> Option<Result<Logged, Skip>> {
    parse_caddy_console(line).or_else(|| parse_aws(line)).or_else(|| parse_haproxy(line))
}

/// Parses `TIME LEVEL LOGGER MESSAGE JSON`, which are separated by tabs.
fn parse_caddy_console(line: &str) -> Option<Result<Logged, Skip>> {
    let (before, json) = line.split_once(CADDY_MESSAGE).filter(|it| it.0.ends_with('\t'))?;
    let fields = serde_json::from_str(json).map_err(|error| Skip::Malformed(json_reason(&error)));
    let time = before.split('\t').next()?;
    Some(fields.and_then(|fields| parse_caddy(&fields, time)))
}

/// Parses `[TYPE] TIME BALANCER CLIENT TARGET 3xSECONDS 2xSTATUS 2xBYTES "METHOD URL VERSION" ...`.
/// An Application Load Balancer writes the type and the end of the request, and a Classic one its
/// start.
fn parse_aws(line: &str) -> Option<Result<Logged, Skip>> {
    let (kind, rest) = line.split_once(' ')?;
    if kind == "tls" && rest.starts_with(|c: char| c.is_ascii_digit()) {
        return Some(Err(Skip::NotHttp)); // a connection of a Network Load Balancer
    }
    let has_type = matches!(kind, "http" | "https" | "h2" | "grpcs" | "ws" | "wss");
    let (before, after) = if has_type { rest } else { line }.split_once(" \"")?;
    let [time, _, _, _, a, b, c, status, _, _, _] = before.split(' ').collect::<Vec<_>>()[..]
    else {
        return None;
    };
    let mut time_us = time.parse::<Timestamp>().ok()?.as_microsecond();
    // A duration is -1 if the request did not get that far.
    let durations = [a, b, c].map(|seconds| seconds.parse::<f64>().ok().map(|it| it.max(0.0)));
    let seconds = durations.into_iter().sum::<Option<f64>>()?;
    if has_type {
        time_us = start_us(time_us, seconds);
    }
    let (request, _) = after.split_once('"')?;
    Some(split_request_line(request).and_then(|(method, url)| match method {
        "-" => Err(Skip::NotHttp),
        _ => logged(time_us, method, &url.replace("\\x", "%"), status.parse().ok()),
    }))
}

/// Parses `... CLIENT [TIME] FRONTEND BACKEND/SERVER TIMERS STATUS ... "METHOD URL VERSION" ...`.
fn parse_haproxy(line: &str) -> Option<Result<Logged, Skip>> {
    let (time_us, rest) = line.match_indices(" [").find_map(|(at, _)| {
        let (time, rest) = line[at + " [".len()..].split_once("] ")?;
        Some((parse_local_time("%d/%b/%Y:%H:%M:%S%.f", time)?, rest))
    })?;
    // The line of a TCP connection, or of a failed handshake, has no request.
    let Some((before, after)) = rest.split_once(" \"") else { return Some(Err(Skip::NotHttp)) };
    let request = after.split('"').next().unwrap_or_default();
    if request == "<BADREQ>" {
        return Some(Err(Skip::NotHttp));
    }
    if !request.contains(" HTTP/") {
        let reason = format!("the log has only the start of the request {:?}", excerpt(request));
        return Some(Err(Skip::Malformed(reason)));
    }
    let status = before.split(' ').nth(3).and_then(|status| status.parse().ok());
    // HAProxy writes unusual bytes as `#HH`.
    let request = request.replace('#', "%");
    Some(
        split_request_line(&request).and_then(|(method, url)| logged(time_us, method, url, status)),
    )
}

#[cfg(test)]
mod tests {
    use super::super::log::{UriEscapes, parse_line};
    use super::*;

    /// 2025-03-01T00:00:00Z.
    const MIDNIGHT_US: i64 = 1_740_787_200_000_000;

    #[test]
    fn each_format_gives_the_start_the_request_the_status_and_the_host() {
        let request = r#""request":{"method":"GET","host":"shop","uri":"/a%22?b","headers":{}}"#;
        let haproxy =
            "[::1]:9 [01/Mar/2025:00:00:00.250] in~ web/s1 0/0/1/2/3 404 9 - - ---- 1/1/0/0/0 0/0";
        let aws = r#"1.2.3.4:9 10.0.0.1:80 0.000 0.500 -1 404 - 1 2 "GET http://shop/a%22?b HTTP/1.1" "[x] y" - -"#;
        for line in [
            format!(
                r#"{{"ts":1740787200.75,"logger":"http.log.access.log0",{request},"duration":0.5,"status":404}}"#
            ),
            format!(r#"{{"ts":1740787200250.0,{request},"status":404}}"#),
            format!(
                r#"{{"ts":"2025-03-01T01:00:00.250+0100",{request},"duration":"1ms","status":404}}"#
            ),
            format!(
                "2025/03/01 00:00:00.250\t\x1b[34mINFO\x1b[0m\thttp.log.access\thandled request\t{{{request},\"status\":404}}"
            ),
            r#"{"StartUTC":"2025-03-01T00:00:00.25Z","RequestMethod":"GET","RequestPath":"/a%22?b",
                "RequestHost":"shop","DownstreamStatus":404,"time":"2025-03-01T00:00:09Z"}"#
                .into(),
            format!(
                r#"Mar  1 00:00:09 h haproxy[7]: {haproxy} {{x}} "GET https://shop/a#22?b HTTP/2.0" 0/0"#
            ),
            format!(r#"{haproxy} "GET http://shop/a#22?b HTTP/1.1""#),
            r#"{"start_time":"2025-03-01T00:00:00.250Z","method":"GET","path":"/a%22?b",
                "authority":"shop","response_code":404}"#
                .into(),
            r#"{"start_time":"2025-03-01T00:00:00.250Z","method":"GET",":authority":"shop",
                "x-envoy-origin-path":"/a%22?b","response_code":"404"}"#
                .into(),
            format!("h2 2025-03-01T00:00:00.750000Z app/lb/1 {aws}"),
            format!("2025-03-01T00:00:00.250000Z lb {aws}"),
        ] {
            let Ok(Logged { time_us, host, request }) = parse_line(&line, UriEscapes::Kept) else {
                panic!("{line}")
            };
            assert_eq!((time_us - MIDNIGHT_US, host.as_deref()), (250_000, Some("shop")), "{line}");
            assert_eq!((&*request.path, request.recorded_status), ("/a%22?b", Some(404)), "{line}");
        }
    }

    #[test]
    fn lines_without_a_request_are_skipped() {
        for line in [
            r#"{"level":"info","ts":1.5,"msg":"serving initial configuration"}"#,
            r#"{"ts":1.5,"logger":"http.log.error","request":{"method":"GET","uri":"/"}}"#,
            "1.2.3.4:9 [01/Mar/2025:00:00:00.250] in db/s1 0/0/5007 212 -- 0/0/0/0/3 0/0",
            r#"1.2.3.4:9 [01/Mar/2025:00:00:00.250] in in/<NOSRV> -1/-1/-1/-1/0 400 0 - - CR-- 1/1/0/0/0 0/0 "<BADREQ>""#,
            r#"2025-03-01T00:00:00.25Z lb 1.2.3.4:9 10.0.0.1:80 0.1 0.1 0.1 - - 8 9 "- - - " "-" - -"#,
            r#"{"start_time":"2025-03-01T00:00:00.250Z","method":null,"response_code":0}"#,
            "tls 2.0 2025-03-01T00:00:00 net/lb/1 a 1.2.3.4:9 10.0.0.1:443 5 2 98 246",
        ] {
            assert!(matches!(parse_line(line, UriEscapes::Kept), Err(Skip::NotHttp)), "{line}");
        }
        let cut = r#"1.2.3.4:9 [01/Mar/2025:00:00:00.250] in a/b 0/0/0/0/0 200 0 - - ---- 1/1/0/0/0 0/0 "GET /lo""#;
        assert!(matches!(parse_line(cut, UriEscapes::Kept), Err(Skip::Malformed(_))));
    }
}
