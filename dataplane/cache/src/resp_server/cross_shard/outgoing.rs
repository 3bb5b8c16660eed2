//! The groups and lock requests of a shard's clients, until they are in the log and have returned.
//!
//! ```text
//! open --full, or end of the turn--> queued --reservations have ended, log has room--> away
//! ```
//!
//! A group stays open while earlier ones are away. So groups grow with the load, and their fixed
//! costs are shared by more operations.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use driver::{Driver, Wait};
use shards::command::Shard;
use shards::ids::ShardId;
use shards::multi_shard::{Group, Part, Tasks};
use shards::time::Nanos;
use store::lock_table::OpId;

use super::long_scripts::AwaitedBlocker;
use crate::channel::log::Intent;
use crate::shard::CacheHandle;
use crate::shard::links::Mesh;

/// Number of groups of one kind that may be away before the open one waits for them.
const MAX_AWAY: usize = 1;
/// Time after which a group that is away no longer delays the open one.
const MAX_GROUP_DELAY: Nanos = Nanos::MILLISECOND;
/// Polling interval while entries wait for room in the log, a reservation, a script or the gate.
const RETRY_NS: u64 = 100_000;
/// Maximum number of empty groups that are kept for reuse.
const SPARE_GROUPS: usize = 8;

/// The open group for reads or for writes.
#[derive(Default)]
struct Lane {
    open: Option<Box<Group>>,
    /// The numbers of the groups that delay the open one, and the time until which they do.
    recent: Vec<(u64, Nanos)>,
}

/// A group whose parts have not all returned.
struct Away {
    group: Box<Group>,
    /// Whether the group consists of reads that must be in the order of the journal.
    is_ordered_read: bool,
}

/// Work that waits to be appended.
struct Queued<T> {
    work: T,
    /// The shards that had reserved slots for blocked clients at the first attempt, each with its
    /// last reservation. Later reservations are ignored, so that the work cannot starve.
    reservations: Option<Vec<(ShardId, u64)>>,
    blocker: AwaitedBlocker,
}

impl<T> Queued<T> {
    fn new(work: T) -> Self {
        Self { work, reservations: None, blocker: AwaitedBlocker::default() }
    }
}

/// Whether blocked clients on `homes` must get their elements first. Updates `reservations`.
fn yields_to_waiters(
    reservations: &mut Option<Vec<(ShardId, u64)>>,
    homes: impl Iterator<Item = ShardId>,
    node: &[Arc<CacheHandle>],
) -> bool {
    let progress = |shard: ShardId| &node[usize::from(shard.0)].reservations;
    let reservations = reservations.get_or_insert_with(|| {
        homes.filter_map(|home| Some((home, progress(home).last_reservation()?))).collect()
    });
    // The blocked client may wait for a long script, which must not stop work on other keys.
    reservations.iter().any(|(home, last)| !progress(*home).have_reservations_ended(*last))
        && !node[0].long_scripts.any()
}

/// What a group needs of the log. `may_reserve` tells whether the journal takes writes, and
/// `expects_writes` whether reads are likely to be overtaken.
fn intent_of(group: &Group, shard: &Shard, may_reserve: bool, expects_writes: bool) -> Intent {
    match (group.is_in_journal_order(shard), group.writes()) {
        _ if shard.partition.key_shards() == 1 => Intent::Plain,
        (true, false) if !expects_writes && group.may_repeat(shard) => Intent::LocksIfClosed,
        (true, _) if may_reserve => Intent::Position,
        (true, _) => Intent::Locks,
        (false, true) if group.homes().len() > 1 => Intent::LocksIfClaimed,
        (false, _) => Intent::Plain,
    }
}

/// What a shard has to append to the log, and its groups that have not returned.
#[derive(Default)]
pub(in crate::resp_server) struct Outgoing {
    /// For reads, and for writes.
    lanes: [Lane; 2],
    groups: VecDeque<Queued<Box<Group>>>,
    locks: Vec<Queued<Tasks>>,
    away: HashMap<u64, Away, rapidhash::fast::RandomState>,
    /// Whether a write has overtaken the last reads that had to be in the order of the journal.
    expects_writes: bool,
    #[expect(clippy::vec_box, reason = "a group stays in its box")]
    spare: Vec<Box<Group>>,
}

impl Outgoing {
    /// The group for the next operation. `new_id` numbers a new one.
    pub(in crate::resp_server) fn open_group(
        &mut self,
        (shard, node): (&Shard, &[Arc<CacheHandle>]),
        writes: bool,
        new_id: impl FnOnce() -> OpId,
    ) -> &mut Group {
        let lane = &mut self.lanes[usize::from(writes)];
        // A group waits as a whole, which must not tie other clients to a long script.
        let is_closed = |group: &mut Box<Group>| {
            let has_other_role = group.is_on_replica() != shard.replica.is_some();
            group.is_full() || has_other_role || node[0].long_scripts.any()
        };
        self.groups.extend(lane.open.take_if(is_closed).map(Queued::new));
        lane.open.get_or_insert_with(|| {
            let mut group = self.spare.pop().unwrap_or_default();
            group.open(new_id(), writes, shard);
            group
        })
    }

    /// Queues all lock requests of one operation.
    pub(in crate::resp_server) fn request_locks(&mut self, tasks: Tasks) {
        let yields = tasks.iter().all(|(_, task)| task.yields_to_waiters);
        self.locks.push(Queued { reservations: (!yields).then(Vec::new), ..Queued::new(tasks) });
    }

    /// Whether anything has not been appended yet.
    #[inline(always)]
    pub(in crate::resp_server) fn has_unappended(&self) -> bool {
        self.has_queued() | self.lanes[0].open.is_some() | self.lanes[1].open.is_some()
    }

