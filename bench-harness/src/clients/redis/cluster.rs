//! A Redis Cluster client: sends each command to the owner of its key, and follows MOVED and ASK.

use std::net::SocketAddr;

use shards::ids::SlotId;

use super::{InFlight, Redis, Scanner, Topology, request};
use crate::clients::{Client, Completed, ProtocolError, ReplyDetails, Router};
use crate::script::ScriptError;

/// Maximum number of redirections of one command, after which the reply counts as an error.
const MAX_REDIRECTS: u8 = 5;

/// The Redis Cluster client of one load thread.
pub(crate) struct Cluster {
    redis: Redis,
    topology: Topology,
}

/// A Redis Cluster command with its target node and redirection state, so that it can be resent
/// after MOVED or ASK.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Routed {
    in_flight: InFlight,
    node: SocketAddr,
    redirects: u8,
    /// Whether ASKING must be sent before this command, because it was redirected with ASK.
    needs_asking: bool,
}

impl Cluster {
    pub(crate) fn new(redis: Redis, topology: Topology) -> Self {
        Self { redis, topology }
    }

    /// Wraps a connection setup command, such as AUTH, with no redirections left, so that it is
    /// never sent to another node.
    fn preamble(&self, in_flight: InFlight) -> Routed {
        let node = self.topology.nodes()[0];
        Routed { in_flight, node, redirects: MAX_REDIRECTS, needs_asking: false }
    }
}

impl Client for Cluster {
    type InFlight = Routed;
    type Reader = Scanner;

    fn write_handshake(&self, out: &mut Vec<u8>) -> Vec<Routed> {
        self.redis
            .write_handshake(out)
            .into_iter()
            .map(|in_flight| self.preamble(in_flight))
            .collect()
    }

    fn ask(
        &mut self,
        _: &mut Scanner,
        out: &mut Vec<u8>,
        in_flight: &mut Vec<Routed>,
    ) -> Result<(), ScriptError> {
        let routed = self.draw();
        self.encode(routed, out);
        in_flight.push(routed);
        Ok(())
    }

    fn read(
        &mut self,
        reader: &mut Scanner,
        oldest: Option<Routed>,
        bytes: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(usize, Option<Completed>), ProtocolError> {
        self.redis.read(reader, oldest.map(|routed| routed.in_flight), bytes, out)
    }

    fn request_index(routed: Routed) -> Option<usize> {
        Redis::request_index(routed.in_flight)
    }

    fn details(reader: &Scanner) -> ReplyDetails<'_> {
        Redis::details(reader)
    }

    fn router(&mut self) -> Option<&mut dyn Router<Routed, Scanner>> {
        Some(self)
    }
}

impl Router<Routed, Scanner> for Cluster {
    fn draw(&mut self) -> Routed {
        let in_flight = self.redis.draw();
        let node = self
            .topology
            .owner(self.redis.work.commands.get(in_flight.command).slot(in_flight.key));
        Routed { in_flight, node, redirects: 0, needs_asking: false }
    }

    fn destination(&self, routed: Routed) -> SocketAddr {
        routed.node
    }

    fn encode(&mut self, routed: Routed, out: &mut Vec<u8>) -> Option<Routed> {
        let asking = routed.needs_asking.then(|| {
            request(out, &[b"ASKING"]);
            self.preamble(InFlight::OK)
        });
        self.redis.encode(routed.in_flight, out);
        asking
    }

    fn redirect(&mut self, reader: &mut Scanner, routed: Routed) -> Option<Routed> {
        let error = std::str::from_utf8(reader.error()).ok()?;
        let mut words = error.split(' ');
        let (kind, slot, endpoint) = (words.next()?, words.next()?, words.next()?);
        if !matches!(kind, "MOVED" | "ASK") || routed.redirects == MAX_REDIRECTS {
            return None;
        }
        let node = self.topology.node_at(endpoint, routed.node.ip())?;
        if kind == "MOVED" {
            self.topology.assign(SlotId::new(slot.parse().ok()?)?, node);
        }
        Some(Routed {
            node: self.topology.nodes()[node],
            redirects: routed.redirects + 1,
            needs_asking: kind == "ASK",
            ..routed
        })
    }
}
