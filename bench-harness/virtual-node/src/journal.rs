//! The journal thread of a virtual node: the real writer, with its own clock and a disk that stores
//! nothing. No snapshot is taken.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dataplane::shard::{InlineShards, InlineStorage, StartError};
use dataplane::storage::directory::Identity;
use dataplane::storage::disk::{Aligned, Disk, DiskFile};
use shards::time::Nanos;
use store::journal::NodeId;

use crate::machine::{Action, Machine, START, clocks};

pub(crate) struct JournalThread {
    storage: InlineStorage<NullDisk>,
    disk: NullDisk,
    clock: Nanos,
    /// The time of the thread's next write cycle.
    due: Option<Nanos>,
    /// Whether a shard has woken the thread since its last write cycle.
    is_woken: bool,
    pub(crate) cpu: Nanos,
    pub(crate) blocked: Nanos,
}

impl JournalThread {
    pub(crate) fn start(seed: u64, shards: &mut dyn InlineShards) -> Result<Self, StartError> {
        let (disk, identity) = (NullDisk::default(), Identity { node: NodeId(1), seed });
        let storage = InlineStorage::start(&disk, identity, seed, shards)?;
        let (cpu, blocked) = (Nanos(0), Nanos(0));
        Ok(Self { storage, disk, clock: START, due: None, is_woken: false, cpu, blocked })
    }

    /// Schedules a write cycle if the shard on `core` has just woken the thread.
    pub(crate) fn follow_wake_up(&mut self, machine: &mut Machine, core: usize) {
        if self.is_woken || !self.storage.journal.is_woken() {
            return;
        }
        self.is_woken = true;
        let (costs, core) = (machine.costs, &mut machine.cores[core]);
        // A thread that is still busy has not really parked, and finds the batches by itself.
        let mut at = self.clock;
        if core.clock > self.clock {
            machine.counts.wake_ups += 1;
            core.debt.0 += costs.wake.0;
            self.cpu.0 += costs.wake.0;
            at = core.clock.after(costs.wake_latency);
        }
        self.schedule(machine, Some(self.due.map_or(at, |due| due.min(at))));
    }

    /// Runs a write cycle, if one is due now.
    pub(crate) fn step(&mut self, machine: &mut Machine) {
        if self.due != Some(machine.now) {
            return;
        }
        // New segments are filled by a helper thread, whose time delays nobody.
        self.storage.host.run_background_work();
        self.disk.take_usage();
        let cpu = machine.meter.time(|| self.storage.journal.step(clocks(machine.now)));
        let ([writes, bytes, syncs], costs) = (self.disk.take_usage(), machine.costs);
        let blocked = Nanos(
            writes * costs.disk_write.0
                + bytes / 1024 * costs.disk_kib.0
                + syncs * costs.disk_sync.0,
        );
        machine.counts.journal_writes += writes;
        (self.cpu, self.blocked) = (self.cpu.after(cpu), self.blocked.after(blocked));
        (self.clock, self.is_woken) = (machine.now.after(cpu).after(blocked), false);
        machine.collect_wake_requests(self.clock);
        let deadline = match self.storage.host.has_background_work() {
            true => Some(self.clock),
            false => self.storage.journal.deadline(),
        };
        self.schedule(machine, deadline.map(|at| at.max(self.clock)));
    }

    fn schedule(&mut self, machine: &mut Machine, due: Option<Nanos>) {
        self.due = due;
        due.into_iter().for_each(|at| machine.agenda.add(at, Action::Journal));
    }
}

/// An empty disk that counts writes, their bytes, and syncs.
#[derive(Clone, Default)]
struct NullDisk(Arc<[AtomicU64; 3]>);

impl NullDisk {
    fn add_usage(&self, usage: [u64; 3]) {
        for (counter, amount) in self.0.iter().zip(usage) {
            counter.fetch_add(amount, Ordering::Relaxed);
        }
    }

    fn take_usage(&self) -> [u64; 3] {
        self.0.each_ref().map(|counter| counter.swap(0, Ordering::Relaxed))
    }
}

impl Disk for NullDisk {
    type File = Self;

    fn create(&self, _: &Path) -> io::Result<Self> {
        Ok(self.clone())
    }

    fn open(&self, _: &Path) -> io::Result<Self> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn list(&self, _: &Path) -> io::Result<Vec<String>> {
        Ok(Vec::new())
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        self.sync()
    }
}

impl DiskFile for NullDisk {
    fn size(&self) -> io::Result<u64> {
        Ok(0)
    }

    fn read_at(&self, _: &mut Aligned, _: usize, _: u64) -> io::Result<usize> {
        Ok(0)
    }

    fn write_at(&self, _: &Aligned, _: usize, len: usize, _: u64) -> io::Result<usize> {
        self.add_usage([1, len as u64, 0]);
        Ok(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.add_usage([0, 0, 1]);
        Ok(())
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn truncate(&self, _: u64) -> io::Result<()> {
        Ok(())
    }
}
