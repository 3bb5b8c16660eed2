//! Reads the statistics of this node for `/api/v1/stats` and its related routes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use base::tap::{TapBatch, TapPoll};
use controlplane::api::ShardPlacement;
use controlplane::mesh::{
    INBOUND, LATENCY_BOUNDS_MS, TapHub, Traffic, TrafficByCallee, TrafficWindow,
};
use controlplane::stats::{
    BackendHealth, Budget, HostWarning, INTERVAL_SECONDS, Interval, KeyPage, KeySearch, KeyValue,
    LimitStats, NodeHealth, NodeStats, RequestStats, Resources, RouteTraffic, ShardLoad,
    ShardStalled, SlowCommand, StatsSource, Usage,
};
use dataplane::limits::ClusterLinks;
use dataplane::publish::Publisher;
use dataplane::shard::ShardHandle;
use driver::Waker;
use driver::telemetry::Stages;
use hdrhistogram::Histogram;
use jobs::JobService;
use proxy::{ActiveConfig, BOUNDS_MS, ProxyError, RequestMetrics};
use shards::settings::Settings;
use store::EvictionPolicy;
use store::persistence::{LoadProgress, Persistence};

use crate::node::cluster::limits::mismatched_limits;
use crate::node::config::reload::ConfigStats;
use crate::node::enqueue::Rejections;
use crate::node::observe::budgets::BudgetMeter;
use crate::node::observe::host::HostCheck;
use crate::node::observe::recorder::{Recorder, SAMPLE_INTERVAL, Sample, Totals};
use crate::node::observe::stalls::{self, StallWatch};
use crate::node::observe::{keys, metrics, process, route_list};
use crate::node::startup::budgets::MemoryBudgets;
use crate::node::startup::control_setup::NodeServices;
use crate::node::startup::crashes::RecentCrashes;
use crate::node::startup::loaded_size::LoadedSize;
use crate::node::startup::storage::JournalView;

/// Maximum number of unhealthy backends, and of failing jobs, that the statistics list.
const MAX_NAMED: usize = 20;
/// Maximum number of rate limits that the statistics list.
const MAX_LIMITS: usize = 200;
/// Timeout for fetching the Redis slow log from the first shard.
const SLOW_LOG_TIMEOUT: Duration = Duration::from_millis(500);
/// The gRPC codes that are the server's fault: `UNKNOWN`, `DEADLINE_EXCEEDED`, `UNIMPLEMENTED`,
/// `INTERNAL`, `UNAVAILABLE` and `DATA_LOSS`.
const GRPC_SERVER_ERRORS: [usize; 6] = [2, 4, 12, 13, 14, 15];

const _: () = assert!(BOUNDS_MS.len() == LATENCY_BOUNDS_MS.len());
const _: () = assert!(SAMPLE_INTERVAL.as_millis() == stalls::CHECK_INTERVAL.as_millis());

pub(crate) struct NodeStatsSource {
    started: Instant,
    shards: Vec<(Arc<ShardHandle>, Waker)>,
    served: Publisher<ActiveConfig>,
    config: Arc<ConfigStats>,
    snapshots: Option<Arc<Persistence>>,
    loaded_size: Arc<LoadedSize>,
    jobs: Arc<JobService>,
    traffic: Mutex<TrafficWindow>,
    settings: Publisher<Settings>,
    data_dir: Option<PathBuf>,
    journal: Arc<JournalView>,
    recorder: Mutex<Recorder>,
    stalls: Mutex<StallWatch>,
    taps: Arc<TapHub>,
    host: HostCheck,
    clusters: ClusterLinks,
    budgets: BudgetMeter,
    crashes: RecentCrashes,
    rejected_webhooks: Rejections,
}

impl std::fmt::Debug for NodeStatsSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NodeStatsSource")
    }
}

impl NodeStatsSource {
    /// Creates the provider of the node's statistics, and starts the thread that records their
    /// history.
    pub(crate) fn start(
        node: &NodeServices<'_>,
        config: Arc<ConfigStats>,
        host: HostCheck,
    ) -> std::io::Result<Arc<Self>> {
        let NodeServices { shards: threads, storage, .. } = *node;
        let started = Instant::now();
        let source = Arc::new(Self {
            started,
            shards: threads.handles.iter().cloned().zip(threads.wakers.iter().cloned()).collect(),
            served: node.served.clone(),
            config,
            snapshots: threads.snapshots.clone(),
            loaded_size: threads.loaded_size.clone(),
            jobs: node.jobs.service.clone(),
            traffic: TrafficWindow::new(started).into(),
            settings: threads.settings.clone(),
            data_dir: storage.path.clone(),
            journal: storage.journal.clone(),
            recorder: Recorder::new(started).into(),
            stalls: StallWatch::new(threads.handles.iter().cloned()).into(),
            taps: Arc::default(),
            host,
            clusters: node.limits.clusters().clone(),
            budgets: node.budgets.clone(),
            crashes: node.crashes.clone(),
            rejected_webhooks: node.tasks.rejections.clone(),
        });
        let recorded = source.clone();
        std::thread::Builder::new().name("recorder".into()).spawn(move || recorded.record())?;
        Ok(source)
    }

