//! Turns the log of `--replay` into requests and their send times.

use std::fmt;
use std::path::Path;

use serde::Serialize;
use shards::time::Nanos;

use super::hosts::Hosts;
use super::{Entry, har, log, read_text};
use crate::clients::http::Request;
use crate::options::LoadOptions;
use crate::units::MAX_TIME;

/// The methods that do not change a server's state (RFC 9110 section 9.2.1).
const SAFE_METHODS: [&str; 4] = ["GET", "HEAD", "OPTIONS", "TRACE"];
/// Maximum number of malformed lines that are reported individually. All malformed lines are
/// counted.
const MAX_NAMED_LINES: usize = 20;
const MICROS_PER_SECOND: i64 = 1_000_000;

/// A request parsed from an access log or a HAR file.
pub(super) struct Logged {
    /// Time of the request in microseconds since 1970.
    pub(super) time_us: i64,
    /// The host for which the request was made, if the file names it.
    pub(super) host: Option<String>,
    pub(super) request: Request,
}

impl Logged {
    /// Sets the host from a field of the log, unless the request had an absolute URL.
    pub(super) fn with_host(self, host: Option<&str>) -> Self {
        let host = host.filter(|host| !matches!(*host, "" | "-")).map(str::to_owned);
        Self { host: self.host.or(host), ..self }
    }
}

/// Why a line of a log is not replayed.
pub(super) enum Skip {
    Malformed(String),
    UnsafeMethod,
    /// The line describes a TCP connection, a tunnel, or a URL such as `data:`.
    NotHttp,
    /// `--replay-host` does not select the request.
    OtherHost,
}

/// The lines of a log that are not replayed.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Skipped {
    /// The number of skipped lines of all kinds.
    pub(crate) skipped: u64,
    malformed: u64,
    unsafe_methods: u64,
    not_http: u64,
    other_hosts: u64,
    /// The number of requests for each host in the file, including those that are skipped.
    pub(crate) hosts: Hosts,
    /// The position and the error of the first malformed lines.
    pub(crate) errors: Vec<String>,
}

impl Skipped {
    fn note(&mut self, skip: Skip, unit: &str, number: usize) {
        self.skipped += 1;
        match skip {
            Skip::UnsafeMethod => self.unsafe_methods += 1,
            Skip::NotHttp => self.not_http += 1,
            Skip::OtherHost => self.other_hosts += 1,
            Skip::Malformed(reason) => {
                self.malformed += 1;
                if self.errors.len() < MAX_NAMED_LINES {
                    self.errors.push(format!(
                        "{unit} {number}: {}",
                        reason.replace(char::is_control, "?")
                    ));
                }
            }
        }
    }
}

impl fmt::Display for Skipped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} skipped", self.skipped)?;
        let kinds = [
            (self.malformed, "malformed"),
            (self.unsafe_methods, "with an unsafe method (see --unsafe-methods)"),
            (self.not_http, "without an HTTP request for a path"),
            (self.other_hosts, "for other hosts"),
        ];
        let mut kinds = kinds.iter().filter(|(count, _)| *count > 0).zip([":", ",", ",", ","]);
        kinds.try_for_each(|((count, kind), separator)| write!(f, "{separator} {count} {kind}"))
    }
}

/// The requests of a log in the order of their times.
#[derive(Debug)]
pub(crate) struct Replay {
    pub(crate) entries: Vec<Entry>,
    /// The send time of each replayed request, relative to the start of the run.
    pub(crate) times: Vec<Nanos>,
    pub(crate) skipped: Skipped,
}

impl Replay {
    /// Reads the log at `path`, and applies `--speed`, `--unsafe-methods` and `--replay-host`.
    ///
    /// # Errors
    /// Returns a one-line message if the file has no request to replay.
    pub(crate) fn read(path: &Path, options: &LoadOptions) -> Result<Self, String> {
        let typed = options.speed.as_deref().unwrap_or("1");
        let speed = typed.trim_end_matches('x').parse().ok().filter(|n| (1e-6..=1e9).contains(n));
        let speed = speed.ok_or_else(|| {
            format!("--speed {typed}: expected a factor above 0, such as 2 or 0.5")
        })?;
        read_text(&options.files, path)
            .and_then(|text| {
                Self::parse(&text, speed, options.unsafe_methods, &options.replay_host)
            })
            .map_err(|reason| format!("--replay {}: {reason}", path.display()))
    }

