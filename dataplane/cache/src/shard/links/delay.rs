//! Holds back the batches and log entries of a shard, for simulations in virtual time.
//!
//! There a shard runs a whole turn at once, while other shards' clocks are still behind. Its batches
//! must stay invisible until those clocks reach the time of the send. The shards' code is unchanged:
//! they only get other rings, and append to a log of their own.
//!
//! ```text
//! Mesh::flush -> ring -> collect -> held -> deliver -> ring, doorbell -> Mesh::receive
//! ```

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::mem::replace;

use shards::ids::ShardId;
use shards::multi_shard::Part;
use store::journal::Position;

use super::log::ENTRIES_PER_SHARD;
use super::positions::Appender;
use super::{CommandBatch, CommandEndpoint, Message, Pair, Parcel, RingItem, link_ring};
use crate::channel::doorbell::{Notifier, doorbell};
use crate::channel::log::{Intent, Reader, Stamp, Writer, log};
use crate::channel::ready::{ReadyFlag, ReadySet};
use crate::channel::ring::{ItemReceiver, ItemSender};

/// The batches and entries on their way from one shard to the others.
pub struct CommandDelayLine {
    sender: ShardId,
    routes: Vec<Route>,
    /// The doorbell of each shard.
    notifiers: Vec<Notifier>,
    /// The readers of the shard's own log, and its writer of the node's log.
    appended: Vec<Reader<Part>>,
    log: Writer<Part>,
    appender: Appender,
    /// Collected parts in the order of their entries, each with its shard.
    parts: VecDeque<(Stamp, usize, Box<Part>)>,
    held: VecDeque<Held>,
    unused: VecDeque<Position>,
}

/// A parcel or log entry that waits for its delivery.
enum Held {
    /// A parcel, with its index in `routes`.
    Parcel(usize, Parcel),
    /// The next entry in `parts`.
    Entry,
}

struct Route {
    receiver: ShardId,
    sent: ItemReceiver<RingItem>,
    delivered: ItemSender<RingItem>,
    flag: ReadyFlag,
}

/// A parcel or a part of an entry that has reached its receiver.
#[derive(Clone, Copy, Debug)]
pub struct Delivery {
    /// The receiving shard.
    pub to: ShardId,
    /// Whether this is a part of an entry.
    pub is_logged: bool,
    /// Whether a batch or part returns to its owner, which completes a round trip.
    pub is_return: bool,
    /// Number of forwarded requests; 0 in a returning batch.
    pub requests: usize,
    /// Number of other messages.
    pub messages: usize,
    /// Size of the requests or replies that the receiver reads, also in the parts of groups.
    pub bytes: usize,
    /// Whether the receiver has parked, and must be woken.
    pub needs_wakeup: bool,
}

impl CommandEndpoint {
    /// Diverts this shard's batches and entries into the returned line. The shard then rings no doorbell.
    pub fn delay(&mut self) -> CommandDelayLine {
        let (_, never_parked) = doorbell();
        let divert = |pair: &mut Option<Pair>| match pair {
            Some(pair) => replace(&mut pair.wakeup.notifier, never_parked.clone()),
            None => self.notifier.clone(),
        };
        let notifiers = self.rings.iter_mut().map(divert).collect();
        let unread = ReadySet::new(1);
        let routes = (0..).zip(&mut self.rings).filter_map(|(receiver, pair)| {
            let pair = pair.as_mut()?;
            let (to, sent) = link_ring(self.batches);
            let delivered = replace(&mut pair.to, to);
            let flag = replace(&mut pair.flag, unread.flag(0));
            Some(Route { receiver: ShardId(receiver), sent, delivered, flag })
        });
        let routes = routes.collect();

        let (mut writers, appended) = log(1, self.rings.len(), ENTRIES_PER_SHARD);
        let log = replace(&mut self.log.writer, writers.remove(0));
        self.log.is_delayed = true;
        let (appender, (parts, held, unused)) =
            (self.log.positions.appender.clone(), Default::default());
        CommandDelayLine {
            sender: self.me,
            routes,
            notifiers,
            appended,
            log,
            appender,
            parts,
            held,
            unused,
        }
    }
}

