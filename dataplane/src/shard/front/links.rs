//! The links between the fronts of all shards: new connections, the proxies' messages and limit
//! checks.
//!
//! They work like the links for commands, but have their own rings and batches. So they can be
//! served in a pause, and commands that wait for a busy shard take no room from them.

#![forbid(unsafe_code)]

use std::ops::Range;
use std::sync::Arc;

use cache::shard::links::{ShardLinkStats, Wakeup};
use driver::Waker;
use limit::{CheckReply, RemoteCheck};
use proxy::{CacheMessage, ShardLinks, ShareMessage};
use shards::ids::ShardId;

use crate::channel::ready::{IndexSet, ReadyFlag, ReadySet};
use crate::channel::ring::{Receiver, Sender, ring};
use crate::shard::message::AcceptedConn;

/// Maximum batches that one front has in flight to another.
const MAX_BATCHES: usize = 16;
/// Maximum limit checks in one batch.
const MAX_CHECKS: usize = 256;

/// A message between the fronts of two shards.
#[derive(Debug)]
pub(in crate::shard) enum FrontMessage {
    /// An accepted connection that a proxy of the receiver is to serve.
    Connection(AcceptedConn),
    /// A message about shared backend connections.
    Share(ShareMessage),
    /// A message between the response caches.
    Cache(CacheMessage),
}

/// Limit checks for another shard. The same buffers return with the replies.
#[derive(Debug)]
pub(in crate::shard) struct FrontBatch {
    /// The shard that fills the batch and gets it back.
    pub(in crate::shard) owner: ShardId,
    pub(in crate::shard) names: Vec<u8>,
    /// Each check, with the place of its bucket's name in `names`.
    pub(in crate::shard) checks: Vec<(Range<usize>, RemoteCheck)>,
    pub(in crate::shard) replies: Vec<CheckReply>,
    /// Messages that are piggybacked on the batch, in either direction.
    pub(in crate::shard) messages: Vec<FrontMessage>,
}

pub(in crate::shard) struct Link {
    pub(in crate::shard) to: Sender<FrontBatch>,
    /// Tells the other shard that `to` has a batch.
    pub(in crate::shard) flag: ReadyFlag,
    from: Receiver<FrontBatch>,
    pub(in crate::shard) wakeup: Wakeup,
    /// Number of this shard's batches that are not spare.
    in_use: usize,
    #[expect(clippy::vec_box, reason = "a batch travels as the box that it is kept in")]
    spare: Vec<Box<FrontBatch>>,
    /// The batches for the next flush, of both shards.
    #[expect(clippy::vec_box, reason = "a batch travels as the box that it is kept in")]
    leaving: Vec<Box<FrontBatch>>,
    outbox: Vec<FrontMessage>,
}

/// One front's channels to those of all other shards.
pub(in crate::shard) struct FrontLinks {
    me: ShardId,
    /// Maximum number of batches in flight to each other shard.
    pub(in crate::shard) batches: usize,
    /// Indexed by shard ID; `None` for this shard.
    pub(in crate::shard) links: Vec<Option<Link>>,
    with_input: ReadySet,
    with_output: IndexSet,
    /// Whether `with_output` may have an element.
    has_output: bool,
    stats: Arc<ShardLinkStats>,
}

impl FrontLinks {
    /// Connects every pair of shards. Each has an element of `wakeups` and of `stats`.
    pub(in crate::shard) fn between(
        wakeups: &[Wakeup],
        stats: &[Arc<ShardLinkStats>],
        batches: usize,
    ) -> Vec<Self> {
        let count = wakeups.len();
        let batches = batches.min(MAX_BATCHES);
        let unconnected = |me: usize| Self {
            me: ShardId(me as u16),
            batches,
            links: (0..count).map(|_| None).collect(),
            with_input: ReadySet::new(count),
            with_output: IndexSet::new(count),
            has_output: false,
            stats: stats[me].clone(),
        };
        let mut all: Vec<Self> = (0..count).map(unconnected).collect();

        for (a, b) in (0..count).flat_map(|a| (0..a).map(move |b| (a, b))) {
            let (to_b, from_a) = ring(2 * batches);
            let (to_a, from_b) = ring(2 * batches);
            for (me, other, to, from) in [(a, b, to_b, from_b), (b, a, to_a, from_a)] {
                all[me].links[other] = Some(Link {
                    to,
                    flag: all[other].with_input.flag(me),
                    from,
                    wakeup: wakeups[other].clone(),
                    in_use: 0,
                    spare: Vec::new(),
                    leaving: Vec::new(),
                    outbox: Vec::new(),
                });
            }
        }
        all
    }

    /// The link to `shard`, which the next flush then visits.
    #[inline]
    fn output(&mut self, shard: ShardId) -> &mut Link {
        self.has_output = true;
        self.with_output.insert(usize::from(shard.0));
        self.links[usize::from(shard.0)].as_mut().expect("a shard has no link to itself")
    }

