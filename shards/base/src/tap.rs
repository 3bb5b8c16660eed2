//! The filters and events of `corelane tap`, the live trace of requests and commands, as they
//! travel between shards, sidecars, nodes and the admin API.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How long a live request trace (`corelane tap`) stays active after its last poll.
pub const LEASE: Duration = Duration::from_secs(5);
/// Maximum number of concurrent live request traces (`corelane tap`) on a node.
pub const MAX_TAPS: usize = 8;
/// Default limit on the events per second that one `corelane tap` session reports.
pub const DEFAULT_RATE: u32 = 100;
/// The highest limit on events per second that a `corelane tap` session may request.
pub const MAX_RATE: u32 = 1_000;
/// Maximum length in bytes of a string in a filter or an event of `corelane tap`.
pub const MAX_TEXT_BYTES: usize = 256;

/// A request for the new events of a live request trace (`corelane tap`). The first poll with a new
/// ID starts the trace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TapPoll {
    /// A random ID of the `corelane tap` session, the same in all of its polls.
    pub id: u64,
    /// The requests and commands to report.
    #[serde(default)]
    pub filter: TapFilter,
    /// Maximum number of events per second.
    pub rate: Option<u32>,
    /// Whether this poll ends the `corelane tap` session.
    #[serde(default)]
    pub last: bool,
}

impl TapPoll {
    /// The maximum number of events per second that this `corelane tap` session reports.
    pub fn max_rate(&self) -> u32 {
        self.rate.unwrap_or(DEFAULT_RATE).min(MAX_RATE)
    }
}

/// The protocol of a tapped request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TapProtocol {
    /// An HTTP request or a gRPC call.
    #[default]
    Http,
    /// A Redis command.
    Redis,
}

/// The conditions that a request or command must all meet to be reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct TapFilter {
    /// If set, only requests of this protocol are reported.
    pub protocol: Option<TapProtocol>,
    /// If set, only requests that matched the route with this name are reported.
    pub route: Option<String>,
    /// If set, only requests sent to the Service with this name are reported.
    pub service: Option<String>,
    /// If set, only requests whose path has this prefix are reported.
    pub path: Option<String>,
    /// If set, only Redis commands with this name are reported.
    pub command: Option<String>,
    /// If set, only Redis commands whose first key matches this glob pattern are reported.
    pub key: Option<String>,
    /// If set, only requests and commands with this status or outcome are reported.
    pub status: Option<StatusFilter>,
    /// The minimum duration, in microseconds, of the requests and commands to report.
    pub slower_than_us: u64,
}

impl TapFilter {
    /// Whether any request of `protocol` can match the filter.
    pub fn includes(&self, protocol: TapProtocol) -> bool {
        let is_excluded = match protocol {
            TapProtocol::Http => self.command.is_some() || self.key.is_some(),
            TapProtocol::Redis => {
                [&self.route, &self.service, &self.path].iter().any(|text| text.is_some())
                    || matches!(self.status, Some(StatusFilter::Code(_) | StatusFilter::Class(_)))
            }
        };
        !is_excluded && self.protocol.is_none_or(|only| only == protocol)
    }
}

/// A condition on the result of a request or command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum StatusFilter {
    /// One HTTP status, as in `503`.
    Code(u16),
    /// All HTTP statuses with this first digit, as in `5xx`.
    Class(u16),
    /// A 5xx response, an aborted request, a failed gRPC call, or an error reply of the cache.
    Error,
}

/// The error for a text that is not a [`StatusFilter`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidStatus;

impl std::fmt::Display for InvalidStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("expected a status such as 503, a class such as 5xx, or `error`")
    }
}

impl std::error::Error for InvalidStatus {}

impl StatusFilter {
    /// Whether a result meets the condition. `status` is 0 without an HTTP response.
    pub fn matches(self, status: u16, has_failed: bool) -> bool {
        match self {
            Self::Code(code) => status == code,
            Self::Class(class) => status / 100 == class,
            Self::Error => has_failed,
        }
    }
}

impl FromStr for StatusFilter {
    type Err = InvalidStatus;

    fn from_str(text: &str) -> Result<Self, InvalidStatus> {
        match text.to_ascii_lowercase().as_bytes() {
            b"error" => Ok(Self::Error),
            [class @ b'1'..=b'5', b'x', b'x'] => Ok(Self::Class((class - b'0').into())),
            [b'1'..=b'5', _, _] => text.parse().map(Self::Code).map_err(|_| InvalidStatus),
            _ => Err(InvalidStatus),
        }
    }
}

