//! The node's memory: the measure of its room, and a thread that sets ceilings and trims the heap.

mod policy;
mod source;

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base::room::{AMPLE_BYTES, Need, Room};
use controlplane::stats::Usage;
use dataplane::publish::Publisher;
use dataplane::shard::{MemoryLimits, ShardHandle};
use documents::configuration::rebuild;
use driver::{Owner, Waker};
use host_info::memory::MemoryReading;
use jobs::TASK_MEMORY;
use shards::settings::Settings;
use store::EvictionPolicy;
use store::journal::LONGEST_ELEMENT;

use crate::node::startup::shard_threads::ShardThreads;
use policy::{Policy, Sample, TaskReserve};
use source::RoomSource;
pub(crate) use source::install_source;

const INTERVAL: Duration = Duration::from_millis(100);
/// The interval while the use changes fast, compared with the room that is left.
const SHORT_INTERVAL: Duration = Duration::from_millis(10);
/// The interval while gigabytes are free, and between two readings of the limits.
const LONG_INTERVAL: Duration = Duration::from_secs(1);
/// The thousandths of the limit from which the memory counts as nearly used up.
const HIGH_MARK: u64 = 800;
/// The thousandths from which a machine that other programs fill is reported.
const CROWDED_MARK: u64 = 950;
/// The usual pause between two trims. It is shorter if a unit has been freed, or the room is ending.
const TRIM_PAUSE: Duration = Duration::from_secs(1);
/// The shortest pause, as a multiple of a trim's duration.
const PAUSE_PER_TRIM: u32 = 20;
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
    pub(crate) fn start(shards: &ShardThreads) -> io::Result<Self> {
        let monitor = Self::default();
        let Some(source) = RoomSource::get() else { return Ok(monitor) };
        source.shards.store(shards.handles.len() as u64, Relaxed);

        let watch = Watch {
            source,
            shards: shards.handles.clone(),
            wakers: shards.wakers.clone(),
            settings: shards.settings.clone(),
            monitor: monitor.clone(),
            policy: Policy::default(),
            task_reserve: TaskReserve::default(),
            limits: MemoryLimits::default(),
            heap: Heap::new(),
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

/// What the consumers hold, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Holdings {
    keys: u64,
    pages: u64,
    static_files: u64,
    redis_clients: u64,
    /// The most that the open HTTP connections can hold.
    max_http: u64,
}

impl Holdings {
    fn total(self) -> u64 {
        self.keys + self.pages + self.static_files + self.redis_clients + self.max_http
    }
}

/// The peaks since the latest trim. What has been freed since is still resident.
struct Heap {
    peak_pages: u64,
    peak_total: u64,
    trimmed_at: Instant,
    min_pause: Duration,
}

impl Heap {
    fn new() -> Self {
        Self { peak_pages: 0, peak_total: 0, trimmed_at: Instant::now(), min_pause: Duration::ZERO }
    }

    /// Returns free heap while room is short, so that it counts as room again.
    fn trim_if_due(&mut self, room: Room, held: Holdings) {
        self.peak_pages = self.peak_pages.max(held.pages);
        self.peak_total = self.peak_total.max(held.total());

        let pause = if self.peak_total - held.total() >= room.unit {
            Duration::ZERO
        } else if room.above(Need::Buffer) < 0 {
            INTERVAL
        } else {
            TRIM_PAUSE
        };
        if room.above(Need::Spare) >= 0 || self.trimmed_at.elapsed() < pause.max(self.min_pause) {
            return;
        }

        let began = Instant::now();
        dataplane::trim::trim_heap();
        *self = Self {
            peak_pages: held.pages,
            peak_total: held.total(),
            trimmed_at: Instant::now(),
            min_pause: began.elapsed() * PAUSE_PER_TRIM,
        };
    }
}

struct Watch {
    source: &'static RoomSource,
    shards: Arc<[Arc<ShardHandle>]>,
    wakers: Vec<Waker>,
    settings: Publisher<Settings>,
    monitor: MemoryMonitor,
    policy: Policy,
    task_reserve: TaskReserve,
    /// The limits that are in force.
    limits: MemoryLimits,
    heap: Heap,
}

impl Watch {
    fn run(mut self) {
        let mut previous_use = 0;
        let mut previous_holdings = Holdings::default();
        let mut limits_read_at = Instant::now();
        let mut seemed_removed = false;

        loop {
            if limits_read_at.elapsed() >= LONG_INTERVAL {
                limits_read_at = Instant::now();
                self.follow_limits();

                // The keys' gauge lags behind a write, so it must be low for a whole interval.
                let keys = self.holdings().keys;
                let was_removed = keys < LONGEST_ELEMENT.bytes() as u64;
                if was_removed && seemed_removed {
                    LONGEST_ELEMENT.limit_to(keys as usize);
                }
                seemed_removed = was_removed;
            }

            let Some(reading) = self.source.measure() else {
                std::thread::sleep(INTERVAL);
                continue;
            };
            let used = reading.used;
            let held = self.holdings();
            self.source.has_mostly_keys.store(held.keys + TASK_MEMORY.held() > used / 2, Relaxed);

            let longest = held.keys.min(LONGEST_ELEMENT.bytes() as u64);
            let key_shards = self.sum(|shard| shard.shard_stats.key_shards.get()).max(1);
            let longest_name = held.keys.min(LONGEST_ELEMENT.name_bytes() as u64);
            let catalog_bytes = store::Catalog::total_bytes() / self.shards.len();
            let kept = policy::room_for_copies(longest, key_shards, reading.limit)
                .max(policy::room_for_removal(longest_name, reading.limit))
                + policy::room_for_clients(self.clients(), reading.limit)
                + policy::room_for_rebuild(rebuild::needed_bytes() as u64, reading.limit)
                + jobs::room_for_responses()
                + store::Catalog::room_for_copies(catalog_bytes) as u64
                + self.task_reserve.follow(
                    TASK_MEMORY.needed_for_change(),
                    reading.limit,
                    Instant::now(),
                );
            self.source.kept_for_copies.store(kept, Relaxed);

            let room = self.source.room();
            match room {
                Some(room) => self.limit(reading, room, held),
                None => self.lift_limits(),
            }
            self.report(reading, held);

            let change = used.abs_diff(std::mem::replace(&mut previous_use, used));
            let is_active = held != std::mem::replace(&mut previous_holdings, held);
            let interval = room.map_or(LONG_INTERVAL, |room| interval(room, change, is_active));
            std::thread::sleep(interval);
        }
    }

    fn follow_limits(&self) {
        let gauge = &self.source.gauge;
        gauge.follow_limits();

        let cache = gauge.is_of_machine().then(zfs_cache_bytes).flatten();
        self.source.reclaimable.store(cache.unwrap_or(0), Relaxed);
    }

    fn sum(&self, read: impl Fn(&ShardHandle) -> u64) -> u64 {
        self.shards.iter().map(|shard| read(shard)).sum()
    }

    fn evicts(&self) -> bool {
        let settings = self.settings.subscribe();
        let settings = settings.get();

        settings.maxmemory > 0 && settings.policy != EvictionPolicy::NoEviction
    }

    fn clients(&self) -> u64 {
        let clients = &self.shards[0].clients;

        [Owner::Resp, Owner::Http, Owner::Tcp].map(|system| clients.of(system).len()).iter().sum()
    }

    fn holdings(&self) -> Holdings {
        Holdings {
            keys: self.sum(|shard| shard.key_bytes()),
            pages: self.shards[0].response_cache.usage().used_bytes,
            static_files: self.sum(|shard| shard.protocols.http.static_file_memory.get()),
            redis_clients: ShardHandle::redis_client_bytes(&self.shards),
            max_http: self.sum(|shard| {
                let http = &shard.protocols.http;
                http.connections.get() * HTTP_CONNECTION_BYTES + http.pending.get()
            }),
        }
    }

    fn limit(&mut self, reading: MemoryReading, room: Room, held: Holdings) {
        let sample = Sample {
            room,
            foreign: reading.foreign(),
            keys: held.keys,
            limited_keys: self.sum(|shard| shard.limited_bytes.get()),
            caches: (held.pages + held.static_files).saturating_sub(room.unit),
            redis_clients: held.redis_clients,
            wanted: self.shards[0].memory_pressure.take_wanted_room(),
            task_reserve: self.task_reserve.bytes(),
            tasks: if self.evicts() { TASK_MEMORY.held() } else { 0 },
        };
        let limits = self.policy.decide(&sample);
        let old = std::mem::replace(&mut self.limits, limits);
        self.shards[0].memory_pressure.set(limits);

        let for_tasks = room.above(Need::Write) - self.task_reserve.bytes() as i64;
        let is_ample = room.free.saturating_sub(self.task_reserve.bytes()) >= AMPLE_BYTES;
        TASK_MEMORY.set_room((!is_ample).then_some(for_tasks.max(0) as u64));

        let page_ceiling = room.cache_limit(self.heap.peak_pages.max(held.pages));
        self.shards[0].response_cache.set_ceiling(page_ceiling as usize);

        let shards = self.shards.len();
        let must_evict =
            (1..old.key_ceiling.min(sample.limited_keys)).contains(&limits.key_ceiling);
        if sample.wanted > 0
            || must_evict
            || held.pages > page_ceiling
            || must_wake(old.redis_clients, limits.redis_clients, held.redis_clients, shards)
        {
            self.wakers.iter().for_each(Waker::wake);
        }
        self.heap.trim_if_due(room, held);
    }

    fn lift_limits(&mut self) {
        self.limits = MemoryLimits::default();
        self.policy = Policy::default();

        self.shards[0].memory_pressure.set(self.limits);
        self.shards[0].response_cache.set_ceiling(usize::MAX);
        TASK_MEMORY.set_room(None);
    }

    fn report(&self, reading: MemoryReading, held: Holdings) {
        let ceiling = self.shards[0].memory_pressure.key_ceiling();
        let maxmemory = self.settings.subscribe().get().maxmemory;
        let is_lowest_limit = ceiling > 0 && (maxmemory == 0 || ceiling < maxmemory);
        let is_high = reading.used >= reading.mark(HIGH_MARK);

        let usage = Usage { used_bytes: reading.used, limit_bytes: reading.limit };
        let is_crowded =
            reading.used >= reading.mark(CROWDED_MARK) && reading.foreign() > reading.used / 2;

        let others = held.total() - held.max_http + TASK_MEMORY.held();

        let mut report = self.monitor.lock();
        report.own_bytes = Some(reading.own);
        report.http_bytes = held.max_http.min(reading.own.saturating_sub(others));
        report.crowded = is_crowded.then_some(usage);
        if is_lowest_limit && (is_high || held.keys >= ceiling / 10 * 9) {
            report.keys_limited_at = Some(Instant::now());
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
fn interval(room: Room, change: u64, is_active: bool) -> Duration {
    let spare = room.above(Need::Spare).max(0) as u64;

    if spare > 2 * AMPLE_BYTES {
        LONG_INTERVAL
    } else if change > (spare / 32).max(room.unit / 8) || spare == 0 && is_active {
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
