//! The filters and events of `corelane tap`, as they travel between shards, sidecars, nodes and the
//! admin API.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Time after its last poll at which a tap ends.
pub const LEASE: Duration = Duration::from_secs(5);
/// Maximum number of concurrent taps on a node.
pub const MAX_TAPS: usize = 8;
/// Default number of events per second of a tap.
pub const DEFAULT_RATE: u32 = 100;
/// Maximum number of events per second of a tap.
pub const MAX_RATE: u32 = 1_000;
/// Maximum length of a text in a filter or an event.
pub const MAX_TEXT_BYTES: usize = 256;

/// One poll of a tap. The first poll with a new ID starts the tap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TapPoll {
    /// A random number that identifies the tap.
    pub id: u64,
    /// The requests and commands to report.
    #[serde(default)]
    pub filter: TapFilter,
    /// Maximum number of events per second.
    pub rate: Option<u32>,
    /// Whether this poll ends the tap.
    #[serde(default)]
    pub last: bool,
}

impl TapPoll {
    /// The tap's maximum number of events per second.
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
    /// A command of the cache.
    Redis,
}

/// The conditions that a request or command must all meet to be reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct TapFilter {
    /// The only protocol to report.
    pub protocol: Option<TapProtocol>,
    /// The name of a request's route.
    pub route: Option<String>,
    /// The name of the Service that a request is sent to.
    pub service: Option<String>,
    /// A prefix of a request's path.
    pub path: Option<String>,
    /// The name of a command.
    pub command: Option<String>,
    /// A glob pattern for a command's first key.
    pub key: Option<String>,
    /// The result of a request or command.
    pub status: Option<StatusFilter>,
    /// The minimum duration in microseconds.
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

/// A finished request or command. It holds no header, body, query value or value of a key.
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
    /// The Service and port of the last attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The endpoint of the last attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The request's `X-Request-Id`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// The total duration in microseconds.
    pub duration_us: u64,
    /// The microseconds of each phase, by the names in [`PHASES`].
    pub phases_us: BTreeMap<String, u64>,
    /// The number of matches on its shard that the event stands for, including dropped ones.
    pub weight: u64,
}

/// The names of the phases of HTTP requests and then of commands, in their order.
pub const PHASES: [&str; 6] = ["proxy", "connect", "backend", "transfer", "queue", "execute"];

/// The events of one tap since its previous poll.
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

    /// Keeps `max` evenly spaced events, so that no source is preferred, and counts the others as
    /// dropped.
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
