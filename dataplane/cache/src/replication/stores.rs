//! The replication thread's control of the shards: their replication mode, the writes that they
//! produce or apply, and their key scans for resyncs.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering, fence};
use std::sync::{Arc, OnceLock};

use driver::Waker;
use replication::standby::LocalCatalog;
use replication::{Capacity, GateLease, Topology, Upstream, millis};
use shards::partition::Partition;
use shards::room::PendingBytes;
use shards::stripes::StripeSet;
use shards::time::Nanos;
use store::journal::{LONGEST_ELEMENT, Position, Record, RecordError};

use super::batch_index::{BatchIndex, SharedRecords};
use super::liveness::Liveness;
use super::port::{
    Command, Directive, Mode, PinnedCommand, Route, ShardFlags, ShardRings, Shared, SlotDirective,
    StreamBuffer,
};
use super::reads::ReadControl;
use super::stream::{KEPT_BUFFER_BYTES, Merged, Output, Stream};
use crate::shard::{CacheHandle, KeyShardPin, SharedRebalance};

/// Interval at which the replication thread resends its current directive (mode and routing) to the
/// shards, as a liveness check.
const DIRECTIVE_INTERVAL: Nanos = millis(200);
/// Replaces [`DIRECTIVE_INTERVAL`] while a failover waits for a moment without long commands.
const PROBE_INTERVAL: Nanos = millis(10);
/// Flow-control window for sending keys in a full resync, slot migration or backup: the number of
/// unconsumed chunks that each shard may send.
const CHUNK_CREDIT: u32 = 4;

/// Number of commands queued for a shard above which PUBLISH messages are dropped.
const MAX_WAITING_PUBLISHES: usize = 4_096;

struct ShardChannel {
    rings: ShardRings,
    waker: Waker,
    /// Commands for which the ring had no room.
    overflow: VecDeque<Box<PinnedCommand>>,
    to_apply: BatchIndex,
    /// The size of all replicated writes that have left `to_apply`.
    sent_bytes: u64,
    liveness: Liveness,
}

impl ShardChannel {
    fn send(&mut self, command: Command, pin: Option<&Arc<KeyShardPin>>) {
        self.overflow.push_back(Box::new(PinnedCommand { command, _pin: pin.cloned() }));
    }

    fn take_batches(&mut self) -> BatchIndex {
        self.sent_bytes += self.to_apply.bytes() as u64;
        std::mem::take(&mut self.to_apply)
    }

    /// Returns a buffer whose batches have been merged to the shard, unless it is too large to keep.
    fn recycle(&mut self, mut buffer: Box<StreamBuffer>) {
        if buffer.bytes.capacity() <= KEPT_BUFFER_BYTES {
            buffer.bytes.clear();
            buffer.marks.clear();
            buffer.fragments.clear();
            buffer.merge_copy = PendingBytes::default();
            let _ = self.rings.empty_buffers.push(buffer); // freed if the shard has enough
        }
    }
}

pub(super) struct Stores {
    pub(super) shared: Arc<Shared>,
    pub(super) reads: ReadControl,
    channels: Vec<ShardChannel>,
    stream: Stream,
    partition: Partition,
    rebalance: Arc<SharedRebalance>,
    /// Keeps keys from being redistributed among the shards while replicated writes are buffered
    /// for them.
    apply_pin: Option<Arc<KeyShardPin>>,
    /// Whether the buffered writes include keys of a full resync.
    has_resync_keys: bool,
    directive: Directive,
    directed_at: Nanos,
    /// The version of the update with which the replication thread set the shards' current
    /// replication mode.
    mode_generation: u64,
    /// The position of the next batch to add to the replication stream; `None` while batches are
    /// not streamed.
    pub(super) next_batch: Option<Position>,
    /// The shard that is sending its keys for a backup.
    dumping_shard: Option<usize>,
    /// Changes when a dump starts or stops, so that the late chunks of an earlier one are dropped.
    dump_number: u64,
}

