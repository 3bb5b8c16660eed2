//! Retries of failed writes. openraft treats every storage error as fatal, so a write that fails,
//! as on a full disk, is repeated until it succeeds and is reported meanwhile.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

const LOG_TARGET: &str = "controlplane::raft::log_file";

const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(4);

/// The current write error, if any, of the Raft log or of the snapshot file. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct StorageHealth(Arc<Mutex<Option<String>>>);

impl StorageHealth {
    /// Why writes currently fail, if they do.
    pub(crate) fn error(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Calls `write` until it succeeds, blocking the thread. `file` names the file in messages.
    pub(crate) fn retry(&self, file: &str, mut write: impl FnMut() -> io::Result<()>) {
        let mut backoff = MIN_BACKOFF;
        while let Err(error) = write() {
            let message = format!("cannot write {file}: {error}");
            if self.replace(Some(message.clone())).is_none() {
                tracing::error!(target: LOG_TARGET, "{message}; retrying until it succeeds");
            }
            std::thread::sleep(backoff);
            backoff = MAX_BACKOFF.min(2 * backoff);
        }
        if self.replace(None).is_some() {
            tracing::info!(target: LOG_TARGET, "{file} can be written again");
        }
    }

    fn replace(&self, error: Option<String>) -> Option<String> {
        std::mem::replace(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), error)
    }
}
