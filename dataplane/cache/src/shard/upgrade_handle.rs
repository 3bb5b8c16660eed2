//! The state of a hot upgrade that a shard shares with the control plane and the other shards.

#![forbid(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use shards::time::Nanos;

/// The phase of an upgrade that a shard must follow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum UpgradePhase {
    /// No upgrade is in progress.
    #[default]
    Serve,
    /// The new process of a hot upgrade is starting, and accepts no connections yet.
    Standby,
    /// The old process closes its Redis clients, and passes its last key changes to the new
    /// process. It keeps serving proxy traffic.
    ReleaseCache,
    /// The journal is closed, and the old process frees the memory of its keys.
    DropKeys,
    /// The new process serves. The old one accepts no connection and drains.
    Retire,
}

/// A shard's progress in handing its keys over to the new process of a hot upgrade
/// ([`UpgradePhase::ReleaseCache`]).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The shard admits Redis clients.
    #[default]
    Open,
    /// The shard admits no Redis client.
    Closed,
    /// The node has no Redis client, and none of this shard's commands is in progress.
    Idle,
    /// The shard's store no longer changes.
    Frozen,
}

/// The state of a hot upgrade that a shard shares with the control plane.
#[derive(Debug, Default)]
pub struct UpgradeHandle {
    phase: AtomicU8,
    stage: AtomicU8,
    export_file: OnceLock<Weak<File>>,
    released: OnceLock<io::Result<()>>,
    /// How long the old process serves its streams, in nanoseconds.
    stream_timeout: AtomicU64,
    /// Whether a script was running when the shard last reported its gauges.
    pub runs_script: AtomicBool,
    filter_sockets: Mutex<FilterSockets>,
}

/// The sockets that carry the commands of Lua filters between the processes of an upgrade. The shard
/// takes them when its phase changes.
#[derive(Debug, Default)]
pub struct FilterSockets {
    pub(super) predecessors: Vec<OwnedFd>,
    pub(super) successor: Option<OwnedFd>,
}

impl UpgradeHandle {
    /// Sets the upgrade phase. The caller wakes the shard.
    pub fn set_phase(&self, phase: UpgradePhase) {
        self.phase.store(phase as u8, Ordering::Release);
    }

    /// Lets responses that have begun, tunnels and TCP connections go on for `timeout` from the start
    /// of [`UpgradePhase::Retire`], even beyond the drain deadline.
    pub fn keep_streams(&self, timeout: Nanos) {
        self.stream_timeout.store(timeout.0, Ordering::Release);
    }

    /// The current upgrade phase.
    #[inline]
    pub fn phase(&self) -> UpgradePhase {
        match self.phase.load(Ordering::Acquire) {
            0 => UpgradePhase::Serve,
            1 => UpgradePhase::Standby,
            2 => UpgradePhase::ReleaseCache,
            3 => UpgradePhase::DropKeys,
            _ => UpgradePhase::Retire,
        }
    }

    /// Makes the shard write its keys to `file` when it hands the cache over to the new process of
    /// an upgrade.
    pub fn export_keys_to(&self, file: &Arc<File>) {
        self.export_file.get_or_init(|| Arc::downgrade(file));
    }

    /// Makes the shard run the commands that the previous process's Lua filters send over `socket`.
    /// Call this before [`UpgradePhase::Serve`].
    pub fn serve_filters_of(&self, socket: OwnedFd) {
        self.filter_sockets().predecessors.push(socket);
    }

    /// Makes the shard send the commands of its Lua filters over `socket` to the new process. Call
    /// this before [`UpgradePhase::Retire`].
    pub fn send_filters_to(&self, socket: OwnedFd) {
        self.filter_sockets().successor = Some(socket);
    }

    fn filter_sockets(&self) -> MutexGuard<'_, FilterSockets> {
        self.filter_sockets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The result of handing the shard's keys over to the new process
    /// ([`UpgradePhase::ReleaseCache`]); `None` until that has finished.
    pub fn released(&self) -> Option<&io::Result<()>> {
        self.released.get()
    }

    /// Publishes the result for [`Self::released`].
    pub fn set_released(&self, result: io::Result<()>) {
        self.released.get_or_init(|| result);
    }

    /// Takes the sockets of Lua filters that the control plane has passed so far.
    pub fn take_filter_sockets(&self) -> FilterSockets {
        std::mem::take(&mut *self.filter_sockets())
    }

    /// The file of [`Self::export_keys_to`], while the control plane keeps it.
    pub fn export_file(&self) -> Option<Arc<File>> {
        self.export_file.get().and_then(Weak::upgrade)
    }

    /// The timeout of [`Self::keep_streams`].
    pub fn stream_timeout(&self) -> Nanos {
        Nanos(self.stream_timeout.load(Ordering::Acquire))
    }

    /// Publishes the shard's progress to the other shards.
    pub fn set_stage(&self, stage: Stage) {
        self.stage.store(stage as u8, Ordering::Release);
    }

    /// Whether the shard is in `stage` or a later one.
    pub fn has_reached(&self, stage: Stage) -> bool {
        self.stage.load(Ordering::Acquire) >= stage as u8
    }
}
