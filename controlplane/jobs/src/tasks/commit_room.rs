//! Asks for the room that new tasks take on the leader of a cluster, until they are committed.

use base::room::{Need, Reservation, STEP_BYTES};

use super::memory::TASK_MEMORY;
use super::{NewTask, TaskError};

/// The measured copies of a task beyond those of its request: in the entry of the log, in the log's file,
/// on the way to two members, and in the committed state.
const COPIES: usize = 7;

/// Reserves the memory for committing `tasks` in a cluster.
pub(crate) fn reserve_for_commit(tasks: &[NewTask]) -> Result<Reservation, TaskError> {
    let bytes = COPIES * tasks.iter().map(NewTask::size).sum::<usize>();
    if bytes < STEP_BYTES {
        return Ok(Reservation::default());
    }

    Reservation::new(Need::Work, bytes).ok_or_else(|| {
        TASK_MEMORY.count_refusal(None, None);
        TaskError::OutOfMemory
    })
}

#[cfg(test)]
mod tests {
    use base::room::{self, Room};

    use super::*;

    #[test]
    fn a_full_node_commits_short_tasks_and_refuses_a_megabyte() {
        const UNIT: u64 = 2 << 20;
        let full =
            || Some(Room { free: 5 * UNIT, unit: UNIT, has_mostly_keys: true, kept_for_copies: 0 });
        let task = NewTask { body: Some("x".repeat(20_000)), ..NewTask::default() };

        room::with_source(full, || {
            assert!(reserve_for_commit(&vec![task.clone(); 10]).is_ok());
            assert!(matches!(reserve_for_commit(&vec![task; 50]), Err(TaskError::OutOfMemory)));
        });
    }
}
