//! Commands that still run at the end of `--drain-timeout`.

use rustix::process::Signal;
use support::commands::{apply, must};
use support::eventually;
use support::http_node::Folder;

use super::cluster::{SOON, command, lines, start, states};

const ATTEMPTS: usize = 10;

#[test]
#[ignore = "ci: slow"]
fn a_command_gets_sigterm_and_its_exit_status_does_not_count() {
    // On a busy machine, SIGKILL can arrive before the shell has run its trap.
    let mut attempts = std::iter::repeat_with(Folder::new).take(ATTEMPTS);
    let dir = attempts.find(has_trapped_sigterm).expect("a command gets SIGTERM");

    let node = start(&dir, "a", &["--worker"]);
    for job in ["polite", "deaf"] {
        eventually("the run counts as lost", SOON, || states(&node, job) == ["Unknown"]);
    }
}

/// Stops a node with two running commands, and returns whether one has handled SIGTERM.
fn has_trapped_sigterm(dir: &Folder) -> bool {
    let mut node = start(dir, "a", &["--worker", "--drain-timeout", "1"]);

    let events = dir.path("events").display().to_string();
    for (job, handler) in
        [("polite", format!("echo term >> {events}; exit 0")), ("deaf", "".into())]
    {
        let script = format!("trap \"{handler}\" TERM; echo ready >> {events}; sleep 600 & wait");
        apply(node.admin, &command(job, "delivery: atMostOnce", &script));
        must(node.admin, &["job", "run", job]);
    }
    eventually("both run", SOON, || lines(dir, "events").len() == 2);

    node.signal(Signal::TERM);
    assert!(node.wait(SOON).success());
    lines(dir, "events") == ["ready", "ready", "term"]
}
