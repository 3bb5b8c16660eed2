//! The old process's side of preloading: decides whether the new process may load the keys while
//! this one serves, and keeps the journal readable for it.

use std::sync::Arc;

use store::persistence::Persistence;

use super::channel::{PreloadRequest, Purpose};
use super::preconditions::free_memory;
use super::requests::Client;
use super::successor::Successor;
use super::{RunningNode, StartError, UpgradeError};

/// For each this many bytes of keys, one more must be free for the writes that arrive while the second
/// copy loads.
const KEY_BYTES_PER_RESERVED_BYTE: u64 = 8;
/// Free memory below which the new process is ended, before the kernel ends the larger old one.
const MIN_FREE_BYTES: u64 = 32 << 20;

/// Why Redis clients have to wait while the new process loads keys.
#[derive(Debug, thiserror::Error)]
enum PauseReason {
    #[error("the node has no journal")]
    NoJournal,
    #[error("the cache is replicated; clients of other nodes do not wait")]
    Replicated,
    #[error("the new binary cannot load them while the node serves")]
    Unsupported,
    #[error("the memory has no room for a second copy")]
    NoMemory,
    #[error("loading them while the node serves has failed: {0}")]
    Failed(StartError),
    #[error("the journal grows faster than the new process reads it")]
    Behind,
    #[error("the new process has ended after it had loaded them")]
    Ended,
}

/// A new process that has loaded the keys, and follows the journal.
pub(super) struct Preloaded {
    pub(super) successor: Successor,
    _journal: KeptJournal,
}

/// Keeps the journal's segments until it is dropped.
struct KeptJournal(Arc<Persistence>);

impl KeptJournal {
    fn new(persistence: Arc<Persistence>) -> Self {
        persistence.keep_journal(true);
        Self(persistence)
    }
}

impl Drop for KeptJournal {
    fn drop(&mut self) {
        self.0.keep_journal(false);
    }
}

impl RunningNode {
    /// Lets a new process load the keys while this one serves. If clients will have to wait for keys
    /// after all, notifies `client` and the log first.
    pub(super) fn preload(
        &self,
        is_supported: bool,
        client: &mut Client,
    ) -> Result<Option<Preloaded>, UpgradeError> {
        let (preloaded, reason) = match self.try_preload(is_supported) {
            Ok((preloaded, true)) => return Ok(Some(preloaded)),
            Ok((preloaded, false)) => (Some(preloaded), PauseReason::Behind),
            Err(PauseReason::Failed(StartError::Interrupted)) => {
                return Err(UpgradeError::ShuttingDown);
            }
            Err(reason) => (None, reason),
        };
        self.announce_pause(&reason, client);
        Ok(preloaded)
    }

    /// Returns `preloaded` unless its process has ended, which is then announced.
    pub(super) fn if_following(
        &self,
        preloaded: Preloaded,
        client: &mut Client,
    ) -> Option<Preloaded> {
        let preloaded = Some(preloaded).filter(|it| it.successor.is_following());
        if preloaded.is_none() {
            self.announce_pause(&PauseReason::Ended, client);
        }
        preloaded
    }

    fn announce_pause(&self, reason: &PauseReason, client: &mut Client) {
        let notice = format!("Redis clients wait until the keys are loaded again, since {reason}");
        tracing::info!("upgrade: {notice}");
        client.notify(notice, self.key_bytes());
    }

    fn try_preload(&self, is_supported: bool) -> Result<(Preloaded, bool), PauseReason> {
        let stored = self.storage.path.clone().zip(self.shards.snapshots.clone());
        let key_bytes = self.key_bytes();
        let needed = key_bytes + key_bytes / KEY_BYTES_PER_RESERVED_BYTE + 2 * MIN_FREE_BYTES;
        let (data_dir, persistence) = match stored {
            _ if self.replication.status().is_some() => return Err(PauseReason::Replicated),
            None => return Err(PauseReason::NoJournal),
            Some(_) if !is_supported => return Err(PauseReason::Unsupported),
            Some(_) if free_memory(None) < needed => return Err(PauseReason::NoMemory),
            Some(stored) => stored,
        };
        let journal = KeptJournal::new(persistence);
        let settings = self.shards.settings.subscribe().get().clone();
        let lfu = (settings.lfu_log_factor, settings.lfu_decay_time);
        let request = PreloadRequest {
            data_dir,
            lfu: settings.policy.counts_uses().then_some(lfu),
            packing: super::settings::encode_packing(settings.packing),
        };
        tracing::info!("upgrade: the new process loads the keys, while this one serves");
        let check = |successor| match free_memory(Some(successor)) {
            _ if self.is_stopping() => Err(StartError::Interrupted),
            ..MIN_FREE_BYTES => Err(StartError::OutOfMemory),
            _ => Ok(()),
        };
        let (successor, has_caught_up) =
            Successor::preload(&self.offer(Purpose::Upgrade), request, check)
                .map_err(PauseReason::Failed)?;
        Ok((Preloaded { successor, _journal: journal }, has_caught_up))
    }
}
