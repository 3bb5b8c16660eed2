//! The ceilings of the consumers that do not ask for each byte: keys, Redis clients and unsent responses.

use std::time::{Duration, Instant};

use base::room::{AMPLE_BYTES, Need, Room};
use dataplane::shard::MemoryLimits;
use store::journal::NAME_COPIES;

/// While writers wait for room, each sample lowers the ceiling of the keys by a unit divided by this.
const SHEDDING_DIVISOR: u64 = 8;
/// Redis clients are limited below this many units of room, the default of `maxmemory-clients`.
const CLIENT_UNITS: u64 = 25;
/// They stay limited up to this many, since each new start makes the shards count all clients.
const CLIENT_RELEASE_UNITS: u64 = 30;
/// The proxy limits its unsent bytes below this many units of room.
const HTTP_UNITS: u64 = 5;
/// Slow readers can use up this much room between two samples, so with less the proxy limits its
/// unsent bytes, too.
const HTTP_BURST_BYTES: u64 = 512 << 20;
/// The units that the keys leave free for copies of elements anyway.
const COPY_UNITS: u64 = 2;
/// The copies of an element of up to a unit that queues and the heap may hold.
const QUEUED_COPIES: u64 = 6;
/// How long the room for deleted tasks stays reserved, since their deletion is still using it.
const TASK_RESERVE_TIME: Duration = Duration::from_secs(5);

/// The state of the memory, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) room: Room,
    /// The memory of other processes.
    pub(super) foreign: u64,
    pub(super) keys: u64,
    /// The keys as the shards' check of writes counts them.
    pub(super) limited_keys: u64,
    /// The part of the caches that gives way to keys.
    pub(super) caches: u64,
    pub(super) redis_clients: u64,
    /// The largest write that has lacked room in a cache that evicts; 0 if none has.
    pub(super) wanted: u64,
    /// The bytes of the [`TaskReserve`].
    pub(super) task_reserve: u64,
    /// The memory of tasks and their outcomes beside a cache that evicts; 0 beside any other.
    pub(super) tasks: u64,
}

/// What earlier samples have left.
#[derive(Debug, Default)]
pub(super) struct Policy {
    limits: MemoryLimits,
    kept_for_copies: u64,
}

impl Policy {
    pub(super) fn decide(&mut self, sample: &Sample) -> MemoryLimits {
        let Sample { room, keys, caches, .. } = *sample;

        // The previous ceiling has granted room that the copies of a longer element now need.
        if room.kept_for_copies > std::mem::replace(&mut self.kept_for_copies, room.kept_for_copies)
        {
            self.limits.key_ceiling = self.limits.key_ceiling.min(sample.limited_keys.max(1));
        }

        self.limits = MemoryLimits {
            key_ceiling: self.key_ceiling(sample),
            key_capacity: (keys + caches).saturating_add_signed(room.above(Need::Buffer)).max(1),
            foreign_bytes: sample.foreign,
            redis_clients: self.client_ceiling(sample),
            http_unsent: http_unsent_limit(room),
        };
        self.limits
    }

    /// The keys may grow by half of the room, since they take more than their count says.
    fn key_ceiling(&self, sample: &Sample) -> u64 {
        let Sample { room, limited_keys, wanted, .. } = *sample;
        let left = sample.caches.saturating_add_signed(room.above(Need::Keys));
        let previous = self.limits.key_ceiling;

        // A cache that evicts also makes way for tasks that have outgrown their room. They cannot wait
        // for that like a write, so it keeps a unit free for new ones.
        let has_many_tasks = sample.tasks >= room.unit && sample.caches == 0;
        let needed = wanted + sample.task_reserve.saturating_sub(sample.caches);
        if (needed > 0 || has_many_tasks) && room.above(Need::Buffer) < needed as i64 {
            let step = (room.unit + wanted) / SHEDDING_DIVISOR;
            let lowered = limited_keys.saturating_sub(step).max(1);
            return if previous > 0 { lowered.min(previous) } else { lowered };
        }
        if left > AMPLE_BYTES {
            return 0;
        }

        // Without room the ceiling stays, so that new keys can take the place of removed ones.
        let ceiling = (limited_keys + left / 2).max(1);
        match left {
            0 if previous > 0 => previous,
            _ if left < room.unit => ceiling.max(previous),
            _ => ceiling,
        }
    }

