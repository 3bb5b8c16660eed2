//! Checks that an upgrade can succeed, before the old process releases any resource.

use std::fs::{self, File};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use host_info::{Resource, rlimit};
use replication::Role;

use super::{RunningNode, UpgradeError};
use crate::node::observe::metrics;

/// How long an upgrade waits for Lua scripts before it is refused.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an upgrade waits for a write to the data directory before it is refused.
const DISK_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl RunningNode {
    pub(super) fn check_preconditions(&self) -> Result<(), UpgradeError> {
        if let Some(error) = self.plane.raft_write_error() {
            return Err(UpgradeError::RaftWrite(error));
        }
        let has_only_copy = self.replication.status().is_some_and(|status| {
            self.journal.is_none() && status.progress.role == Role::Primary && status.in_sync < 2
        });
        match self.storage.journal.fault() {
            _ if std::process::id() == 1 => Err(UpgradeError::InitProcess),
            _ if self.kubernetes.is_some() => Err(UpgradeError::Kubernetes),
            _ if self.is_stopping() => Err(UpgradeError::ShuttingDown),
            Some(fault) => Err(UpgradeError::KeysAtRisk(fault)),
            None if has_only_copy => Err(UpgradeError::KeysAtRisk(
                "this primary has durability none, and no replica is in sync",
            )),
            // This also brings the gauges of memory up to date.
            None if !self.wait_for_scripts(Some(SCRIPT_TIMEOUT)) => Err(UpgradeError::BusyScript),
            None if self.exports_keys() && !self.has_room_for_keys() => Err(
                UpgradeError::KeysAtRisk("durability none needs memory for a second copy of them"),
            ),
            None => Ok(()),
        }
    }

    /// Waits for a write to the data directory while the node still serves. With a stalled disk, the
    /// handover would block after it has closed the Redis and admin ports.
    pub(super) fn check_disk(&self) -> Result<(), UpgradeError> {
        let Some(path) = self.storage.path.as_ref().map(|dir| dir.join("upgrade.tmp")) else {
            return Ok(());
        };
        // Only the time matters: the journal and the Raft logs report their own errors.
        let write = move || {
            let _ = File::create(&path).and_then(|file| file.sync_all());
            let _ = fs::remove_file(path);
        };
        let (probe, started) = (std::thread::Builder::new().spawn(write)?, Instant::now());
        while !probe.is_finished() && !self.is_stopping() {
            if started.elapsed() >= DISK_TIMEOUT {
                return Err(UpgradeError::DiskStalled);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Whether an upgrade must pass the keys through memory, because neither the journal nor other
    /// nodes have them.
    pub(super) fn exports_keys(&self) -> bool {
        self.journal.is_none() && self.replication.status().is_none()
    }

    /// Waits until each shard has been seen without a running Lua script. Once an upgrade has
    /// closed the Redis connections, SCRIPT KILL could no longer stop one. Returns `false` after
    /// the timeout, or at a shutdown.
    pub(super) fn wait_for_scripts(&self, timeout: Option<Duration>) -> bool {
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        for shard in self.shards.handles.iter().zip(&self.shards.wakers) {
            loop {
                let has_responded = metrics::ask(shard).is_some();
                if has_responded && !shard.0.upgrade.runs_script.load(Ordering::Relaxed) {
                    break;
                }
                let is_late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
                if self.is_stopping() || has_responded && is_late {
                    return false;
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        true
    }

    /// The memory of the keys on all shards, and that which a successor needs for users and functions.
    pub(super) fn key_bytes(&self) -> u64 {
        /// A definition is transferred, stored, and parsed or compiled.
        const CATALOG_COPIES: usize = 5;

        let shards = self.shards.handles.iter();
        let keys: u64 = shards.map(|it| it.shard_stats.memory_used_bytes.get()).sum();

        keys + (CATALOG_COPIES * store::Catalog::total_bytes()) as u64
    }

    fn has_room_for_keys(&self) -> bool {
        let mut used = self.shards.handles.iter().map(|it| it.shard_stats.memory_used_bytes.get());
        let max_file = rlimit(Resource::Fsize).current.unwrap_or(u64::MAX);
        self.key_bytes() < free_memory(None) && used.all(|bytes| bytes < max_file)
    }
}

/// The memory that the machine and the cgroup have left beside this process and its `successor`.
pub(super) fn free_memory(successor: Option<u32>) -> u64 {
    let resident = |pid: u32| proc_bytes(&format!("/proc/{pid}/status"), "RssAnon:");
    let used: u64 = successor.into_iter().chain([std::process::id()]).filter_map(resident).sum();
    let in_group = jobs::memory_limit().map(|limit| limit.saturating_sub(used));
    let free = proc_bytes("/proc/meminfo", "MemAvailable:").into_iter().chain(in_group);
    free.min().unwrap_or(u64::MAX)
}

/// Reads the line `field` of a `/proc` file, such as `MemAvailable:  1024 kB`, in bytes.
fn proc_bytes(file: &str, field: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(field))?;
    Some(value.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}
