//! Hosts the standby protocol of `replication::standby` on the replication thread.
//!
//! On the primary of a standby, the shards are in [`Mode::Standby`]: this thread is the only writer.

mod link;
mod saver;
mod writer;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use replication::standby::{
    LocalCatalog, LocalKeys, Pair, PairProblem, PairStatus, StandbyAction, Switched,
    SwitchoverError,
};
use replication::{Replicator, millis};
use shards::pairing::{PairRole, PairingProposal};
use shards::room::{self, Need};
use shards::settings::Settings;
use shards::stripes::StripeSet;
use shards::time::{Nanos, Now};
use store::journal::{Position, RecordError};
use store::persistence::Durability;
use store::{DumpChunk, DumpError};

use super::handle::ClusterUpdate;
use super::port::{Mode, Route};
use super::session::Resources;
use link::Event;
pub use link::{Completion, SourceDialer, StandbyLink};
use saver::Saver;
use writer::Writer;

/// How long a full resync may last before reads get LOADING instead of misses.
const LOADING_GRACE: Nanos = millis(2_000);
/// How long a source's primary that stops waits for its standby to fetch the last writes.
const STOP_TIMEOUT: Nanos = millis(2_000);
/// The pause between two trims of a full standby, which make a shrunken backlog count as free.
const TRIM_INTERVAL: Nanos = millis(200);

/// The window takes at most the free memory divided by this, since each side holds it several times.
const WINDOW_DIVISOR: u64 = 12;
/// The window of a node without free memory.
const MIN_WINDOW_BYTES: u64 = 256 << 10;

/// The standby protocol of one replication session.
pub(super) struct Standby {
    pub(super) pair: Pair,
    link: Arc<StandbyLink>,
    writer: Writer,
    saver: Saver,
    /// The requests of a standby that await their responses, by ID.
    calls: BTreeMap<u64, Completion<Vec<u8>>>,
    last_call: u64,
    /// Where the first shard puts its catalog.
    catalog: Option<Arc<OnceLock<LocalCatalog>>>,
    switchover: Option<Completion<Result<Switched, SwitchoverError>>>,
    partial_since: Option<Nanos>,
    stopping_since: Option<Nanos>,
    next_trim: Nanos,
}

impl Drop for Standby {
    fn drop(&mut self) {
        self.link.set_open(false);
    }
}

impl Standby {
    pub(super) fn new(link: Arc<StandbyLink>, random: u64) -> Self {
        link.set_open(true);
        Self {
            pair: Pair::new(random),
            link,
            writer: Writer::default(),
            saver: Saver::default(),
            calls: BTreeMap::new(),
            last_call: 0,
            catalog: None,
            switchover: None,
            partial_since: None,
            stopping_since: None,
            next_trim: Nanos(0),
        }
    }

    /// Completes the `count` batches that the shards have streamed, from the position `first` on.
    /// Passes them to `append` in blocks, each with its number of batches.
    pub(super) fn restore_batches(
        &mut self,
        first: Position,
        streamed: Vec<u8>,
        count: u64,
        append: impl FnMut(Arc<Vec<u8>>, u64),
    ) {
        self.writer.restore(first, streamed, count, append);
    }

    pub(super) fn add_dump(&self, chunk: Result<DumpChunk, DumpError>) {
        self.saver.add(chunk);
    }

    /// The RDB file with the keys from before the last full resync.
    pub(super) fn saved_keys(&self) -> Option<PathBuf> {
        self.saver.last_file.clone()
    }

    /// Whether the replication thread may end. Call this only after the shards' last write.
    pub(super) fn may_stop(&mut self, replicator: &Replicator, now: Nanos) -> bool {
        now.since(*self.stopping_since.get_or_insert(now)) >= STOP_TIMEOUT
            || replicator.primary_view().is_none_or(|view| !self.pair.is_standby_behind(&view, now))
    }