    #[inline(always)]
    fn has_queued(&self) -> bool {
        self.groups.len() | self.locks.len() != 0
    }

    /// Appends all that may go now. Returns whether there was anything.
    pub(in crate::resp_server) fn append(
        &mut self,
        mesh: &mut Mesh,
        (shard, node): (&Shard, &[Arc<CacheHandle>]),
        (driver, now): (&impl Driver, Nanos),
        may_reserve: bool,
    ) -> bool {
        for lane in &mut self.lanes {
            lane.recent.retain(|(_, until)| now < *until);
            let may_leave = lane.recent.len() < MAX_AWAY || node[0].long_scripts.any();
            self.groups.extend(lane.open.take_if(|_| may_leave).map(Queued::new));
        }
        let (mut has_appended, mut index) = (self.append_locks(mesh, (shard, node), driver), 0);
        while let Some(Queued { work, reservations, blocker }) = self.groups.get_mut(index)
            && mesh.log.has_room()
        {
            let intent = intent_of(work, shard, may_reserve, self.expects_writes);
            if yields_to_waiters(reservations, work.homes().iter().copied(), node)
                || node[0].long_scripts.holds_back_slots(blocker, work.slots())
                || matches!(intent, Intent::Position | Intent::LocksIfClosed)
                    && mesh.log.is_draining()
            {
                index += 1;
                continue;
            }
            let Some(Queued { work: mut group, .. }) = self.groups.remove(index) else { break };
            group.depart(shard, mesh.unpacker().blobs);
            mesh.stats.requests.add(group.take_forwarded_reads());
            if intent == Intent::Locks {
                mesh.log.close_gate(now);
            }
            let parts = group.take_parts().map(|part| (part.home(), part));
            mesh.log.append(intent, parts, || driver.now());
            let number = group.id().number;
            self.lanes[usize::from(group.writes())]
                .recent
                .push((number, now.after(MAX_GROUP_DELAY)));
            let is_ordered_read = !group.writes() && intent != Intent::Plain;
            self.away.insert(number, Away { group, is_ordered_read });
            mesh.stats.entries.add(1);
            has_appended = true;
        }
        has_appended
    }

    /// Appends the lock requests of all operations that may go, as one entry.
    fn append_locks(
        &mut self,
        mesh: &mut Mesh,
        (shard, node): (&Shard, &[Arc<CacheHandle>]),
        driver: &impl Driver,
    ) -> bool {
        if self.locks.is_empty() || !mesh.log.has_room() {
            return false;
        }
        let may_go = |Queued { work, reservations, blocker }: &mut Queued<Tasks>| {
            let locks = work.iter().filter_map(|(_, task)| task.lock.as_ref());
            !(node[0].long_scripts.holds_back_locks(blocker, locks)
                || yields_to_waiters(reservations, work.iter().map(|(home, _)| *home), node))
        };
        let mut parts = BTreeMap::<ShardId, Box<Part>>::new();
        for (home, task) in self.locks.extract_if(.., may_go).flat_map(|queued| queued.work) {
            parts.entry(home).or_default().lock_tasks.push(mesh.packer().task(task));
        }
        let has_parts = !parts.is_empty();
        if has_parts {
            let intent =
                if shard.partition.key_shards() > 1 { Intent::Locks } else { Intent::Plain };
            mesh.log.append(intent, parts.into_iter(), || driver.now());
            mesh.stats.entries.add(1);
        }
        has_parts
    }

    /// The group `op`, while it is away.
    pub(in crate::resp_server) fn get_mut(&mut self, op: OpId) -> Option<&mut Group> {
        self.away.get_mut(&op.number).map(|away| &mut *away.group)
    }

    /// Removes the group `op`, whose parts have all returned. Returns `None` if it has to run again.
    pub(in crate::resp_server) fn finish(&mut self, op: OpId, mesh: &Mesh) -> Option<Box<Group>> {
        let Away { mut group, is_ordered_read } = self.away.remove(&op.number)?;
        self.lanes[usize::from(group.writes())].recent.retain(|(number, _)| *number != op.number);
        if is_ordered_read {
            self.expects_writes = group.is_overtaken();
            if self.expects_writes && group.rewind(mesh.unpacker()) {
                mesh.stats.repeated_entries.add(1);
                self.groups.push_front(Queued::new(group));
                return None;
            }
        }
        Some(group)
    }

    /// Keeps a finished group for reuse. Returns `false` if it was too large for that.
    pub(in crate::resp_server) fn recycle(&mut self, mut group: Box<Group>) -> bool {
        let is_reusable = group.reset();
        if is_reusable && self.spare.len() < SPARE_GROUPS {
            self.spare.push(group);
        }
        is_reusable
    }

    /// Number of unfinished groups.
    pub(in crate::resp_server) fn len(&self) -> usize {
        self.lanes.iter().flat_map(|lane| &lane.open).count() + self.groups.len() + self.away.len()
    }

    /// The lowest number of an unfinished group.
    pub(in crate::resp_server) fn oldest(&self) -> Option<u64> {
        let open = self.lanes.iter().flat_map(|lane| &lane.open);
        let away = self.away.values().map(|away| &away.group);
        let groups = open.chain(self.groups.iter().map(|it| &it.work)).chain(away);
        groups.map(|group| group.id().number).min()
    }

    /// Shortens the shard's sleep until the next attempt to append.
    #[inline(always)]
    pub(in crate::resp_server) fn wait(&self, wait: Wait) -> Wait {
        match self.has_unappended() {
            false => wait,
            true => wait.at_most(if self.has_queued() { RETRY_NS } else { MAX_GROUP_DELAY.0 }),
        }
    }
}
