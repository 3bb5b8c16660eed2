//! One shard's links to the other shards: command batches and messages, with credit-based flow
//! control.
//!
//! Each link has a fixed number of batches. A request needs one, which returns with the reply. Both
//! rings have room for all batches of both sides, so sending never fails and cannot deadlock.
//! Messages are piggybacked on the next batch in either direction. The part of a group usually
//! returns without a batch, in a few further slots of the ring. This module also keeps large values
//! alive while other shards read them.
//!
//! ```text
//! spare --first request--> open --end of turn--> in flight --replies--> spare
//! ```

#![forbid(unsafe_code)]

mod delay;
mod log;
mod positions;
#[cfg(test)]
mod tests;

use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use driver::Waker;
use shards::command::Args;
use shards::ids::ShardId;
use shards::multi_shard::{FromThread, Part, ToThread};
use store::fault;
use store::stats::Counter;
use store::{Blob, BlobExports, BlobSource, ExportId, ExportedBlob, ReleaseQueue};

use super::message::{CommandBatch, CommandInfo, Message, ReplyTo};
use crate::channel::doorbell::{Notifier, Parker, doorbell};
use crate::channel::ready::{IndexSet, ReadyFlag, ReadySet};
use crate::channel::ring::{Either, ItemReceiver, ItemSender, item_ring};
use crate::resp_server::GuardObserver;

pub use delay::{CommandDelayLine, Delivery};
pub use log::OperationLog;

/// Maximum batches that one shard has in flight to another.
pub const BATCHES_PER_LINK: usize = 32;

/// Slots of a ring for parts that return without a batch.
const PARTS_PER_LINK: usize = 8;

/// An item that a link has delivered.
#[derive(Debug)]
pub enum Parcel {
    /// A batch with requests, replies or messages.
    Batch(Box<CommandBatch>),
    /// The part of a group that returns to its coordinator.
    ReturnedPart(Box<Part>),
}

/// A [`Parcel`] in a slot of a ring.
type RingItem = Either<CommandBatch, Part>;

impl From<RingItem> for Parcel {
    fn from(item: RingItem) -> Self {
        match item {
            Either::First(batch) => Self::Batch(batch),
            Either::Second(part) => Self::ReturnedPart(part),
        }
    }
}

impl From<Parcel> for RingItem {
    fn from(parcel: Parcel) -> Self {
        match parcel {
            Parcel::Batch(batch) => Self::First(batch),
            Parcel::ReturnedPart(part) => Self::Second(part),
        }
    }
}

/// A ring with room for the `batches` of both sides, and for returning parts.
fn link_ring(batches: usize) -> (ItemSender<RingItem>, ItemReceiver<RingItem>) {
    item_ring(2 * batches + PARTS_PER_LINK)
}

/// The handle for waking another shard.
#[derive(Clone)]
pub struct Wakeup {
    /// The doorbell of the shard.
    pub notifier: Notifier,
    waker: Arc<OnceLock<Waker>>,
}

impl Wakeup {
    /// Wakes the shard if it sleeps.
    #[inline]
    pub fn ring(&self, stats: &ShardLinkStats, wake: &mut dyn FnMut(&Waker)) {
        if !fault::is_active("doorbell_not_rung") && self.notifier.needs_wakeup() {
            stats.doorbells.add(1);
            if let Some(waker) = self.waker.get() {
                wake(waker);
            }
        }
    }
}

/// The rings to and from another shard, and its wake-up handle.
struct Pair {
    to: ItemSender<RingItem>,
    /// Tells the other shard that `to` has a batch.
    flag: ReadyFlag,
    from: ItemReceiver<RingItem>,
    wakeup: Wakeup,
}

