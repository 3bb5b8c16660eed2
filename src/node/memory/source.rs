//! The node's answer to `base::room`: a reading of the kernel's figure that is never too old.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Instant;

use atomic_file::writeback::{self, PageCache};
use base::room::{self, AMPLE_BYTES, Room};
use driver::net::buffer_limits;
use host_info::memory::{MemoryGauge, MemoryReading};

/// The fastest growth of one shard.
const BYTES_PER_NANOSECOND: u64 = 8;
/// Limits the time that a thread spends on readings.
const MIN_VALIDITY_NS: u64 = 50_000;
/// The thousandths of a machine from which other programs are its largest holder.
const FOREIGN_MAJORITY_MARK: u64 = 475;
/// The least free memory, in units, of which the buffers of sockets get their share.
const SOCKET_ROOM_UNITS: u64 = 8;
/// The free memory, in units, below which the top of a heap keeps only [`MIN_FREE_TOP_BYTES`].
const FREE_TOP_UNITS: u64 = 4;
/// glibc's padding of each heap.
const MIN_FREE_TOP_BYTES: u64 = 128 << 10;
/// Stands for a memory that nothing limits.
const UNLIMITED: u64 = u64::MAX;

static SOURCE: OnceLock<RoomSource> = OnceLock::new();

/// The gauge with its latest reading. Any thread renews that.
#[derive(Debug)]
pub(super) struct RoomSource {
    pub(super) gauge: MemoryGauge,
    started: Instant,
    free: AtomicU64,
    unit: AtomicU64,
    /// The free bytes that the top of each heap may keep.
    free_top: AtomicU64,
    /// The nanoseconds since `started` at which the reading began.
    measured_at: AtomicU64,
    /// The nanoseconds since `started` by which the shards could have used up `free`.
    valid_until: AtomicU64,
    pub(super) shards: AtomicU64,
    pub(super) has_mostly_keys: AtomicBool,
    pub(super) kept_for_copies: AtomicU64,
    /// Memory that the gauge counts as used, but that shrinks on demand.
    pub(super) reclaimable: AtomicU64,
}

/// Makes `gauge` the measure of the process's room.
pub(crate) fn install_source(gauge: MemoryGauge) {
    // A huge page takes 2 MiB at once for a single byte.
    let _ = rustix::thread::disable_transparent_huge_pages(true);

    let source = SOURCE.get_or_init(|| RoomSource {
        gauge,
        started: Instant::now(),
        free: AtomicU64::new(UNLIMITED),
        unit: AtomicU64::new(0),
        free_top: AtomicU64::new(0),
        measured_at: AtomicU64::new(0),
        valid_until: AtomicU64::new(0),
        shards: AtomicU64::new(1),
        has_mostly_keys: AtomicBool::new(false),
        kept_for_copies: AtomicU64::new(0),
        reclaimable: AtomicU64::new(0),
    });
    if source.measure().is_some_and(|reading| reading.unwritten.is_some()) {
        writeback::set_gauge(|| SOURCE.get()?.page_cache());
    }

    let refresh = |margin| _ = SOURCE.get().map(|source| source.refresh(margin as u64));
    room::set_source(|| SOURCE.get()?.fresh_room(), refresh, dataplane::trim::trim_heap);
}

impl RoomSource {
    /// `None` with `--memory-limit 0`, or if the memory cannot be measured.
    pub(super) fn get() -> Option<&'static Self> {
        SOURCE.get()
    }

    fn fresh_room(&self) -> Option<Room> {
        // The memory thread renews an ample reading in time.
        if self.free.load(Relaxed) <= AMPLE_BYTES && self.now() >= self.valid_until.load(Acquire) {
            self.measure();
        }
        self.room()
    }

    /// The unwritten pages now, if the kernel does not limit them.
    fn page_cache(&self) -> Option<PageCache> {
        let reading = self.gauge.read()?;
        let capacity = reading.limit.saturating_sub(reading.used);

        Some(PageCache { capacity, unwritten: reading.unwritten? })
    }

    /// Takes a new reading if the shards could have used up `margin` bytes since the latest one.
    fn refresh(&self, margin: u64) {
        let age = || self.now().saturating_sub(self.measured_at.load(Acquire));

        if margin <= AMPLE_BYTES && age() >= self.validity(margin) {
            self.measure();
        }
    }

    /// The nanoseconds in which the shards could use up `bytes`.
    fn validity(&self, bytes: u64) -> u64 {
        (bytes / (BYTES_PER_NANOSECOND * self.shards.load(Relaxed))).max(MIN_VALIDITY_NS)
    }

    /// The room of the latest reading.
    pub(super) fn room(&self) -> Option<Room> {
        let free = self.free.load(Relaxed);

        (free != UNLIMITED).then(|| Room {
            free,
            unit: self.unit.load(Relaxed),
            has_mostly_keys: self.has_mostly_keys.load(Relaxed),
            kept_for_copies: self.kept_for_copies.load(Relaxed),
        })
    }

    /// Takes a new reading. If that fails, the previous one stays.
    #[cold]
    pub(super) fn measure(&self) -> Option<MemoryReading> {
        // The thread may be descheduled after the reading, and must not publish an old one as new.
        let began = self.now();
        let mut reading = self.gauge.read()?;
        reading.used = reading.used.saturating_sub(self.reclaimable.load(Relaxed));
        let free = reading.limit.saturating_sub(reading.used);
        // Even a full node lets a few fast transfers keep their buffers.
        let min_free = SOCKET_ROOM_UNITS * Room::unit_of(reading.limit);
        buffer_limits::set_usage(reading.sockets, free.max(min_free));

        if self.is_crowded(reading) {
            self.free.store(UNLIMITED, Relaxed);
            return Some(reading);
        }

        let unit = Room::unit_of(reading.limit);
        self.unit.store(unit, Relaxed);

        // Each of the many heaps may keep this much, so it must stop growing before the reserve.
        let free_top = if free < FREE_TOP_UNITS * unit { MIN_FREE_TOP_BYTES } else { unit / 2 };
        if self.free_top.swap(free_top, Relaxed) != free_top {
            dataplane::trim::limit_free_top(free_top as usize);
        }

        driver::allocator::set_free_memory(free as usize);
        self.free.store(free, Relaxed);
        self.measured_at.store(began, Release);
        self.valid_until.store(began + self.validity(free), Release);
        Some(reading)
    }

    /// Whether the node could not become the largest holder of its machine, so that its refusals would
    /// only help other programs.
    fn is_crowded(&self, reading: MemoryReading) -> bool {
        self.gauge.is_of_machine() && reading.foreign() > reading.mark(FOREIGN_MAJORITY_MARK)
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }
}