impl TryFrom<String> for StatusFilter {
    type Error = InvalidStatus;

    fn try_from(text: String) -> Result<Self, InvalidStatus> {
        text.parse()
    }
}

impl From<StatusFilter> for String {
    fn from(filter: StatusFilter) -> Self {
        match filter {
            StatusFilter::Code(code) => code.to_string(),
            StatusFilter::Class(class) => format!("{class}xx"),
            StatusFilter::Error => "error".into(),
        }
    }
}

/// A finished HTTP request or Redis command, as `corelane tap` reports it. It holds no headers,
/// bodies, query parameter values or cached values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TapEvent {
    /// The end of the request, in microseconds since 1970.
    pub time_us: u64,
    /// The node or sidecar that has handled the request.
    pub source: String,
    /// The request's protocol.
    pub protocol: TapProtocol,
    /// The client's address, if the shard knows it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// The HTTP method, or the name of the command.
    pub operation: String,
    /// The host, path and redacted query of a request, or the first key of a command.
    pub target: String,
    /// The first 1,024 bytes of a command's key in hexadecimal, if `target` has escaped or shortened it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_hex: Option<String>,
    /// The HTTP status; 0 if no response was sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// The cause of a proxy error, the status of a failed gRPC call, or the code of an error reply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The request's route.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    /// The Service and port to which the request's last attempt was sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The backend endpoint to which the request's last attempt was sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The request's `X-Request-Id`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// The total duration in microseconds.
    pub duration_us: u64,
    /// The time that the request spent in each phase, in microseconds, keyed by the names in
    /// [`PHASES`].
    pub phases_us: BTreeMap<String, u64>,
    /// The sampling weight: how many matching requests on its shard this event represents, counting
    /// itself and those that the tap's rate limit dropped.
    pub weight: u64,
}

/// The names of the timed phases in a `corelane tap` event: first those of an HTTP request, then
/// those of a Redis command, each in chronological order.
pub const PHASES: [&str; 6] = ["proxy", "connect", "backend", "transfer", "queue", "execute"];

/// The events that one `corelane tap` session has collected since its previous poll.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TapBatch {
    /// The reported events.
    pub events: Vec<TapEvent>,
    /// The number of matching requests that a rate limit of the tap has left out.
    pub dropped: u64,
    /// The shards that have not responded, as in `shard 1 of node 2`. They keep their events for the
    /// next poll.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stalled: Vec<String>,
}

impl TapBatch {
    /// Adds the contents of another batch.
    pub fn append(&mut self, mut other: Self) {
        self.events.append(&mut other.events);
        self.stalled.append(&mut other.stalled);
        self.dropped = self.dropped.saturating_add(other.dropped);
    }

    /// Samples the events down to `max` evenly spaced ones, so that no node or sidecar is favored,
    /// and counts the others as dropped.
    pub fn thin_out(&mut self, max: usize) {
        let (len, mut index) = (self.events.len(), 0);
        if len > max {
            self.events.retain(|_| {
                index += 1;
                index * max / len > (index - 1) * max / len
            });
            self.dropped = self.dropped.saturating_add((len - max) as u64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_filters_parse() {
        for text in ["503", "4xx", "error"] {
            assert_eq!(String::from(text.parse::<StatusFilter>().unwrap()), text);
        }
        for text in ["", "5", "600", "5x3", "5000", "+50"] {
            assert_eq!(text.parse::<StatusFilter>(), Err(InvalidStatus), "{text}");
        }
    }

    #[test]
    fn thinning_keeps_evenly_spaced_events() {
        for (max, expected) in [(0, &[][..]), (2, &[3, 6]), (9, &[1, 2, 3, 4, 5, 6])] {
            let event = |time_us| TapEvent { time_us, ..TapEvent::default() };
            let mut batch =
                TapBatch { events: (1..=6).map(event).collect(), ..TapBatch::default() };
            batch.thin_out(max);
            let times: Vec<_> = batch.events.iter().map(|event| event.time_us).collect();
            assert_eq!((&times[..], batch.dropped), (expected, 6 - expected.len() as u64));
        }
    }
}
