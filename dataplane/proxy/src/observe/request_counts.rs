//! Request counts and duration histograms per route and per Service.
//!
//! The counters survive configuration changes. Each shard has its own copy, since every request
//! writes them. A request that spans a configuration change is counted only in the node's totals.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use base::ids::ShardId;
use base::time::Nanos;
use limit::LimitCounts;
use routing::config::{BackendId, CompiledConfig, LimitId, RuleId};
use store::stats::Counter;

use crate::ProxyError;
use crate::active_config::ActiveConfig;
use crate::cache::CacheOutcome;
use crate::exchange::Exchange;
use crate::grpc::GRPC_CODES;

/// Maximum number of routes, of Services and of limits with their own metrics. Bounds the size of the
/// metrics page.
const MAX_ROUTES: usize = 1_000;

/// Status class labels, indexed by the first digit of the status.
pub const CLASSES: [&str; 6] = ["none", "1xx", "2xx", "3xx", "4xx", "5xx"];

/// Upper bounds of the histogram's buckets in milliseconds. The last bucket is unbounded.
pub const BOUNDS_MS: [u64; 8] = [1, 5, 10, 25, 100, 250, 1_000, 5_000];

/// One shard's counters for one route or Service.
#[derive(Debug, Default)]
#[repr(C, align(128))]
struct ShardCounts {
    classes: [Counter; CLASSES.len()],
    /// Non-cumulative duration buckets of the requests that reached a backend.
    buckets: [Counter; BOUNDS_MS.len() + 1],
    micros: Counter,
    truncated: Counter,
    abandoned: Counter,
    grpc_calls: [Counter; GRPC_CODES],
    /// Requests and response body bytes for each [`CacheOutcome`].
    cache: [[Counter; 2]; CacheOutcome::ALL.len()],
}

/// The counters of one route or Service, indexed by shard.
type Counts = Arc<[ShardCounts]>;

/// Requests of a route or a service, for the metrics page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestMetrics {
    /// Requests per status class, in the order of [`CLASSES`].
    pub classes: [u64; CLASSES.len()],
    /// Cumulative duration buckets, in the order of [`BOUNDS_MS`]. The last one counts all
    /// requests.
    pub within: [u64; BOUNDS_MS.len() + 1],
    /// Sum of the durations in microseconds.
    pub micros: u64,
    /// Responses below 500 whose body the backend has not completed.
    pub truncated: u64,
    /// Requests whose client has left after it waited a second or more for the backend's response.
    pub abandoned: u64,
    /// gRPC calls per status code.
    pub grpc_calls: [u64; GRPC_CODES],
    /// Requests and response body bytes, in the order of [`CacheOutcome::ALL`].
    pub cache: [[u64; 2]; CacheOutcome::ALL.len()],
}

impl RequestMetrics {
    /// The counts that were added since `earlier`.
    #[must_use]
    pub fn since(mut self, earlier: &Self) -> Self {
        let subtract = |counts: &mut [u64], earlier: &[u64]| {
            counts
                .iter_mut()
                .zip(earlier)
                .for_each(|(count, old)| *count = count.saturating_sub(*old));
        };
        subtract(&mut self.classes, &earlier.classes);
        subtract(&mut self.within, &earlier.within);
        subtract(&mut self.grpc_calls, &earlier.grpc_calls);
        subtract(self.cache.as_flattened_mut(), earlier.cache.as_flattened());
        self.truncated = self.truncated.saturating_sub(earlier.truncated);
        self.abandoned = self.abandoned.saturating_sub(earlier.abandoned);
        Self { micros: self.micros.saturating_sub(earlier.micros), ..self }
    }
}

/// The counters of all routes and Services, by name. Owned by the control thread.
#[derive(Debug, Default)]
pub(crate) struct CountRegistry {
    routes: HashMap<String, Counts>,
    services: HashMap<String, Counts>,
    limits: HashMap<String, Arc<[LimitCounts]>>,
}

/// The per-route and per-Service request counters of one version of the configuration.
#[derive(Debug, Default)]
pub(crate) struct RequestCounts {
    /// The counters of each rule's route.
    rules: Vec<Option<Counts>>,
    backends: Vec<Option<Counts>>,
    pub(crate) limits: Vec<Option<Arc<[LimitCounts]>>>,
}

