//! The traffic of the whole cluster: its last hour for charts, and its current rates by route.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Serialize;

use super::{ControlPlane, Search};
use crate::cluster::Cluster;
use crate::cluster::health::{INTERVAL_SECONDS, Interval, RouteTraffic};
use crate::cluster::stats::RequestStats;
use crate::mesh::LATENCY_BOUNDS_MS;

/// Response of `GET /api/v1/stats/history`.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct TrafficHistory {
    /// One point for each 10 s of the last hour, oldest first. It covers the nodes that respond,
    /// each since its start.
    points: Vec<HistoryPoint>,
}

/// Rates per second.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct HistoryPoint {
    /// The end of the interval, in milliseconds since 1970.
    at_ms: u64,
    /// Whether a node has no record of the interval, because it is down or has started later.
    partial: bool,
    http: RequestRates,
    commands: RequestRates,
    /// The share of lookups that found their key; null without lookups.
    hit_rate: Option<f64>,
    /// Requests that rate limits have admitted.
    admitted: f64,
    /// Requests that rate limits have rejected.
    rejected: f64,
    /// Requests that a policy with `dryRun` would have rejected.
    dry_run_rejected: f64,
}

#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct RequestRates {
    requests: f64,
    errors: f64,
    p50_ms: Option<f64>,
    p99_ms: Option<f64>,
}

/// Response of `GET /api/v1/routes/traffic`.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RouteTrafficPage {
    /// The upper bounds of the latency buckets. The last bucket has none.
    latency_bounds_ms: Vec<u64>,
    /// The number of matching routes that had requests in the last 10 s.
    total: usize,
    /// The routes on the page, by errors and then by requests.
    routes: Vec<NamedRouteTraffic>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct NamedRouteTraffic {
    /// `namespace/name` of the route.
    route: String,
    #[serde(flatten)]
    rates: RouteTraffic,
}

fn rate(counts: impl Iterator<Item = u64>) -> f64 {
    counts.sum::<u64>() as f64 / INTERVAL_SECONDS as f64
}

impl RequestRates {
    fn of<'a>(nodes: impl Iterator<Item = &'a RequestStats> + Clone) -> Self {
        let mut buckets = BTreeMap::<u64, u64>::new();
        for (bound, count) in nodes.clone().flat_map(|stats| &stats.latency_us) {
            *buckets.entry(*bound).or_default() += count;
        }
        let quantile_ms = |fraction: f64| {
            let mut left = fraction * buckets.values().sum::<u64>() as f64;
            let (bound, _) = buckets.iter().find(|(_, count)| {
                left -= **count as f64;
                left <= 0.0
            })?;
            Some(*bound as f64 / 1e3)
        };
        Self {
            requests: rate(nodes.clone().map(|stats| stats.requests)),
            errors: rate(nodes.map(|stats| stats.errors)),
            p50_ms: quantile_ms(0.5),
            p99_ms: quantile_ms(0.99),
        }
    }
}

impl HistoryPoint {
    fn of(end: u64, nodes: &[Interval], node_count: usize) -> Self {
        let total = |count: fn(&Interval) -> u64| rate(nodes.iter().map(count));
        let (hits, misses) = (total(|it| it.cache.hits), total(|it| it.cache.misses));
        Self {
            at_ms: end * 1_000,
            partial: nodes.len() < node_count,
            http: RequestRates::of(nodes.iter().map(|it| &it.http)),
            commands: RequestRates::of(nodes.iter().map(|it| &it.commands)),
            hit_rate: (hits + misses > 0.0).then(|| hits / (hits + misses)),
            admitted: total(|it| it.limits.admitted),
            rejected: total(|it| it.limits.rejected),
            dry_run_rejected: total(|it| it.limits.dry_run_rejected),
        }
    }
}

impl ControlPlane {
    pub(crate) fn traffic_history(&self) -> TrafficHistory {
        let nodes = self.by_node(Cluster::history, |source| source.history());
        let node_count = nodes.len();
        let mut by_end = BTreeMap::<u64, Vec<Interval>>::new();
        for interval in nodes.into_values().flatten().flatten() {
            by_end.entry(interval.end).or_default().push(interval);
        }
        TrafficHistory {
            points: by_end.iter().map(|(end, it)| HistoryPoint::of(*end, it, node_count)).collect(),
        }
    }

    pub(crate) fn route_traffic(&self, search: &Search) -> RouteTrafficPage {
        let nodes = self.by_node(Cluster::route_traffic, |source| source.route_traffic());
        let mut sums = BTreeMap::<String, RouteTraffic>::new();
        let all = nodes.into_values().flatten().flatten();
        for (route, rates) in all.filter(|(route, _)| route.to_lowercase().contains(&search.text)) {
            let sum = sums.entry(route).or_default();
            sum.traffic.add(&rates.traffic);
            sum.client_errors += rates.client_errors;
            sum.cache_lookups += rates.cache_lookups;
            sum.cache_hits += rates.cache_hits;
        }
        let mut routes: Vec<_> =
            sums.into_iter().map(|(route, rates)| NamedRouteTraffic { route, rates }).collect();
        routes.sort_by(|one, other| {
            let (one, other) = (one.rates.traffic, other.rates.traffic);
            other.errors.total_cmp(&one.errors).then(other.requests.total_cmp(&one.requests))
        });
        RouteTrafficPage {
            latency_bounds_ms: LATENCY_BOUNDS_MS.into(),
            total: routes.len(),
            routes: routes.into_iter().skip(search.offset).take(search.limit).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_cover_the_requests_of_all_nodes() {
        let node = |requests, latency_us: &[(u64, u64)]| RequestStats {
            requests,
            errors: 1,
            latency_us: latency_us.iter().copied().collect(),
        };
        let nodes = [node(90, &[(1_000, 90)]), node(10, &[(2_000, 8), (500_000, 2)])];
        let RequestRates { requests, errors, p50_ms, p99_ms } = RequestRates::of(nodes.iter());
        assert_eq!((requests, errors, p50_ms, p99_ms), (10.0, 0.2, Some(1.0), Some(500.0)));
        assert_eq!(RequestRates::of([node(0, &[])].iter()).p99_ms, None);
    }
}
