//! Asks for the room that new tasks and runs take on the scheduler's node, until they are committed.

use base::room::{Need, Reservation, STEP_BYTES};

use super::TaskError;
use super::memory::TASK_MEMORY;

/// The measured copies of a task beyond those of its request: in the entry of the log, in the log's file,
/// on the way to two members, and in the committed state.
const COPIES: usize = 7;
/// The measured peak of new runs, or of a page of a backup, on a standalone node, as a multiple of their size.
const STANDALONE_COPIES: usize = 4;

/// The room for the new tasks and runs of the next commit.
#[derive(Debug, Default)]
pub(crate) struct CommitRoom {
    /// Whether commits go through Raft. A standalone node makes few copies.
    pub(crate) is_replicated: bool,
    reserved: Reservation,
    /// Admitted bytes that are not reserved yet, since they are fewer than [`STEP_BYTES`].
    unasked_bytes: usize,
}

impl CommitRoom {
    /// Reserves the memory for committing new tasks of `task_bytes`. Their request has reserved all that a
    /// standalone node needs.
    pub(crate) fn admit_tasks(&mut self, task_bytes: usize) -> Result<(), TaskError> {
        if self.is_replicated { self.reserve(COPIES * task_bytes) } else { Ok(()) }
    }

    /// Reserves the memory for building and committing `bytes` of runs or of a backup.
    pub(crate) fn admit(&mut self, bytes: usize) -> Result<(), TaskError> {
        let copies = if self.is_replicated { COPIES } else { STANDALONE_COPIES };

        self.reserve(copies * bytes)
    }

    fn reserve(&mut self, added_bytes: usize) -> Result<(), TaskError> {
        let bytes = self.unasked_bytes + added_bytes;
        if bytes < STEP_BYTES {
            self.unasked_bytes = bytes;
            return Ok(());
        }

        let Some(reservation) = Reservation::new(Need::Work, bytes) else {
            TASK_MEMORY.count_refusal(None, None);
            return Err(TaskError::OutOfMemory);
        };

        self.reserved.merge(reservation);
        self.unasked_bytes = 0;
        Ok(())
    }

    /// Takes the room of the admitted tasks and runs. Their commit holds it until it has ended.
    pub(crate) fn take(&mut self) -> Reservation {
        self.unasked_bytes = 0;

        std::mem::take(&mut self.reserved)
    }
}

#[cfg(test)]
mod tests {
    use base::room::{self, Room};

    use super::*;

    #[test]
    fn only_a_full_leader_refuses_a_megabyte_of_tasks() {
        const UNIT: u64 = 2 << 20;
        let full =
            || Some(Room { free: 5 * UNIT, unit: UNIT, has_mostly_keys: true, kept_for_copies: 0 });
        let mut leader = CommitRoom { is_replicated: true, ..CommitRoom::default() };

        room::with_source(full, || {
            assert_eq!(CommitRoom::default().admit_tasks(1 << 20), Ok(()));
            assert_eq!(leader.admit_tasks(1 << 20), Err(TaskError::OutOfMemory));
            assert!(leader.take().is_empty());

            // Small requests add up.
            assert_eq!([5_000; 2].map(|bytes| leader.admit_tasks(bytes)), [Ok(()), Ok(())]);
            assert!(!leader.take().is_empty());
        });
    }
}
