//! Samples the node's counters, for recent error rates and for the web console's charts of the last
//! hour.
//!
//! Sampling does not wake the shards of an idle node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use controlplane::stats::{
    CacheStats, INTERVAL_SECONDS, Interval, LimitStats, NodeStats, RecentErrors, RequestStats,
    RouteTraffic,
};
use proxy::{CacheOutcome, RequestMetrics};

use super::budgets::Refusals;
use super::stats::{server_errors, traffic};

/// Time between two samples.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum length of the period that recent rates cover.
const WINDOW: Duration = Duration::from_secs(10);
/// Number of statistics intervals that the history keeps: one hour's worth.
const MAX_INTERVALS: usize = 3_600 / INTERVAL_SECONDS as usize;

/// A point-in-time sample of the node's counters, from which recent rates are computed.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) at: Instant,
    pub(super) totals: Totals,
    pub(super) refusals: Refusals,
    pub(super) routes: Arc<BTreeMap<String, RequestMetrics>>,
}

/// Counters of the whole node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) commands: u64,
    pub(super) http_requests: u64,
    pub(super) http_responses: u64,
    pub(super) http_errors: u64,
    /// Requests whose client has left. They may end without a response.
    pub(super) http_client_gone: u64,
    pub(super) out_of_memory: u64,
    /// Error replies with the code OOM. They include those of scripts, but not those of memcached.
    pub(super) oom_replies: u64,
    pub(super) refused_connections: u64,
    pub(super) auth_unavailable: u64,
    pub(super) script_busy: u64,
    /// The time for which writes have waited for the journal's disk.
    pub(super) disk_wait_ms: u64,
}

/// A node's recent counter samples, and its statistics for the last hour.
#[derive(Debug)]
pub(super) struct Recorder {
    /// The samples, oldest first. Never empty.
    samples: VecDeque<Sample>,
    intervals: VecDeque<Interval>,
    /// The statistics at the end of the last interval.
    baseline: NodeStats,
}

impl Recorder {
    pub(super) fn new(started: Instant) -> Self {
        let first = Sample {
            at: started,
            totals: Totals::default(),
            refusals: Refusals::default(),
            routes: Arc::default(),
        };
        Self { samples: [first].into(), intervals: VecDeque::new(), baseline: NodeStats::default() }
    }

    pub(super) fn latest(&self) -> &Sample {
        &self.samples[self.samples.len() - 1]
    }

    /// The sample with which the period of recent rates begins.
    pub(super) fn oldest(&self) -> &Sample {
        &self.samples[0]
    }

    pub(super) fn add_sample(&mut self, sample: Sample) {
        while self.samples.get(1).is_some_and(|next| sample.at.duration_since(next.at) >= WINDOW) {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
    }

    /// Counts the errors between the oldest retained sample and `now`, listing up to `max_routes`
    /// routes.
    pub(super) fn recent_errors(&self, now: &Sample, max_routes: usize) -> RecentErrors {
        let (old, new) = (self.samples[0].totals, now.totals);
        let counts = self.route_counts(now).map(|(route, counts)| {
            (route.clone(), (failed_requests(&counts), counts.classes.iter().sum::<u64>()))
        });
        let mut routes: Vec<_> = counts.filter(|(_, (errors, _))| *errors > 0).collect();
        routes.sort_by_key(|(_, (errors, requests))| (errors * 10 < *requests, Reverse(*errors)));
        RecentErrors {
            seconds: now.at.duration_since(self.samples[0].at).as_secs().max(1),
            http: (
                new.http_errors.saturating_sub(old.http_errors),
                new.http_responses.saturating_sub(old.http_responses),
            ),
            routes: routes.into_iter().take(max_routes).collect(),
            out_of_memory: new
                .out_of_memory
                .saturating_sub(old.out_of_memory)
                .max(new.oom_replies.saturating_sub(old.oom_replies)),
            refused_connections: new.refused_connections.saturating_sub(old.refused_connections),
            auth_unavailable: new.auth_unavailable.saturating_sub(old.auth_unavailable),
            script_busy: new.script_busy.saturating_sub(old.script_busy),
            disk_wait_ms: new.disk_wait_ms.saturating_sub(old.disk_wait_ms),
        }
    }

    /// Computes each route's traffic rates between the oldest retained sample and `now`.
    pub(super) fn route_traffic(&self, now: &Sample) -> BTreeMap<String, RouteTraffic> {
        let seconds = now.at.duration_since(self.samples[0].at).as_secs_f64().max(1.0);
        let rates = |counts: RequestMetrics| {
            let rate = |count: u64| count as f64 / seconds;
            let requests = |outcome: CacheOutcome| counts.cache[outcome as usize][0];
            let lookups: u64 = CacheOutcome::ALL.into_iter().map(requests).sum();
            let forwarded = requests(CacheOutcome::Miss) + requests(CacheOutcome::Bypass);
            let mut traffic = traffic(&counts);
            traffic.latency = traffic.latency.map(|count| count / seconds);
            (traffic.requests, traffic.errors) =
                (traffic.requests / seconds, rate(failed_requests(&counts)));
            RouteTraffic {
                traffic,
                client_errors: rate(counts.classes[4]),
                cache_lookups: rate(lookups),
                cache_hits: rate(lookups - forwarded),
            }
        };
        self.route_counts(now).map(|(route, counts)| (route.clone(), rates(counts))).collect()
    }

    /// Counts each route's requests between the oldest retained sample and `now`. Skips routes
    /// without requests.
    fn route_counts<'a>(
        &'a self,
        now: &'a Sample,
    ) -> impl Iterator<Item = (&'a String, RequestMetrics)> {
        let counts = now.routes.iter().map(|(route, new)| {
            (route, self.samples[0].routes.get(route).map_or(*new, |old| new.since(old)))
        });
        counts.filter(|(_, counts)| counts.classes.iter().any(|count| *count > 0))
    }