    /// Samples the counters at even seconds of the wall clock, so that the intervals of all nodes
    /// coincide.
    fn record(&self) -> ! {
        let since_epoch = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let interval_end = || since_epoch().as_secs() / INTERVAL_SECONDS * INTERVAL_SECONDS;
        let (mut last_end, mut last_totals) = (interval_end(), Totals::default());
        loop {
            let elapsed = since_epoch().as_nanos() % SAMPLE_INTERVAL.as_nanos();
            std::thread::sleep(SAMPLE_INTERVAL - Duration::from_nanos(elapsed as u64));
            host_info::descriptors::keep_reserve(); // the limit of open files may have changed
            self.stalls().check(driver::clock::monotonic());

            let (sample, end) = (self.sample(), interval_end());
            let totals = sample.totals;
            self.recorder().add_sample(sample);
            if std::mem::replace(&mut last_end, end) != end {
                let is_idle = std::mem::replace(&mut last_totals, totals) == totals;
                let stats = (!is_idle).then(|| self.counters());
                self.recorder().end_interval(end, stats);
            }
        }
    }

    fn recorder(&self) -> MutexGuard<'_, Recorder> {
        self.recorder.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn stalls(&self) -> MutexGuard<'_, StallWatch> {
        self.stalls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn sample(&self) -> Sample {
        let mut totals = Totals::default();
        self.shards.iter().for_each(|(shard, _)| add_totals(&mut totals, shard));
        totals.disk_wait_ms = self.journal.delay().paused.0 / 1_000_000;

        let latest = self.recorder().latest().clone();
        let are_route_counts_unchanged = latest.totals.http_responses == totals.http_responses
            && latest.totals.http_client_gone == totals.http_client_gone;
        // Listing the routes takes time in proportion to the size of the configuration.
        let routes = match are_route_counts_unchanged {
            true => latest.routes,
            false => {
                let served = self.served.subscribe();
                Arc::new(
                    served.get().counted_routes().map(|(name, it)| (name.into(), it)).collect(),
                )
            }
        };
        Sample { at: Instant::now(), totals, routes, refusals: self.budgets.refusals() }
    }

