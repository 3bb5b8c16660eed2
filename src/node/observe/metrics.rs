//! Serves the node's metrics page, readiness and routes to the admin port.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use controlplane::admin::browse::{RoutePage, Search};
use controlplane::admin::exposition::Page;
use controlplane::admin::loaded::RouteList;
use controlplane::admin::{Router, Source};
use controlplane::api::AdminToken;
use controlplane::stats::Resources;
use controlplane::{ControlPlane, LoadedDocuments};
use dataplane::publish::Publisher;
use dataplane::replication::Replication;
use dataplane::shard::links::ShardLinkStats;
use dataplane::shard::{RunState, ShardHandle, UpgradePhase};
use dataplane::storage::delay::JournalDelay;
use driver::telemetry::Stages;
use driver::{DriverKind, Waker};
use hdrhistogram::Histogram;
use jobs::{Ending, JobMetrics, JobService, Lateness, TaskMetrics};
use net::dns::NameStats;
use proxy::{ActiveConfig, BOUNDS_MS, CLASSES, LimitResult, RequestMetrics};
use store::persistence::LoadProgress;

use crate::node::cluster::replication;
use crate::node::config::reload::ConfigStats;
use crate::node::observe::shard_metrics::ShardGroups;
use crate::node::observe::stats::NodeStatsSource;
use crate::node::observe::{process, response_cache, route_list, stalls};
use crate::node::startup::storage::JournalView;

/// How long a shard may take to copy its histograms.
const TIMEOUT: Duration = Duration::from_millis(500);
/// The latency quantiles reported for each stage.
const QUANTILES: [(f64, &str); 5] =
    [(0.5, "0.5"), (0.9, "0.9"), (0.99, "0.99"), (0.999, "0.999"), (1.0, "1")];

/// The node state that the admin port exposes.
pub(crate) struct NodeView {
    pub(crate) node: Arc<[Arc<ShardHandle>]>,
    pub(crate) wakers: Vec<Waker>,
    pub(crate) driver: DriverKind,
    /// Statistics of each shard's channels to the other shards. Empty with one shard.
    pub(crate) mesh: Vec<Arc<ShardLinkStats>>,
    pub(crate) config: Arc<ConfigStats>,
    pub(crate) plane: Arc<ControlPlane>,
    pub(crate) journal: Arc<JournalView>,
    pub(crate) replication: Arc<Replication>,
    pub(crate) names: Arc<NameStats>,
    /// Whether a node with `--initial-peers` still waits for its cluster.
    pub(crate) is_forming: Arc<AtomicBool>,
    /// Whether the replicated cache has been in sync since this node started.
    pub(crate) was_in_sync: AtomicBool,
    pub(crate) limits: Arc<crate::node::cluster::limits::NodeLimits>,
    pub(crate) served: Publisher<ActiveConfig>,
    pub(crate) jobs: Arc<JobService>,
    pub(crate) source: Arc<NodeStatsSource>,
    /// The token that authorizes writes on the admin port.
    pub(crate) token: Option<AdminToken>,
    /// Whether the metrics of the shards are summed (`--sum-shard-metrics`).
    pub(crate) sums_shards: bool,
}

impl Source for NodeView {
    fn api(&self) -> Router {
        controlplane::admin::jobs_router(&self.jobs, self.token.clone())
            .merge(controlplane::admin::limits::router(self.limits.clone()))
            .merge(controlplane::admin::explain::router(self.limits.clone()))
    }

    fn ready(&self) -> bool {
        // After an upgrade the node is ready, although this process drains.
        self.node.iter().all(|shard| {
            shard.run_state() == RunState::Run || shard.upgrade.phase() == UpgradePhase::Retire
        })
    }

    fn is_waiting(&self) -> bool {
        self.config.kubernetes.is_waiting()
    }

