//! Latency by phase: the phases that the client measures, and the `Server-Timing` metrics.

use serde::{Deserialize, Serialize};
use shards::time::Nanos;

use super::Latencies;

/// Maximum number of `Server-Timing` metrics. Further names are ignored.
const MAX_METRICS: usize = 16;
const MAX_NAME_BYTES: usize = 64;

/// Durations of the phases of connections and requests.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Phases {
    /// Time to establish each connection, including those opened before the measurement.
    pub(crate) connect: Latencies,
    /// Time of each TLS handshake.
    pub(crate) tls: Latencies,
    /// Time from sending a request to the first byte of its reply.
    pub(crate) first_byte: Latencies,
    /// Time from the first byte of a reply to its last.
    pub(crate) body: Latencies,
    /// The metrics of the `Server-Timing` headers, in the order of their first appearance.
    pub(crate) server: Vec<ServerMetric>,
}

/// The durations that the server has reported under one `Server-Timing` name.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ServerMetric {
    pub(crate) name: String,
    pub(crate) durations: Latencies,
}

impl Phases {
    /// Records the durations in the value of a `Server-Timing` header. A repeated metric counts
    /// once, with the sum of its durations.
    pub(super) fn note_server_timing(&mut self, header: &[u8]) {
        let mut sums = [None::<u64>; MAX_METRICS];
        for (name, duration) in split_unquoted(header, b',').filter_map(parse_metric) {
            if let Some(index) = self.server_metric_index(name) {
                sums[index] = Some(sums[index].unwrap_or(0).saturating_add(duration.0));
            }
        }
        for (metric, sum) in self.server.iter_mut().zip(sums) {
            sum.into_iter().for_each(|sum| metric.durations.record(Nanos(sum)));
        }
    }

    fn server_metric_index(&mut self, name: &str) -> Option<usize> {
        let index = self.server.iter().position(|metric| metric.name == name);
        let index = index.unwrap_or(self.server.len());
        if index == self.server.len() && index < MAX_METRICS {
            self.server.push(ServerMetric { name: name.into(), ..ServerMetric::default() });
        }
        (index < MAX_METRICS).then_some(index)
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.connect.merge(&other.connect);
        self.tls.merge(&other.tls);
        self.first_byte.merge(&other.first_byte);
        self.body.merge(&other.body);
        for metric in &other.server {
            if let Some(index) = self.server_metric_index(&metric.name) {
                self.server[index].durations.merge(&metric.durations);
            }
        }
    }
}

/// Parses `db;desc="a, b";dur=1.5` into the name and the duration (W3C Server Timing).
fn parse_metric(entry: &[u8]) -> Option<(&str, Nanos)> {
    let mut parts =
        split_unquoted(entry, b';').map(|part| str::from_utf8(part).unwrap_or_default());
    let name = parts.next()?.trim();
    let mut parameters = parts.filter_map(|part| part.split_once('='));
    let (_, value) = parameters.find(|(key, _)| key.trim().eq_ignore_ascii_case("dur"))?;
    let ms: f64 = value.trim().trim_matches('"').parse().ok()?;
    let is_valid = (1..=MAX_NAME_BYTES).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_graphic())
        && ms.is_finite()
        && ms >= 0.0;
    is_valid.then_some((name, Nanos((ms * 1e6) as u64)))
}

/// Splits `text` at each `separator` outside a quoted string.
fn split_unquoted(text: &[u8], separator: u8) -> impl Iterator<Item = &[u8]> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    text.split(move |byte| {
        is_quoted ^= *byte == b'"' && !is_escaped;
        is_escaped = is_quoted && !is_escaped && *byte == b'\\';
        !is_quoted && *byte == separator
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_without_a_valid_duration_are_ignored() {
        let mut phases = Phases::default();
        phases.note_server_timing(
            br#"miss, db;desc="a\", x;dur=9";DUR=0.001,a;dur=nan,b;dur=-1,;dur=1, app ; dur="0.001",app;dur=0.001"#,
        );
        let seen: Vec<_> = phases.server.iter().map(|m| (&*m.name, m.durations.max())).collect();
        assert_eq!(seen, [("db", 1_000), ("app", 2_000)]);
        (0..99).for_each(|n| phases.note_server_timing(format!("m{n};dur=1e99").as_bytes()));
        assert_eq!(phases.server.len(), MAX_METRICS);
    }
}
