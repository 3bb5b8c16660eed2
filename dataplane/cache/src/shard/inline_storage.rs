//! A node's storage without threads, for simulations that run all shards in one thread.
//!
//! It assembles the same recovery, journal writer and snapshot taker as a real node. The simulation
//! supplies the disk and the time, and decides when each of them takes a step.

#![forbid(unsafe_code)]

use std::cell::RefCell;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use driver::{Wait, Waker};
use shards::ids::ShardId;
use shards::partition::Partition;
use shards::time::{Nanos, Now};
use storage::bulk::Bulk;
use storage::directory::Identity;
use storage::disk::Disk;
use storage::host::SimHost;
use storage::loading::LoadRouter;
use storage::log_thread::JournalWriter;
use storage::port::Wake;
use storage::rebuild::open_journal;
use storage::recover::{OnDamage, RecoverError, Recovered, Recovery};
use storage::segments::LogError;
use storage::snapshots::{SnapshotLocation, SnapshotTaker, Snapshots};
use store::persistence::Persistence;

use super::ShardStorage;
use crate::channel::ring::ring;

/// The data directory on the simulated disk.
const ROOT: &str = "/data";

/// The shards of a simulated node, while it starts.
pub trait InlineShards {
    /// The shards that load the keys.
    fn partition(&self) -> Partition;

    /// The simulated time.
    fn now(&self) -> Now;

    /// A handle that ends the shard's sleep.
    fn waker(&self, shard: ShardId) -> Waker;

    /// Passes `storage` to [`super::CacheServer::with_storage`].
    fn attach(&mut self, shard: ShardId, storage: ShardStorage);

    /// Runs one turn of the shard.
    fn run_turn(&mut self, shard: ShardId);
}

/// The reason why a simulated node cannot start from its disk.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Recovery has failed.
    #[error("the stored keys cannot be loaded: {0}")]
    Recovery(#[from] RecoverError),
    /// The first new segment could not be created.
    #[error("the journal cannot be started: {0}")]
    Journal(#[from] LogError),
}

/// The work of the storage threads of a simulated node. Dropping it is a crash of the process.
pub struct InlineStorage<D: Disk> {
    /// The journal writer's clocks and background work.
    pub host: SimHost,
    /// The work of the journal thread.
    pub journal: InlineJournal<D>,
    /// The work of the snapshot thread.
    pub snapshots: SnapshotTaker<D>,
    /// Requests snapshots, and counts them.
    pub persistence: Arc<Persistence>,
    /// What recovery has found on the disk.
    pub recovered: Recovered,
}

/// A journal writer, and the state of its simulated sleep.
pub struct InlineJournal<D: Disk> {
    writer: JournalWriter<D, SimHost>,
    host: SimHost,
    is_woken: Arc<AtomicBool>,
    deadline: Option<Nanos>,
}

impl<D: Disk> InlineStorage<D> {
    /// Loads the keys on `disk` into the shards, and starts the journal. `random` seeds the salts of
    /// new files. The shards serve after their next two turns.
    ///
    /// # Errors
    /// Fails if the stored data is damaged, or the disk fails.
    pub fn start(
        disk: &D,
        identity: Identity,
        random: u64,
        shards: &mut dyn InlineShards,
    ) -> Result<Self, StartError> {
        let (partition, now, root) = (shards.partition(), shards.now(), Path::new(ROOT));
        let ids = || (0..partition.shards()).map(ShardId);
        let wakers: Vec<Waker> = ids().map(|shard| shards.waker(shard)).collect();
        let wake = |waker: Waker| Box::new(move || waker.wake()) as Wake;
        let wakes = || wakers.iter().cloned().map(wake).collect();

        let shards = RefCell::new(shards);
        let run_turn = |shard| shards.borrow_mut().run_turn(shard);
        let (mut router, loads) = LoadRouter::inline(partition, wakes(), run_turn);
        let (snapshots, snapshot_ports) = Snapshots::new(partition.shards());
        let persistence = snapshot_ports[0].persistence();
        let (attached, mut port_senders) = (Arc::default(), Vec::new());
        for ((shard, load), snapshots) in ids().zip(loads).zip(snapshot_ports) {
            let ((sender, journal), attached) = (ring(1), Arc::clone(&attached));
            port_senders.push(sender);
            shards.borrow_mut().attach(shard, ShardStorage { load, journal, attached, snapshots });
        }
        let bulk = Bulk::plain(disk.clone());
        let recovered =
            Recovery::new(&bulk, root, identity, OnDamage::Refuse, &mut |_| ()).run(&mut router)?;

        let log = open_journal(disk.clone(), root, identity, &recovered, random, now.unix_ms())?;
        let (host, is_woken) = (SimHost::new(now), Arc::new(AtomicBool::new(true)));
        let waker = Waker::simulated(is_woken.clone());
        let (writer, ports) = JournalWriter::new(host.clone(), disk.clone(), log, waker, wakes());
        for (sender, port) in port_senders.iter_mut().zip(ports) {
            // Cannot fail: the ring is empty.
            let _ = sender.push(Box::new(port));
        }
        wakers.iter().for_each(Waker::wake);
        let (node, next) = (identity.node, recovered.next_snapshot);
        let place = SnapshotLocation { root: root.into(), node, next, random };
        let snapshots = SnapshotTaker::new(snapshots, bulk, place, writer.handle(), wakes());
        let journal = InlineJournal { writer, host: host.clone(), is_woken, deadline: None };
        Ok(Self { host, journal, snapshots, persistence, recovered })
    }
}

impl<D: Disk> InlineJournal<D> {
    /// Whether a shard or a command has woken the writer since its last step began.
    pub fn is_woken(&self) -> bool {
        self.is_woken.load(Ordering::Acquire)
    }

    /// The time at which the writer wakes by itself.
    pub fn deadline(&self) -> Option<Nanos> {
        self.deadline
    }

    /// Wakes the writer, runs one write cycle, and parks it again.
    pub fn step(&mut self, now: Now) {
        self.host.set_time(now);
        self.writer.unpark();
        self.is_woken.store(false, Ordering::Release);
        let is_open = self.writer.step().is_continue();
        self.deadline = match self.writer.park() {
            Wait::Poll if is_open => Some(now.mono),
            Wait::AtMost(ns) if is_open => Some(now.mono.after(Nanos(ns))),
            _ => None,
        };
    }
}