    fn parse(
        text: &str,
        speed: f64,
        allows_unsafe: bool,
        hosts: &[String],
    ) -> Result<Self, String> {
        let mut requests = Vec::new();
        let mut skipped = Skipped { hosts: Hosts::new(hosts), ..Skipped::default() };
        let mut add = |parsed: Result<Logged, Skip>, unit, number| {
            let admitted =
                parsed.and_then(|logged| match skipped.hosts.admit(logged.host.as_deref()) {
                    true => admit(logged, allows_unsafe),
                    false => Err(Skip::OtherHost),
                });
            match admitted {
                Ok(logged) => requests.push(logged),
                Err(skip) => skipped.note(skip, unit, number),
            }
        };
        if har::is_har(text) {
            har::parse(text)?.into_iter().zip(1..).for_each(|(entry, n)| add(entry, "entry", n));
        } else {
            let lines = text.lines().map(str::trim).zip(1..).filter(|(line, _)| !line.is_empty());
            let escapes = log::UriEscapes::detect(text);
            lines.for_each(|(line, number)| add(log::parse_line(line, escapes), "line", number));
        }
        if requests.is_empty() {
            let hosts = skipped.hosts.note().filter(|_| skipped.other_hosts > 0);
            let first = hosts.or(skipped.errors.first().cloned()).map(|error| format!("; {error}"));
            return Err(format!("no request to replay, {skipped}{}", first.unwrap_or_default()));
        }
        // A server logs a request when it ends, so the lines are not in order.
        requests.sort_by_key(|logged| logged.time_us);
        let times = send_times(&requests, speed);
        if times.last().is_some_and(|last| *last > MAX_TIME) {
            return Err("the replay would take more than a year; raise --speed".into());
        }
        let entry = |Logged { request, .. }| Entry { weight: 1, name: None, origin: None, request };
        Ok(Self { entries: requests.into_iter().map(entry).collect(), times, skipped })
    }
}

fn admit(mut logged: Logged, allows_unsafe: bool) -> Result<Logged, Skip> {
    let request = &mut logged.request;
    request.path = request.path.replace(' ', "%20");
    request.validate().map_err(Skip::Malformed)?;
    if request.path.contains('\u{fffd}') {
        return Err(Skip::Malformed("expected a path in UTF-8".into()));
    }
    if !allows_unsafe && !SAFE_METHODS.contains(&request.method.as_str()) {
        return Err(Skip::UnsafeMethod);
    }
    // A server error is a failure even if the log has one too.
    request.recorded_status.take_if(|status| *status >= 500);
    Ok(logged)
}

