//! The thread that watches the node's memory, and limits its consumers before the kernel would kill it.

mod policy;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use controlplane::stats::Usage;
use dataplane::publish::Publisher;
use dataplane::shard::ShardHandle;
use driver::Waker;
use host_info::memory::{MemoryGauge, MemoryReading};
use jobs::{JobService, TASK_MEMORY};
use shards::settings::Settings;
use store::persistence::Persistence;

use crate::node::startup::budgets::MemoryBudgets;
use crate::node::startup::shard_threads::ShardThreads;
use policy::{AMPLE_BYTES, Decision, Policy, Sample};

const INTERVAL: Duration = Duration::from_millis(100);
/// The interval while the use changes fast, compared with the room that is left.
const SHORT_INTERVAL: Duration = Duration::from_millis(10);
/// The interval while gigabytes are free.
const LONG_INTERVAL: Duration = Duration::from_secs(1);
/// The thousandths of the limit from which the memory counts as nearly used up.
const HIGH_MARK: u64 = 800;
/// The thousandths from which free heap is returned, so that it counts as room again.
const TRIM_MARK: u64 = 940;
/// The shortest pause between two trims, and the pause as a multiple of a trim's duration.
const TRIM_PAUSE: Duration = Duration::from_secs(1);
const PAUSE_PER_TRIM: u32 = 100;
/// A little longer than `status` shows a refusal.
const REPORT_TIME: Duration = Duration::from_secs(15);
/// The memory of a busy HTTP connection, besides its unsent bytes.
const HTTP_CONNECTION_BYTES: u64 = 64 << 10;

/// What the thread has found, for `status` and the metrics.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemoryReport {
    /// The estimated memory of HTTP connections.
    pub(crate) http_bytes: u64,
    /// The memory of the cgroup or machine, if other programs have used nearly all of it.
    pub(crate) crowded: Option<Usage>,
    /// The resident memory of the process, without that of its program.
    pub(crate) own_bytes: Option<u64>,
    keys_limited_at: Option<Instant>,
}

impl MemoryReport {
    /// Whether the node's memory, and not `maxmemory`, has recently been the limit of the keys.
    pub(crate) fn are_keys_limited(&self) -> bool {
        self.keys_limited_at.is_some_and(|at| at.elapsed() < REPORT_TIME)
    }
}

/// The handle of the thread, which runs until the process ends.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemoryMonitor(Arc<Mutex<MemoryReport>>);

impl MemoryMonitor {
    /// Starts the thread, unless `--memory-limit` is 0 or the memory cannot be measured.
    pub(crate) fn start(shards: &ShardThreads, jobs: Arc<JobService>) -> io::Result<Self> {
        let monitor = Self::default();
        let Some(gauge) = MemoryBudgets::of_process().gauge() else { return Ok(monitor) };

        let watch = Watch {
            gauge,
            shards: shards.handles.clone(),
            wakers: shards.wakers.clone(),
            settings: shards.settings.clone(),
            persistence: shards.snapshots.clone(),
            jobs,
            monitor: monitor.clone(),
            policy: Policy::default(),
            decision: Decision::default(),
            next_trim: Instant::now(),
        };
        std::thread::Builder::new().name("memory".into()).spawn(move || watch.run())?;
        Ok(monitor)
    }

    pub(crate) fn report(&self) -> MemoryReport {
        *self.lock()
    }

    fn lock(&self) -> MutexGuard<'_, MemoryReport> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Watch {
    gauge: MemoryGauge,
    shards: Arc<[Arc<ShardHandle>]>,
    wakers: Vec<Waker>,
    settings: Publisher<Settings>,
    persistence: Option<Arc<Persistence>>,
    jobs: Arc<JobService>,
    monitor: MemoryMonitor,
    policy: Policy,
    /// The decision that is in force.
    decision: Decision,
    next_trim: Instant,
}

impl Watch {
    fn run(mut self) {
        let mut previous_use = 0;
        let mut sampled_at = Instant::now();

        loop {
            // Without a reading, the last limits must not stay for ever.
            let Some(reading) = self.read() else {
                self.publish(Decision::default(), 0);
                std::thread::sleep(LONG_INTERVAL);
                continue;
            };

            let elapsed = std::mem::replace(&mut sampled_at, Instant::now()).elapsed();
            let sample = self.sample(reading, elapsed);
            let decision = self.policy.decide(&sample);
            self.publish(decision, sample.redis_clients);
            self.report(reading);

            if reading.used >= reading.mark(TRIM_MARK) && !decision.is_crowded {
                self.trim();
            }

            let change = reading.used.abs_diff(previous_use);
            previous_use = reading.used;
            std::thread::sleep(interval(reading, change));
        }
    }