    fn cache_fault(&self) -> Option<&'static str> {
        if self.is_forming.load(Ordering::Relaxed) {
            return Some("the node waits for its cluster");
        }
        let lacks_primary =
            self.replication.status().is_some_and(|status| status.primary.is_none());
        self.journal
            .fault()
            .or(lacks_primary.then_some("the cache has no primary"))
            .or(self.replication.holds_clients().then_some("the node waits for its cluster"))
    }

    fn is_cache_stalled(&self) -> bool {
        // No reply waits for a replica that is not in sync.
        let is_awaited = self.replication.status().is_none_or(|it| it.progress.is_in_sync);
        is_awaited && self.journal.stall().is_some_and(|stall| stall.holds_writes)
    }

    fn sync_fault(&self) -> Option<&'static str> {
        replication::cache_status(self.replication.status()?).probe_fault(&self.was_in_sync)
    }

    fn documents(&self) -> LoadedDocuments {
        self.config.loaded()
    }

    fn routes(&self) -> RouteList {
        route_list::of(self.served.subscribe().get())
    }

    fn search_routes(&self, search: &Search) -> RoutePage {
        route_list::search(self.served.subscribe().get(), search)
    }

    fn metrics(&self) -> String {
        // Histograms first, because a shard updates its gauges when it responds.
        let stages: Vec<_> = self.node.iter().zip(&self.wakers).map(ask).collect();
        let mut page = Page::default();
        page.family("corelane_info", "gauge", "Version and driver of the node.");
        let version = env!("CARGO_PKG_VERSION");
        page.sample("", &[("version", version), ("driver", self.driver.name())], 1);
        family(&mut page, "config_generation", false, "Number of the active configuration.");
        page.sample("", &[], self.config.generation.load(Ordering::Relaxed));
        family(&mut page, "config_reloads", true, "Configuration reloads, by outcome.");
        let outcomes = [("published", &self.config.published), ("refused", &self.config.refused)];
        for (outcome, count) in outcomes {
            page.sample("", &[("outcome", outcome)], count.load(Ordering::Relaxed));
        }
        let help = "When each certificate expires, in Unix time. 0 if it cannot be used.";
        family(&mut page, "certificate_expiry_timestamp_seconds", false, help);
        for (name, expiry) in self.config.certificate_expiries() {
            page.sample("", &[("certificate", &name)], expiry);
        }
        for ca in self.plane.ca_expiries() {
            let name = if ca.external { "ca:workload" } else { "ca:cluster" };
            page.sample("", &[("certificate", name)], ca.expires_at);
        }
        family(
            &mut page,
            "kubernetes_errors",
            true,
            "Failed requests to the Kubernetes API server.",
        );
        page.sample("", &[], self.config.kubernetes.errors());
        show_names(&mut page, &self.names);
        show_jobs(&mut page, &self.jobs.metrics());
        replication::show_metrics(&mut page, self.replication.status().as_ref());
        show_journal(&mut page, self.journal.delay());
        show_loading(&mut page, self.source.load_progress());
        let shards = ShardGroups::new(self.node.len(), self.sums_shards);
        shards.show_counts(&mut page, &self.node);
        stalls::show_metrics(&mut page, &self.node);
        let served = self.served.subscribe();
        show_requests(&mut page, "route", served.get().counted_routes());
        show_requests(&mut page, "service", served.get().counted_services());
        response_cache::show_metrics(&mut page, self.node[0].response_cache.usage(), served.get());
        show_breakers(&mut page, served.get());
        show_limits(&mut page, served.get());
        let resources = self.source.resources();
        show_resources(&mut page, resources);
        super::budgets::show_metrics(&mut page, &self.source.budgets(&resources));
        process::show_metrics(&mut page);
        shards.show_links(&mut page, &self.mesh);
        shards.show_stages(&mut page, &stages);
        page.finish()
    }
}

pub(crate) fn ask((control, waker): (&Arc<ShardHandle>, &Waker)) -> Option<Box<Stages>> {
    let deadline = Instant::now() + TIMEOUT;
    let pause = || {
        std::thread::sleep(Duration::from_micros(200));
        Instant::now() < deadline
    };
    control.stages.ask(Box::default(), || waker.wake(), pause)
}

fn show_journal(page: &mut Page, delay: JournalDelay) {
    for (name, help, age) in [
        (
            "journal_unwritten_seconds",
            "Age of the oldest change that is not in the journal's file.",
            delay.unwritten,
        ),
        (
            "journal_unsynced_seconds",
            "Age of the oldest change that no completed sync covers.",
            delay.unsynced,
        ),
    ] {
        family(page, name, false, help);
        page.sample("", &[], age.0 as f64 / 1e9);
    }
    let help = "1 while a write or sync of the journal has been running for 2 s, otherwise 0.";
    family(page, "journal_stalled", false, help);
    page.sample("", &[], u8::from(delay.is_stalled()));
}