struct Link {
    to: ItemSender<RingItem>,
    /// Tells the other shard that `to` has a batch.
    flag: ReadyFlag,
    from: ItemReceiver<RingItem>,
    wakeup: Wakeup,
    #[expect(clippy::vec_box, reason = "a batch travels as the box that it is kept in")]
    spare: Vec<Box<CommandBatch>>,
    open: Option<OpenBatch>,
    /// Command batches to send to the other shard at the next flush: this shard's own, with
    /// requests, and the other shard's, with replies.
    leaving: Vec<OpenBatch>,
    /// A part that leaves at the next flush, before all messages of `outbox`.
    returning: Option<Box<Part>>,
    outbox: Vec<Message>,
    /// Number of this shard's batches that are away and not awaited.
    unawaited: usize,
    /// Number of batches that have returned to the other shard since it was last woken.
    silent_returns: usize,
}

/// A command batch that is being filled with requests for another shard.
pub struct OpenBatch {
    batch: Box<CommandBatch>,
    /// Large arguments, each with its request and argument index. They are transferred out of this
    /// shard's memory only when the batch is sent, since the parsed requests reference them until
    /// then.
    long: Vec<(u32, u32, Blob)>,
}

impl OpenBatch {
    fn new(batch: Box<CommandBatch>) -> Self {
        Self { batch, long: Vec::new() }
    }

    /// Adds a request to the batch.
    #[inline]
    pub fn push(&mut self, head: CommandInfo, args: &Args<'_>, reply_to: ReplyTo) {
        let request = self.batch.push(head, args, reply_to);
        for (n, blob) in args.blobs() {
            self.long.push((request, *n, blob.clone()));
        }
    }

    /// Lets the home of the last request, a blocking command, observe its client.
    pub(crate) fn guard_last(&mut self, guard: GuardObserver) {
        self.batch.guard_last(guard);
    }
}

/// Counters of the traffic between shards.
#[derive(Debug, Default)]
pub struct ShardLinkStats {
    /// Requests sent to other shards in batches, and pipelined reads sent to them in groups.
    pub requests: Counter,
    /// Messages sent to other shards, excluding requests.
    pub messages: Counter,
    /// Batches sent, including returned ones, and parts that have returned without a batch.
    pub batches: Counter,
    /// Entries appended to the operation log.
    pub entries: Counter,
    /// Entries of reads that run again, because a write has overtaken them.
    pub repeated_entries: Counter,
    /// Wake-ups of sleeping shards.
    pub doorbells: Counter,
    /// Requests that had to wait because all batches to their shard were in flight.
    pub waits: Counter,
}

/// One shard's channels to all other shards.
pub struct Mesh {
    me: ShardId,
    /// Maximum number of command batches in flight to each other shard.
    batches: usize,
    /// The channel to each other shard, indexed by shard ID; `None` for this shard.
    links: Vec<Option<Link>>,
    /// The order of all operations over several shards.
    pub(crate) log: OperationLog,
    parker: Parker,
    waker: Arc<OnceLock<Waker>>,
    /// The links on which batches may have arrived.
    with_input: ReadySet,
    /// The links that may have batches or messages to send.
    with_output: IndexSet,
    /// Allocates this shard's large values, and prepares them for transfer to other shards.
    blobs: BlobSource,
    /// Large values of this shard that are lent to other shards for reading.
    exports: BlobExports,
    /// Queue of large values borrowed from other shards that are no longer read, and can be
    /// returned to their owners.
    releases: Rc<ReleaseQueue>,
    released: Vec<ExportId>,
    /// The number of Redis server messages that this shard has sent to other shards, minus those
    /// that it has received. Wraps on overflow.
    redis_balance: u32,
    /// Counters of the traffic between shards.
    pub stats: Arc<ShardLinkStats>,
}

/// One shard's ends of the channels to all other shards, before the shard's thread has started.
pub struct CommandEndpoint {
    me: ShardId,
    batches: usize,
    rings: Vec<Option<Pair>>,
    with_input: ReadySet,
    log: OperationLog,
    parker: Parker,
    /// The doorbell of this shard itself.
    notifier: Notifier,
    waker: Arc<OnceLock<Waker>>,
    /// The shard's traffic counters.
    pub stats: Arc<ShardLinkStats>,
}

