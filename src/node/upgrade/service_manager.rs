//! Lets systemd notice a failure of the new process while the old one drains.
//!
//! systemd sees only the exits of its own children, and the new process is a child of the old one.
//! The old process therefore exits when the new one fails. systemd then inherits the new process,
//! reads its status, and restarts the node.

use rustix::io::retry_on_intr;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

/// Starts a thread that ends this process if `successor` fails. Does nothing without a service
/// manager.
pub(super) fn exit_if_successor_fails(successor: Pid) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }

    let watch = move || {
        if wait_for_failure(successor) {
            fatal::exit(format_args!("upgrade: the new process {successor} has failed"));
        }
    };
    if let Err(error) = std::thread::Builder::new().name("successor".into()).spawn(watch) {
        tracing::warn!(%error, "upgrade: cannot watch the new process");
    }
}

/// Waits for the end of `child` without reaping it, and returns whether it has failed.
fn wait_for_failure(child: Pid) -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;

    match retry_on_intr(|| waitid(WaitId::Pid(child), options)) {
        // Status 0 also follows a further upgrade, which must not cut the streams of this process.
        Ok(Some(status)) => status.exit_status() != Some(0),
        // If the binary is a script that forks, the node is not a child of this process.
        Ok(None) | Err(_) => false,
    }
}
