//! Bounds the Raft log's size in bytes, in memory and on disk. openraft counts only entries, and
//! one entry may have megabytes.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;

use super::log_store::LogStore;
use super::machine::Machine;
use super::network::Raft;
use crate::NodeId;

/// Log size that triggers a snapshot. A larger snapshot raises the limit to about half its size, so
/// that it is not rewritten constantly. The log is in memory beside the state.
pub(super) const MAX_BYTES: usize = 32 << 20;
/// Log bytes retained after a snapshot, for followers that lag slightly. It is at most a quarter of
/// the log's limit.
const KEPT_BYTES: usize = 8 << 20;
/// Log size above which an idle log is compacted, to free its memory.
const IDLE_BYTES: usize = 2 * KEPT_BYTES;
const IDLE: Duration = Duration::from_secs(20);
/// A Raft log counts as idle if it grows by at most 1/`IDLE_GROWTH` of its size within [`IDLE`].
/// Tolerating some growth lets a log with a few writes per second be compacted too, which frees its
/// memory, but at most every ten minutes.
const IDLE_GROWTH: usize = 64;
/// Poll interval while waiting for a snapshot.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout of building a snapshot.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Compacts the log whenever it exceeds its size limit, and stores the snapshots that the state
/// machine requires.
pub(super) async fn compact_log(raft: Raft, log: LogStore, machine: Machine, node: NodeId) {
    loop {
        log.set_limit(log_limit(machine.snapshot_bytes(), node));

        let outcome = tokio::select! {
            () = wait(&log) => {
                // A snapshot covers only entries that are applied.
                let last = log.last_before(KEPT_BYTES.min(log.limit() / 4));
                compact(&raft, last.min(applied_index(&raft)), &machine).await
            }
            index = machine.requested_compaction() => compact(&raft, index, &machine).await,
            index = machine.required_snapshot() => store_snapshot(&raft, &machine, index).await,
        };
        if outcome.is_err() {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The Raft group has stopped.
struct GroupEnded;

/// Replaces the entries up to the index `last` by a snapshot.
async fn compact(raft: &Raft, last: Option<u64>, machine: &Machine) -> Result<(), GroupEnded> {
    let Some(last) = last else { return Ok(()) };
    if snapshot_index(raft) < Some(last) {
        store_snapshot(raft, machine, last).await?;
    }

    // Uncommitted entries stay. Without a majority, the log does not grow either.
    if snapshot_index(raft) >= Some(last) {
        raft.trigger().purge_log(last).await.map_err(|_| GroupEnded)?;
    }
    Ok(())
}

/// Triggers a snapshot, and waits up to [`TIMEOUT`] for one that covers `index`.
async fn store_snapshot(raft: &Raft, machine: &Machine, index: u64) -> Result<(), GroupEnded> {
    machine.allow_snapshot();
    raft.trigger().snapshot().await.map_err(|_| GroupEnded)?;

    let covered = async {
        while snapshot_index(raft) < Some(index) {
            tokio::time::sleep(POLL_INTERVAL).await;
            // openraft ignores a trigger while it is busy with an earlier one.
            if machine.is_snapshot_allowed() {
                let _ = raft.trigger().snapshot().await;
            }
        }
    };
    let _ = tokio::time::timeout(TIMEOUT, covered).await;
    Ok(())
}

/// The log size that triggers a snapshot. The members of a group have equal logs, so the limit
/// depends on the node's ID: otherwise all would be slowed by their snapshots at the same time.
fn log_limit(snapshot_bytes: usize, node: NodeId) -> usize {
    let reduction = snapshot_bytes / 16 * (node % 5) as usize;
    ((snapshot_bytes - reduction) / 2).max(MAX_BYTES)
}

/// Waits until the log exceeds its limit, or is large and idle.
async fn wait(log: &LogStore) {
    let mut bytes = log.bytes();
    while tokio::time::timeout(IDLE, log.is_long()).await.is_err() {
        let now = log.bytes();
        if is_idle(bytes, now) {
            return;
        }
        bytes = now;
    }
}

/// Whether the Raft log is large and idle enough to compact, given its size in bytes at the start
/// (`before`) and end (`now`) of an [`IDLE`] period.
fn is_idle(before: usize, now: usize) -> bool {
    now > IDLE_BYTES && now.abs_diff(before) <= now / IDLE_GROWTH
}

pub(super) fn applied_index(raft: &Raft) -> Option<u64> {
    raft.metrics().borrow_watched().last_applied.as_ref().map(|last| last.index)
}

fn snapshot_index(raft: &Raft) -> Option<u64> {
    raft.metrics().borrow_watched().snapshot.as_ref().map(|last| last.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_that_hardly_grows_is_idle() {
        const LONG: usize = 100 << 20;
        for (before, now, expected) in [
            (LONG, LONG, true),
            (LONG, LONG + 100_000, true),
            (LONG, LONG + (8 << 20), false),
            (0, LONG, false),
            (IDLE_BYTES, IDLE_BYTES, false),
        ] {
            assert_eq!(is_idle(before, now), expected, "from {before} to {now}");
        }
    }
}