    /// Collects the counters and latency histograms of all shards. Wakes the shards to get the
    /// histograms.
    fn counters(&self) -> NodeStats {
        // First, since a shard updates its gauges when it responds.
        let stages: Vec<_> =
            self.shards.iter().map(|(shard, waker)| metrics::ask((shard, waker))).collect();
        let mut stats = NodeStats::default();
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

    /// How far the stored keys have been read; `None` unless they are being loaded.
    pub(crate) fn load_progress(&self) -> Option<LoadProgress> {
        self.snapshots.as_ref()?.loading.get()
    }

    pub(super) fn resources(&self) -> Resources {
        let settings = self.settings.subscribe();
        let used = self.shards.iter().map(|(shard, _)| shard.shard_stats.memory_used_bytes.get());
        let cache = Usage { used_bytes: used.sum(), limit_bytes: settings.get().maxmemory };
        let policy = settings.get().policy;
        drop(settings);

        // The pages of the program can be reclaimed, and may be charged to another cgroup.
        let memory = MemoryBudgets::of_process();
        let own_bytes = self.budgets.memory_report().own_bytes.filter(|_| memory.has_own_limit());
        Resources {
            cache,
            cache_evicts: self.can_evict(policy, cache),
            cache_loaded_bytes: self.loaded_size.recent_excess(),
            process: Usage {
                used_bytes: own_bytes.unwrap_or_else(process::resident_bytes),
                limit_bytes: memory.process_limit(),
            },
            disk: self.data_dir.as_deref().and_then(process::disk_usage).unwrap_or_default(),
        }
    }

    pub(super) fn budgets(&self, resources: &Resources) -> Vec<Budget> {
        let earlier = self.recorder().oldest().refusals;
        let mut budgets = self.budgets.budgets(resources, &earlier);

        let journal = self.data_dir.as_deref().map_or(0, super::budgets::journal_bytes);
        budgets.push(Budget::new(Budget::DISK, "journal", journal));
        budgets
    }

    /// Whether `policy` will find keys to evict when the cache reaches `maxmemory`. While the cache
    /// is less than half full, the keys that expire are assumed to come later.
    fn can_evict(&self, policy: EvictionPolicy, cache: Usage) -> bool {
        let is_half_full = cache.limit_bytes > 0 && cache.used_bytes >= cache.limit_bytes / 2;
        if !policy.is_volatile() || !is_half_full {
            return policy != EvictionPolicy::NoEviction;
        }
        // A shard updates this gauge only when it responds. A stalled one may have such keys.
        self.shards.iter().any(|(shard, waker)| {
            let has_expiring_keys = || shard.shard_stats.expiring_keys.get() > 0;
            has_expiring_keys() || metrics::ask((shard, waker)).is_none() || has_expiring_keys()
        })
    }

    fn unhealthy_backends(&self) -> Vec<BackendHealth> {
        let unhealthy = route_list::unhealthy_backends(self.served.subscribe().get());
        unhealthy.into_values().take(MAX_NAMED).collect()
    }

    fn uncharged_limits(&self) -> Vec<String> {
        let served = self.served.subscribe();
        let limits = served.get().uncharged_limits(driver::clock::now());
        limits.take(MAX_NAMED).map(String::from).collect()
    }

    fn each_limit(&self) -> BTreeMap<String, LimitStats> {
        let served = self.served.subscribe();
        let mut limits: Vec<_> = served.get().counted_limits().collect();
        limits.sort_by_key(|(_, [_, rejected, dry_run])| std::cmp::Reverse(rejected + dry_run));
        let stats = |(name, [admitted, rejected, dry_run_rejected]): (&str, [u64; 3])| {
            (name.into(), LimitStats { admitted, rejected, dry_run_rejected })
        };
        limits.into_iter().take(MAX_LIMITS).map(stats).collect()
    }
}

impl StatsSource for NodeStatsSource {
    fn stats(&self) -> NodeStats {
        let cached = self.shards[0].0.response_cache.usage();
        NodeStats {
            uptime_ms: self.started.elapsed().as_millis() as u64,
            certificates: self.config.certificate_expiries(),
            unhealthy_backends: self.unhealthy_backends(),
            jobs_with_failures: self.jobs.jobs_with_failures(MAX_NAMED),
            resources: self.resources(),
            placement: self.shard_placement(),
            response_cache: Usage {
                used_bytes: cached.used_bytes,
                limit_bytes: cached.limit_bytes,
            },
            each_limit: self.each_limit(),
            ..self.counters()
        }
    }

    fn health(&self) -> NodeHealth {
        let sample = self.sample();
        let recent = self.recorder().recent_errors(&sample, MAX_NAMED);
        let (used_inodes, total_inodes) =
            self.data_dir.as_deref().and_then(process::inode_usage).unwrap_or_default();
        let policies = self.served.subscribe().get().limit_policies();
        let resources = self.resources();
        let memory = self.budgets.memory_report();
        let stalls = self.stalls().repeats();
        let hung_turns = self.stalls().hung_turns(driver::clock::monotonic());

        NodeHealth {
            keys_lack_memory: memory.are_keys_limited(),
            crowded_memory: memory.crowded,
            budgets: self.budgets(&resources),
            resources,
            recent_crashes: self.crashes.count(),
            used_inodes,
            total_inodes,
            has_snapshot_failed: self.snapshots.as_ref().is_some_and(|it| it.has_failed()),
            recent,
            certificates: self.config.certificate_expiries(),
            unhealthy_backends: self.unhealthy_backends(),
            // With one more, `status` can say that its list is incomplete.
            jobs: self.jobs.health(MAX_NAMED + 1),
            reload_errors: self.config.reload_errors(),
            disk_stall: self.journal.stall(),
            stalls,
            hung_turns,
            loaded_percent: self.load_progress().map(|it| it.percent() as u8),
            mismatched_limits: mismatched_limits(&policies, &self.clusters)
                .take(MAX_NAMED)
                .collect(),
            uncharged_limits: self.uncharged_limits(),
            rejected_webhooks: self.rejected_webhooks.recent(MAX_NAMED, driver::clock::monotonic()),
            host_warnings: Vec::new(),
        }
    }

    fn host_warnings(&self) -> Vec<HostWarning> {
        self.host.warnings()
    }

    fn history(&self) -> Vec<Interval> {
        self.recorder().history()
    }

    fn route_traffic(&self) -> BTreeMap<String, RouteTraffic> {
        let sample = self.sample();
        self.recorder().route_traffic(&sample)
    }

    fn taps(&self) -> Arc<TapHub> {
        self.taps.clone()
    }