impl std::fmt::Debug for CommandEndpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "CommandEndpoint(shard {} of {})", self.me.0, self.rings.len())
    }
}

impl CommandEndpoint {
    /// Creates the channel endpoints that connect every pair of shards, one endpoint per shard.
    /// `batches` is the maximum number of command batches in flight from one shard to another,
    /// normally [`BATCHES_PER_LINK`].
    pub fn between(shards: u16, batches: usize) -> Vec<Self> {
        assert!(batches > 0, "a request needs a batch");
        let count = usize::from(shards);
        let bells: Vec<_> = (0..count).map(|_| doorbell()).collect();
        let wakers: Vec<Arc<OnceLock<Waker>>> = (0..count).map(|_| Arc::default()).collect();
        let wakeups: Vec<Wakeup> = bells
            .iter()
            .zip(&wakers)
            .map(|((_, notifier), waker)| Wakeup {
                notifier: notifier.clone(),
                waker: waker.clone(),
            })
            .collect();
        let mut senders: Vec<Vec<Option<ItemSender<RingItem>>>> = Vec::new();
        let mut receivers: Vec<Vec<Option<ItemReceiver<RingItem>>>> =
            (0..count).map(|_| (0..count).map(|_| None).collect()).collect();
        for from in 0..count {
            senders.push((0..count).map(|_| None).collect());
            for to in (0..count).filter(|to| *to != from) {
                let (sender, receiver) = link_ring(batches);
                senders[from][to] = Some(sender);
                receivers[to][from] = Some(receiver);
            }
        }

        let ready_sets: Vec<ReadySet> = (0..count).map(|_| ReadySet::new(count)).collect();
        let pairs_of = |me: usize| -> Vec<Option<Pair>> {
            let pair = |other: usize| {
                Some(Pair {
                    to: senders[me][other].take()?,
                    flag: ready_sets[other].flag(me),
                    from: receivers[me][other].take()?,
                    wakeup: wakeups[other].clone(),
                })
            };
            (0..count).map(pair).collect()
        };
        let pairs: Vec<_> = (0..count).map(pairs_of).collect();
        let stats: Vec<Arc<ShardLinkStats>> = (0..count).map(|_| Arc::default()).collect();

        bells
            .into_iter()
            .zip(pairs)
            .zip(ready_sets)
            .zip(OperationLog::between(count))
            .enumerate()
            .map(|(me, ((((parker, notifier), rings), with_input), log))| Self {
                me: ShardId(me as u16),
                batches,
                rings,
                with_input,
                log,
                parker,
                notifier,
                waker: wakers[me].clone(),
                stats: stats[me].clone(),
            })
            .collect()
    }

    /// The handle with which other shards wake this one.
    pub fn wakeup(&self) -> Wakeup {
        Wakeup { notifier: self.notifier.clone(), waker: self.waker.clone() }
    }
}

impl Mesh {
    /// Activates an endpoint. Must be called on the thread of the shard that owns `blobs`.
    pub fn new(endpoint: CommandEndpoint, blobs: BlobSource) -> Self {
        let CommandEndpoint { me, batches, rings, with_input, log, parker, waker, stats, .. } =
            endpoint;
        let with_output = IndexSet::new(rings.len());
        let (exports, releases) = (BlobExports::new(me), Rc::default());
        let links = rings.into_iter().map(|ring| ring.map(|ends| Link::new(me, batches, ends)));
        let links = links.collect();
        Self {
            me,
            batches,
            links,
            log,
            parker,
            waker,
            with_input,
            with_output,
            blobs,
            exports,
            releases,
            released: Vec::new(),
            redis_balance: 0,
            stats,
        }
    }

    /// This shard's ID.
    pub fn me(&self) -> ShardId {
        self.me
    }

