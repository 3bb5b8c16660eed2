//! A shard's part in an upgrade, during which two processes share the listening sockets.
//!
//! ```text
//! old process  Serve -> ReleaseCache -> DropKeys ----------------> Retire
//! new process                           Standby (loads the keys) -> Serve
//! ```
//! Neither process shuts a shared socket down. Connections wait in its backlog while nobody accepts.

#![forbid(unsafe_code)]

use std::io;

use cache::shard::{DrainScope, Stage};
use driver::{Driver, Wait};
use driver::{Owner, Service};
use replication::millis;
use shards::time::Nanos;
use store::journal::Recorder;

use super::{EventLoop, Outstanding, UpgradePhase};
use crate::storage::loading::{LoadPort, LoadStep};
use crate::storage::transfer::KeyExport;

/// How long an upgrade waits for accepts that the kernel had already begun when a listener was
/// paused.
const ACCEPT_GRACE: Nanos = millis(20);
/// How long Redis clients that have just connected get to send their commands before an upgrade
/// closes them.
const REDIS_GRACE: Nanos = millis(100);
/// Time after which an upgrade starts no further command of the Redis clients that are still busy,
/// since new clients are waiting for the new process.
const REDIS_TIMEOUT: Nanos = millis(2_000);
/// Time after which an upgrade closes the Redis clients whose commands have not ended.
const REDIS_ABORT_TIMEOUT: Nanos = REDIS_TIMEOUT.after(replication::DRAIN_TIMEOUT);
/// How long an upgrade waits for the messages between shards to drain. They may never drain
/// completely, since the proxy's rate limit checks never stop.
const MESH_GRACE: Nanos = millis(50);
/// Grace period for idle HTTP/1 connections. Closing an idle HTTP/1 connection races with its next
/// request. Most clients send one within this time, and get `Connection: close`.
pub(super) const KEEP_ALIVE_GRACE: Nanos = millis(2_000);
/// How often a process that only stays for its streams looks for other connections to close.
const SWEEP_INTERVAL: Nanos = Nanos::SECOND;
const POLL_INTERVAL: Nanos = Nanos::MILLISECOND;

/// The state of a hot upgrade that is private to one shard's thread.
#[derive(Default)]
pub(super) struct Upgrade {
    phase: UpgradePhase,
    /// When the current upgrade phase began.
    since: Nanos,
    stage: Stage,
    /// When the node's last Redis client left.
    empty_since: Option<Nanos>,
    /// When the shard next closes the connections that are no streams.
    next_sweep: Nanos,
    import: Option<LoadPort>,
    export: Option<Box<KeyExport>>,
    /// The store's change recorder after the journal has closed. Kept alive because storage threads
    /// may still read large values borrowed from it.
    detached_recorder: Option<Box<Recorder>>,
}

impl Upgrade {
    /// The state of a new shard, which must notice the end of `phase` even before its first turn.
    pub(super) fn starting_in(phase: UpgradePhase) -> Self {
        Self { phase, ..Self::default() }
    }

    /// Whether keys must not expire, because an upgrade is transferring them from the old process
    /// to the new one.
    #[inline]
    pub(super) fn holds_keys(&self) -> bool {
        self.stage == Stage::Frozen || self.import.is_some()
    }

    pub(super) fn rejects_redis_clients(&self) -> bool {
        self.stage > Stage::Open
    }

    pub(super) fn is_serving(&self) -> bool {
        self.phase == UpgradePhase::Serve
    }

    pub(super) fn is_retiring(&self) -> bool {
        self.phase == UpgradePhase::Retire
    }
}

impl<D: Driver> EventLoop<D> {
    /// Lets the shard load the keys of the previous process. Call this before it runs in
    /// [`UpgradePhase::Standby`].
    pub fn with_imported_keys(&mut self, port: LoadPort) {
        self.upgrade.import = Some(port);
    }

    /// Does this shard's work for the current phase of a hot upgrade. Runs after each event loop
    /// iteration.
    #[inline]
    pub(super) fn follow_upgrade(&mut self) -> io::Result<()> {
        match (self.handle.upgrade.phase(), self.upgrade.phase) {
            (UpgradePhase::Serve, UpgradePhase::Serve) => Ok(()),
            (phase, _) => self.step_upgrade(phase),
        }
    }

    #[cold]
    fn step_upgrade(&mut self, phase: UpgradePhase) -> io::Result<()> {
        if std::mem::replace(&mut self.upgrade.phase, phase) != phase {
            self.upgrade.since = self.now.mono;
            self.wait = Wait::Poll;
            self.adopt_filter_sockets(phase);
        }
        // In each turn, since a new configuration may have added listeners.
        self.front.borrow().acceptor.set_accepting(&mut self.driver, |service| match phase {
            UpgradePhase::Serve => true,
            UpgradePhase::Standby | UpgradePhase::Retire => false,
            UpgradePhase::ReleaseCache | UpgradePhase::DropKeys => !matches!(
                service,
                Service::Resp(_) | Service::Direct | Service::Memcached | Service::RespProxy
            ),
        });
        match phase {
            UpgradePhase::Serve => self.upgrade.import = None,
            UpgradePhase::Standby => self.import_keys(),
            UpgradePhase::ReleaseCache => self.release_cache()?,
            UpgradePhase::DropKeys | UpgradePhase::Retire => self.drop_keys(),
        }
        Ok(())
    }

