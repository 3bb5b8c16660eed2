//! Keeps the log short in bytes, in memory and on the disk. openraft counts entries alone, and one may
//! have megabytes.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;

use super::log_store::LogStore;
use super::machine::Machine;
use super::network::Raft;

/// Bytes of entries from which on a snapshot takes their place, unless that is larger itself: it would be
/// written again and again.
pub(super) const MOST_BYTES: usize = 32 << 20;
/// Bytes that stay for followers that are a little behind.
const KEPT_BYTES: usize = 8 << 20;
/// Bytes from which on a log becomes short that has hardly grown for a while: it is in memory, and nobody waits.
const IDLE_BYTES: usize = 2 * KEPT_BYTES;
const IDLE: Duration = Duration::from_secs(20);
/// A log that grows by less than this part of itself meanwhile. A few jobs that run each second are no reason to
/// keep a hundred megabytes, and they cause the next snapshot in ten minutes at the soonest.
const IDLE_GROWTH: usize = 64;
/// How often to look whether the snapshot is there.
const REST: Duration = Duration::from_millis(50);
/// How long it may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// Cuts the log whenever it has become too long.
pub(super) async fn keep_short(raft: Raft, log: LogStore, machine: Machine) {
    loop {
        log.set_limit(machine.snapshot_bytes().max(MOST_BYTES));
        wait(&log).await;
        let Some(last) = log.last_before(KEPT_BYTES) else { continue };
        machine.allow_snapshot();
        if raft.trigger().snapshot().await.is_err() {
            return; // the group has ended
        }
        let covered = async {
            while snapshot_index(&raft) < Some(last) {
                tokio::time::sleep(REST).await;
                // openraft ignores a trigger while it is busy with an earlier one.
                if machine.is_snapshot_allowed() {
                    let _ = raft.trigger().snapshot().await;
                }
            }
        };
        // Entries that are not agreed on stay: without a majority nothing new comes either.
        let covered = tokio::time::timeout(PATIENCE, covered).await;
        if covered.is_ok() && raft.trigger().purge_log(last).await.is_err() {
            return;
        }
        tokio::time::sleep(REST).await;
    }
}

/// Waits until the log has to become shorter, or may.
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

/// Whether a log is long and hardly grows, by its bytes at the begin and at the end of [`IDLE`].
fn is_idle(before: usize, now: usize) -> bool {
    now > IDLE_BYTES && now.abs_diff(before) <= now / IDLE_GROWTH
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
