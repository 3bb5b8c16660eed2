//! Holds back the batches that a shard sends, for simulations in virtual time.
//!
//! There a shard runs a whole turn at once, while other shards' clocks are still behind. Its batches
//! must stay invisible until those clocks reach the time of the send. The shards' code is unchanged:
//! they only get other rings.
//!
//! ```text
//! Mesh::flush -> ring -> collect -> held -> deliver -> ring, doorbell -> Mesh::receive
//! ```

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::mem::replace;

use shards::ids::ShardId;

use super::{CommandBatch, MeshEndpoint};
use crate::channel::doorbell::{Notifier, doorbell};
use crate::channel::ring::{Receiver, Sender, ring};

/// The batches on their way from one shard to the others.
pub struct DelayLine {
    sender: ShardId,
    routes: Vec<Route>,
    /// Collected batches in the order of their delivery, each with its index in `routes`.
    held: VecDeque<(usize, Box<CommandBatch>)>,
}

struct Route {
    receiver: ShardId,
    sent: Receiver<CommandBatch>,
    delivered: Sender<CommandBatch>,
    notifier: Notifier,
}

/// A batch that has reached its receiver's ring.
#[derive(Clone, Copy, Debug)]
pub struct Delivery {
    /// The receiving shard.
    pub to: ShardId,
    /// Whether the batch returns to its owner, which completes a round trip.
    pub is_return: bool,
    /// Number of forwarded requests; 0 in a returning batch.
    pub requests: usize,
    /// Number of other messages.
    pub messages: usize,
    /// Size of the requests or replies that the receiver reads, without the messages.
    pub bytes: usize,
    /// Whether the receiver has parked, and must be woken.
    pub needs_wakeup: bool,
}

impl MeshEndpoint {
    /// Diverts this shard's batches into the returned line. The shard then rings no doorbell.
    pub fn delay(&mut self) -> DelayLine {
        let (_, never_parked) = doorbell();
        let routes = (0..).zip(&mut self.rings).filter_map(|(receiver, pair)| {
            let pair = pair.as_mut()?;
            let (to, sent) = ring(2 * self.batches);
            Some(Route {
                receiver: ShardId(receiver),
                sent,
                delivered: replace(&mut pair.to, to),
                notifier: replace(&mut pair.wakeup.notifier, never_parked.clone()),
            })
        });
        DelayLine { sender: self.me, routes: routes.collect(), held: VecDeque::new() }
    }
}

impl DelayLine {
    /// Takes the batches that the shard has sent since the last call, and returns their number.
    pub fn collect(&mut self) -> usize {
        let before = self.held.len();
        for (index, route) in self.routes.iter_mut().enumerate() {
            while let Some(batch) = route.sent.pop() {
                self.held.push_back((index, batch));
            }
        }
        self.held.len() - before
    }

    /// Delivers the oldest collected batch.
    pub fn deliver(&mut self) -> Option<Delivery> {
        let (index, batch) = self.held.pop_front()?;
        let route = &mut self.routes[index];
        let (is_return, messages) = (batch.owner != self.sender, batch.messages.len());
        let (requests, bytes) = match is_return {
            true => (0, batch.replies.len() + size_of_val(&batch.ends[..])),
            false => (batch.headers.len(), batch.request_bytes()),
        };
        let sent = route.delivered.push(batch);
        assert!(sent.is_ok(), "the ring has room for all batches of both sides");
        let needs_wakeup = route.notifier.needs_wakeup();
        Some(Delivery { to: route.receiver, is_return, requests, messages, bytes, needs_wakeup })
    }
}
