//! A shard's part in keeping the idle times and counters of its keys across a stop or an upgrade.
//!
//! The shard only encodes and applies them. The main thread reads and writes the file.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use store::{UsageExport, UsageImport};

use super::{CacheServer, UpgradePhase};

/// Keys that one event loop iteration exports or imports: about 50 us.
const STEP_KEYS: usize = 512;
/// Keys that are imported before the first command runs, so that a small cache is complete by then.
const FIRST_STEP_KEYS: usize = 1 << 16;

/// The eviction state on its way between a shard and the main thread.
#[derive(Debug, Default)]
pub struct EvictionStateHandle {
    inherited: Mutex<Option<Arc<Vec<u8>>>>,
    exported: Mutex<Option<Vec<u8>>>,
    is_requested: AtomicBool,
    exports_at_stop: AtomicBool,
}

impl EvictionStateHandle {
    /// Makes the shard apply `sections` once its keys are loaded. Call this before the shard starts.
    pub fn inherit(&self, sections: Arc<Vec<u8>>) {
        *lock(&self.inherited) = Some(sections);
    }

    /// Makes the shard export its state while it serves. The caller wakes the shard.
    pub fn request(&self) {
        *lock(&self.exported) = None;
        self.is_requested.store(true, Ordering::Release);
    }

    /// Makes the shard export its state when it stops.
    pub fn request_at_stop(&self) {
        self.exports_at_stop.store(true, Ordering::Release);
    }

    /// Takes the exported state, once it is complete. It is empty if the eviction policy needs none.
    pub fn take(&self) -> Option<Vec<u8>> {
        lock(&self.exported).take()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An import or export of the eviction state that a shard has not finished.
#[derive(Debug)]
pub(super) enum StateTransfer {
    Import(UsageImport),
    Export(UsageExport),
}

impl StateTransfer {
    pub(super) fn inherited(handle: &EvictionStateHandle) -> Option<Box<Self>> {
        let sections = lock(&handle.inherited).take()?;
        Some(Box::new(Self::Import(UsageImport::new(sections))))
    }

    /// Whether the next event loop iteration can continue the transfer.
    pub(super) fn is_running(&self) -> bool {
        match self {
            Self::Import(import) => import.has_started(),
            Self::Export(_) => true,
        }
    }
}

impl CacheServer {
    #[inline]
    pub(super) fn transfer_eviction_state(&mut self) {
        let is_requested = self.handle.eviction_state.is_requested.load(Ordering::Acquire);
        if is_requested || self.eviction_state.is_some() {
            self.step_eviction_state();
        }
    }

    #[cold]
    fn step_eviction_state(&mut self) {
        let has_keys = !self.is_loading() && !self.shard.is_handing_over_keys;
        let handle = &self.handle.eviction_state;

        let is_done = match self.eviction_state.as_deref_mut() {
            Some(StateTransfer::Import(import)) if import.has_started() => {
                import.step(&mut self.shard.store, self.now, STEP_KEYS)
            }
            Some(StateTransfer::Import(import)) => {
                has_keys && import.step(&mut self.shard.store, self.now, FIRST_STEP_KEYS)
            }
            Some(StateTransfer::Export(export)) => {
                let sections = export.step(&self.shard.store, self.now, STEP_KEYS);
                sections.map(|sections| *lock(&handle.exported) = Some(sections)).is_some()
            }
            None => {
                handle.is_requested.store(false, Ordering::Release);
                if self.shard.settings.policy.ranks_by_use() {
                    self.eviction_state = Some(Box::new(StateTransfer::Export(<_>::default())));
                } else {
                    *lock(&handle.exported) = Some(Vec::new());
                }
                false
            }
        };

        if is_done {
            self.eviction_state = None;
            // A request that has arrived meanwhile would otherwise wait for the next event.
            self.transfer_eviction_state();
        }
    }

    /// Exports the eviction state of a shard that stops, unless another process has taken its keys.
    pub fn export_eviction_state(&mut self) {
        let handle = &self.handle.eviction_state;
        let has_keys = !self.is_loading() && self.handle.upgrade.phase() == UpgradePhase::Serve;
        let is_needed = handle.exports_at_stop.load(Ordering::Acquire)
            && self.shard.settings.policy.ranks_by_use();
        if !has_keys || !is_needed {
            return;
        }

        if let Some(StateTransfer::Import(import)) = self.eviction_state.as_deref_mut() {
            import.step(&mut self.shard.store, self.now, usize::MAX);
        }
        *lock(&handle.exported) = Some(UsageExport::whole(&self.shard.store, self.now));
    }
}
