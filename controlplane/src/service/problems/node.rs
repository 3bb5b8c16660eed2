//! The thresholds above or below which a node's health report is flagged as a problem in
//! `corelane status`.

use super::kinds::{self, Kind};
use super::short_name;
use crate::api::{Budget, Problem};
use crate::cluster::health::{DiskStall, NodeHealth, RecentErrors, Resources, Usage};
use crate::cluster::stats::{BackendHealth, LongTurn};

/// The used fraction of a memory limit or a disk from which a problem is reported.
const HIGH_USE: f64 = 0.9;
/// Free disk space in bytes above which no problem is reported, however large the used fraction is.
const AMPLE_DISK_BYTES: u64 = 5 << 30;
/// The same for free inodes.
const AMPLE_INODES: u64 = 10_000;
/// The recent wait of writes from which a disk counts as slow. A short burst stays below it.
const SLOW_DISK_WAIT_MS: u64 = 1_000;
/// The number of crashes in ten minutes from which a node counts as restarting.
pub(super) const CRASH_LOOP: u32 = 3;
/// The remedy for a cache that the node's memory limits, and not `maxmemory`.
const MORE_MEMORY: &str =
    "Delete keys, give the node more memory, or set an eviction policy and a maxmemory that fits.";
const DAY_SECONDS: u64 = 86_400;
/// Remaining validity, in seconds, below which a certificate is reported as expiring.
const CERTIFICATE_WARNING_SECONDS: u64 = 14 * DAY_SECONDS;

/// Whether the error rate is high enough to report: at least 10 errors and 10 % of the requests, or
/// at least 3 errors and 50 %.
pub(super) fn is_failing(errors: f64, requests: f64) -> bool {
    errors >= 10.0 && errors >= 0.1 * requests || errors >= 3.0 && errors >= 0.5 * requests
}

/// The problems in the report of the node `subject`. `now` is in Unix seconds.
pub(super) fn problems(subject: &str, health: &NodeHealth, now: u64) -> Vec<Problem> {
    let mut problems = resource_problems(subject, &health.resources);
    if let Some(disk) = problems.iter_mut().find(|it| it.kind == kinds::DISK_LOW.name) {
        disk.cause.extend(super::budgets::largest_holder(&health.budgets, Budget::DISK));
    }

    problems.extend(match health.disk_stall {
        Some(stall) => Some(stall_problem(subject, stall)),
        None => slow_disk_problem(subject, &health.recent),
    });
    problems.extend(health.hung_turns.iter().map(|turn| hang_problem(subject, turn)));
    problems.extend(error_problems(subject, &health.recent, health.keys_lack_memory));
    problems.extend(super::budgets::problems(subject, health));
    problems.extend(health.crowded_memory.map(|usage| {
        let percent = usage.used_bytes.saturating_mul(100) / usage.limit_bytes.max(1);
        let cause = format!(
            "its machine or cgroup uses {percent} % of its memory, most of it for other programs"
        );
        kinds::MEMORY_HIGH.problem(subject, cause)
    }));
    problems.extend(health.unhealthy_backends.iter().map(backend_problem));
    problems.extend(health.certificates.iter().filter_map(|(name, expiry)| {
        let (kind, cause) = certificate_fault(*expiry, now)?;
        Some(kind.problem(format!("Certificate {name}"), cause))
    }));
    problems.extend(health.mismatched_limits.iter().map(|(limit, clusters)| {
        let cause =
            format!("is not shared by {}, so each side admits all of it", clusters.join(", "));
        kinds::SHARED_LIMIT_DIFFERS.problem(format!("Limit {limit}"), cause)
    }));
    problems.extend(health.uncharged_limits.iter().map(|limit| {
        let cause = "has not charged for responses that lacked a number in the last 10 minutes";
        kinds::USAGE_MISSING.problem(format!("Limit {limit}"), cause)
    }));
    problems.extend(health.rejected_webhooks.iter().map(|(route, reasons)| {
        let counts: Vec<_> = reasons.iter().map(|(why, n)| format!("{n} with {why}")).collect();
        let cause = format!("has recently rejected webhooks: {}", counts.join(", "));
        kinds::WEBHOOKS_REJECTED.problem(format!("Route {route}"), cause)
    }));
    let rejected = |error: &String| kinds::RELOAD_REJECTED.problem(subject, error);
    problems.extend(health.reload_errors.iter().map(rejected));
    problems.extend(inode_problem(subject, health.used_inodes, health.total_inodes));
    if health.recent_crashes >= CRASH_LOOP {
        let cause = format!("has crashed {} times in ten minutes", health.recent_crashes);
        problems.push(kinds::NODE_RESTARTING.problem(subject, cause));
    }
    if health.has_snapshot_failed {
        problems.push(kinds::SNAPSHOT_FAILED.problem(subject, "its last snapshot has failed"));
    }
    if let Some(percent) = health.loaded_percent {
        let cause = format!("is still loading its keys: {percent} %");
        problems.push(kinds::STARTING.problem(subject, cause));
    } else if health.jobs.loading {
        problems.push(kinds::STARTING.problem(subject, "is still loading its keys or its jobs"));
    }
    // Before the single jobs, of which only the first are listed.
    problems.extend(health.jobs.dropped_total.iter().map(|total| {
        kinds::JOB_RUNS_DROPPED.problem("The scheduler", format!("has dropped {total}"))
    }));
    let jobs = [
        (kinds::JOB_FAILED, "has failed", &health.jobs.failed),
        (kinds::JOB_TASKS_FAILING, "has tasks that keep failing", &health.jobs.failing_tasks),
        (kinds::JOB_HANDLER_OVERLOADED, "has overloaded its handler", &health.jobs.overloaded),
        (kinds::JOB_HOLDS_SLOTS, "holds the slots", &health.jobs.stuck),
        (kinds::JOB_RUNS_DROPPED, "has dropped runs", &health.jobs.dropped),
        (kinds::JOB_BLOCKED, "cannot start", &health.jobs.blocked),
        (
            kinds::JOB_SCHEDULE_HELD,
            "is held, since the clock was set back",
            &health.jobs.held_schedules,
        ),
        (
            kinds::JOB_TASKS_HELD,
            "has tasks from before the clock was set back",
            &health.jobs.held_tasks,
        ),
        (kinds::JOB_ABSENT, "is not in the configuration", &health.jobs.absent),
    ];
    for (kind, state, jobs) in jobs {
        let problem =
            |(job, cause)| kind.problem(format!("Job {job}"), format!("{state}: {cause}"));
        problems.extend(jobs.iter().map(problem));
    }
    let near_limit =
        |(subject, usage)| kinds::JOB_TASKS_HIGH.problem(subject, format!("has {usage}"));
    problems.extend(health.jobs.task_limits.iter().map(near_limit));
    if health.jobs.silent_workers > 0 {
        let cause = format!("waits for {} silent workers", health.jobs.silent_workers);
        problems.push(kinds::JOB_WORKERS_SILENT.problem("The scheduler", cause));
    }
    problems
}