impl Stores {
    pub(super) fn new(
        shared: Arc<Shared>,
        rings: Vec<ShardRings>,
        wakers: Vec<Waker>,
        shards: &[Arc<CacheHandle>],
        (key_shards, rebalance): (u16, Arc<SharedRebalance>),
        is_held: bool,
        now: Nanos,
    ) -> Self {
        let channel = |((rings, waker), shard): (_, &Arc<CacheHandle>)| ShardChannel {
            rings,
            waker,
            overflow: VecDeque::new(),
            to_apply: BatchIndex::default(),
            sent_bytes: 0,
            liveness: Liveness::new(shard.clock.clone(), now),
        };
        let channels: Vec<ShardChannel> =
            rings.into_iter().zip(wakers).zip(shards).map(channel).collect();
        let partition = Partition::new(channels.len() as u16)
            .unwrap_or(Partition::SINGLE)
            .with_key_shards(key_shards);
        let (mode, route) =
            if is_held { (Mode::Replica, Route::Wait) } else { (Mode::Standalone, Route::Local) };
        let directive = Directive {
            generation: 0,
            mode,
            route,
            is_planned: false,
            end: Position(0),
            topology: None,
            slots: None,
            upstream: None,
        };
        let (directed_at, mode_generation, next_batch) = (Nanos(0), 1, None);
        Self {
            shared,
            reads: ReadControl::default(),
            stream: Stream::new(channels.len()),
            channels,
            partition,
            rebalance,
            apply_pin: None,
            has_resync_keys: false,
            directive,
            directed_at,
            mode_generation,
            next_batch,
            dumping_shard: None,
            dump_number: 0,
        }
    }

    /// Returns a guard that keeps keys from being redistributed among the shards, and updates the
    /// routing to the current number of shards that hold keys.
    fn pin(&mut self) -> Arc<KeyShardPin> {
        let pin = self.rebalance.pin();
        if pin.key_shards > 0 {
            self.partition = self.partition.with_key_shards(pin.key_shards);
        }
        Arc::new(pin)
    }

    fn broadcast(&mut self, command: impl Fn() -> Command) {
        let pin = self.pin();
        self.channels.iter_mut().for_each(|channel| channel.send(command(), Some(&pin)));
    }

    /// Wakes the shard that decides which shards own keys.
    pub(super) fn wake_first_shard(&self) {
        self.channels[0].waker.wake();
    }

    pub(super) fn wake_all_shards(&self) {
        self.channels.iter().for_each(|channel| channel.waker.wake());
    }

    pub(super) fn mode(&self) -> Mode {
        self.directive.mode
    }

    pub(super) fn route(&self) -> Route {
        self.directive.route
    }

    fn running(&self) -> impl Iterator<Item = &ShardFlags> {
        self.shared.shards.iter().filter(|flags| !flags.has_ended.load(Ordering::Acquire))
    }

    /// Whether all shards have completed the last requested change of replication mode.
    pub(super) fn is_settled(&self) -> bool {
        self.running().all(|flags| flags.settled.load(Ordering::Acquire) >= self.mode_generation)
    }

    /// Starts or stops draining the shards' clients.
    pub(super) fn drain_clients(&self, is_on: bool) {
        if self.shared.drains_clients.load(Ordering::Relaxed) != is_on {
            self.running().for_each(|it| it.has_drained_clients.store(false, Ordering::Release));
            if is_on {
                self.shared.unanswered_clients.store(0, Ordering::Relaxed);
            }
            self.shared.drains_clients.store(is_on, Ordering::Release);
            self.wake_all_shards();
        }
    }

    /// Whether all shards have drained their clients.
    pub(super) fn has_drained_clients(&self) -> bool {
        self.shared.drains_clients.load(Ordering::Relaxed)
            && self.running().all(|flags| flags.has_drained_clients.load(Ordering::Acquire))
    }