    /// Queues a message for the next flush.
    pub(in crate::shard) fn post(&mut self, shard: ShardId, message: FrontMessage) {
        self.stats.messages.add(1);
        self.output(shard).outbox.push(message);
    }

    /// Whether [`Self::collect`] and [`Self::receive`] may find a batch.
    #[inline]
    pub(in crate::shard) fn may_have_input(&self) -> bool {
        !self.with_input.is_empty()
    }

    /// Finds the links with new input, for [`Self::receive`].
    #[inline]
    pub(in crate::shard) fn collect(&mut self) {
        self.with_input.collect();
    }

    /// The next batch with another shard's checks, or with the replies to this shard's.
    #[inline]
    pub(in crate::shard) fn receive(&mut self) -> Option<(ShardId, Box<FrontBatch>)> {
        loop {
            let shard = self.with_input.first_from(0)?;
            match self.links[shard].as_mut().and_then(|link| link.from.pop()) {
                Some(batch) => return Some((ShardId(shard as u16), batch)),
                None => self.with_input.remove(shard),
            }
        }
    }

    /// Returns a received batch to its owner, or keeps this shard's own for reuse.
    pub(in crate::shard) fn put_back(&mut self, from: ShardId, mut batch: Box<FrontBatch>) {
        if batch.owner == from {
            return self.output(from).leaving.push(batch);
        }

        batch.names.clear();
        batch.checks.clear();
        batch.replies.clear();
        if let Some(link) = &mut self.links[usize::from(from.0)] {
            link.in_use -= 1;
            link.spare.push(batch);
        }
    }

    /// Sends the pending batches and messages, and wakes sleeping receivers.
    #[inline]
    pub(in crate::shard) fn flush(&mut self, mut wake: impl FnMut(&Waker)) {
        if self.has_output {
            self.flush_pending(&mut wake);
        }
    }

    fn flush_pending(&mut self, wake: &mut dyn FnMut(&Waker)) {
        self.has_output = false;

        let mut start = 0;
        while let Some(shard) = self.with_output.first_from(start) {
            self.flush_link(shard, wake);
            start = shard + 1;
        }
    }

    fn flush_link(&mut self, shard: usize, wake: &mut dyn FnMut(&Waker)) {
        let Some(link) = &mut self.links[shard] else { return };
        if !link.outbox.is_empty() && link.leaving.is_empty() && !link.open(self.me, self.batches) {
            self.has_output = true; // until a batch has returned
            return;
        }
        self.with_output.remove(shard);
        let Some(first) = link.leaving.first_mut() else { return };
        first.messages.append(&mut link.outbox);

        for batch in link.leaving.drain(..) {
            self.stats.batches.add(1);
            if batch.owner == self.me {
                self.stats.requests.add(batch.checks.len() as u64);
            }
            let sent = link.to.push(batch);
            assert!(sent.is_ok(), "the ring has room for all batches of both sides");
        }
        link.flag.raise();
        link.wakeup.ring(&self.stats, wake);
    }

    /// Whether no batch is waiting to be read.
    #[inline]
    pub(in crate::shard) fn is_quiet(&self) -> bool {
        !self.with_input.any(|shard| self.links[shard].iter().any(|link| !link.from.is_empty()))
    }

    /// Number of unsent messages.
    pub(in crate::shard) fn queued_messages(&self) -> usize {
        self.links.iter().flatten().map(|link| link.outbox.len()).sum()
    }

    /// Number of this shard's batches that have not returned.
    pub(in crate::shard) fn batches_in_flight(&self) -> usize {
        self.links.iter().flatten().map(|link| link.in_use).sum()
    }
}

impl Link {
    /// Adds an empty batch to `leaving`, unless `max` are in use.
    fn open(&mut self, owner: ShardId, max: usize) -> bool {
        if self.in_use == max {
            return false;
        }

        let new = || FrontBatch {
            owner,
            names: Vec::new(),
            checks: Vec::new(),
            replies: Vec::new(),
            messages: Vec::new(),
        };
        self.in_use += 1;
        self.leaving.push(self.spare.pop().unwrap_or_else(|| Box::new(new())));
        true
    }
}

impl ShardLinks for FrontLinks {
    fn post_share(&mut self, to: ShardId, message: ShareMessage) {
        self.post(to, FrontMessage::Share(message));
    }

    fn post_cache(&mut self, to: ShardId, message: CacheMessage) {
        self.post(to, FrontMessage::Cache(message));
    }

    fn try_check(&mut self, home: ShardId, name: &[u8], check: RemoteCheck) -> bool {
        let me = self.me;
        let max_batches = self.batches;
        let link = self.output(home);

        let has_room = |batch: &FrontBatch| batch.owner == me && batch.checks.len() < MAX_CHECKS;
        if !link.leaving.last().is_some_and(|last| has_room(last)) && !link.open(me, max_batches) {
            self.stats.waits.add(1);
            return false;
        }

        let batch = link.leaving.last_mut().expect("one has room");
        let start = batch.names.len();
        batch.names.extend_from_slice(name);
        batch.checks.push((start..batch.names.len(), check));
        true
    }
}