    /// Publishes the waker with which other shards wake this one.
    pub fn wake_by(&self, waker: Waker) {
        // Set once: the driver of a shard is made once.
        let _ = self.waker.set(waker);
    }

    fn link(&mut self, shard: ShardId) -> &mut Link {
        self.links[usize::from(shard.0)].as_mut().expect("a shard has no link to itself")
    }

    /// The command batch to which the next request for `shard` is added, or `None` if the maximum
    /// number of batches to that shard is in flight.
    #[inline]
    pub fn open(&mut self, shard: ShardId) -> Option<&mut OpenBatch> {
        let link = self.links[usize::from(shard.0)].as_mut()?;
        if link.open.as_ref().is_some_and(|open| open.batch.is_full()) {
            link.leaving.extend(link.open.take());
        }
        if link.open.is_none() {
            self.with_output.insert(usize::from(shard.0));
            link.open = link.spare.pop().map(OpenBatch::new);
            if link.open.is_none() {
                self.stats.waits.add(1);
            }
        }
        link.open.as_mut()
    }

    /// Queues a message for `shard`, to be sent at the next flush.
    pub fn post(&mut self, shard: ShardId, message: Message) {
        self.stats.messages.add(1);
        self.redis_balance = self.redis_balance.wrapping_add(message.is_for_redis().into());
        self.link(shard).outbox.push(message);
        self.with_output.insert(usize::from(shard.0));
    }

    /// Queues a part for its coordinator, to be sent at the next flush without a batch.
    ///
    /// # Errors
    /// Returns the part if it would overtake a message, or take a batch's room in the ring. It must
    /// then be posted as a message.
    pub fn return_part(&mut self, part: Box<Part>) -> Result<(), Box<Part>> {
        let coordinator = part.op.shard;
        let reserve = 2 * self.batches;
        let link = self.link(coordinator);
        if link.returning.is_some() || !link.outbox.is_empty() || !link.to.has_room_beside(reserve)
        {
            return Err(part);
        }

        link.returning = Some(part);
        self.with_output.insert(usize::from(coordinator.0));
        self.stats.messages.add(1);
        self.redis_balance = self.redis_balance.wrapping_add(1);
        Ok(())
    }

    /// Whether [`Self::receive`] may find a parcel.
    #[inline]
    pub(super) fn may_have_input(&self) -> bool {
        !self.with_input.is_empty()
    }

    /// Receives the next parcel from another shard: a batch with that shard's requests, or one of
    /// this shard's own batches or parts with replies.
    #[inline]
    pub fn receive(&mut self) -> Option<(ShardId, Parcel)> {
        loop {
            // New senders are collected only after the earlier ones, so that none of them starves.
            let shard = self.with_input.first_from(0).or_else(|| self.collect_senders())?;
            let Some(item) = self.links[shard].as_mut().and_then(|link| link.from.pop()) else {
                self.with_input.remove(shard);
                continue;
            };

            let parcel = Parcel::from(item);
            let received = match &parcel {
                Parcel::Batch(batch) => {
                    batch.messages.iter().filter(|it| it.is_for_redis()).count()
                }
                Parcel::ReturnedPart(_) => 1,
            };
            self.redis_balance = self.redis_balance.wrapping_sub(received as u32);
            return Some((ShardId(shard as u16), parcel));
        }
    }

    /// Finds the links with new input, and returns the first. Prefetches the parcels of the others,
    /// so that their cache misses overlap.
    #[inline]
    fn collect_senders(&mut self) -> Option<usize> {
        self.with_input.collect();
        let first = self.with_input.first_from(0)?;

        let mut previous = first;
        while let Some(shard) = self.with_input.first_from(previous + 1) {
            if let Some(parcel) = self.links[shard].as_ref().and_then(|it| it.from.front_address())
            {
                store::prefetch_range(parcel, size_of::<Part>());
            }
            previous = shard;
        }
        Some(first)
    }