    /// Advances the protocol. Call this after the replicator's actions have been performed.
    pub(super) fn tick(
        &mut self,
        node: &mut Resources,
        (replicator, cluster): (&Replicator, &ClusterUpdate),
        settings: &Settings,
        now: Now,
    ) -> Result<(), RecordError> {
        let map_id = cluster.map.as_ref().map_or(0, |map| map.id);
        self.receive(node, map_id, now.mono);
        let keys = local_keys(node, settings);
        for action in self.pair.tick(replicator.primary_view().as_ref(), keys, now) {
            match action {
                StandbyAction::Propose(next) => {
                    let epoch = replicator.epoch();
                    (cluster.propose_pairing)(PairingProposal { map_id, epoch, next });
                }
                StandbyAction::ReadCatalog => self.catalog = Some(node.stores.read_catalog()),
                StandbyAction::Save(keys) => self.saver.request(keys),
                StandbyAction::Write(batch) => self.writer.write(node, batch, now.mono)?,
                StandbyAction::Pull(call, request) => {
                    let source = cluster.pairing.as_ref().map_or("", |it| &it.peer);
                    self.link.pull(source, call, request);
                }
                StandbyAction::Respond(call, response) => {
                    if let Some((respond, response)) = self.calls.remove(&call).zip(response) {
                        respond(response);
                    }
                }
                StandbyAction::Walk(id) => node.stores.walk(id.map(|id| (id, StripeSet::ALL))),
                StandbyAction::EndSwitchover(result) => {
                    if let Some(complete) = self.switchover.take() {
                        complete(result);
                    }
                }
            }
        }

        let is_full =
            self.pair.needed_bytes().zip(keys.room).is_some_and(|(needed, room)| room <= needed);
        if is_full && now.mono >= self.next_trim {
            self.next_trim = now.mono.after(TRIM_INTERVAL);
            driver::trim::trim_heap();
        }

        if self.pair.wants_chunks(keys.window) || self.saver.wants_chunks() {
            node.stores.grant_chunks();
        }
        self.partial_since =
            self.pair.has_partial_copy().then(|| self.partial_since.unwrap_or(now.mono));
        let is_loading = self.partial_since.is_some_and(|it| now.mono.since(it) >= LOADING_GRACE);
        if node.stores.shared.has_partial_copy.load(Ordering::Relaxed) != is_loading {
            node.stores.shared.has_partial_copy.store(is_loading, Ordering::Relaxed);
        }
        Ok(())
    }

    fn receive(&mut self, node: &mut Resources, map_id: u64, now: Nanos) {
        for event in self.link.take_events() {
            match event {
                Event::Peer(name, report) => self.pair.record_peer(name, report, now),
                Event::Request(request, respond) => {
                    self.last_call += 1;
                    self.calls.insert(self.last_call, respond);
                    self.pair.serve(self.last_call, &request, now);
                }
                Event::Response(call, result) => self.pair.set_response(call, result, now),
                Event::Switchover(is_forced, complete) => {
                    match self.pair.switch_over(is_forced, now) {
                        Ok(()) => self.switchover = Some(complete),
                        Err(error) => complete(Err(error)),
                    }
                }
            }
        }
        if let Some(catalog) = self.catalog.as_ref().and_then(|it| it.get().cloned()) {
            self.catalog = None;
            self.pair.set_catalog(catalog);
        }
        if let Some(result) = self.saver.poll(node, map_id) {
            let result = result.map_err(|error| PairProblem::CannotSave(error.to_string()));
            self.pair.set_saved(result, now);
        }
    }
}

fn local_keys(node: &Resources, settings: &Settings) -> LocalKeys {
    let (stores, end) = (&node.stores, node.disk.end());
    let has_reached = |mode| stores.mode() == mode && stores.is_settled();
    let is_durable = settings.durability != Durability::Always || node.disk.written() >= end;
    // The last unit and a half stay for what is in flight, and for the rest of the node.
    let room = room::current();
    let free = room.map(|room| room.free.saturating_sub(room.unit + room.unit / 2));
    let key_bytes = stores.capacity(0).used;

    LocalKeys {
        is_read_only: has_reached(Mode::Standby),
        takes_writes: stores.route() == Route::Local && has_reached(Mode::Primary),
        is_flushed: stores.next_batch == Some(end.next()) && is_durable,
        is_congested: node.is_congested() || node.disk.fault().is_some(),
        room: free,
        key_bytes,
        key_capacity: room
            .map_or(u64::MAX, |room| key_bytes.saturating_add_signed(room.above(Need::Buffer))),
        window: free.map_or(settings.standby_window, |free| {
            settings.standby_window.min(MIN_WINDOW_BYTES.max(free / WINDOW_DIVISOR))
        }),
    }
}

/// Logs a change of the cluster's role, and a new kind of problem.
pub(super) fn log_changes(before: Option<&PairStatus>, now: Option<&PairStatus>) {
    let Some(PairStatus { peer, role, generation, problem, .. }) = now else {
        return match before {
            Some(PairStatus { peer, resync_percent: Some(_), .. }) => tracing::warn!(
                "this cluster is unlinked from {peer} during a full resync, and takes writes with an \
                 incomplete copy; its earlier keys are in an RDB file in the data directory"
            ),
            Some(PairStatus { peer, .. }) => tracing::info!("this cluster is unlinked from {peer}"),
            None => {}
        };
    };
    if before.is_none_or(|before| (before.role, before.generation) != (*role, *generation)) {
        let role = match role {
            PairRole::Source | PairRole::Ended => "the source of",
            PairRole::Sealed(_) => "sealed for a switchover to",
            PairRole::Standby => "the standby of",
            PairRole::Draining(_) => "taking over from",
        };
        tracing::info!(generation, "this cluster is {role} {peer}");
    }
    let old = before.and_then(|before| before.problem.as_ref()).map(std::mem::discriminant);
    if let Some(problem) = problem.as_ref().filter(|it| old != Some(std::mem::discriminant(it))) {
        tracing::warn!("cluster {peer} {problem}");
    }
}
