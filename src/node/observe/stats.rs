//! Reads the statistics of this node for `/api/v1/stats` and its related routes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use controlplane::api::ShardPlacement;
use controlplane::jobs::JobService;
use controlplane::mesh::{INBOUND, LATENCY_BOUNDS_MS, Traffic, TrafficByCallee, TrafficWindow};
use controlplane::stats::{NodeStats, RequestStats, ShardLoad, SlowCommand, StatsSource};
use dataplane::driver::Waker;
use dataplane::proxy::{ActiveConfig, BOUNDS_MS, RequestMetrics};
use dataplane::publish::Publisher;
use dataplane::shard::ShardHandle;
use dataplane::telemetry::Stages;
use hdrhistogram::Histogram;

use crate::node::config::reload::ConfigStats;
use crate::node::observe::{metrics, route_list};

/// Maximum number of unhealthy backends, and of failing jobs, that the statistics list.
const MAX_NAMED: usize = 20;
/// How long the first shard may take to copy its slow commands.
const SLOW_LOG_TIMEOUT: Duration = Duration::from_millis(500);
/// The gRPC codes that are the server's fault: `UNKNOWN`, `DEADLINE_EXCEEDED`, `UNIMPLEMENTED`,
/// `INTERNAL`, `UNAVAILABLE` and `DATA_LOSS`.
const GRPC_SERVER_ERRORS: [usize; 6] = [2, 4, 12, 13, 14, 15];

const _: () = assert!(BOUNDS_MS.len() == LATENCY_BOUNDS_MS.len());

pub(crate) struct NodeStatsSource {
    started: Instant,
    shards: Vec<(Arc<ShardHandle>, Waker)>,
    served: Publisher<ActiveConfig>,
    config: Arc<ConfigStats>,
    jobs: Arc<JobService>,
    traffic: Mutex<TrafficWindow>,
}

impl std::fmt::Debug for NodeStatsSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NodeStatsSource")
    }
}

impl NodeStatsSource {
    pub(crate) fn new(
        (handles, wakers): (&[Arc<ShardHandle>], &[Waker]),
        served: Publisher<ActiveConfig>,
        config: Arc<ConfigStats>,
        jobs: Arc<JobService>,
    ) -> Self {
        let started = Instant::now();
        let shards = handles.iter().cloned().zip(wakers.iter().cloned()).collect();
        Self { started, shards, served, config, jobs, traffic: TrafficWindow::new(started).into() }
    }
}

impl StatsSource for NodeStatsSource {
    fn stats(&self) -> NodeStats {
        // First, since a shard updates its gauges when it responds.
        let stages: Vec<_> =
            self.shards.iter().map(|(shard, waker)| metrics::ask((shard, waker))).collect();
        let unhealthy = route_list::unhealthy_backends(self.served.subscribe().get());
        let mut stats = NodeStats {
            uptime_ms: self.started.elapsed().as_millis() as u64,
            certificates: self.config.certificate_expiries(),
            unhealthy_backends: unhealthy.into_values().take(MAX_NAMED).collect(),
            jobs_with_failures: self.jobs.jobs_with_failures(MAX_NAMED),
            ..NodeStats::default()
        };
        self.shards.iter().for_each(|(shard, _)| add_counters(&mut stats, shard));
        // The histograms of some shards alone would look like counters that have fallen.
        for stages in stages.into_iter().collect::<Option<Vec<Box<Stages>>>>().iter().flatten() {
            add_latency(&mut stats.http, stages.latency());
            for (_, histogram) in stages.each().filter(|(stage, _)| *stage == "turn") {
                add_latency(&mut stats.commands, histogram);
            }
        }
        stats
    }

    fn shard_placement(&self) -> Option<ShardPlacement> {
        let each =
            |read: fn(&ShardHandle) -> u64| self.shards.iter().map(move |(shard, _)| read(shard));
        let locked_ns = each(|shard| shard.shard_stats.all_slots_locked_ns.get()).max()?;
        (self.shards.len() > 1).then(|| ShardPlacement {
            shards: self.shards.len() as u64,
            key_shards: each(|shard| shard.shard_stats.key_shards.get()).sum(),
            connection_shards: each(|shard| shard.shard_stats.connection_shards.get()).sum(),
            all_slots_locked_ms: locked_ns / 1_000_000,
            busy_ms: each(|shard| shard.loop_stats.busy_ns.get()).sum::<u64>() / 1_000_000,
        })
    }