    /// Redis server messages posted minus received on this shard. The wrapping sum over all shards
    /// is the number in flight.
    pub(crate) fn redis_balance(&self) -> u32 {
        self.redis_balance
    }

    /// Returns one of this shard's command batches to the pool, after its replies have been
    /// delivered.
    #[inline]
    pub fn recycle(&mut self, shard: ShardId, mut batch: Box<CommandBatch>) {
        debug_assert_eq!(batch.owner, self.me, "only local batches are recycled");
        batch.reset();
        let link = self.link(shard);
        link.unawaited -= usize::from(!batch.is_awaited);
        link.spare.push(batch);
    }

    /// Queues a command batch received from `shard`, now filled with replies, to be returned to it.
    #[inline]
    pub fn give_back(&mut self, shard: ShardId, batch: Box<CommandBatch>) {
        debug_assert_eq!(batch.owner, shard, "a batch returns to its owner");
        self.link(shard).leaving.push(OpenBatch::new(batch));
        self.with_output.insert(usize::from(shard.0));
    }

    /// Sends all pending batches and messages to other shards, and wakes sleeping receivers. The
    /// batch of parsed requests must no longer reference their arguments.
    #[inline]
    pub fn flush(&mut self, wake: &mut dyn FnMut(&Waker)) {
        if !self.with_output.is_empty() || !self.log.named.is_empty() || !self.releases.is_empty() {
            self.flush_pending(wake);
        }
    }

    fn flush_pending(&mut self, wake: &mut dyn FnMut(&Waker)) {
        if !self.releases.is_empty() {
            let mut released = std::mem::take(&mut self.released);
            self.releases.take(&mut released);
            for id in released.drain(..) {
                match id.home() {
                    home if home == self.me => self.release(id), // from its own part of a group
                    home => self.post(home, Message::ReleaseBlob(id)),
                }
            }
            self.released = released;
        }

        self.with_output.insert_all(&self.log.named);
        let mut start = 0;
        while let Some(shard) = self.with_output.first_from(start) {
            self.flush_link(shard, wake);
            start = shard + 1;
        }
    }

    /// Sends the batches for one shard, and wakes it if they or an entry of the log concern it.
    fn flush_link(&mut self, shard: usize, wake: &mut dyn FnMut(&Waker)) {
        let stats = &self.stats;
        let blobs = &self.blobs;
        let mut has_news = self.log.named.remove(shard);
        self.with_output.remove(shard);
        let Some(link) = &mut self.links[shard] else { return };

        if !link.outbox.is_empty() && link.open.is_none() && link.leaving.is_empty() {
            link.open = link.spare.pop().map(OpenBatch::new);
        }
        if let Some(open) = link.open.take() {
            link.leaving.push(open);
        }
        if !link.outbox.is_empty()
            && let Some(first) = link.leaving.first_mut()
        {
            first.batch.messages.append(&mut link.outbox);
        }
        if !link.outbox.is_empty() {
            self.with_output.insert(shard); // until a batch has returned
        }

        let has_parcels = link.returning.is_some() || !link.leaving.is_empty();
        if let Some(part) = link.returning.take() {
            stats.batches.add(1);
            has_news = true;
            link.silent_returns = 0;
            let sent = link.to.push(Parcel::ReturnedPart(part).into());
            assert!(sent.is_ok(), "the part was queued when the ring had room");
        }
        for OpenBatch { mut batch, long } in link.leaving.drain(..) {
            stats.batches.add(1);
            if batch.owner == self.me {
                stats.requests.add(batch.requests() as u64);
                batch.is_awaited =
                    batch.requests() > 0 || !batch.messages.iter().all(Message::is_for_group);
                link.unawaited += usize::from(!batch.is_awaited);
            }
            // The owner is still woken before it can run out of batches.
            batch.is_silent =
                !batch.is_awaited && batch.is_empty() && link.silent_returns < self.batches / 2;
            link.silent_returns = if batch.is_silent { link.silent_returns + 1 } else { 0 };
            has_news |= !batch.is_silent;
            let detach = |(request, n, blob)| (request, n, blobs.detach(blob));
            batch.long.extend(long.into_iter().map(detach));
            let sent = link.to.push(Parcel::Batch(batch).into());
            assert!(sent.is_ok(), "the ring has room for all batches of both sides");
        }
        if has_parcels {
            link.flag.raise();
        }

        if has_news {
            link.wakeup.ring(stats, wake);
        }
    }