    /// Redis clients may grow by half of the room. Returns 0, which is no ceiling, while that is ample.
    fn client_ceiling(&self, sample: &Sample) -> u64 {
        let Sample { room, redis_clients, .. } = *sample;
        let left = room.above(Need::Buffer);

        let units = if self.limits.redis_clients > 0 { CLIENT_RELEASE_UNITS } else { CLIENT_UNITS };
        if left >= (units * room.unit.min(AMPLE_BYTES / CLIENT_UNITS)) as i64 {
            return 0;
        }
        redis_clients.saturating_add_signed(left / 2).max(room.unit)
    }
}

/// The further bytes that keys and caches must leave free of `limit`, for copies of the longest element.
pub(super) fn room_for_copies(longest_element: u64, shards: u64, limit: u64) -> u64 {
    let unit = Room::unit_of(limit);

    // In a snapshot or a resync, each shard holds one copy, and another is on its way.
    let copies = shards + 1;
    // A replica queues some more, and the heap keeps freed ones, unless they are huge.
    let ordinary = (copies + QUEUED_COPIES) * longest_element.min(unit);
    let huge = copies * longest_element;

    // The last units serve the rest of the node while a huge element is copied.
    let kept = ordinary.saturating_sub(COPY_UNITS * unit);
    if longest_element > unit { kept.max(huge) } else { kept }
}

/// The further bytes that keys and caches must leave free of `limit`, so that the key with the longest
/// name can be deleted.
pub(super) fn room_for_removal(longest_name: u64, limit: u64) -> u64 {
    // The request holds the name, too, and the last key may exceed the ceiling.
    let copies = NAME_COPIES as u64 + 2;

    (copies * longest_name).saturating_sub(Room::unit_of(limit))
}

/// The further bytes that keys and caches must leave free of `limit`, so that a change of the
/// configuration can take `rebuild_bytes`.
pub(super) fn room_for_rebuild(rebuild_bytes: u64, limit: u64) -> u64 {
    rebuild_bytes.saturating_sub(Room::unit_of(limit))
}

/// The bytes that keys and caches must leave free of `limit` for idle clients, which may all become active
/// at once.
pub(super) fn room_for_clients(clients: u64, limit: u64) -> u64 {
    /// The pages that a short request and its reply take.
    const CLIENT_BYTES: u64 = 8 << 10;
    /// The last units have room for this many anyway.
    const CLIENTS_PER_STEP: u64 = 256;
    /// Idle workers must not take all room from the writes that would wake them.
    const MAX_SHARE_DIVISOR: u64 = 8;

    let bytes = clients / CLIENTS_PER_STEP * CLIENTS_PER_STEP * CLIENT_BYTES;
    bytes.min(limit / MAX_SHARE_DIVISOR)
}

/// The further bytes that keys, caches and new tasks must leave free, so that all tasks and runs can be
/// cancelled.
#[derive(Debug, Default)]
pub(super) struct TaskReserve {
    bytes: u64,
    /// When the tasks last needed the whole reserve.
    needed_at: Option<Instant>,
}

impl TaskReserve {
    /// Follows the bytes that are `needed` of `limit`, and returns the reserve.
    pub(super) fn follow(&mut self, needed: u64, limit: u64, now: Instant) -> u64 {
        // New tasks leave that much anyway.
        let bytes = needed.saturating_sub(Room::unit_of(limit));
        let has_expired = self.needed_at.is_none_or(|at| now - at >= TASK_RESERVE_TIME);

        if bytes >= self.bytes || has_expired {
            *self = Self { bytes, needed_at: Some(now) };
        }
        self.bytes
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }
}