    /// Appends the time interval that ends at `end` to the statistics history. `stats` is `None` if
    /// the node was idle.
    pub(super) fn end_interval(&mut self, end: u64, stats: Option<NodeStats>) {
        let mut interval = Interval { end, ..Interval::default() };
        if let Some(new) = stats {
            let old = &mut self.baseline;
            interval.http = advance(&mut old.http, new.http);
            interval.commands = advance(&mut old.commands, new.commands);
            interval.cache = CacheStats {
                hits: new.cache.hits.saturating_sub(old.cache.hits),
                misses: new.cache.misses.saturating_sub(old.cache.misses),
                ..CacheStats::default()
            };
            interval.limits = LimitStats {
                admitted: new.limits.admitted.saturating_sub(old.limits.admitted),
                rejected: new.limits.rejected.saturating_sub(old.limits.rejected),
                dry_run_rejected: new
                    .limits
                    .dry_run_rejected
                    .saturating_sub(old.limits.dry_run_rejected),
            };
            (old.cache, old.limits) = (new.cache, new.limits);
        }
        // The clock may have been set back.
        self.intervals.retain(|earlier| earlier.end < end);
        if self.intervals.len() == MAX_INTERVALS {
            self.intervals.pop_front();
        }
        self.intervals.push_back(interval);
    }

    pub(super) fn history(&self) -> Vec<Interval> {
        self.intervals.iter().cloned().collect()
    }
}

/// Replaces the counters in `baseline` with `new`, and returns their increase.
fn advance(baseline: &mut RequestStats, new: RequestStats) -> RequestStats {
    let added = |(bound, count): (&u64, &u64)| {
        let added = count.saturating_sub(baseline.latency_us.get(bound).copied().unwrap_or(0));
        (added > 0).then_some((*bound, added))
    };
    let difference = RequestStats {
        requests: new.requests.saturating_sub(baseline.requests),
        errors: new.errors.saturating_sub(baseline.errors),
        latency_us: new.latency_us.iter().filter_map(added).collect(),
    };
    (baseline.requests, baseline.errors) = (new.requests, new.errors);
    // A stalled shard sends no histogram.
    if !new.latency_us.is_empty() {
        baseline.latency_us = new.latency_us;
    }
    difference
}

/// A route's failed requests in a short period. Abandoned requests count only if no request has got a
/// response, since clients of a healthy long poll also leave.
fn failed_requests(counts: &RequestMetrics) -> u64 {
    let requests: u64 = counts.classes.iter().sum();
    let abandoned = if counts.classes[0] == requests { counts.abandoned } else { 0 };
    (server_errors(counts) + counts.truncated + abandoned).min(requests)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abandoned_requests_fail_only_without_any_response() {
        let failed = |classes, truncated| {
            failed_requests(&RequestMetrics {
                classes,
                truncated,
                abandoned: 4,
                ..RequestMetrics::default()
            })
        };
        assert_eq!([failed([5, 0, 0, 0, 0, 0], 0), failed([5, 0, 2, 0, 0, 0], 1)], [4, 1]);
    }

    #[test]
    fn errors_leave_the_window_after_ten_seconds() {
        let start = Instant::now();
        let mut recorder = Recorder::new(start);
        let counts = RequestMetrics { classes: [0, 0, 3, 0, 0, 7], ..RequestMetrics::default() };
        for seconds in (2..=12).step_by(2) {
            let sample = Sample {
                at: start + Duration::from_secs(seconds),
                totals: Totals { out_of_memory: 5, ..Totals::default() },
                refusals: Refusals::default(),
                routes: Arc::new([("a".into(), counts)].into()),
            };
            recorder.add_sample(sample.clone());
            let recent = recorder.recent_errors(&sample, 1);
            let expected = if seconds < 12 { (5, Some(&(7, 10))) } else { (0, None) };
            assert_eq!((recent.out_of_memory, recent.routes.get("a")), expected, "at {seconds} s");
        }
    }

    #[test]
    fn the_history_holds_the_differences_of_one_hour() {
        let mut recorder = Recorder::new(Instant::now());
        for n in 1..=400 {
            let http = RequestStats { requests: 3 * n, errors: 0, latency_us: [(8, 3 * n)].into() };
            recorder.end_interval(10 * n, Some(NodeStats { http, ..NodeStats::default() }));
        }
        let history = recorder.history();
        assert_eq!((history.len(), history[0].end), (360, 410));
        assert!(history.iter().all(|it| it.http.requests == 3 && it.http.latency_us[&8] == 3));
    }
}
