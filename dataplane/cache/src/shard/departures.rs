//! Redis connections that are leaving this shard, until the driver has released their sockets.
//!
//! The driver may already have reused the index of such a connection, so its last events are
//! recognized by their whole key and never reach a protocol.

#![forbid(unsafe_code)]

use driver::{ConnKey, Driver, Event};
use shards::ids::ShardId;

use super::Context;
use super::message::Message;
use crate::resp_server::{self, MovedClient};

/// The connections that are being detached, each with its destination.
#[derive(Default)]
pub(super) struct Departures(Vec<(ConnKey, ShardId, Box<MovedClient>)>);

impl Departures {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `event` belongs to a connection that is moving to another shard.
    #[inline]
    pub(super) fn concern(&self, event: &Event) -> bool {
        !self.0.is_empty() && self.position(event).is_some()
    }

    fn position(&self, event: &Event) -> Option<usize> {
        self.0.iter().position(|(key, ..)| Some(*key) == event.conn())
    }
}

impl<D: Driver> Context<'_, D> {
    /// Detaches a connection from the driver, and then sends it to `destination`.
    pub(crate) fn send_client(&mut self, key: ConnKey, destination: ShardId, client: MovedClient) {
        self.departures.0.push((key, destination, Box::new(client)));
        self.driver.detach(key);
    }

    #[cold]
    pub(super) fn continue_departure(&mut self, event: Event) {
        let (Some(at), Some(mesh)) = (self.departures.position(&event), &mut self.mesh) else {
            return;
        };
        match event {
            Event::Received(_, buffer) => {
                self.departures.0[at].2.receive(self.driver.bytes(buffer));
                self.loop_stats().received_bytes.add(buffer.len() as u64);
            }
            Event::Detached(_, socket) => {
                let (_, destination, client) = self.departures.0.swap_remove(at);
                self.shard.stats.moved_connections.add(1);
                mesh.post(destination, Message::Resp(resp_server::Message::Client(socket, client)));
            }
            // The destination reads the end of a closed or reset connection again.
            _ => {}
        }
    }
}