/// Unsent HTTP bytes get a quarter of the room, since their buffers are larger than their contents.
fn http_unsent_limit(room: Room) -> u64 {
    let left = room.above(Need::Write).max(0) as u64;
    let is_short = left < HTTP_BURST_BYTES.max(HTTP_UNITS * room.unit);

    if is_short { (left / 4).max(1) } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    /// A node in 1,000 MB, with `keys` of its `used` megabytes.
    fn sample(keys: u64, used: u64) -> Sample {
        Sample {
            room: Room {
                free: (1_000 - used) * MB,
                unit: 10 * MB,
                has_mostly_keys: true,
                kept_for_copies: 0,
            },
            foreign: 0,
            keys: keys * MB,
            limited_keys: keys * MB,
            caches: 0,
            redis_clients: 0,
            wanted: 0,
            task_reserve: 0,
            tasks: 0,
        }
    }

    #[test]
    fn the_ceiling_grants_half_of_the_room_and_stays_without_any() {
        let mut policy = Policy::default();
        let mut ceiling = |keys, used| policy.decide(&sample(keys, used)).key_ceiling / MB;

        assert_eq!(ceiling(820, 850), 870);
        assert_eq!(ceiling(870, 900), 895);
        assert_eq!(ceiling(895, 950), 895);
        assert_eq!(ceiling(805, 960), 895, "new keys fill the holes of deleted ones");
        assert_eq!(ceiling(805, 860), 850, "the holes were returned");
    }

    #[test]
    fn only_long_elements_take_room_from_the_keys() {
        let kept = |element| room_for_copies(element, 1, 1_000 * MB) / MB;

        assert_eq!([2 * MB, 10 * MB, 30 * MB, 100 * MB].map(kept), [0, 60, 60, 200]);
    }

    #[test]
    fn only_long_names_take_room_from_the_keys() {
        let kept = |name| room_for_removal(name, 1_000 * MB) / MB;

        assert_eq!([MB, 10 * MB].map(kept), [0, 70]);
    }

    #[test]
    fn only_many_clients_take_room_from_the_keys() {
        let kept = |clients| room_for_clients(clients, 256 << 20) >> 20;

        assert_eq!([255, 256, 3_000, 10_000].map(kept), [0, 2, 22, 32]);
    }

    #[test]
    fn the_reserve_for_tasks_outlasts_their_deletion() {
        let mut reserve = TaskReserve::default();
        let start = Instant::now();
        let mut follow = |needed, seconds| {
            reserve.follow(needed * MB, 1_000 * MB, start + Duration::from_secs(seconds)) / MB
        };

        assert_eq!([follow(5, 0), follow(70, 1), follow(20, 5), follow(20, 6)], [0, 60, 60, 10]);
    }

    #[test]
    fn caches_count_as_room_for_keys() {
        let with_pages = Sample { caches: 100 * MB, ..sample(800, 950) };

        assert_eq!(Policy::default().decide(&with_pages).key_ceiling, 850 * MB);
    }

    #[test]
    fn a_cache_that_evicts_shrinks_until_a_waiting_write_fits() {
        let mut policy = Policy::default();
        let mut ceiling = |keys, used| {
            policy.decide(&Sample { wanted: 6 * MB, ..sample(keys, used) }).key_ceiling / MB
        };

        assert_eq!([ceiling(900, 975), ceiling(898, 960), ceiling(896, 954)], [898, 896, 896]);
    }

    #[test]
    fn it_also_shrinks_until_the_reserve_for_tasks_is_free() {
        let mut policy = Policy::default();
        let mut ceiling = |keys, used| {
            policy.decide(&Sample { task_reserve: 20 * MB, ..sample(keys, used) }).key_ceiling
        };

        assert!(ceiling(900, 950) < 900 * MB);
        assert!(ceiling(880, 930) > 880 * MB);
    }

    #[test]
    fn it_keeps_a_unit_free_for_tasks_that_need_no_reserve() {
        let sheds = |tasks, used| {
            let sample = Sample { tasks: tasks * MB, ..sample(900, used) };
            Policy::default().decide(&sample).key_ceiling < 900 * MB
        };

        assert_eq!([sheds(15, 965), sheds(15, 955), sheds(5, 965)], [true, false, false]);
    }

    #[test]
    fn the_ceiling_of_redis_clients_ends_later_than_it_begins() {
        let mut policy = Policy::default();
        let ceiling = |used| policy.decide(&sample(600, used)).redis_clients / MB;

        assert_eq!([700, 720, 700, 650, 990].map(ceiling), [0, 120, 130, 0, 10]);
    }

    #[test]
    fn the_proxy_gets_a_limit_once_a_burst_could_use_up_the_room() {
        let unsent = |used| http_unsent_limit(sample(0, used).room);

        assert_eq!([430, 570, 950, 980].map(unsent), [0, 100 * MB, 5 * MB, 1]);
    }
}