    /// Sets [`Directive::is_planned`] of the next directives.
    pub(super) fn set_planned(&mut self, is_planned: bool) {
        self.directive.is_planned = is_planned;
    }

    pub(super) fn keys(&self) -> u64 {
        self.running().map(|flags| flags.keys.load(Ordering::Relaxed)).sum()
    }

    pub(super) fn fields_expire(&self) -> bool {
        self.running().any(|flags| flags.fields_expire.load(Ordering::Relaxed))
    }

    /// Returns whether a shard has failed to apply replicated writes since the last call, and
    /// clears the failure flags. Revokes the replica's read lease first, since until then only
    /// those flags keep the shard from serving stale reads.
    pub(super) fn take_failure(&mut self) -> bool {
        let has_failed = self.running().any(|flags| flags.has_failed.load(Ordering::Acquire));
        if has_failed {
            self.reads.publish(GateLease::default(), false);
            self.running().for_each(|flags| flags.has_failed.store(false, Ordering::Release));
        }
        has_failed
    }

    /// Returns `Some` if a shard has failed to import migrated keys since the last call.
    /// `Some(true)` means that memory ran out.
    pub(super) fn take_import_failure(&self) -> Option<bool> {
        let any = |flag: fn(&ShardFlags) -> &AtomicBool| {
            let is_set = |flags: &&ShardFlags| {
                flag(flags).load(Ordering::Acquire) && flag(flags).swap(false, Ordering::AcqRel)
            };
            self.running().filter(is_set).count() > 0
        };
        let (is_full, has_failed) = (any(|it| &it.import_is_full), any(|it| &it.import_has_failed));
        (is_full || has_failed).then_some(is_full)
    }

    /// Whether the shards have deleted the keys of the hash slots that they were told to give up by
    /// the [`SlotDirective`] with version `generation`. `None` until all shards have applied that
    /// update.
    pub(super) fn slots_settled(&self, generation: u64) -> Option<bool> {
        let mut shards = self.shared.shards.iter();
        let is_settled =
            shards.clone().all(|flags| flags.slots_settled.load(Ordering::Acquire) == generation);
        is_settled.then(|| shards.all(|flags| flags.is_clean.load(Ordering::Acquire)))
    }

    pub(super) fn capacity(&self, limit: u64) -> Capacity {
        Capacity {
            used: self.running().map(|flags| flags.used_bytes.load(Ordering::Relaxed)).sum(),
            limit,
            is_exporting: self.running().any(|flags| flags.has_dumps.load(Ordering::Relaxed)),
        }
    }

    pub(super) fn is_congested(&self) -> bool {
        self.channels.iter().any(|channel| !channel.overflow.is_empty())
    }

    /// The size of the replicated writes that the shards have been sent, and have not applied.
    pub(super) fn unapplied_bytes(&self) -> u64 {
        let shards = self.channels.iter().zip(&self.shared.shards);

        shards
            .filter(|(_, flags)| !flags.has_ended.load(Ordering::Relaxed))
            .map(|(channel, flags)| {
                channel.sent_bytes - flags.applied_bytes.load(Ordering::Relaxed)
            })
            .sum()
    }

    /// Whether some shard is hung: it has stopped reading the replication thread's periodic
    /// messages.
    pub(super) fn is_stalled(&mut self, now: Nanos) -> bool {
        let mut is_stalled = false;

        for (channel, flags) in self.channels.iter_mut().zip(&self.shared.shards) {
            let seen = flags.seen.load(Ordering::Relaxed);
            let is_current = seen == self.directive.generation && channel.overflow.is_empty();
            let is_idle = is_current || flags.has_ended.load(Ordering::Relaxed);

            channel.liveness.observe(seen, is_idle, now);
            is_stalled |= channel.liveness.is_stalled(now);
        }
        is_stalled
    }

