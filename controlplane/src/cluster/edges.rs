//! The traffic that the sidecars of this node have reported, merged into a graph of services.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use documents::light_member::MemberName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::mesh::{MAX_CALLEES, POLL_TIME, Traffic, TrafficByCallee};

/// Maximum number of edges in one response. The busiest ones are kept.
const MAX_EDGES: usize = 2_000;
/// Maximum number of callees over all reports that a node stores.
const MAX_STORED: usize = 65_536;
/// Maximum length of `namespace/name`.
const MAX_NAME_BYTES: usize = 127;
/// Maximum age of a traffic report. Sidecars report with each poll, so an older report is from a
/// disconnected sidecar.
const MAX_AGE: Duration = POLL_TIME.saturating_mul(2);

/// The requests from one service to another one, as rates per second.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Edge {
    /// `namespace/name` of the caller; `corelane/gateway` for the routes of the nodes.
    pub(crate) source: String,
    /// `namespace/name` of the callee.
    pub(crate) destination: String,
    /// The request rates and latencies of the edge.
    #[serde(flatten)]
    pub(crate) traffic: Traffic,
}

impl Edge {
    /// Whether the caller is the routes of the nodes.
    pub(crate) fn is_from_gateway(&self) -> bool {
        let gateway = MemberName::gateway();
        self.source.split_once('/') == Some((gateway.namespace(), gateway.name()))
    }

    /// Builds the service graph edges from one caller's traffic rates.
    pub(crate) fn all_from(caller: &MemberName, rates: &TrafficByCallee) -> Vec<Self> {
        let source = format!("{}/{}", caller.namespace(), caller.name());
        let edge = |(callee, traffic): (&String, &Traffic)| Self {
            source: source.clone(),
            destination: callee.clone(),
            traffic: *traffic,
        };
        rates.iter().map(edge).collect()
    }

    /// Sums the edges between the same services, and returns the busiest ones first.
    pub(crate) fn merge(edges: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut sums = BTreeMap::<_, Traffic>::new();
        for Self { source, destination, traffic } in edges {
            sums.entry((source, destination)).or_default().add(&traffic);
        }
        let edge = |((source, destination), traffic)| Self { source, destination, traffic };
        let mut edges: Vec<Self> = sums.into_iter().map(edge).collect();
        edges.sort_by(|one, other| other.traffic.requests.total_cmp(&one.traffic.requests));
        edges.truncate(MAX_EDGES);
        edges
    }
}

/// The latest report of each sidecar.
#[derive(Debug, Default)]
pub struct TrafficReports {
    reports: HashMap<(MemberName, u64), (Instant, TrafficByCallee)>,
    /// Total number of callees in `reports`.
    stored: usize,
    last_sweep: Option<Instant>,
}

impl TrafficReports {
    /// Replaces the report of an instance. A report that is invalid or does not fit is dropped.
    pub fn record(&mut self, instance: (MemberName, u64), rates: TrafficByCallee, now: Instant) {
        if self.last_sweep.is_none_or(|at| now.duration_since(at) > MAX_AGE) {
            self.reports.retain(|_, (at, _)| now.duration_since(*at) <= MAX_AGE);
            self.stored = self.reports.values().map(|(_, rates)| rates.len()).sum();
            self.last_sweep = Some(now);
        }
        self.stored -= self.reports.remove(&instance).map_or(0, |(_, rates)| rates.len());
        if (1..=MAX_CALLEES).contains(&rates.len())
            && self.stored + rates.len() <= MAX_STORED
            && rates.iter().all(is_valid)
        {
            self.stored += rates.len();
            self.reports.insert(instance, (now, rates));
        }
    }

    /// Merges the recent reports into the edges of the service graph.
    pub fn edges(&self, now: Instant) -> Vec<Edge> {
        let fresh = self.reports.iter().filter(|(_, (at, _))| now.duration_since(*at) <= MAX_AGE);
        Edge::merge(fresh.flat_map(|((caller, _), (_, rates))| Edge::all_from(caller, rates)))
    }
}

/// Whether a callee's name and rates are within bounds. Sums of valid rates stay finite, which JSON
/// requires.
fn is_valid((callee, traffic): (&String, &Traffic)) -> bool {
    let mut rates = [traffic.requests, traffic.errors].into_iter().chain(traffic.latency);
    callee.len() <= MAX_NAME_BYTES && rates.all(|rate| (0.0..1e12).contains(&rate))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rates(requests: f64) -> TrafficByCallee {
        [("default/api".into(), Traffic { requests, ..Traffic::default() })].into()
    }

    #[test]
    fn reports_are_summed_replaced_and_expire() {
        let (mut reports, now) = (TrafficReports::default(), Instant::now());
        let web: MemberName = "web".parse().unwrap();
        for (instance, requests) in [(1, 5.0), (2, 3.0), (1, 4.0), (3, f64::MAX), (4, -1.0)] {
            reports.record((web.clone(), instance), rates(requests), now);
        }
        let edges = reports.edges(now);
        let summary: Vec<_> = edges.iter().map(|it| (&*it.source, it.traffic.requests)).collect();
        assert_eq!(summary, [("default/web", 7.0)]);
        assert_eq!(reports.edges(now + 2 * MAX_AGE), []);
    }

    #[test]
    #[ignore = "ci: slow"]
    fn the_number_of_reports_is_bounded() {
        let (mut reports, now) = (TrafficReports::default(), Instant::now());
        let web: MemberName = "web".parse().unwrap();
        for instance in 0..=MAX_STORED as u64 {
            reports.record((web.clone(), instance), rates(1.0), now);
        }
        assert_eq!(reports.reports.len(), MAX_STORED);
        reports.record((web, 0), rates(1.0), now + 2 * MAX_AGE);
        assert_eq!((reports.reports.len(), reports.stored), (1, 1));
    }
}