    fn poll_shards(&self, poll: &TapPoll) -> TapBatch {
        let mut all = TapBatch::default();
        for (index, (shard, waker)) in self.shards.iter().enumerate() {
            match shard.poll_tap(poll, waker) {
                Some(batch) => all.append(batch),
                None => all.stalled.push(format!("shard {index}")),
            }
        }
        all
    }

    fn keys(&self, search: &KeySearch) -> Result<KeyPage, ShardStalled> {
        keys::page(&self.shards, search)
    }

    fn key_value(&self, db: u8, key: &[u8]) -> Result<Option<KeyValue>, ShardStalled> {
        keys::value(&self.shards, db, key)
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
    let work_us = Some(shard.turns.work_ns.get() / 1_000);
    stats.shards.push(ShardLoad { cpu_us, work_us, keys: counts.keys.get() });
    stats.http.requests += http.requests.get();
    stats.http.errors += http.answered_5xx.get();
    stats.commands.requests += counts.commands.get();
    stats.commands.errors += counts.errors.get();
    stats.cache.used_bytes += counts.memory_used_bytes.get();
    stats.cache.hits += counts.keyspace_hits.get();
    stats.cache.misses += counts.keyspace_misses.get();
    stats.cache.evicted += counts.evicted_keys.get();
    stats.replica_reads += counts.replica_reads.get();
    stats.limits.admitted += counts.limit_admitted.get();
    stats.limits.rejected +=
        counts.limit_refused.get() + counts.limit_never.get() + counts.limit_full.get();
    stats.limits.dry_run_rejected += counts.limit_would_refuse.get();
    for (cause, _, count) in shard.protocols.http_errors.all().filter(|(.., count)| *count > 0) {
        *stats.proxy_errors.entry(cause.into()).or_default() += count;
    }
}

fn add_totals(totals: &mut Totals, shard: &ShardHandle) {
    let (counts, http, turns) = (&shard.shard_stats, &shard.protocols.http, &shard.loop_stats);
    let responses =
        [&http.answered_1xx, &http.answered_2xx, &http.answered_3xx, &http.answered_4xx];
    let refused =
        [&turns.refused_clients, &turns.refused_descriptors, &shard.protocols.tcp.refused_clients];
    let errors = |error: ProxyError| {
        let mut all = shard.protocols.http_errors.all();
        all.find(|(cause, ..)| *cause == error.label()).map_or(0, |(.., count)| count)
    };
    totals.commands += counts.commands.get();
    totals.http_requests += http.requests.get();
    totals.http_responses +=
        responses.map(|it| it.get()).iter().sum::<u64>() + http.answered_5xx.get();
    totals.http_errors += http.answered_5xx.get();
    totals.http_client_gone += errors(ProxyError::ClientGone);
    totals.out_of_memory += counts.refused_out_of_memory.get();
    let oom_replies = counts.error_codes.all().find(|(code, _)| *code == "OOM");
    totals.oom_replies += oom_replies.map_or(0, |(_, count)| count.get());
    totals.script_busy += counts.refused_busy.get();
    totals.refused_connections +=
        refused.map(|it| it.get()).iter().sum::<u64>() + errors(ProxyError::TooManyClients);
    totals.auth_unavailable +=
        errors(ProxyError::AuthUnavailable) + errors(ProxyError::NoIssuerKeys);
}

fn add_latency(stats: &mut RequestStats, nanos: &Histogram<u64>) {
    for value in nanos.iter_recorded() {
        let bound = bucket_bound(value.value_iterated_to().div_ceil(1_000));
        *stats.latency_us.entry(bound).or_default() += value.count_at_value();
    }
}

/// Rounds a latency up to its histogram bucket's bound (four significant bits), so that a quantile
/// is at most 12.5 % too high.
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

/// Counts the server errors in `counts`: 5xx responses, and gRPC calls with a server-side error
/// status.
pub(super) fn server_errors(counts: &RequestMetrics) -> u64 {
    let grpc_errors: u64 = GRPC_SERVER_ERRORS.iter().map(|code| counts.grpc_calls[*code]).sum();
    (counts.classes[5] + grpc_errors).min(counts.classes.iter().sum())
}

pub(super) fn traffic(counts: &RequestMetrics) -> Traffic {
    let (no_response, requests) = (counts.classes[0], counts.classes.iter().sum::<u64>());
    let below = |bucket: usize| bucket.checked_sub(1).map_or(0, |lower| counts.within[lower]);
    Traffic {
        requests: requests as f64,
        errors: (no_response + server_errors(counts)).min(requests) as f64,
        latency: std::array::from_fn(|bucket| {
            counts.within[bucket].saturating_sub(below(bucket)) as f64
        }),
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