    /// The age of the oldest running script, or the longest time since a shard has read an update.
    pub(super) fn oldest_command(&self, now: Nanos) -> Option<Nanos> {
        let scripts = self.running().map(|flags| Nanos(flags.script_since.load(Ordering::Relaxed)));
        let shards = self.channels.iter().zip(&self.shared.shards);
        let running = shards.filter(|(_, flags)| !flags.has_ended.load(Ordering::Relaxed));
        let commands = running.map(|(channel, _)| channel.liveness.responded_at());

        scripts.filter(|since| since.0 > 0).chain(commands).min().map(|since| now.since(since))
    }

    /// Whether another directive would make [`Self::oldest_command`] more exact.
    pub(super) fn may_probe(&self, now: Nanos) -> bool {
        let has_read =
            |it: &ShardFlags| it.seen.load(Ordering::Relaxed) == self.directive.generation;

        now.since(self.directed_at) >= PROBE_INTERVAL && self.running().all(has_read)
    }

    /// Whether the shards have already been sent the primary, the hash slots and the in-sync status
    /// in `upstream`.
    pub(super) fn has_upstream(&self, upstream: Option<&Upstream>) -> bool {
        let key = |it: &Upstream| (it.serving, it.stripes, it.acknowledge, it.progress.is_in_sync);
        self.directive.upstream.as_ref().map(|(it, _)| key(it)) == upstream.map(key)
    }

    /// Whether [`Stores::direct`] would send a replication mode and routing update to the shards.
    pub(super) fn needs_directive(
        &self,
        mode: Mode,
        route: Route,
        slots: &Option<SlotDirective>,
        now: Nanos,
    ) -> bool {
        let has_changed = (mode, route, slots)
            != (self.directive.mode, self.directive.route, &self.directive.slots);
        let is_idle = mode == Mode::Standalone && self.directive.generation > 0;
        has_changed
            || !is_idle && !self.is_congested() && now.since(self.directed_at) >= DIRECTIVE_INTERVAL
    }

    /// Sends the replication mode and client routing to all shards. `end` is the replication stream
    /// position of the node's last batch of writes.
    pub(super) fn direct(
        &mut self,
        mode: Mode,
        route: Route,
        (topology, upstream): (Option<Arc<Topology>>, Option<Upstream>),
        slots: Option<SlotDirective>,
        end: Position,
        now: Nanos,
    ) {
        self.flush_batches();
        self.shared.holds_clients.store(route == Route::Wait, Ordering::Relaxed);
        let generation = self.directive.generation + 1;
        if mode != self.directive.mode {
            self.mode_generation = generation;
        }
        let upstream = upstream.map(|upstream| (Arc::new(upstream), self.reads.gate.clone()));
        let is_planned = self.directive.is_planned;
        self.directive =
            Directive { generation, mode, route, is_planned, end, topology, slots, upstream };
        self.directed_at = now;
        let directive = self.directive.clone();
        self.broadcast(|| Command::Direct(Box::new(directive.clone())));
    }

    /// Splits a batch of replicated writes among the shards that own its hash slots. Also records
    /// which slots it changes, so that replica reads of them wait until it is committed.
    pub(super) fn apply(
        &mut self,
        position: Position,
        batch: &SharedRecords<'_>,
        now: Nanos,
    ) -> Result<(), RecordError> {
        if self.apply_pin.is_none() {
            self.apply_pin = Some(self.pin());
        }

        let tracked = self.reads.tracked_records(now);
        let split = batch.split(
            self.partition,
            tracked,
            |record| self.reads.gate.record_change(record, position),
            |shard, run| self.channels[usize::from(shard)].to_apply.push(position, run),
        );
        if split.is_err() {
            self.channels.iter_mut().for_each(|channel| channel.to_apply.remove(position));
        }

        if split? {
            self.reads.gate.record_untracked_change(position);
        }
        Ok(())
    }

    /// Records that the next batch has keys of a full resync, for which the shards size their index.
    pub(super) fn expect_resync_keys(&mut self) {
        self.has_resync_keys = true;
    }

