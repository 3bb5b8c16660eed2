//! Where spans go: a collector of OpenTelemetry that takes OTLP over HTTP, in JSON.
//!
//! Owns the requests, on a thread of their own. Spans that the collector does not take are lost and
//! counted: nobody waits for it.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::str::FromStr;
use std::time::Duration;

use dataplane::proxy::{LogSender, LogSink, access_log};

use crate::node::access_log::LogThread;

/// For each step of a request.
const PATIENCE: Duration = Duration::from_secs(5);
/// The same for the rest of an answer, and how much of it is read.
const REST_PATIENCE: Duration = Duration::from_millis(200);
const LONGEST_REST: u64 = 64 << 10;
/// The port of collectors (IANA: otlp-http).
const USUAL_PORT: u16 = 4318;

/// Where a collector is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Collector {
    /// With its port.
    host: String,
    path: String,
}

impl FromStr for Collector {
    type Err = String;

    fn from_str(url: &str) -> Result<Self, String> {
        let rest = url.strip_prefix("http://");
        let rest = rest.ok_or("expected http://HOST:PORT, as in http://127.0.0.1:4318")?;
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let is_plain = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic());
        if host.is_empty() || host.contains('@') || !is_plain(url) {
            return Err("expected a host, as in http://127.0.0.1:4318".into());
        }
        let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let host = if has_port { host.to_owned() } else { format!("{host}:{USUAL_PORT}") };
        let path = if path.len() > 1 { path } else { "/v1/traces" };
        Ok(Self { host, path: path.to_owned() })
    }
}

impl fmt::Display for Collector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "http://{}{}", self.host, self.path)
    }
}

impl Collector {
    /// The request with these spans, one a line.
    fn request(&self, spans: &[u8]) -> Vec<u8> {
        let mut body = br#"{"resourceSpans":[{"resource":{"attributes":[{"key":"service.name","value":{"stringValue":"corelane"}}]},"scopeSpans":[{"scope":{"name":"corelane"},"spans":["#.to_vec();
        for (n, line) in spans.trim_ascii_end().split(|byte| *byte == b'\n').enumerate() {
            body.extend_from_slice(if n == 0 { b"" } else { b"," });
            body.extend_from_slice(line);
        }
        body.extend_from_slice(b"]}]}]}");
        let mut request = format!(
            "POST {} HTTP/1.1\r\nHost: {}\r\nUser-Agent: corelane/{}\r\nContent-Type: \
             application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
            self.path,
            self.host,
            env!("CARGO_PKG_VERSION"),
            body.len()
        )
        .into_bytes();
        request.extend_from_slice(&body);
        request
    }

    fn connect(&self) -> io::Result<TcpStream> {
        let mut failed = io::Error::other("its name has no address");
        for address in self.host.to_socket_addrs()? {
            match TcpStream::connect_timeout(&address, PATIENCE) {
                Ok(stream) => {
                    stream.set_read_timeout(Some(PATIENCE))?;
                    stream.set_write_timeout(Some(PATIENCE))?;
                    return Ok(stream);
                }
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    fn send(&self, spans: &[u8]) -> io::Result<()> {
        let mut stream = self.connect()?;
        stream.write_all(&self.request(spans))?;
        let mut answer = Vec::new();
        // "HTTP/1.1 200": the rest does not matter.
        (&stream).take(12).read_to_end(&mut answer)?;
        // Some collectors report an error if nobody waits for the rest.
        stream.set_read_timeout(Some(REST_PATIENCE))?;
        let _ = io::copy(&mut stream.take(LONGEST_REST), &mut io::sink());
        match answer.get(9) {
            Some(b'2') => Ok(()),
            _ => Err(io::Error::other(format!("it answers {}", answer.escape_ascii()))),
        }
    }
}

impl Write for Collector {
    fn write(&mut self, spans: &[u8]) -> io::Result<usize> {
        self.send(spans).map_err(|error| io::Error::other(format!("{self}: {error}")))?;
        Ok(spans.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl LogSink for Collector {
    fn truncate_last(&mut self, _: u64) -> io::Result<()> {
        Ok(()) // it has all or nothing
    }

    fn is_same_file(&self, other: &Self) -> bool {
        self == other
    }
}

/// Starts the thread that sends spans, if the user wants them; with the shards' ends.
///
/// # Errors
/// One line for the operator.
pub(crate) fn start(
    collector: Option<&Collector>,
    shards: usize,
) -> Result<(Option<LogThread>, Vec<LogSender>), String> {
    let Some(collector) = collector else { return Ok((None, Vec::new())) };
    let failed = |error: io::Error| format!("--otlp {collector}: {error}");
    let (senders, writer, handle) = access_log(shards).map_err(failed)?;
    let (writer, own) = (writer.named("spans of traces"), collector.clone());
    let thread =
        LogThread::start("traces", writer, handle, move || Ok(own.clone())).map_err(failed)?;
    Ok((Some(thread), senders))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_of_collectors() {
        for (url, expected) in [
            ("http://127.0.0.1:4318", Ok("http://127.0.0.1:4318/v1/traces")),
            ("http://tempo.internal/", Ok("http://tempo.internal:4318/v1/traces")),
            ("http://[::1]:9/otlp/v1/traces", Ok("http://[::1]:9/otlp/v1/traces")),
            ("http://[::1]", Ok("http://[::1]:4318/v1/traces")),
            ("https://a.example", Err(())),
            ("127.0.0.1:4318", Err(())),
            ("http://", Err(())),
            ("http://a b", Err(())),
        ] {
            let seen = url.parse::<Collector>().map(|it| it.to_string()).map_err(drop);
            assert_eq!(seen, expected.map(str::to_owned), "{url}");
        }
    }

    #[test]
    fn spans_are_one_list() {
        let collector: Collector = "http://127.0.0.1:1".parse().unwrap();
        let request = String::from_utf8(collector.request(b"{\"a\":1}\n{\"b\":2}\n")).unwrap();
        let (head, body) = request.split_once("\r\n\r\n").unwrap();
        assert!(head.contains(&format!("Content-Length: {}\r\n", body.len())), "{head}");
        let body: serde_json::Value = serde_json::from_str(body).unwrap();
        let spans = &body["resourceSpans"][0]["scopeSpans"][0]["spans"];
        assert_eq!((&spans[0]["a"], &spans[1]["b"]), (&1.into(), &2.into()));
    }
}