impl CountRegistry {
    /// Returns the request counters for a new configuration, and drops those that no configuration
    /// uses any more.
    pub(crate) fn follow(&mut self, config: &CompiledConfig, shards: usize) -> RequestCounts {
        let rules = (0..config.rules()).map(|n| config.rule(RuleId(n)).route());
        let backends = (0..config.backends()).map(|n| config.backend(BackendId(n)).name());
        let limits = (0..config.limits()).map(|n| config.limit(LimitId(n)).name());
        RequestCounts {
            limits: find(&mut self.limits, limits, shards),
            rules: find(&mut self.routes, rules, shards),
            backends: find(&mut self.services, backends, shards),
        }
    }
}

fn find<'n, T: Default>(
    known: &mut HashMap<String, Arc<[T]>>,
    names: impl Iterator<Item = &'n str>,
    shards: usize,
) -> Vec<Option<Arc<[T]>>> {
    known.retain(|_, counts| Arc::strong_count(counts) > 1);
    let counts = |name: &str| {
        if !known.contains_key(name) && known.len() < MAX_ROUTES {
            let new = (0..shards).map(|_| T::default()).collect();
            known.insert(name.to_owned(), new);
        }
        known.get(name).cloned()
    };
    names.map(counts).collect()
}

impl ShardCounts {
    /// Counts a failure of the backend that the status does not show.
    #[cold]
    fn add_abort(&self, error: ProxyError, status: u16, took: Option<Nanos>) {
        let has_waited = took.is_some_and(|took| took >= Nanos::SECOND);
        match error {
            ProxyError::Truncated | ProxyError::Stalled if status < 500 => self.truncated.add(1),
            ProxyError::ClientGone if status == 0 && has_waited => self.abandoned.add(1),
            _ => {}
        }
    }

    fn add(&self, status: u16, took: Option<Nanos>) {
        // RFC 9110 section 15: a status above 599 counts as 5xx.
        self.classes[usize::from(status / 100).min(CLASSES.len() - 1)].add(1);
        if let Some(took) = took {
            let bucket = BOUNDS_MS.iter().take_while(|ms| took.0 > *ms * Nanos::MILLISECOND.0);
            self.buckets[bucket.count()].add(1);
            self.micros.add(took.0 / 1_000);
        }
    }
}

impl ActiveConfig {
    /// The backend to which a request is attributed in metrics: that of its last attempt, or else
    /// the one that it would have reached had a sidecar not responded itself.
    #[inline]
    pub(super) fn backend_of(&self, exchange: &Exchange) -> Option<BackendId> {
        let own = self.config.generation();
        let rule = exchange.routing.matched.filter(|(generation, _)| *generation == own);
        let endpoint = exchange.attempt.target.as_ref().filter(|target| target.generation == own);
        endpoint.map(|it| it.backend).or_else(|| self.intended_backend(&exchange.peer, rule?.1))
    }

    /// Counts a finished request for its route and its Service.
    pub(crate) fn count_request(&self, exchange: &Exchange, shard: ShardId, took: Nanos) {
        let own = self.config.generation();
        let rule = exchange.routing.matched.filter(|(generation, _)| *generation == own);
        let backend = self.backend_of(exchange);
        let rule = rule.and_then(|(_, rule)| self.counts.rules.get(rule.0 as usize));
        let backend = backend.and_then(|it| self.counts.backends.get(it.0 as usize));
        // Locally rejected requests take no time and would hide the backends' latency.
        let took = exchange.attempt.target.is_some().then_some(took);
        for counts in rule.into_iter().chain(backend).flatten() {
            let counts = &counts[usize::from(shard.0)];
            counts.add(exchange.response.status, took);
            if let Some(error) = exchange.response.error {
                counts.add_abort(error, exchange.response.status, took);
            }
            if let Some(outcome) = exchange.record.cache {
                let [requests, bytes] = &counts.cache[outcome as usize];
                requests.add(1);
                bytes.add(exchange.response.body_bytes);
            }
            if let Some(status) = exchange.response.grpc_status {
                counts.grpc_calls[usize::from(status.code())].add(1);
            }
        }
    }

    /// Counts the attempt of a request that is routed again, for its Service. The request's final
    /// status says nothing about that Service.
    pub(crate) fn count_rerouted(&self, exchange: &Exchange, shard: ShardId, took: Nanos) {
        let backend = exchange.attempt.target.and_then(|_| self.backend_of(exchange));
        if let Some(Some(counts)) = backend.and_then(|it| self.counts.backends.get(it.0 as usize)) {
            counts[usize::from(shard.0)].add(exchange.backend_status(), Some(took));
        }
    }