    fn read(&self) -> Option<MemoryReading> {
        let reading = self.gauge.read()?;
        let is_of_machine = !MemoryBudgets::of_process().has_own_limit();

        let is_high = reading.used >= reading.limit / 2;
        let cache = if is_of_machine && is_high { zfs_cache_bytes().unwrap_or(0) } else { 0 };
        Some(MemoryReading { used: reading.used.saturating_sub(cache), ..reading })
    }

    fn sum(&self, read: impl Fn(&ShardHandle) -> u64) -> u64 {
        self.shards.iter().map(|shard| read(shard)).sum()
    }

    fn sample(&self, reading: MemoryReading, elapsed: Duration) -> Sample {
        let max_http = self.sum(|shard| {
            let http = &shard.protocols.http;
            http.connections.get() * HTTP_CONNECTION_BYTES + http.pending.get()
        });

        // What grows while the keys load is theirs, even if visitors are already connected.
        let is_loading = self.persistence.as_ref().is_some_and(|it| it.loading.get().is_some());

        // The tasks are behind a lock of the scheduler.
        let is_high = reading.used >= reading.mark(HIGH_MARK);
        let tasks = if is_high { self.jobs.usage().task_memory } else { 0 };

        Sample {
            reading,
            keys: self.sum(|shard| shard.key_bytes()),
            unstored: self.sum(|shard| shard.unstored_bytes()),
            limited_keys: self.sum(|shard| shard.limited_bytes.get()),
            caches: self.shards[0].response_cache.usage().used_bytes
                + self.sum(|shard| shard.protocols.http.static_file_memory.get()),
            elapsed,
            tasks,
            redis_clients: ShardHandle::redis_client_bytes(&self.shards),
            max_http: if is_loading { 0 } else { max_http },
        }
    }

    fn publish(&mut self, decision: Decision, client_bytes: u64) {
        let old = std::mem::replace(&mut self.decision, decision).limits;
        let new = decision.limits;
        self.shards[0].memory_pressure.set(new);
        TASK_MEMORY.set_exhausted(decision.refuses_tasks);

        if must_wake(old.redis_clients, new.redis_clients, client_bytes, self.shards.len()) {
            self.wakers.iter().for_each(Waker::wake);
        }
    }

    fn report(&self, reading: MemoryReading) {
        let ceiling = self.decision.limits.key_ceiling;
        let maxmemory = self.settings.subscribe().get().maxmemory;
        let is_lowest_limit = ceiling > 0 && (maxmemory == 0 || ceiling < maxmemory);
        let usage = Usage { used_bytes: reading.used, limit_bytes: reading.limit };

        let mut report = self.monitor.lock();
        report.own_bytes = Some(reading.own);
        report.http_bytes = self.decision.http_bytes;
        report.crowded = self.decision.is_crowded.then_some(usage);
        if is_lowest_limit && reading.used >= reading.mark(HIGH_MARK) {
            report.keys_limited_at = Some(Instant::now());
        }
    }

    fn trim(&mut self) {
        let began = Instant::now();

        if began >= self.next_trim {
            dataplane::trim::trim_heap();
            self.next_trim = Instant::now() + TRIM_PAUSE.max(began.elapsed() * PAUSE_PER_TRIM);
        }
    }
}

/// Whether sleeping shards must learn of a new ceiling of Redis clients, to begin counting them or
/// because a shard may be above its share.
fn must_wake(old_ceiling: u64, ceiling: u64, client_bytes: u64, shards: usize) -> bool {
    ceiling > 0
        && ceiling != old_ceiling
        && (old_ceiling == 0 || client_bytes > ceiling / shards as u64)
}

/// The part of ZFS's cache that shrinks on demand. `MemAvailable` counts it as used.
fn zfs_cache_bytes() -> Option<u64> {
    let table = std::fs::read_to_string("/proc/spl/kstat/zfs/arcstats").ok()?;
    let value = |name: &str| {
        let row = table.lines().find(|row| row.split_whitespace().next() == Some(name))?;
        row.split_whitespace().last()?.parse::<u64>().ok()
    };

    Some(value("size")?.saturating_sub(value("c_min")?))
}

/// The time until the next sample, after one whose use differs by `change` from the one before.
fn interval(reading: MemoryReading, change: u64) -> Duration {
    let room = reading.mark(TRIM_MARK).saturating_sub(reading.used);

    if room > 2 * AMPLE_BYTES {
        LONG_INTERVAL
    } else if change > (room / 32).max(reading.mark(1)) {
        SHORT_INTERVAL
    } else {
        INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moving_ceiling_wakes_the_shards_only_if_one_may_exceed_its_share() {
        assert!(must_wake(0, 1_000, 0, 4));
        assert!(!must_wake(1_000, 800, 200, 4));
        assert!(must_wake(1_000, 800, 201, 4));
        assert!(!must_wake(800, 0, 900, 4));
    }
}
