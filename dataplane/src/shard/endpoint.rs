//! Connects the shards of a node: each pair gets one link for the cache, and one for the front.

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::mem::replace;
use std::sync::Arc;

use cache::shard::links::{CommandDelayLine, CommandEndpoint, Delivery, ShardLinkStats};
use shards::ids::ShardId;

use super::front::{FrontBatch, FrontLinks};
use crate::channel::doorbell::{Notifier, doorbell};
use crate::channel::ready::{ReadyFlag, ReadySet};
use crate::channel::ring::{Receiver, Sender, ring};

/// One shard's ends of the channels to all other shards, before the shard's thread has started.
pub struct MeshEndpoint {
    pub(super) commands: CommandEndpoint,
    pub(super) front: FrontLinks,
    /// The shard's traffic counters.
    pub stats: Arc<ShardLinkStats>,
}

impl std::fmt::Debug for MeshEndpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.commands.fmt(f)
    }
}

impl MeshEndpoint {
    /// Creates the channel endpoints that connect every pair of shards, one endpoint per shard.
    /// `batches` is the maximum number of command batches in flight from one shard to another,
    /// normally [`super::links::BATCHES_PER_LINK`].
    pub fn between(shards: u16, batches: usize) -> Vec<Self> {
        let commands = CommandEndpoint::between(shards, batches);
        let wakeups: Vec<_> = commands.iter().map(CommandEndpoint::wakeup).collect();
        let stats: Vec<_> = commands.iter().map(|endpoint| endpoint.stats.clone()).collect();
        let fronts = FrontLinks::between(&wakeups, &stats, batches);

        let pairs = commands.into_iter().zip(fronts);
        pairs
            .map(|(commands, front)| Self { stats: commands.stats.clone(), commands, front })
            .collect()
    }

    /// Diverts this shard's batches and entries into the returned line. The shard then rings no doorbell.
    pub fn delay(&mut self) -> DelayLine {
        let (_, never_parked) = doorbell();
        let unread = ReadySet::new(1);

        let mut front_routes = Vec::new();
        for (receiver, link) in (0..).zip(&mut self.front.links) {
            let Some(link) = link else { continue };

            let (to, sent) = ring(2 * self.front.batches);
            front_routes.push(FrontRoute {
                receiver: ShardId(receiver),
                sent,
                delivered: replace(&mut link.to, to),
                flag: replace(&mut link.flag, unread.flag(0)),
                notifier: replace(&mut link.wakeup.notifier, never_parked.clone()),
            });
        }

        DelayLine { commands: self.commands.delay(), front_routes, held: VecDeque::new() }
    }
}

/// Holds back all that one shard sends to the others, for simulations in virtual time.
pub struct DelayLine {
    commands: CommandDelayLine,
    front_routes: Vec<FrontRoute>,
    held: VecDeque<Held>,
}

/// A batch or log entry that waits for its delivery.
enum Held {
    /// The next parcel or entry in `commands`.
    Command,
    /// A batch of the front, with its index in `front_routes`.
    Front(usize, Box<FrontBatch>),
}

struct FrontRoute {
    receiver: ShardId,
    sent: Receiver<FrontBatch>,
    delivered: Sender<FrontBatch>,
    flag: ReadyFlag,
    notifier: Notifier,
}

impl DelayLine {
    /// Takes the entries and batches that the shard has sent since the last call, and returns their
    /// number.
    pub fn collect(&mut self) -> usize {
        let before = self.held.len();

        self.held.extend((0..self.commands.collect()).map(|_| Held::Command));
        for (index, route) in self.front_routes.iter_mut().enumerate() {
            while let Some(batch) = route.sent.pop() {
                self.held.push_back(Held::Front(index, batch));
            }
        }
        self.held.len() - before
    }

    /// Delivers the oldest collected entry or batch, and adds its receivers to `deliveries`. Returns
    /// `false` if the node's log or the ring has no room.
    pub fn deliver(&mut self, deliveries: &mut Vec<Delivery>) -> bool {
        if matches!(self.held.front(), Some(Held::Command)) && !self.commands.deliver(deliveries) {
            return false;
        }

        if let Some(Held::Front(index, batch)) = self.held.pop_front() {
            deliveries.push(self.front_routes[index].deliver(batch));
        }
        true
    }
}

impl FrontRoute {
    fn deliver(&mut self, batch: Box<FrontBatch>) -> Delivery {
        let is_return = batch.owner == self.receiver;
        let request_bytes = batch.names.len() + size_of_val(&batch.checks[..]);
        let delivery = Delivery {
            to: self.receiver,
            is_logged: false,
            is_return,
            requests: if is_return { 0 } else { batch.checks.len() },
            messages: batch.messages.len(),
            bytes: if is_return { size_of_val(&batch.replies[..]) } else { request_bytes },
            needs_wakeup: false,
        };

        let sent = self.delivered.push(batch);
        assert!(sent.is_ok(), "the ring has room for all batches of both sides");
        self.flag.raise();

        Delivery { needs_wakeup: self.notifier.needs_wakeup(), ..delivery }
    }
}