    fn adopt_filter_sockets(&mut self, phase: UpgradePhase) {
        if phase == UpgradePhase::Standby {
            return;
        }

        let sockets = self.handle.upgrade.take_filter_sockets();
        self.cache.adopt_filter_sockets(&mut self.driver, sockets);
    }

    fn import_keys(&mut self) {
        let Some(port) = &mut self.upgrade.import else { return };
        match port.step(&mut self.cache.shard.store, self.now) {
            Ok(LoadStep::Loaded) => {
                self.handle.loaded_bytes.set(self.cache.shard.store.memory_used() as u64);
                self.wait = Wait::Poll;
            }
            Ok(LoadStep::Waiting) => self.wait = self.wait.at_most(POLL_INTERVAL.0),
            // The thread that reads the keys reports errors.
            Ok(LoadStep::Done | LoadStep::Abandoned) | Err(_) => self.upgrade.import = None,
        }
    }

    fn release_cache(&mut self) -> io::Result<()> {
        if self.handle.upgrade.released().is_some() {
            return Ok(());
        }
        self.wait = self.wait.at_most(POLL_INTERVAL.0);
        let elapsed = self.now.mono.since(self.upgrade.since);
        if elapsed >= REDIS_ABORT_TIMEOUT {
            self.cache.abort_clients(&mut self.driver);
        } else if elapsed >= REDIS_TIMEOUT {
            self.cache.drain_clients(&mut self.driver, DrainScope::Started);
        } else if elapsed >= REDIS_GRACE {
            self.cache.drain_clients(&mut self.driver, DrainScope::Received);
        }

        let stage = self.upgrade.stage;
        let is_everywhere = self.node.iter().all(|it| it.upgrade.has_reached(stage));
        self.upgrade.stage = match stage {
            Stage::Open if elapsed >= ACCEPT_GRACE && self.waiting_clients() == 0 => Stage::Closed,
            Stage::Closed if is_everywhere && self.has_finished_commands() => Stage::Idle,
            Stage::Idle if is_everywhere => {
                self.cache.stop_snapshots();
                self.cache.end_commit(&mut self.driver)?;
                let file = self.handle.upgrade.export_file();
                self.upgrade.export =
                    file.map(|file| Box::new(KeyExport::new(&self.cache.shard, file)));
                Stage::Frozen
            }
            Stage::Frozen => {
                self.export_keys();
                stage
            }
            _ => stage,
        };
        self.handle.upgrade.set_stage(self.upgrade.stage);
        Ok(())
    }

    fn has_finished_commands(&mut self) -> bool {
        if !self.node[0].clients.of(Owner::Resp).is_empty() || self.cache.is_rebalancing() {
            return false;
        }
        let since = *self.upgrade.empty_since.get_or_insert(self.now.mono);
        let Outstanding { busy, operations, running, locks, waiting, batches, messages, .. } =
            self.outstanding();
        let is_mesh_drained = batches + messages == 0 || self.now.mono.since(since) > MESH_GRACE;
        is_mesh_drained && busy + operations + running + locks + waiting == 0
    }

    fn export_keys(&mut self) {
        match self.upgrade.export.as_mut().map_or(Ok(true), |export| export.step(&self.cache.shard))
        {
            Ok(false) => self.wait = Wait::Poll,
            outcome => {
                self.upgrade.export = None;
                self.handle.upgrade.set_released(outcome.map(drop));
            }
        }
    }

    fn drop_keys(&mut self) {
        if let Some(recorder) = self.cache.shard.store.recorder.take() {
            self.upgrade.detached_recorder = Some(recorder);
        }
        self.cache.shard.store.flush_all();
    }

    /// Whether the old process of an upgrade still has time for its streams.
    pub(super) fn keeps_streams(&self) -> bool {
        let timeout = self.handle.upgrade.stream_timeout();
        self.upgrade.is_retiring() && self.now.mono < self.upgrade.since.after(timeout)
    }

    /// Ends the requests without a response, and closes idle connections. That visits all clients, and
    /// the streams may stay for hours, so it does not happen in each turn.
    pub(super) fn drain_all_but_streams(&mut self) {
        if self.now.mono < self.upgrade.next_sweep {
            return;
        }
        self.upgrade.next_sweep = self.now.mono.after(SWEEP_INTERVAL);

        self.front.enter_proxies(self.now, |proxies, cx| proxies.abort_unanswered(cx));
        self.drain_retiring();
    }

    /// Drains the proxy connections of the old process after an upgrade. Returns whether no
    /// accepted connection is still waiting to be handed to its protocol.
    pub(super) fn drain_retiring(&mut self) -> bool {
        let elapsed = self.now.mono.since(self.upgrade.since);
        self.drain_clients(elapsed < KEEP_ALIVE_GRACE, DrainScope::Started);

        let is_polling = self.front.borrow().acceptor.next_poll().is_some();
        elapsed >= ACCEPT_GRACE && self.waiting_clients() == 0 && !is_polling
    }
}
