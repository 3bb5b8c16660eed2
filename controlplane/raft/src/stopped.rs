//! Rebuilds the state machine of a stopped node from what is readable. Changes no file.

use std::io;
use std::path::Path;

use atomic_file::stored_file::{self, FileError};
use openraft::EntryPayload;
use serde::Serialize;

use crate::log_file::readable::ReadableLog;
use crate::log_store;
use crate::machine::StateMachine;
use crate::snapshot::{self, FILE};
use crate::types::{NodeId, SnapshotMeta};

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
}

/// Restores `machine` from a stopped node's snapshot and log, including uncommitted entries.
/// `owner` is the ID of the data directory, if it is known.
///
/// # Errors
/// On an I/O error, or if a newer release has written a file.
pub fn replay(
    dir: &Path,
    owner: Option<u64>,
    machine: &mut dyn StateMachine,
) -> io::Result<Replayed> {
    let ReadableLog { records, mut damage } = ReadableLog::read(dir, owner)?;
    let meta = restore_snapshot(&dir.join(FILE), machine, &mut damage)?.unwrap_or_default();

    let mut voters: Vec<NodeId> = meta.last_membership.voter_ids().collect();
    let mut last = meta.last_log_id;
    for entry in log_store::entries(records)? {
        let expected = last.map_or(0, |last| last.index + 1);
        if entry.log_id.index < expected {
            continue;
        }
        if entry.log_id.index > expected && damage.is_empty() {
            damage.push(format!("{} lacks the entries from {expected} on", dir.display()));
        }

        last = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(command) => drop(machine.apply(&command.0)),
            EntryPayload::Membership(members) => voters = members.voter_ids().collect(),
        }
    }

    let position = last.map(|last| LogPosition { term: last.leader_id.term, index: last.index });
    Ok(Replayed { voters, position, damage })
}

fn restore_snapshot(
    file: &Path,
    machine: &mut dyn StateMachine,
    damage: &mut Vec<String>,
) -> io::Result<Option<SnapshotMeta>> {
    let bytes = match stored_file::read_bytes(file, FILE) {
        Ok(Some(bytes)) => bytes,
        Ok(None) => return Ok(None),
        Err(error @ FileError::Damaged(..)) => {
            damage.push(error.to_string());
            return Ok(None);
        }
        Err(error) => return Err(io::Error::other(error)),
    };

    // The checksum is correct, so content that does not decode is of a newer release.
    let newer = || io::Error::other(FileError::Newer(file.to_owned()));
    let (meta, state) = snapshot::split_head(bytes).ok_or_else(newer)?;
    machine.restore(&state).map_err(|_| newer())?;
    Ok(Some(meta))
}