fn resource_problems(subject: &str, resources: &Resources) -> Vec<Problem> {
    let Resources { cache, cache_evicts, cache_loaded_bytes, process, disk } = *resources;
    let loaded = Usage { used_bytes: cache_loaded_bytes, ..cache };
    let has_evicted_loaded = cache_evicts && loaded.used_bytes > loaded.limit_bytes;
    let is_disk_ample = disk.limit_bytes.saturating_sub(disk.used_bytes) > AMPLE_DISK_BYTES;
    let checks = [
        (kinds::MEMORY_HIGH, cache, !cache_evicts, "the cache uses", "of maxmemory"),
        (
            kinds::MEMORY_HIGH,
            loaded,
            has_evicted_loaded,
            "the cache evicts keys, because those that it has loaded counted as",
            "of maxmemory",
        ),
        (
            kinds::MEMORY_HIGH,
            process,
            true,
            "the process uses",
            "of the memory that its machine, cgroup or --memory-limit allows",
        ),
        (kinds::DISK_LOW, disk, !is_disk_ample, "the disk of the data directory is", "full"),
    ];
    let check = |(kind, usage, applies, before, after): (Kind, Usage, bool, &str, &str)| {
        let share = usage.used_bytes as f64 / usage.limit_bytes as f64;
        (applies && usage.limit_bytes > 0 && share >= HIGH_USE).then(|| {
            let [used, limit] =
                [usage.used_bytes, usage.limit_bytes].map(|it| it as f64 / 1048576.0);
            let percent = share * 100.0;
            kind.problem(
                subject,
                format!("{before} {percent:.0} % {after} ({used:.1} of {limit:.1} MiB)"),
            )
        })
    };
    checks.into_iter().filter_map(check).collect()
}

fn hang_problem(subject: &str, turn: &LongTurn) -> Problem {
    let seconds = turn.duration_ms / 1_000;
    let cause =
        format!("shard {} has been in one turn for {seconds} s ({})", turn.shard, turn.activity());
    kinds::SHARD_STALLED.problem(subject, cause)
}

