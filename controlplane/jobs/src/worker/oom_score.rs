//! Makes the kernel kill a job's command, and not the node, when memory runs out.
//!
//! Any process may raise a score, and children inherit it. It cannot be set between `fork` and
//! `exec`, because the node never forks its large address space. So the worker sets it after the
//! start, also for the children that the command has forked by then.

use std::fs;
use std::time::Duration;

use rustix::process::Pid;

/// The highest `oom_score_adj`. It outweighs any amount of memory that the node holds.
pub(super) const KILL_FIRST: &str = "1000";

/// The time after which [`raise_tree`] is repeated. A child whose `fork` is under way during the
/// first call has the old score, and is not listed yet: 4 of 600 early forks were missed that way.
pub(super) const REPEAT_DELAY: Duration = Duration::from_millis(20);

/// Maximum number of processes in one call, so that a command that keeps forking cannot hold up the
/// worker.
const MAX_PROCESSES: usize = 1_000;

/// Raises the score of this process.
pub(super) fn raise_own() {
    raise("self");
}

/// Raises the score of a child that has not been reaped, and of its descendants.
pub(super) fn raise_tree(root: Pid) {
    // The parent comes first, so that the children which the list lacks inherit the score.
    visit_tree(root, raise);
}

/// Calls `visit` with the ID of a process, and then with those of its descendants.
pub(super) fn visit_tree(root: Pid, mut visit: impl FnMut(&str)) {
    let mut pending = vec![root.as_raw_pid().to_string()];

    for _ in 0..MAX_PROCESSES {
        let Some(process) = pending.pop() else { return };

        visit(&process);
        pending.extend(children(&process));
    }
}

fn raise(process: &str) {
    // The process may have ended, or be a set-user-ID program.
    let _ = fs::write(format!("/proc/{process}/oom_score_adj"), KILL_FIRST);
}

fn children(process: &str) -> Vec<String> {
    let threads = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let lists = threads.filter_map(|it| fs::read_to_string(it.path().join("children")).ok());

    lists.collect::<String>().split_whitespace().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_child_that_was_forked_earlier_gets_the_score() {
        let script = "sh -c 'echo forked; read line; cat /proc/$$/oom_score_adj'; true";
        let mut command = Command::new("sh");
        command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        assert_eq!(lines.next().unwrap().unwrap(), "forked");

        raise_tree(Pid::from_child(&child));
        child.wait().unwrap(); // closes its input

        assert_eq!(lines.next().unwrap().unwrap(), KILL_FIRST);
    }
}
