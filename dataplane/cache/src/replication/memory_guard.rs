//! Keeps the primary's keys within the memory of its replicas.
//!
//! A replica cannot refuse single writes. So the roomiest one bounds the primary's keys, and one
//! that is smaller leaves the in-sync copies, drops its own, and reports a fault until the keys fit.
//! It drops that copy only after the set has removed it. A needed copy is kept while writes wait, and
//! is replaced by a resync only after most of the primary's keys have been deleted.

use std::sync::Arc;

use replication::{NodeRoom, Offset, Role};
use shards::command::STARTUP_BYTES;
use shards::room::{self, Need, Room, STEP_BYTES};
use shards::time::Nanos;

use super::long_messages::LongMessages;
use super::session::{Resources, Session};
use crate::shard::CacheHandle;

/// The problem that a replica reports after it has dropped its copy.
pub const LACKS_MEMORY: &str = "it has too little memory for a copy of the keys";
/// The problem that a replica reports while it keeps its copy, but cannot go on.
pub const AWAITS_MEMORY: &str = "it keeps its copy, but has no memory for the next write; free memory \
    on it, or delete most keys";
/// Time before another resync of as many keys as did not fit, although the estimate says they do.
const RETRY_DELAY: Nanos = Nanos(60 * Nanos::SECOND.0);
/// How long a replica that is catching up waits for its queues and its heap to return memory, before
/// it concludes that the keys do not fit. The primary keeps its backlog for 3 s.
const DRAIN_TIMEOUT: Nanos = Nanos(2 * Nanos::SECOND.0);
/// The received writes that may always wait for the shards and the journal.
const MIN_QUEUE_BYTES: u64 = 512 << 10;
/// Beyond those, they take at most the spare room divided by this.
const QUEUE_DIVISOR: u64 = 8;
/// A node without a copy offers its room divided by this for data in transit. A few long strings of its
/// resync can take the rest before the primary has the next report.
const RESYNC_DIVISOR: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct MemoryGuard {
    dropped: Option<DroppedCopy>,
    /// Whether this replica waits until the set has removed it from the in-sync copies.
    is_leaving: bool,
    /// Whether the keys have grown into this replica's last unit, and it has not returned yet.
    is_overrun: bool,
    previous_keys: u64,
    /// Since when this replica has stopped catching up, because its room is used up.
    exhausted_since: Option<Nanos>,
    long_messages: LongMessages,
    blockage: Option<Blockage>,
}

/// The time during which a replica cannot get beyond one offset.
#[derive(Clone, Copy, Debug)]
struct Blockage {
    offset: Option<Offset>,
    /// The most memory that the primary's keys have had meanwhile.
    peak_bytes: u64,
}

impl Blockage {
    /// Continues the `previous` blockage, unless the replica has advanced since.
    fn observe(previous: Option<Self>, offset: Option<Offset>, primary_bytes: u64) -> Self {
        let previous = previous.filter(|it| it.offset == offset);

        Self { offset, peak_bytes: previous.map_or(0, |it| it.peak_bytes).max(primary_bytes) }
    }
}

#[derive(Clone, Copy, Debug)]
struct DroppedCopy {
    at: Nanos,
    /// The memory of the primary's keys at that time.
    primary_bytes: u64,
}

impl DroppedCopy {
    fn may_resync(self, primary_bytes: u64, capacity: u64, now: Nanos) -> bool {
        let has_shrunk = primary_bytes < self.primary_bytes - self.primary_bytes / 16;
        primary_bytes <= capacity && (has_shrunk || now.since(self.at) >= RETRY_DELAY)
    }
}

/// What keeps a replica from applying the primary's writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BlockReason {
    OwnMemory,
    OtherProcesses,
}

/// What a replica that cannot go on does with its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecoveryAction {
    /// Keep it until memory returns.
    Wait,
    /// Replace it by a full resync. That is the only way for deletions to pass the write that is stuck.
    Replace,
    /// Drop it until the primary's keys fit.
    Drop,
}