fn stall_problem(subject: &str, stall: DiskStall) -> Problem {
    let operation = if stall.is_write { "write" } else { "sync" };
    let effect = match stall {
        DiskStall { holds_writes: true, .. } => "it cannot store further changes",
        DiskStall { is_write: true, .. } => "a crash of the process would lose the changes since",
        DiskStall { .. } => "a power cut would lose the changes since",
    };
    let seconds = stall.seconds;
    let cause = format!(
        "its disk is stalled: a {operation} has been blocked for {seconds} s, and {effect}"
    );
    kinds::DISK_STALLED.problem(subject, cause)
}

fn slow_disk_problem(subject: &str, recent: &RecentErrors) -> Option<Problem> {
    if recent.disk_wait_ms < SLOW_DISK_WAIT_MS {
        return None;
    }

    let waited = (recent.disk_wait_ms / 1_000).min(recent.seconds);
    let cause = format!(
        "its disk limits the writes: they were paused for {waited} of the last {} s",
        recent.seconds
    );
    Some(kinds::DISK_SLOW.problem(subject, cause))
}

fn error_problems(subject: &str, recent: &RecentErrors, keys_lack_memory: bool) -> Vec<Problem> {
    let within = format!("in the last {} s", recent.seconds);
    let failing = |subject: String, (errors, requests): (u64, u64)| {
        is_failing(errors as f64, requests as f64).then(|| {
            let requests = requests.max(errors);
            let cause = format!("{errors} of {requests} requests failed {within}");
            kinds::HTTP_ERRORS.problem(subject, cause)
        })
    };
    let routes = recent.routes.iter();
    let mut problems: Vec<_> = routes
        .filter_map(|(route, counts)| failing(format!("Route {}", short_name(route)), *counts))
        .collect();
    if problems.is_empty() {
        problems.extend(failing(subject.into(), recent.http));
    }
    if recent.out_of_memory > 0 {
        let writes = recent.out_of_memory;
        let limit = if keys_lack_memory { "the end of the node's memory" } else { "maxmemory" };
        let cause =
            format!("the cache has reached {limit}: {writes} writes got an OOM error {within}");
        let mut problem = kinds::CACHE_FULL.problem(subject, cause);
        if keys_lack_memory {
            problem.remedy = MORE_MEMORY.into();
        }
        problems.push(problem);
    }
    if is_failing(recent.auth_unavailable as f64, recent.http.1 as f64) {
        let count = recent.auth_unavailable;
        let cause = format!("cannot verify credentials: {count} requests were rejected {within}");
        problems.push(kinds::AUTH_UNAVAILABLE.problem(subject, cause));
    }
    if recent.script_busy > 0 {
        let count = recent.script_busy;
        let cause =
            format!("a script blocks the cache: {count} commands got a BUSY error {within}");
        problems.push(kinds::SCRIPT_BUSY.problem(subject, cause));
    }
    if recent.refused_connections > 0 {
        let count = recent.refused_connections;
        let cause = format!("has too many clients: {count} connections were refused {within}");
        problems.push(kinds::CONNECTIONS_REFUSED.problem(subject, cause));
    }
    problems
}

fn backend_problem(backend: &BackendHealth) -> Problem {
    let BackendHealth { name, ready, endpoints, circuit_open } = backend;
    let (kind, cause) = match (circuit_open, ready, endpoints) {
        (true, ..) => (kinds::BACKEND_DOWN, "its circuit breaker is open".into()),
        (_, _, 0) => (kinds::BACKEND_DOWN, "has no endpoint".into()),
        (_, 0, _) => (kinds::BACKEND_DOWN, "all its endpoints are down".into()),
        _ => (
            kinds::BACKEND_DEGRADED,
            format!("{} of {endpoints} endpoints are down", endpoints - ready),
        ),
    };
    kind.problem(format!("Backend {}", short_name(name)), cause)
}

fn inode_problem(subject: &str, used: u64, total: u64) -> Option<Problem> {
    let is_ample = total.saturating_sub(used) > AMPLE_INODES;
    (total > 0 && !is_ample && used as f64 >= HIGH_USE * total as f64).then(|| {
        let cause = format!("the disk of the data directory uses {used} of its {total} inodes");
        kinds::DISK_LOW.problem(subject, cause)
    })
}

fn certificate_fault(expiry: u64, now: u64) -> Option<(Kind, String)> {
    let at = || jiff::Timestamp::from_second(expiry as i64).unwrap_or_default();
    match expiry.saturating_sub(now) {
        _ if expiry == 0 => Some((kinds::CERTIFICATE_INVALID, "cannot be used".into())),
        0 => Some((kinds::CERTIFICATE_INVALID, format!("expired at {}", at()))),
        1..CERTIFICATE_WARNING_SECONDS => {
            Some((kinds::CERTIFICATE_EXPIRING, format!("expires at {}", at())))
        }
        _ => None,
    }
}
