//! Tells Raft how much memory the tasks in an entry or a snapshot will take. A task without a body
//! takes eight times the size of its row.

use std::io::{self, BufRead};

use raft::{Footprint, FootprintEstimator};

use super::attachments;
use crate::tasks::memory::TableSize;

/// Counts only tasks. For the JSON in front of them, Raft goes by the size.
pub(super) struct TaskEstimator;

impl FootprintEstimator for TaskEstimator {
    fn of_command(&self, command: &[u8]) -> Footprint {
        let (_, rows) = attachments::split(command);

        rows.map(|rows| footprint(TableSize::of_rows(&rows))).sum()
    }

    fn of_snapshot(&self, snapshot: &mut dyn BufRead) -> io::Result<Footprint> {
        let mut sum = Footprint::default();

        attachments::read(snapshot, |rows| sum = sum + footprint(TableSize::of_rows(&rows)))?;
        Ok(sum)
    }
}

/// The reserve is a third below that of the scheduler, so that an estimate that is slightly too high
/// does not keep out a member of the scheduler's size.
pub(super) fn footprint(size: TableSize) -> Footprint {
    Footprint { resident: size.memory() as u64, reserve: size.needed_for_change() as u64 / 3 * 2 }
}