/// The copy of a replica that cannot go on.
#[derive(Clone, Copy, Debug)]
struct BlockedCopy {
    reason: BlockReason,
    /// Whether it is complete, and the set still counts on it.
    is_listed: bool,
    /// The memory of keys that the replica could hold.
    capacity: u64,
    primary_bytes: u64,
    /// The most memory that the primary's keys have had during the blockage.
    peak_bytes: u64,
}

impl BlockedCopy {
    fn action(self) -> RecoveryAction {
        let has_lost_most_keys = self.primary_bytes <= self.peak_bytes / 2;
        // The set cannot even delete keys until the resync ends, so that must succeed. It holds a
        // long value twice.
        let fits = self.primary_bytes <= self.capacity / 2;

        if !self.is_listed && self.reason == BlockReason::OwnMemory {
            RecoveryAction::Drop
        } else if has_lost_most_keys && fits {
            RecoveryAction::Replace
        } else {
            RecoveryAction::Wait
        }
    }
}

/// The state of a replica whose node is short of room.
#[derive(Clone, Copy, Debug)]
struct Shortage {
    /// The room without the memory of other processes. A copy is too valuable to drop for them.
    room: Room,
    keys: u64,
    are_keys_growing: bool,
    ceiling: u64,
    /// Whether the copy is complete, and the set counts on it.
    is_listed: bool,
    /// The ceiling of the roomiest other replica.
    other_ceiling: Option<u64>,
}

impl Shortage {
    /// Whether the keys have outgrown this replica, and the set has a clearly roomier one.
    fn must_leave(self) -> bool {
        let Self { room, keys, ceiling, .. } = self;
        let is_spare = self.other_ceiling.is_some_and(|other| other > ceiling + room.unit);

        self.is_listed && is_spare && keys > ceiling + room.unit / 2
    }

    /// Whether the keys have taken the last unit. Only a primary of an older release lets them.
    fn is_overrun(self, was_overrun: bool) -> bool {
        (was_overrun || self.are_keys_growing) && self.room.free < self.room.unit
    }

    /// Whether a replica that is catching up has reached the reserve, which is for needed copies.
    fn is_exhausted(self) -> bool {
        !self.is_listed && self.room.above(Need::Work) < 0
    }
}

/// Whether so many received bytes wait for the shards and the journal that no more should arrive.
pub(super) fn is_long_queue(bytes: u64) -> bool {
    bytes > MIN_QUEUE_BYTES && bytes > room::left(Need::Spare) as u64 / QUEUE_DIVISOR
}

/// The part of a ceiling that the shards take without any key.
fn startup_bytes(node: &[Arc<CacheHandle>]) -> u64 {
    (node.len() * STARTUP_BYTES) as u64
}

/// The room that this node reports to the others.
pub(super) fn own_room(session: &Session, node: &[Arc<CacheHandle>]) -> Option<NodeRoom> {
    let ceiling = node[0].memory_pressure.own_key_ceiling()?;
    let room = room::current()?.above(Need::Work).max(0) as u64;

    let has_copy = session.replicator.progress().offset.is_some();
    let free = if has_copy { room } else { room / RESYNC_DIVISOR };

    Some(NodeRoom { key_ceiling: ceiling.saturating_sub(startup_bytes(node)), free })
}

impl MemoryGuard {
    /// Whether this replica must confirm no further writes, so that the primary sends no more.
    pub(super) fn holds_primary_back(&self) -> bool {
        self.is_leaving || self.is_overrun || self.exhausted_since.is_some()
    }

