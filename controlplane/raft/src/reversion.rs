//! Members whose log has gone back in time, as after the restore of a disk snapshot.
//!
//! ```text
//! leader                                          member
//! an acknowledged entry is rejected --REVERTED--> stores the entry's ID as its floor
//! replicates from the beginning     --APPEND----> applies that entry, and drops the floor
//! ```
//! The lost entries may have counted towards a commit. So until the member has them again, it neither
//! campaigns nor votes for a log that ends below its floor. It may vote for a log that reaches the
//! floor, as it would have before: otherwise a group with several such members could never elect a
//! leader again.
//!
//! Only the leader that got the acknowledgement can notice its loss.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use atomic_file::stored_file;
use openraft::async_runtime::WatchReceiver;
use openraft::vote::leader_id_std::CommittedLeaderId;
use tokio::sync::watch;

use crate::mutant::Mutant;
use crate::network::Raft;
use crate::snapshot::invalid;
use crate::types::{LogId, Vote};

/// The name and the kind of the file that holds a [`Floor`], in the group's directory.
const FILE: &str = "floor";

/// On a leader, the last entry that one member has acknowledged in the current term.
#[derive(Debug, Default)]
pub(crate) struct Acknowledged(Mutex<Option<(Vote, LogId)>>);

impl Acknowledged {
    /// The last entry that the member has acknowledged to the leader with `vote`.
    pub(crate) fn last(&self, vote: Vote) -> Option<LogId> {
        self.lock().filter(|(leader, _)| *leader == vote).map(|(_, last)| last)
    }

    /// Records an acknowledgement. Responses can arrive out of order.
    pub(crate) fn record(&self, vote: Vote, entry: LogId) {
        let mut known = self.lock();
        let is_newer = known.is_none_or(|(leader, last)| leader != vote || last < entry);
        if is_newer {
            *known = Some((vote, entry));
        }
    }

    pub(crate) fn clear(&self) {
        *self.lock() = None;
    }

    fn lock(&self) -> MutexGuard<'_, Option<(Vote, LogId)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The last entry that this member has acknowledged and then lost, until it has caught up.
#[derive(Debug)]
pub(crate) struct Floor {
    file: PathBuf,
    entry: watch::Sender<Option<LogId>>,
    /// Held while the file changes.
    writing: Mutex<()>,
}

impl Floor {
    /// Reads the floor of the group in `dir`, so that a restart does not lift it.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        let file = dir.join(FILE);
        let stored: Option<[u64; 2]> =
            stored_file::read(&file, FILE).map_err(|error| invalid(error.to_string()))?;
        let entry =
            stored.map(|[term, index]| LogId { leader_id: CommittedLeaderId { term }, index });

        Ok(Self { file, entry: watch::Sender::new(entry), writing: Mutex::default() })
    }

    pub(crate) fn is_set(&self) -> bool {
        self.entry.borrow().is_some()
    }

    /// Whether this member may help to elect a candidate whose log ends at `last`.
    pub(crate) fn admits(&self, last: Option<LogId>) -> bool {
        Mutant::VotesBelowFloor.replace(self.is_reached_by(last), true)
    }

    fn is_reached_by(&self, last: Option<LogId>) -> bool {
        last >= *self.entry.borrow()
    }

    /// Raises the floor and stores it, blocking the thread.
    pub(crate) fn raise(&self, lost: LogId) -> io::Result<()> {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let floor = self.entry.borrow().map_or(lost, |old| old.max(lost));

        if self.entry.send_replace(Some(floor)).is_none() {
            tracing::warn!(
                "the Raft log in {} has lost entries up to {}, as after the restore of a disk; \
                 fetching them from the leader",
                self.file.parent().unwrap_or(&self.file).display(),
                lost.index
            );
        }
        stored_file::prepare(&self.file, FILE, &[floor.leader_id.term, floor.index])?.commit()
    }

    /// Drops the floor unless it has risen above `applied` meanwhile, blocking the thread.
    fn lift(&self, applied: Option<LogId>) {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_reached_by(applied) {
            // A file that stays is lifted again after the next start.
            let _ = std::fs::remove_file(&self.file);
            self.entry.send_replace(None);
            tracing::info!("the Raft log has its lost entries again");
        }
    }
}

/// Drops each floor once the member has applied its entry. Runs until the group stops.
pub(crate) async fn lift_floors(raft: Raft, floor: Arc<Floor>) {
    let mut entry = floor.entry.subscribe();
    let mut server = raft.server_metrics();
    let mut metrics = raft.metrics();

    loop {
        if entry.borrow_and_update().is_none() {
            // The server's metrics end with the group.
            tokio::select! {
                _ = entry.changed() => continue,
                changed = server.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => return,
                },
            }
        }

        let applied = metrics.borrow_watched().last_applied;
        if floor.is_reached_by(applied) {
            let floor = floor.clone();
            if tokio::task::spawn_blocking(move || floor.lift(applied)).await.is_err() {
                return;
            }
        } else if metrics.changed().await.is_err() {
            return;
        }
    }
}
