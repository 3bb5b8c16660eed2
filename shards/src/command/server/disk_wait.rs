//! WAITAOF: waits until earlier writes are on the disks of this node and its replicas.

#![forbid(unsafe_code)]

use store::journal::Position;
use store::persistence::Durability;

use super::replication::{ReplicaWait, deadline_at};
use crate::command::types::options::require;
use crate::command::{CommandError, Context, Flow, IncrementalOp, Shard};
use crate::reply::Reply;

/// A pending WAITAOF command.
#[derive(Debug)]
pub(super) struct DiskWait {
    needs_local: bool,
    replicas: usize,
    /// The number of journal progress reports that the shard had received when WAITAOF ran. The
    /// next report has a journal position that includes the client's writes, and WAITAOF waits for
    /// that position.
    samples: u64,
    position: Option<Position>,
}

impl DiskWait {
    /// Replies and returns `true` once enough disks have the writes, or if `has_timed_out` is set.
    pub(super) fn step(&mut self, shard: &Shard, has_timed_out: bool, reply: &mut Reply) -> bool {
        let journal = &shard.journal_progress;
        let has_journal = shard.settings.durability != Durability::None;
        journal.is_wanted.set(has_journal);
        let (local, replicas) = match journal.end {
            _ if has_journal && journal.samples == self.samples => return false,
            end => count_disks(shard, *self.position.get_or_insert(end)),
        };
        let is_done = has_timed_out || (local || !self.needs_local) && replicas >= self.replicas;
        if is_done {
            reply_counts(reply, (local, replicas));
        }
        is_done
    }
}

/// Returns whether this node has synced the journal to disk up to `position`, and how many replicas
/// have.
fn count_disks(shard: &Shard, position: Position) -> (bool, usize) {
    if shard.settings.durability == Durability::None {
        return (false, 0);
    }
    let replicas = shard.replication.as_ref().map_or(0, |it| it.confirmed.durable.count(position));
    (shard.journal_progress.written.is_some_and(|written| written >= position), replicas)
}

fn reply_counts(reply: &mut Reply, (local, replicas): (bool, usize)) {
    reply.array(2);
    reply.integer(local.into());
    reply.count(replicas);
}

pub(crate) fn waitaof(c: &mut Context<'_>) -> Result<(), CommandError> {
    let local = c.integer(1)?;
    require(matches!(local, 0 | 1), "ERR value is out of range, value must between 0 and 1")?;
    let replicas = c.integer(2).ok().and_then(|count| usize::try_from(count).ok());
    let replicas =
        replicas.ok_or(CommandError::Text("ERR value is out of range, must be positive"))?;
    let deadline = deadline_at(c, 3)?;
    let error = "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.";
    require(local == 0 || c.shard.settings.durability != Durability::None, error)?;
    if c.in_exec {
        // A transaction cannot wait. With `always`, its reply itself waits for the disk.
        reply_counts(c.reply, (c.shard.settings.durability == Durability::Always, 0));
        return Ok(());
    }
    let samples = c.shard.journal_progress.samples;
    let wait = DiskWait { needs_local: local == 1, replicas, samples, position: None };
    c.flow = Flow::Pending(IncrementalOp::wait(ReplicaWait::for_disks(wait, deadline)));
    Ok(())
}