    pub(super) fn check(
        &mut self,
        session: &mut Session,
        resources: &mut Resources,
        node: &[Arc<CacheHandle>],
        now: Nanos,
    ) {
        let pressure = &node[0].memory_pressure;
        let replicator = &mut session.replicator;
        let is_primary = replicator.role() == Role::Primary;

        let bound = is_primary.then(|| replicator.limiting_room()).flatten();
        let ceiling = bound.and_then(|room| room.key_ceiling.checked_add(startup_bytes(node)));
        pressure.set_replica_ceiling(ceiling);
        resources.stores.shared.confirmed_by_replicas.room.set(bound.map(|room| room.free));

        let blocked_by =
            self.long_messages.check(replicator, resources, pressure.foreign_bytes(), now);

        let exhausted_since = self.exhausted_since.take();
        let has_left = std::mem::take(&mut self.is_leaving) && !replicator.is_listed();
        let was_overrun = std::mem::take(&mut self.is_overrun);
        let primary_bytes = replicator.primary_bytes();
        let capacity = pressure.key_capacity().unwrap_or(u64::MAX);
        if let Some(dropped) = self.dropped {
            let fits = primary_bytes.is_some_and(|bytes| dropped.may_resync(bytes, capacity, now));
            if fits || is_primary {
                self.dropped = None;
            }
        } else if let Some(primary_bytes) = primary_bytes {
            let shortage = self.shortage(session, node);
            self.is_leaving = shortage.is_some_and(Shortage::must_leave);
            self.is_overrun = shortage.is_some_and(|it| it.is_overrun(was_overrun));

            if let Some(shortage) = shortage.filter(|shortage| shortage.is_exhausted()) {
                self.exhausted_since = exhausted_since.or(shortage.are_keys_growing.then_some(now));
            }
            if self.exhausted_since == Some(now) {
                session.replicator.drop_backlog();
            }

            let is_full = has_left
                || self.is_overrun
                || self.exhausted_since.is_some_and(|since| now.since(since) >= DRAIN_TIMEOUT);
            if let Some(reason) = is_full.then_some(BlockReason::OwnMemory).or(blocked_by) {
                let offset = session.replicator.progress().offset;
                let blockage = Blockage::observe(self.blockage, offset, primary_bytes);
                self.blockage = Some(blockage);

                let copy = BlockedCopy {
                    reason,
                    is_listed: session.replicator.has_listed_copy(),
                    capacity,
                    primary_bytes,
                    peak_bytes: blockage.peak_bytes,
                };
                self.resolve(session, copy, now);
            }
        }

        if (self.is_leaving || self.dropped.is_some()) && primary_bytes.is_some() {
            session.report_fault(LACKS_MEMORY.into(), now);
        }
    }

    fn resolve(&mut self, session: &mut Session, copy: BlockedCopy, now: Nanos) {
        match copy.action() {
            // The fault makes the primary remove this replica, if the set can spare it.
            RecoveryAction::Wait => session.report_fault(AWAITS_MEMORY.into(), now),
            RecoveryAction::Replace => {
                if session.replicator.drop_copy() {
                    tracing::warn!(
                        "most keys were deleted while this replica lacked memory; it resyncs"
                    );
                    session.fault.take_if(|fault| fault.reason == AWAITS_MEMORY);
                    self.is_overrun = false;
                }
            }
            RecoveryAction::Drop => {
                if session.replicator.drop_copy() {
                    tracing::warn!(
                        "this replica's memory is used up; it drops its copy of the keys"
                    );
                    self.dropped = Some(DroppedCopy { at: now, primary_bytes: copy.primary_bytes });
                }
            }
        }
    }

