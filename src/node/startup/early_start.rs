//! Starts the control plane of a cluster member while its keys are still loading, so that it votes.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// How long the control plane waits for the keys. A node that loads them in this time is either
/// complete or absent for its cluster.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs `load`. If the node `is_member` of a cluster and that takes long, runs `start` meanwhile.
/// Also returns whether `start` has run.
///
/// # Errors
/// The error of either function.
pub(crate) fn load<T>(
    is_member: bool,
    load: impl FnOnce() -> Result<T, String>,
    start: impl FnOnce() -> Result<(), String> + Send,
) -> Result<(T, bool), String> {
    std::thread::scope(|scope| {
        let (loading, has_loaded) = mpsc::channel::<()>();
        let start_if_slow = move || {
            let is_slow = has_loaded.recv_timeout(LOAD_TIMEOUT) == Err(RecvTimeoutError::Timeout);
            is_slow.then(start)
        };
        // Without a thread, the start follows the loading.
        let thread = std::thread::Builder::new().name("early-start".into());
        let thread = is_member.then(|| thread.spawn_scoped(scope, start_if_slow).ok()).flatten();
        let loaded = load();
        drop(loading);
        let started = thread.and_then(|thread| thread.join().ok().flatten());
        Ok((loaded?, started.transpose()?.is_some()))
    })
}