    /// Wakes all other shards, so that they notice a change of shared state for which no message is
    /// sent.
    pub fn wake_all(&self) {
        let wakeups = self.links.iter().flatten().map(|link| &link.wakeup);
        wakeups.filter_map(|wakeup| wakeup.waker.get()).for_each(Waker::wake);
    }

    /// The converter that prepares parts of multi-shard operations, and their results, for sending
    /// to another shard's thread.
    pub fn packer(&mut self) -> ToThread<'_> {
        ToThread { blobs: &self.blobs, exports: &mut self.exports }
    }

    /// The converter for parts of multi-shard operations, and their results, received from other
    /// shards.
    pub fn unpacker(&self) -> FromThread<'_> {
        FromThread { blobs: &self.blobs, releases: &self.releases }
    }

    /// Lends a large value to other shards without copying it.
    pub fn export(&mut self, blob: Blob) -> ExportedBlob {
        self.exports.export(blob)
    }

    /// Releases a large value that was lent to another shard.
    pub fn release(&mut self, id: ExportId) {
        self.exports.release(id);
    }

    /// Number of large values lent to other shards.
    pub fn exported(&self) -> usize {
        self.exports.outstanding()
    }

    /// The queue that collects large values borrowed from other shards once they are dropped, so
    /// that they can be returned.
    pub fn releases(&self) -> Rc<ReleaseQueue> {
        self.releases.clone()
    }

    /// Whether no command batch from another shard and no entry of the log is waiting to be read.
    #[inline]
    pub fn is_quiet(&self) -> bool {
        let has_batch =
            |shard: usize| self.links[shard].as_ref().is_some_and(|link| !link.from.is_empty());
        !self.with_input.any(has_batch) && !self.log.has_unread()
    }

    /// Announces that this shard is about to sleep. Returns `false` if a batch has arrived, in
    /// which case the shard must not sleep. [`Mesh::unpark`] must follow in either case.
    #[inline]
    pub fn park(&mut self) -> bool {
        self.parker.prepare_to_park();
        fault::is_active("sleeps_without_recheck") || self.is_quiet()
    }

    /// Announces that this shard is awake.
    #[inline]
    pub fn unpark(&mut self) {
        self.parker.unpark();
    }

    /// Number of unsent messages to other shards. All pending returns of borrowed large values
    /// together count as one.
    pub fn queued_messages(&self) -> usize {
        let unsent = |link: &Link| link.outbox.len() + usize::from(link.returning.is_some());
        let posted: usize = self.links.iter().flatten().map(unsent).sum();
        posted + usize::from(!self.releases.is_empty())
    }

    /// Number of awaited local batches that have not returned.
    pub fn batches_in_flight(&self) -> usize {
        let away = |link: &Link| {
            self.batches - link.spare.len() - usize::from(link.open.is_some()) - link.unawaited
        };
        self.links.iter().flatten().map(away).sum()
    }
}

impl Link {
    fn new(me: ShardId, batches: usize, Pair { to, flag, from, wakeup }: Pair) -> Self {
        Self {
            to,
            flag,
            from,
            wakeup,
            spare: (0..batches).map(|_| Box::new(CommandBatch::new(me))).collect(),
            open: None,
            leaving: Vec::new(),
            returning: None,
            outbox: Vec::new(),
            unawaited: 0,
            silent_returns: 0,
        }
    }
}