fn show_loading(page: &mut Page, progress: Option<LoadProgress>) {
    let LoadProgress { read_bytes, total_bytes, .. } = progress.unwrap_or_default();
    for (name, help, value) in [
        ("loading", "1 while the node loads its stored keys.", progress.is_some().into()),
        ("loading_read_bytes", "While it loads: bytes that it has read.", read_bytes),
        ("loading_total_bytes", "While it loads: bytes of its snapshot and journal.", total_bytes),
    ] {
        family(page, name, false, help);
        page.sample("", &[], value);
    }
}

fn show_resources(page: &mut Page, Resources { cache, process, disk, .. }: Resources) {
    let free_bytes = disk.limit_bytes - disk.used_bytes;
    for (name, help, value) in [
        ("maxmemory_bytes", "The cache's maxmemory; 0 without a limit.", cache.limit_bytes),
        (
            "memory_available_bytes",
            "Memory of the node's cgroup, or else of its machine.",
            process.limit_bytes,
        ),
        (
            "disk_size_bytes",
            "Usable size of the data directory's file system; 0 without one.",
            disk.limit_bytes,
        ),
        ("disk_free_bytes", "Free space of the data directory's file system.", free_bytes),
    ] {
        family(page, name, false, help);
        page.sample("", &[], value);
    }
}

/// Writes the metrics of each rate limit's decisions, summed over all shards.
pub(crate) fn show_limits(page: &mut Page, served: &ActiveConfig) {
    let help = "Decisions of each limit on HTTP requests, CL.THROTTLE, the check API and descriptors of --rls. At most 1,000 limits.";
    family(page, "limit_decisions", true, help);
    for (limit, counts) in served.counted_limits() {
        for (result, count) in LimitResult::LABELS.into_iter().zip(counts) {
            page.sample("", &[("limit", limit), ("result", result)], count);
        }
    }
}

fn show_names(page: &mut Page, stats: &NameStats) {
    family(page, "name_lookups", true, "DNS lookups of backend host names, by outcome.");
    for (outcome, count) in [("answered", &stats.answered), ("failed", &stats.failed)] {
        page.sample("", &[("outcome", outcome)], count.load(Ordering::Relaxed));
    }
    family(page, "unresolved_names", false, "Host names of backends that have no address yet.");
    page.sample("", &[], stats.unresolved.load(Ordering::Relaxed));
}

fn show_tasks(page: &mut Page, TaskMetrics { counts, bytes, oldest_age, id_window }: &TaskMetrics) {
    let (age, window) = (oldest_age.as_secs_f64(), id_window.as_secs_f64());
    for (name, help, value) in [
        ("backlog", "Tasks that wait for their time, a retry or a worker.", counts.waiting as f64),
        ("running", "Tasks with a running attempt.", counts.running as f64),
        ("failed", "Failed tasks that are kept.", counts.failed as f64),
        ("bytes", "Size of the bodies, parameters and IDs of all tasks.", *bytes as f64),
        ("oldest_age_seconds", "How long the oldest waiting task has been due.", age),
        ("id_window_seconds", "How long the ID of a finished task is remembered.", window),
    ] {
        family(page, &format!("job_task_{name}"), false, help);
        page.sample("", &[], value);
    }
}

/// Writes the job metrics. They are 0 except on the node that runs the scheduler.
fn show_jobs(page: &mut Page, metrics: &JobMetrics) {
    let JobMetrics { jobs, running, waiting, workers, counts, tasks, .. } = metrics;
    show_tasks(page, tasks);
    let gauges = [
        ("jobs", "Scheduled jobs.", *jobs),
        ("job_running", "Attempts that are running.", *running),
        (
            "job_waiting",
            "Runs that wait for a worker, and due jobs that no worker can run.",
            *waiting,
        ),
        ("job_workers", "Nodes that run jobs.", *workers),
    ];
    for (name, help, value) in gauges {
        family(page, name, false, help);
        page.sample("", &[], value);
    }
    for (name, help, value) in [
        ("job_due", "Runs that a schedule has requested.", counts.due),
        ("job_dropped", "Scheduled runs that were never started.", counts.dropped),
        ("job_started", "Started attempts.", counts.started),
        ("job_late", "Runs that started more than 10 s late.", counts.late),
        ("job_retried", "Attempts that failed and were repeated.", counts.retried),
    ] {
        family(page, name, true, help);
        page.sample("", &[], value);
    }
    family(page, "job_ended", true, "Ended runs, by result.");
    for (ending, count) in Ending::ALL.iter().zip(counts.ended) {
        page.sample("", &[("ending", &format!("{ending:?}"))], count);
    }
    let name = "corelane_job_lateness_seconds";
    page.family(name, "histogram", "How long after their time runs of schedules began.");
    let lateness = &counts.lateness;
    for (bound, within) in Lateness::BOUNDS_MS.iter().zip(lateness.within) {
        let bound = (*bound as f64 / 1e3).to_string();
        page.sample("_bucket", &[("le", &bound)], within);
    }
    page.sample("_bucket", &[("le", "+Inf")], lateness.count);
    page.sample("_sum", &[], lateness.sum_ms as f64 / 1e3);
    page.sample("_count", &[], lateness.count);
}