    /// Routes that have had requests, by name.
    pub fn counted_routes(&self) -> impl Iterator<Item = (&str, RequestMetrics)> {
        let names = (0..self.config.rules()).map(|n| self.config.rule(RuleId(n)).route());
        metrics(names, &self.counts.rules)
    }

    /// Service ports that have had requests, by name.
    pub fn counted_services(&self) -> impl Iterator<Item = (&str, RequestMetrics)> {
        let names = (0..self.config.backends()).map(|n| self.config.backend(BackendId(n)).name());
        metrics(names, &self.counts.backends)
    }
}

fn metrics<'n>(
    names: impl Iterator<Item = &'n str>,
    counts: &[Option<Counts>],
) -> impl Iterator<Item = (&'n str, RequestMetrics)> {
    // The rules of one route share their counters.
    let by_name: BTreeMap<_, _> =
        names.zip(counts).filter_map(|(name, counts)| Some((name, counts.as_ref()?))).collect();
    let all = by_name.into_iter().map(|(name, counts)| (name, sum(counts)));
    all.filter(|(_, metrics)| metrics.classes != [0; CLASSES.len()])
}

fn sum(shards: &[ShardCounts]) -> RequestMetrics {
    let mut all = RequestMetrics::default();
    for shard in shards {
        all.classes.iter_mut().zip(&shard.classes).for_each(|(sum, one)| *sum += one.get());
        let mut within = 0;
        for (sum, bucket) in all.within.iter_mut().zip(&shard.buckets) {
            within += bucket.get();
            *sum += within;
        }
        all.grpc_calls.iter_mut().zip(&shard.grpc_calls).for_each(|(sum, one)| *sum += one.get());
        let cache = all.cache.as_flattened_mut().iter_mut().zip(shard.cache.as_flattened());
        cache.for_each(|(sum, one)| *sum += one.get());
        all.micros += shard.micros.get();
        all.truncated += shard.truncated.get();
        all.abandoned += shard.abandoned.get();
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_sum_all_shards() {
        let ms = |n: u64| Some(Nanos(n * Nanos::MILLISECOND.0));
        let shards = [ShardCounts::default(), ShardCounts::default()];
        for (shard, status, took) in [
            (0, 200, ms(1)),
            (1, 204, ms(2)),
            (1, 503, ms(9_000)),
            (0, 429, None),
            (0, 0, ms(100)),
            (0, 999, None),
        ] {
            shards[shard].add(status, took);
        }
        let expected = RequestMetrics {
            classes: [1, 0, 2, 0, 1, 2],
            within: [1, 2, 2, 2, 3, 3, 3, 3, 4],
            micros: 9_103_000,
            grpc_calls: [0; GRPC_CODES],
            ..RequestMetrics::default()
        };
        assert_eq!(sum(&shards), expected);
    }

    #[test]
    fn only_aborts_that_blame_the_backend_count() {
        let (counts, second) = (ShardCounts::default(), Some(Nanos::SECOND));
        counts.add_abort(ProxyError::Truncated, 200, second);
        counts.add_abort(ProxyError::Truncated, 500, second);
        counts.add_abort(ProxyError::ClientGone, 0, second);
        counts.add_abort(ProxyError::ClientGone, 0, Some(Nanos::MILLISECOND));
        counts.add_abort(ProxyError::ClientGone, 200, second);
        let metrics = sum(&[counts]);
        assert_eq!((metrics.truncated, metrics.abandoned), (1, 1));
    }

    #[test]
    fn counts_stay_with_their_names() {
        let mut known = HashMap::<String, Counts>::new();
        let first = find(&mut known, ["a", "b", "a"].into_iter(), 2);
        let is_same = |one: &Option<Counts>, other: &Option<Counts>| match (one, other) {
            (Some(one), Some(other)) => Arc::ptr_eq(one, other),
            _ => false,
        };
        assert!(is_same(&first[0], &first[2]) && !is_same(&first[0], &first[1]));
        let second = find(&mut known, ["b"].into_iter(), 2);
        assert!(is_same(&second[0], &first[1]));
        drop(first);
        find(&mut known, std::iter::empty(), 2);
        assert_eq!(known.len(), 1, "route a is no longer referenced");
        let many: Vec<String> = (0..2 * MAX_ROUTES).map(|n| n.to_string()).collect();
        let all = find(&mut known, many.iter().map(String::as_str), 1);
        assert_eq!(all.iter().flatten().count(), MAX_ROUTES - 1, "b is still there");
    }
}