    /// Queues the replicated writes that [`Stores::apply`] has buffered, for sending to the shards.
    pub(super) fn flush_batches(&mut self) {
        self.reads.gate.publish_recorded();

        let (pin, is_load) = (self.apply_pin.take(), std::mem::take(&mut self.has_resync_keys));
        let command = if is_load { Command::Load } else { Command::Apply };
        for channel in self.channels.iter_mut().filter(|channel| !channel.to_apply.is_empty()) {
            let batches = channel.take_batches();
            channel.send(command(batches), pin.as_ref());
        }
    }

    /// Like [`Stores::flush_batches`], for the batches of a standby, which concern all shards.
    pub(super) fn flush_standby_batches(&mut self) {
        let (pin, shards) = (self.apply_pin.take(), self.channels.len());
        let pending = (self.partition.key_shards() > 1).then(|| Arc::new(AtomicUsize::new(shards)));
        for channel in &mut self.channels {
            let batches = channel.take_batches();
            channel.send(Command::ApplyAsStandby(batches, pending.clone()), pin.as_ref());
        }
    }

    /// Splits the keys of hash slots that are migrating to this node among the shards that will own
    /// them.
    pub(super) fn import(&mut self, records: Vec<u8>) -> Result<(), RecordError> {
        if self.partition.is_single() {
            self.channels[0].send(Command::Import(records), None);
            return Ok(());
        }
        let pin = self.pin();
        let mut parts = vec![Vec::new(); self.channels.len()];
        let (mut rest, mut before) = (&records[..], &records[..]);
        while let Some(record) = Record::next(&mut rest)? {
            let home = self.partition.home(*record.slots().start());
            parts[usize::from(home.0)].extend_from_slice(&before[..before.len() - rest.len()]);
            before = rest;
        }
        for (channel, part) in
            self.channels.iter_mut().zip(parts).filter(|(_, part)| !part.is_empty())
        {
            channel.send(Command::Import(part), Some(&pin));
        }
        Ok(())
    }

    pub(super) fn publish(&mut self, messages: &Arc<Vec<u8>>) {
        let with_room =
            self.channels.iter_mut().filter(|it| it.overflow.len() < MAX_WAITING_PUBLISHES);
        with_room.for_each(|channel| channel.send(Command::Publish(messages.clone()), None));
    }

    pub(super) fn walk(&mut self, walk: Option<(u64, StripeSet)>) {
        self.broadcast(|| Command::Walk(walk));
    }

    /// Asks the first shard for its catalog, after all batches so far.
    pub(super) fn read_catalog(&mut self) -> Arc<OnceLock<LocalCatalog>> {
        let result = Arc::<OnceLock<_>>::default();
        self.channels[0].send(Command::ReadCatalog(result.clone()), None);
        result
    }

    pub(super) fn dump(&mut self, is_on: bool) {
        self.dump_number += 1;
        let number = is_on.then_some(self.dump_number);

        self.give_dump_turn(is_on.then_some(0));
        self.broadcast(|| Command::Dump(number));
    }

    /// Lets only this shard send its keys for a backup. A chunk may end within a large value, so
    /// the chunks of several shards cannot alternate.
    fn give_dump_turn(&mut self, shard: Option<usize>) {
        self.dumping_shard = shard;

        for (index, flags) in self.shared.shards.iter().enumerate() {
            flags.has_dump_turn.store(shard == Some(index), Ordering::Release);
        }
        if let Some(channel) = shard.and_then(|index| self.channels.get(index)) {
            channel.waker.wake();
        }
    }

    /// Grants the shards flow-control credit to send more chunks of keys for a resync, slot
    /// migration or backup.
    pub(super) fn grant_chunks(&self) {
        let credit = LONGEST_ELEMENT.affordable(CHUNK_CREDIT as usize) as u32;

        for (channel, flags) in self.channels.iter().zip(&self.shared.shards) {
            if flags.chunk_credit.swap(credit, Ordering::AcqRel) == 0 {
                channel.waker.wake();
            }
        }
    }