/// Writes the state of the circuit breakers and adaptive limits of the services.
pub(crate) fn show_breakers(page: &mut Page, served: &ActiveConfig) {
    let help = "1 while the circuit breaker of a service rejects requests, otherwise 0.";
    family(page, "service_circuit_breaker_open", false, help);
    for (service, is_open) in served.circuits() {
        page.sample("", &[("service", service)], u8::from(is_open));
    }
    let help =
        "The adaptive limit of parallel requests to a service. +Inf while the service keeps up.";
    family(page, "service_concurrency_limit", false, help);
    for (service, limit) in served.adaptive_limits() {
        page.sample("", &[("service", service)], limit.map_or("+Inf".into(), |it| it.to_string()));
    }
}

/// Writes the request metrics of each route or service, summed over all shards.
pub(crate) fn show_requests<'n>(
    page: &mut Page,
    label: &str,
    all: impl Iterator<Item = (&'n str, RequestMetrics)>,
) {
    let all: Vec<_> = all.collect();
    let help = format!(
        "Requests of each {label}, by class of their status, or `none` if there was no response."
    );
    family(page, &format!("{label}_requests"), true, &help);
    for (name, metrics) in &all {
        for (class, count) in CLASSES.iter().zip(metrics.classes).filter(|(_, count)| *count > 0) {
            page.sample("", &[(label, name), ("class", class)], count);
        }
    }
    let help = format!("Finished gRPC calls of each {label}, by their grpc-status.");
    family(page, &format!("{label}_grpc_requests"), true, &help);
    for (name, metrics) in &all {
        show_grpc_calls(page, (label, name), metrics.grpc_calls);
    }
    let help = format!("Duration of the requests of each {label} that had a backend.");
    page.family(&format!("corelane_{label}_request_seconds"), "histogram", &help);
    for (name, metrics) in &all {
        let bounds = BOUNDS_MS.iter().map(|ms| (*ms as f64 / 1e3).to_string());
        for (bound, within) in bounds.chain(["+Inf".to_owned()]).zip(metrics.within) {
            page.sample("_bucket", &[(label, name), ("le", &bound)], within);
        }
        page.sample("_sum", &[(label, name)], metrics.micros as f64 / 1e6);
        page.sample("_count", &[(label, name)], metrics.within[BOUNDS_MS.len()]);
    }
}

pub(crate) fn family(page: &mut Page, name: &str, counter: bool, help: &str) {
    let (suffix, kind) = if counter { ("_total", "counter") } else { ("", "gauge") };
    page.family(&format!("corelane_{name}{suffix}"), kind, help);
}

/// Writes one summary of all values in `histograms`, unless there is no histogram.
pub(super) fn show_summary<'h>(
    page: &mut Page,
    labels: &[(&str, &str)],
    mut histograms: impl Iterator<Item = &'h Histogram<u64>>,
) {
    let Some(mut histogram) = histograms.next().cloned() else { return };
    // Adding cannot fail, since all shards use the same bounds.
    histograms.for_each(|other| _ = histogram.add(other));
    let label = |quantile| labels.iter().copied().chain(quantile).collect::<Vec<_>>();
    for (quantile, name) in QUANTILES {
        let seconds = histogram.value_at_quantile(quantile) as f64 / 1e9;
        page.sample("", &label(Some(("quantile", name))), seconds);
    }
    let sum = histogram.mean() * histogram.len() as f64 / 1e9;
    page.sample("_sum", &label(None), sum);
    page.sample("_count", &label(None), histogram.len());
}

fn show_grpc_calls(page: &mut Page, label: (&str, &str), calls: [u64; proxy::GRPC_CODES]) {
    for (code, count) in calls.into_iter().enumerate().filter(|(_, count)| *count > 0) {
        page.sample("", &[label, ("grpc_status", &code.to_string())], count);
    }
}
