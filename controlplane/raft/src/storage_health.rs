//! Retries of failed writes. openraft treats every storage error as fatal, so a write that fails,
//! as on a full disk, is repeated until it succeeds and is reported meanwhile.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const LOG_TARGET: &str = "controlplane::raft::log_file";

const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The current write error, if any, of the Raft log or of the snapshot file. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct StorageHealth(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    error: Option<String>,
    /// The start of the write that is running.
    busy_since: Option<Instant>,
}

impl StorageHealth {
    /// Why writes currently fail, if they do.
    pub(crate) fn error(&self) -> Option<String> {
        self.state().error.clone()
    }

    /// How long the current write has been running; zero without one.
    pub(crate) fn busy_for(&self) -> Duration {
        self.state().busy_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Waits while a write has been running for longer than `limit`.
    pub(crate) async fn wait_while_stalled(&self, limit: Duration) {
        while self.busy_for() > limit {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Calls `write` until it succeeds, blocking the thread. `file` names the file in messages.
    pub(crate) fn retry(&self, file: &str, mut write: impl FnMut() -> io::Result<()>) {
        self.state().busy_since = Some(Instant::now());

        let mut backoff = MIN_BACKOFF;
        while let Err(error) = write() {
            let message = format!("cannot write {file}: {error}");
            if self.replace(Some(message.clone())).is_none() {
                tracing::error!(target: LOG_TARGET, "{message}; retrying until it succeeds");
            }
            std::thread::sleep(backoff);
            backoff = MAX_BACKOFF.min(2 * backoff);
        }

        self.state().busy_since = None;
        if self.replace(None).is_some() {
            tracing::info!(target: LOG_TARGET, "{file} can be written again");
        }
    }

    fn replace(&self, error: Option<String>) -> Option<String> {
        std::mem::replace(&mut self.state().error, error)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