/// Returns the send time of each request. If the log has only whole seconds, the requests of each
/// second are spread evenly over it.
fn send_times(sorted: &[Logged], speed: f64) -> Vec<Nanos> {
    let is_coarse = sorted.iter().all(|logged| logged.time_us % MICROS_PER_SECOND == 0);
    let resolution_us = if is_coarse { MICROS_PER_SECOND as f64 } else { 0.0 };
    let mut times = Vec::with_capacity(sorted.len());
    for group in sorted.chunk_by(|a, b| a.time_us == b.time_us) {
        let start_us = (group[0].time_us - sorted[0].time_us) as f64;
        let offset_us = |n: usize| start_us + resolution_us * n as f64 / group.len() as f64;
        times.extend((0..group.len()).map(|n| Nanos((offset_us(n) * 1e3 / speed) as u64)));
    }
    times
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes each request as `MILLISECONDS METHOD PATH`.
    fn describe(replay: &Replay) -> Vec<String> {
        let requests = replay.times.iter().zip(&replay.entries);
        requests
            .map(|(at, e)| format!("{} {} {}", at.0 / 1_000_000, e.request.method, e.request.path))
            .collect()
    }

    #[test]
    fn nginx_lines_are_sorted_and_spread_over_their_second() {
        let log = r#"::1 - - [01/Mar/2025:01:00:02 +0100] "HEAD http://other/c HTTP/1.1" 200 0
            ::1 - - [01/Mar/2025:00:00:00 +0000] "GET /a\x22 HTTP/1.1" 200 5 "-" "curl [x] y"
            ::1 - - [01/Mar/2025:00:00:00 +0000] "GET /b HTTP/2.0" 404 5 "-" "-"
            ::1 - - [01/Mar/2025:00:00:00 +0000] "\x16\x03" 400 5 "-" "-"
            ::1 - - [01/Mar/2025:00:00:01 +0000] "DELETE /b HTTP/1.1" 200 5 "-" "-""#;
        let replay = Replay::parse(log, 2.0, false, &[]).unwrap();
        assert_eq!(describe(&replay), ["0 GET /a%22", "250 GET /b", "1000 HEAD /c"]);
        assert_eq!((replay.skipped.skipped, replay.skipped.unsafe_methods), (2, 1));
        assert!(replay.skipped.errors[0].starts_with("line 4: "));
        assert_eq!(Replay::parse(log, 1.0, true, &[]).unwrap().entries.len(), 4);
    }

    #[test]
    fn corelane_lines_keep_their_bytes() {
        let log = r#"{"time":1700000000.250000,"method":"GET","path":"/caf\u00c3\u00a9","status":200}
            {"time":1700000000.5,"protocol":"tcp"}
            {"time":1700000000.000000,"method":"GET","path":"/","host":"a"}"#;
        let replay = Replay::parse(log, 1.0, false, &[]).unwrap();
        assert_eq!(describe(&replay), ["0 GET /", "250 GET /caf%C3%A9"]);
        assert_eq!(replay.skipped.not_http, 1);
    }

    #[test]
    fn har_entries_lose_their_host_and_credentials() {
        let har = r#"{"log": {"entries": [
            {"startedDateTime": "2025-03-01T00:00:00.100Z", "request": {"method": "GET",
             "url": "https://other/a?b", "headers": [{"name": ":path", "value": "/"},
             {"name": "Cookie", "value": "a"}, {"name": "Accept", "value": "b"}]}},
            {"startedDateTime": "2025-03-01T00:00:01Z", "request": {"method": "GET", "url": "data:,"}},
            {"startedDateTime": "2025-03-01T00:00:02Z", "request": {"method": "POST", "url": "/",
             "postData": {"params": [{"name": "a", "value": "b"}]}}},
            {}]}}"#;
        let replay = Replay::parse(har, 1.0, false, &[]).unwrap();
        assert_eq!(describe(&replay), ["0 GET /a?b"]);
        assert_eq!(replay.entries[0].request.headers, ["Accept: b"]);
        assert!(replay.skipped.errors[0].starts_with("entry 3: the body has only params"));
        assert!(replay.skipped.errors[1].starts_with("entry 4: "));
        assert!(Replay::parse(&har[..99], 1.0, false, &[]).unwrap_err().contains("line 2"));
    }

    #[test]
    fn a_file_of_docker_is_unwrapped_and_not_taken_for_har() {
        let log = r#"{"log":"starting\n","stream":"stderr","time":"2025-03-01T00:00:00Z"}
            {"log":"::1 - - [01/Mar/2025:00:00:00 +0000] \"GET /a HTTP/1.1\" 200 5\n","stream":"stdout"}
            {"log":"{\"time\":1740787201,\"method\":\"GET\",\"path\":\"/b\"}\n","stream":"stdout"}"#;

        let replay = Replay::parse(log, 1.0, false, &[]).unwrap();

        assert_eq!(describe(&replay), ["0 GET /a", "1000 GET /b"]);
        assert_eq!(replay.skipped.malformed, 1);
    }

    #[test]
    fn a_percent_sign_is_encoded_if_the_log_has_decoded_paths() {
        let first_path = |other_uri: &str| {
            let log = format!(
                r#"{{"@timestamp":"2025-03-01T00:00:00Z","method":"GET","uri":"/c%23","args":""}}
                {{"@timestamp":"2025-03-01T00:00:01Z","method":"GET","uri":"{other_uri}","args":"a=1"}}"#
            );
            Replay::parse(&log, 1.0, false, &[]).unwrap().entries.remove(0).request.path
        };

        assert_eq!(first_path("/b"), "/c%2523");
        assert_eq!(first_path("/b?a=1"), "/c%23");
    }
}
