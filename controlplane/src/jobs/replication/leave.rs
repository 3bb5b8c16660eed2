//! The jobs of a stopped node that leaves its cluster and goes on alone.

use std::io;
use std::path::Path;

use raft::{NodeId, replay};

use super::group::JobsMachine;
use super::log_file::LogFile;
use crate::jobs::scheduler::token_floor;
use crate::jobs::state::{Change, State, WorkerId};
use crate::runtime::random;

/// The folder of jobs in the data directory.
pub const FOLDER: &str = "jobs";

/// Writes what a node knows of its cluster's jobs for itself: runs, and the numbers that must not come again.
/// `log` is the folder of the group.
///
/// # Errors
/// In words, when the log is damaged, or the system refuses.
pub(crate) fn take_jobs_along(
    data: &Path,
    log: &Path,
    (node, directory): (NodeId, u64),
) -> Result<(), String> {
    let machine = JobsMachine::default();
    replay(log, directory, random(), Box::new(machine.clone()))?;
    let mut state = alone(&machine.state(), WorkerId(node));
    // The lost voters may have issued tokens that never reached this node.
    state.apply(state.skip_tokens(token_floor(raft::now_ms())));
    let folder = data.join(FOLDER);
    let (old, _) = LogFile::open(&folder, random()).map_err(|error| error.to_string())?;
    let text = |error: io::Error| format!("{}: {error}", folder.display());
    old.replace(&state).map_err(text)
}

/// Other nodes get other numbers when they come back.
fn alone(state: &State, own: WorkerId) -> State {
    let mut alone = State::default();
    for change in state.snapshot() {
        match change {
            Change::Drain(..) => {}
            Change::Run(id, mut run) => {
                for worker in run.workers.iter_mut().filter(|worker| **worker == own) {
                    *worker = WorkerId::default();
                }
                alone.apply(Change::Run(id, run));
            }
            change => alone.apply(change),
        }
    }
    alone
}