impl CommandDelayLine {
    /// Takes the entries and batches that the shard has sent since the last call, and returns their
    /// number.
    pub fn collect(&mut self) -> usize {
        let (before, known) = (self.held.len(), self.parts.len());
        for (shard, reader) in self.appended.iter_mut().enumerate() {
            reader.catch_up();
            let parts = std::iter::from_fn(|| reader.pop());
            self.parts.extend(parts.map(|(stamp, part)| (stamp, shard, part)));
        }
        let new = &mut self.parts.make_contiguous()[known..];
        new.sort_unstable_by_key(|(stamp, shard, _)| (stamp.number, *shard));
        self.held.extend(new.chunk_by(|a, b| a.0 == b.0).map(|_| Held::Entry));
        for (index, route) in self.routes.iter_mut().enumerate() {
            while let Some(parcel) = route.sent.pop() {
                self.held.push_back(Held::Parcel(index, parcel.into()));
            }
        }
        self.held.len() - before
    }

    /// Delivers the oldest collected entry or parcel, and adds its receivers to `deliveries`. Returns
    /// `false` if the node's log or the ring has no room.
    pub fn deliver(&mut self, deliveries: &mut Vec<Delivery>) -> bool {
        let first = deliveries.len();
        let is_blocked = |held: &Held| match held {
            Held::Entry => !self.log.has_room(),
            Held::Parcel(index, _) => self.routes[*index].delivered.is_full(),
        };
        if self.held.front().is_some_and(is_blocked) {
            return false;
        }

        match self.held.pop_front() {
            Some(Held::Entry) => self.deliver_entry(deliveries),
            Some(Held::Parcel(index, parcel)) => {
                deliveries.push(self.deliver_parcel(index, parcel))
            }
            None => {}
        }
        for delivery in &mut deliveries[first..] {
            let notifier = &self.notifiers[usize::from(delivery.to.0)];
            delivery.needs_wakeup = delivery.needs_wakeup && notifier.needs_wakeup();
        }
        true
    }

    fn deliver_entry(&mut self, deliveries: &mut Vec<Delivery>) {
        let Some(&(stamp, ..)) = self.parts.front() else { return };
        let count = self.parts.iter().take_while(|(other, ..)| *other == stamp).count();
        let items = self.parts.drain(..count).map(|(_, shard, part)| {
            deliveries.push(Delivery {
                to: ShardId(shard as u16),
                is_logged: true,
                is_return: false,
                requests: 0,
                messages: part.lock_tasks.len().max(1),
                bytes: part.transferred_bytes(),
                needs_wakeup: true,
            });
            (shard, part)
        });
        let intent = Intent::ALL[stamp.tag as usize];
        // On one thread, no attempt fails and leaves a position unused.
        self.appender.append(&mut self.log, (intent, items), || stamp.time, &mut self.unused);
    }

    fn deliver_parcel(&mut self, index: usize, parcel: Parcel) -> Delivery {
        let route = &mut self.routes[index];
        let delivery = match &parcel {
            Parcel::Batch(batch) => Delivery::of_batch(batch, self.sender, route.receiver),
            Parcel::ReturnedPart(part) => Delivery::of_returned_part(part),
        };

        let sent = route.delivered.push(parcel.into());
        assert!(sent.is_ok(), "the caller has checked for room");
        route.flag.raise();
        delivery
    }
}

impl Delivery {
    fn of_batch(batch: &CommandBatch, from: ShardId, to: ShardId) -> Self {
        let is_return = batch.owner != from;
        let own_bytes = if is_return { batch.reply_bytes() } else { batch.request_bytes() };
        let part_bytes =
            |it: &Message| if let Message::Resp(it) = it { it.part_bytes() } else { 0 };

        Self {
            to,
            is_logged: false,
            is_return,
            requests: if is_return { 0 } else { batch.requests() },
            messages: batch.messages.len(),
            bytes: own_bytes + batch.messages.iter().map(part_bytes).sum::<usize>(),
            needs_wakeup: !batch.is_silent,
        }
    }

    fn of_returned_part(part: &Part) -> Self {
        Self {
            to: part.op.shard,
            is_logged: false,
            is_return: true,
            requests: 0,
            messages: 1,
            bytes: part.transferred_bytes(),
            needs_wakeup: true,
        }
    }
}