    /// Moves the replication thread's queued commands into the ring buffer of each shard, as far as
    /// there is room.
    pub(super) fn send_commands(&mut self, now: Nanos) {
        for (channel, flags) in self.channels.iter_mut().zip(&self.shared.shards) {
            if flags.has_ended.load(Ordering::Acquire) {
                channel.overflow.clear();
            }
            let queued = channel.overflow.len();
            while let Some(command) = channel.overflow.pop_front() {
                if let Err(command) = channel.rings.commands.push(command) {
                    channel.overflow.push_front(command);
                    break;
                }
            }
            if channel.overflow.len() < queued {
                channel.waker.wake();
                // A congested shard gets no directives, but it is alive as long as its ring moves.
                if !channel.overflow.is_empty() {
                    channel.liveness.record_progress(now);
                }
            }
        }
    }

    pub(super) fn has_buffers(&self) -> bool {
        self.channels.iter().any(|channel| !channel.rings.buffers.is_empty())
    }

    fn receive(&mut self, published: &mut Vec<u8>) {
        for (shard, channel) in self.channels.iter_mut().enumerate() {
            while let Some(mut buffer) = channel.rings.buffers.pop() {
                published.extend(std::mem::take(&mut buffer.published));
                if buffer.marks.is_empty() && buffer.chunk.is_none() && buffer.dump.is_none() {
                    let _ = channel.rings.empty_buffers.push(buffer); // freed if the shard has enough
                } else {
                    self.stream.push(shard, buffer);
                }
            }
        }
    }

    /// Merges the shards' writes and key chunks in replication stream order. Also returns whether
    /// any writes were dropped because they precede the stream, or because nothing is being
    /// streamed.
    pub(super) fn collect(&mut self) -> (Vec<Output>, bool) {
        let mut published = Vec::new();
        self.receive(&mut published);
        // A chunk was sent before any later batch on its keys. So once a batch has been seen, the
        // second pass finds all chunks that must precede it.
        let end = self.stream.end();
        self.receive(&mut published);

        let first = self.next_batch.unwrap_or(Position(u64::MAX));
        let Merged { mut outputs, next, has_discarded } = self.stream.merge(first, end);
        self.next_batch = self.next_batch.map(|_| next);
        while let Some((shard, buffer)) = self.stream.pop_finished() {
            self.channels[shard].recycle(buffer);
        }

        outputs.retain(|it| !matches!(it, Output::Dump(number, _) if *number != self.dump_number));
        if outputs
            .iter()
            .any(|output| matches!(output, Output::Dump(_, Ok(chunk)) if chunk.is_last))
        {
            self.give_dump_turn(self.dumping_shard.map(|shard| shard + 1));
        }

        outputs.extend((!published.is_empty()).then_some(Output::Published(published)));
        (outputs, has_discarded)
    }

    /// Publishes the primary's lease and the first stream position that replicas have not
    /// confirmed, which together decide when replies may be sent. Wakes the shards that hold
    /// replies.
    pub(super) fn set_gate(&self, lease_until: Nanos, unconfirmed: Position, is_behind: bool) {
        let shared = &*self.shared;
        shared.is_behind.store(is_behind, Ordering::Relaxed);
        let lease = shared.lease_until.swap(lease_until.0, Ordering::AcqRel);
        let before = shared.first_unconfirmed.swap(unconfirmed.0, Ordering::AcqRel);
        if lease_until.0 > lease || unconfirmed.0 > before {
            self.wake_gated_shards();
        }
    }

    /// Wakes the sleeping shards that hold back replies or reads until replication advances.
    pub(super) fn wake_gated_shards(&self) {
        // Either a shard sees the new gate before it sleeps, or this sees that it sleeps.
        fence(Ordering::SeqCst);
        for (channel, flags) in self.channels.iter().zip(&self.shared.shards) {
            if flags.awaits_gate.swap(false, Ordering::Relaxed) {
                channel.waker.wake();
            }
        }
    }
}