    fn slow_commands(&self) -> Vec<SlowCommand> {
        let Some((shard, waker)) = self.shards.first() else { return Vec::new() };
        let deadline = Instant::now() + SLOW_LOG_TIMEOUT;
        let pause = || {
            std::thread::sleep(Duration::from_micros(200));
            Instant::now() < deadline
        };
        let entries = shard.slow_commands.ask(Box::default(), || waker.wake(), pause);
        let entry = |slow: &shards::slow_log::SlowCommand| {
            let mut words = slow.args.iter().map(|word| String::from_utf8_lossy(word).into_owned());
            SlowCommand {
                at: slow.at,
                duration_us: slow.took.0 / 1_000,
                command: words.next().unwrap_or_default().to_uppercase(),
                arguments: Some(words.collect()),
                client: slow.peer.map(|address| address.to_string()),
            }
        };
        entries.unwrap_or_default().iter().map(entry).collect()
    }

    fn gateway_traffic(&self) -> TrafficByCallee {
        let mut window = self.traffic.lock().unwrap_or_else(PoisonError::into_inner);
        window.rates(Instant::now(), outbound_traffic(self.served.subscribe().get()))
    }
}

fn add_counters(stats: &mut NodeStats, shard: &ShardHandle) {
    let (counts, http) = (&shard.shard_stats, &shard.protocols.http);
    let cpu_us = shard.loop_stats.cpu_ns.get() / 1_000;
    stats.shards.push(ShardLoad { cpu_us, keys: counts.keys.get() });
    stats.http.requests += http.requests.get();
    stats.http.errors += http.answered_5xx.get();
    stats.commands.requests += counts.commands.get();
    stats.commands.errors += counts.errors.get();
    stats.cache.used_bytes += counts.memory_used_bytes.get();
    stats.cache.hits += counts.keyspace_hits.get();
    stats.cache.misses += counts.keyspace_misses.get();
    stats.cache.evicted += counts.evicted_keys.get();
    stats.limits.admitted += counts.limit_admitted.get();
    stats.limits.rejected +=
        counts.limit_refused.get() + counts.limit_never.get() + counts.limit_full.get();
    stats.limits.dry_run_rejected += counts.limit_would_refuse.get();
}

fn add_latency(stats: &mut RequestStats, nanos: &Histogram<u64>) {
    for value in nanos.iter_recorded() {
        let bound = bucket_bound(value.value_iterated_to().div_ceil(1_000));
        *stats.latency_us.entry(bound).or_default() += value.count_at_value();
    }
}

/// Rounds up to four significant bits, so that a quantile is at most 12.5 % too high.
fn bucket_bound(micros: u64) -> u64 {
    micros.next_multiple_of(1 << micros.max(1).ilog2().saturating_sub(3))
}

/// The requests that a node or a sidecar has sent to each Service, over all its ports.
pub(crate) fn outbound_traffic(served: &ActiveConfig) -> TrafficByCallee {
    let mut callees = BTreeMap::<String, Traffic>::new();
    for (backend, counts) in served.counted_services() {
        let service = backend.rsplit_once(':').map_or(backend, |(service, _)| service);
        if service != INBOUND {
            callees.entry(service.into()).or_default().add(&traffic(&counts));
        }
    }
    callees
}

fn traffic(counts: &RequestMetrics) -> Traffic {
    let [no_response, .., server_errors] = counts.classes;
    let requests: u64 = counts.classes.iter().sum();
    let grpc_errors: u64 = GRPC_SERVER_ERRORS.iter().map(|code| counts.grpc_calls[*code]).sum();
    let below = |bucket: usize| bucket.checked_sub(1).map_or(0, |lower| counts.within[lower]);
    Traffic {
        requests: requests as f64,
        errors: (no_response + server_errors + grpc_errors).min(requests) as f64,
        latency: std::array::from_fn(|bucket| (counts.within[bucket] - below(bucket)) as f64),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_bounds_round_up() {
        assert_eq!([0, 15, 17, 1_000, 1_025].map(bucket_bound), [0, 15, 18, 1_024, 1_152]);
    }

    #[test]
    fn traffic_has_server_errors_and_separate_buckets() {
        assert_eq!(BOUNDS_MS, LATENCY_BOUNDS_MS);
        let mut counts = RequestMetrics {
            classes: [1, 0, 10, 0, 4, 2],
            within: [1, 3, 3, 3, 3, 3, 3, 3, 9],
            ..RequestMetrics::default()
        };
        (counts.grpc_calls[5], counts.grpc_calls[14]) = (3, 1);
        let latency = [1.0, 2.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 6.0];
        assert_eq!(traffic(&counts), Traffic { requests: 17.0, errors: 4.0, latency });
    }
}