    fn shortage(&mut self, session: &Session, node: &[Arc<CacheHandle>]) -> Option<Shortage> {
        let pressure = &node[0].memory_pressure;
        let ceiling = pressure.own_key_ceiling()?.saturating_sub(startup_bytes(node));
        let keys = node.iter().map(|shard| shard.key_bytes()).sum();
        let previous_keys = std::mem::replace(&mut self.previous_keys, keys);

        // A resync has no copy to lose, and the foreign memory includes that of the kernel.
        let is_resyncing = session.replicator.progress().resync_percent.is_some();
        let foreign_bytes = if is_resyncing { 0 } else { pressure.foreign_bytes() };

        let room = room::current()?;
        let room = Room { free: room.free + foreign_bytes, ..room };
        if room.above(Need::Write) >= 0 {
            return None;
        }

        // A lower ceiling makes the primary of a cache evict.
        pressure.want_room(STEP_BYTES);

        Some(Shortage {
            room,
            keys,
            // A long string counts whole from its first part on, but takes its pages as the other parts arrive.
            are_keys_growing: keys > previous_keys || is_resyncing,
            ceiling,
            is_listed: session.replicator.has_listed_copy(),
            other_ceiling: session.replicator.roomiest_replica().map(|room| room.key_ceiling),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clearly_smaller_replica_leaves_the_set_and_keeps_its_copy_until_then() {
        let full = |free, other_ceiling| Shortage {
            room: Room { free, unit: 10, has_mostly_keys: true, kept_for_copies: 0 },
            keys: 920,
            are_keys_growing: true,
            ceiling: 900,
            is_listed: true,
            other_ceiling,
        };
        let replicas = [None, Some(905), Some(2_000)].map(|other| full(15, other));

        assert_eq!(replicas.map(Shortage::must_leave), [false, false, true]);
        assert_eq!(replicas.map(|it| it.is_overrun(true)), [false; 3]);

        let stopped = Shortage { are_keys_growing: false, ..full(5, None) };
        assert!(full(5, None).is_overrun(false));
        assert!(stopped.is_overrun(true) && !stopped.is_overrun(false));
    }

    /// The action of a needed copy, once the primary has reported `sizes` during one blockage.
    fn action_after(sizes: &[u64]) -> RecoveryAction {
        let observe = |previous, bytes: &u64| Some(Blockage::observe(previous, Some(7), *bytes));
        let blockage = sizes.iter().fold(None, observe).unwrap();

        let copy = BlockedCopy {
            reason: BlockReason::OwnMemory,
            is_listed: true,
            capacity: 100_000,
            primary_bytes: *sizes.last().unwrap(),
            peak_bytes: blockage.peak_bytes,
        };
        copy.action()
    }

    #[test]
    fn a_needed_copy_is_replaced_only_after_most_keys_are_deleted_and_the_rest_fits() {
        assert_eq!(action_after(&[1]), RecoveryAction::Wait);
        assert_eq!(action_after(&[900, 900]), RecoveryAction::Wait);
        assert_eq!(action_after(&[900, 451]), RecoveryAction::Wait);
        assert_eq!(action_after(&[140_000, 60_000]), RecoveryAction::Wait);

        assert_eq!(action_after(&[900, 700, 450]), RecoveryAction::Replace);
        assert_eq!(action_after(&[140_000, 50_000]), RecoveryAction::Replace);
        assert_eq!(
            action_after(&[0]),
            RecoveryAction::Replace,
            "emptied before the blockage was noticed"
        );
    }

    #[test]
    fn deletions_before_a_blockage_do_not_count() {
        let earlier = Blockage::observe(None, Some(7), 900);

        assert_eq!(Blockage::observe(Some(earlier), Some(8), 100).peak_bytes, 100);
    }

    #[test]
    fn a_spare_or_partial_copy_is_dropped_unless_other_processes_hold_the_memory() {
        let action = |reason| {
            let copy = BlockedCopy {
                reason,
                is_listed: false,
                capacity: 100,
                primary_bytes: 40,
                peak_bytes: 40,
            };
            copy.action()
        };

        assert_eq!(action(BlockReason::OwnMemory), RecoveryAction::Drop);
        assert_eq!(action(BlockReason::OtherProcesses), RecoveryAction::Wait);
    }

    #[test]
    fn the_queues_of_a_replica_shrink_with_its_room() {
        const MIB: u64 = 1 << 20;
        fn with_free<const FREE: u64>() -> Option<Room> {
            Some(Room {
                free: FREE * MIB,
                unit: 2 * MIB,
                has_mostly_keys: true,
                kept_for_copies: 0,
            })
        }
        let are_long = || [MIB / 4, 4 * MIB, 20 * MIB].map(is_long_queue);

        assert_eq!(are_long(), [false; 3]);
        assert_eq!(room::with_source(with_free::<100>, are_long), [false, false, true]);
        assert_eq!(room::with_source(with_free::<10>, are_long), [false, true, true]);
    }

    #[test]
    fn a_resync_waits_until_the_keys_fit() {
        let dropped = DroppedCopy { at: Nanos(0), primary_bytes: 160 };

        assert!(!dropped.may_resync(140, 130, RETRY_DELAY));
        assert!(dropped.may_resync(120, 130, Nanos(0)));
        assert!(!dropped.may_resync(160, 170, Nanos(0)), "the estimate was wrong before");
        assert!(dropped.may_resync(160, 170, RETRY_DELAY));
    }
}
