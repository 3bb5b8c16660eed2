//! Rebuilds the state machine of a stopped node from what is readable. Changes no file.

use std::io;
use std::path::Path;

use atomic_file::stored_file::{self, FileError};
use openraft::EntryPayload;
use serde::Serialize;

use crate::log_file::readable::ReadableLog;
use crate::log_store;
use crate::machine::StateMachine;
use crate::snapshot::FILE;
use crate::types::{Entry, NodeId, SnapshotMeta};
use crate::wire::Wire;

/// The last entry of a Raft log. Of two copies of one log, that with the greater position is newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct LogPosition {
    /// The term in which the entry was written.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// The result of [`replay`].
#[derive(Debug, Default)]
pub struct Replayed {
    /// The last voters that the node knew; empty if no list of them is readable.
    pub voters: Vec<NodeId>,
    /// The last readable entry.
    pub position: Option<LogPosition>,
    /// One line for each damaged part that was skipped.
    pub damage: Vec<String>,
    /// One line for each file that had an I/O error. Its other blocks were read.
    pub failures: Vec<String>,
    /// Whether the state comes from a snapshot with a wrong checksum.
    pub may_be_altered: bool,
}

/// Restores `machine` from a stopped node's snapshot and log, including uncommitted entries.
/// `owner` is the ID of the data directory, if it is known.
///
/// # Errors
/// If `dir` cannot be listed, or a newer release has written a file.
pub fn replay(
    dir: &Path,
    owner: Option<u64>,
    machine: &mut dyn StateMachine,
) -> io::Result<Replayed> {
    let mut log = ReadableLog::read(dir, owner)?;
    let entries = log_store::entries(std::mem::take(&mut log.records))?;

    let file = dir.join(FILE);
    let mut may_be_altered = false;
    let meta = match stored_file::read_bytes(&file, FILE) {
        Ok(None) => None,
        Ok(Some(bytes)) => Some(restore_snapshot(&file, &bytes, machine)?),
        Err(newer @ FileError::Newer(_)) => return Err(io::Error::other(newer)),
        Err(error) => {
            let bytes = log.read_file(&file).unwrap_or_default();
            let mut content = stored_file::unverified_content(&bytes, FILE);
            let meta = SnapshotMeta::take(&mut content);
            let has_restored = machine.restore_despite_damage(content);
            may_be_altered = has_restored;

            let effect =
                if has_restored { "; its readable part is used, and may be altered" } else { "" };
            log.damage.push(format!("{error}{effect}"));
            meta.filter(|meta| has_restored && is_continued_by(meta, &entries))
        }
    };
    let meta = meta.unwrap_or_default();
    let ReadableLog { mut damage, failures, .. } = log;

    let mut voters: Vec<NodeId> = meta.last_membership.voter_ids().collect();
    let mut last = meta.last_log_id;
    for entry in entries {
        let expected = last.map_or(0, |last| last.index + 1);
        if entry.log_id.index < expected {
            continue;
        }
        if entry.log_id.index > expected && damage.is_empty() && failures.is_empty() {
            damage.push(format!("{} lacks the entries from {expected} on", dir.display()));
        }

        last = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(command) => machine.apply_despite_gaps(&command.0),
            EntryPayload::Membership(members) => voters = members.voter_ids().collect(),
        }
    }

    let position = last.map(|last| LogPosition { term: last.leader_id.term, index: last.index });
    Ok(Replayed { voters, position, damage, failures, may_be_altered })
}

/// Whether the position in a damaged snapshot is plausible. A wrong one hides entries, and goes
/// unnoticed if the log has it with the same term.
fn is_continued_by(meta: &SnapshotMeta, entries: &[Entry]) -> bool {
    let Some(last) = meta.last_log_id else { return false };

    match entries.iter().find(|entry| entry.log_id.index >= last.index) {
        Some(entry) => entry.log_id == last || entry.log_id.index - last.index == 1,
        None => entries.is_empty(),
    }
}

fn restore_snapshot(
    file: &Path,
    bytes: &[u8],
    machine: &mut dyn StateMachine,
) -> io::Result<SnapshotMeta> {
    // The checksum is correct, so content that does not decode is of a newer release.
    let newer = || io::Error::other(FileError::Newer(file.to_owned()));
    let mut state = bytes;
    let meta = SnapshotMeta::take(&mut state).ok_or_else(newer)?;
    machine.restore(state).map_err(|_| newer())?;
    Ok(meta)
}
