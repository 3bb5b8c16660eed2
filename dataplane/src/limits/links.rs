//! The connections between the rate limit services of different nodes (data links).
//!
//! A link carries messages in one direction: each node dials the nodes that it sends to, and only
//! reads the links that it accepts. Two nodes therefore never have to agree on a link.
//!
//! The exception is a *guest*, the old process of a hot upgrade. It no longer listens for other
//! nodes, so they respond on the links that it dials.

use std::collections::BTreeMap;
use std::io;

use driver::peer::connections::{Activity, Connections, DialError, REDIAL_INTERVAL};
use driver::peer::{IncomingLink, PeerDirectory};
use driver::{ConnKey, Driver, Wait, Waker};
use limit::managed::{MalformedFrame, Message, Peer, Router, frames};
use shards::link::{LinkKind, MemberId, Preface};
use shards::time::{Nanos, Now};

const PREFACE: Preface = Preface { kind: LinkKind::LIMITS, version: 1 };
const GUEST_PREFACE: Preface = Preface { kind: LinkKind::LIMITS, version: 2 };
/// Time after which the rate limit connections to and from a node are closed if that node has sent
/// nothing.
const IDLE_TIMEOUT: Nanos = Nanos(3 * Nanos::SECOND.0);
/// Maximum unsent bytes on the rate limit connection to one node. Beyond it, further messages to
/// that node are dropped.
const MAX_UNSENT_BYTES: usize = 16 << 20;
/// Capacity above which a send buffer is freed after its send.
const MAX_KEPT_BYTES: usize = 256 << 10;

/// The buffers of one connection to another node's rate limit service.
#[derive(Default)]
struct Stream {
    /// The number of the link, if a guest has dialed it.
    guest: Option<u64>,
    unsent: Vec<u8>,
    unread: Vec<u8>,
}

impl Stream {
    fn push(&mut self, bytes: &[u8]) {
        if self.unsent.len() + bytes.len() <= MAX_UNSENT_BYTES / 2 {
            return self.unsent.extend_from_slice(bytes);
        }
        for frame in frames(bytes) {
            // Copies leave room for heartbeats and responses, whose loss would look like a dead node.
            let is_copy = matches!(Message::decode(&frame[4..]), Some(Message::Copy(..)));
            if self.unsent.len() < if is_copy { MAX_UNSENT_BYTES / 2 } else { MAX_UNSENT_BYTES } {
                self.unsent.extend_from_slice(frame);
            }
        }
    }

    /// Exchanges the unsent bytes for the empty `buffer`.
    fn take_unsent(&mut self, buffer: &mut Vec<u8>) {
        if buffer.capacity() > MAX_KEPT_BYTES {
            *buffer = Vec::new();
        }
        if !self.unsent.is_empty() {
            std::mem::swap(&mut self.unsent, buffer);
        }
    }

    /// Passes the complete frames to the router, and keeps the rest.
    fn receive(
        &mut self,
        (from, bytes): (Peer, &[u8]),
        router: &mut Router,
        now: Nanos,
    ) -> Result<(), MalformedFrame> {
        if self.unread.is_empty() {
            self.unread.extend_from_slice(&bytes[router.receive(from, bytes, now)?..]);
        } else {
            self.unread.extend_from_slice(bytes);
            let consumed = router.receive(from, &self.unread, now)?;
            self.unread.drain(..consumed);
        }
        Ok(())
    }
}

pub(super) struct Links {
    connections: Connections<Stream>,
    /// The links that this node has dialed.
    outgoing: BTreeMap<MemberId, ConnKey>,
    /// The frames for members to which there is no link yet.
    waiting: BTreeMap<MemberId, Stream>,
    guests: u64,
    /// The protocol preface that this process sends on the connections that it opens to other
    /// nodes.
    preface: Preface,
}

impl Links {
    pub(super) fn new() -> io::Result<Self> {
        let (outgoing, waiting) = Default::default();
        Ok(Self {
            connections: Connections::with_epoll(driver::RECEIVE_BUFFER_BYTES)?,
            outgoing,
            waiting,
            guests: 0,
            preface: PREFACE,
        })
    }

    pub(super) fn waker(&self) -> Waker {
        self.connections.driver().waker()
    }

    pub(super) fn now(&self) -> Now {
        self.connections.driver().now()
    }

    pub(super) fn accept(&mut self, directory: &PeerDirectory, link: IncomingLink, now: Nanos) {
        let is_guest = link.preface == GUEST_PREFACE;
        if is_guest || link.preface == PREFACE {
            self.guests += u64::from(is_guest);
            let stream = Stream { guest: is_guest.then_some(self.guests), ..Stream::default() };
            self.connections.accept(directory, link.socket, stream, now);
        }
    }

    /// Closes all rate limit connections to and from other nodes, after a hot upgrade has passed
    /// the node-to-node listener to the new process. Connections that this process opens later ask
    /// the peer to respond on the same connection.
    pub(super) fn become_guest(&mut self) {
        self.preface = GUEST_PREFACE;
        self.waiting.clear();
        self.outgoing.clear();
        self.connections.reset();
    }

    /// Queues frames for a member, or for a guest on the link that it has dialed.
    pub(super) fn send(&mut self, to: Peer, frames: &[u8]) {
        match to {
            Peer::Member(member) => {
                match self.outgoing.get(&member).and_then(|key| self.connections.get_mut(*key)) {
                    Some(link) => link.state.push(frames),
                    None => self.waiting.entry(member).or_default().push(frames),
                }
            }
            Peer::Guest(guest) => {
                let link = self.connections.iter_mut().find(|link| link.state.guest == Some(guest));
                link.into_iter().for_each(|link| link.state.push(frames));
            }
            Peer::Shard(_) | Peer::Delegate | Peer::Cluster(_) | Peer::Caller => {}
        }
    }

    /// When [`Self::flush`] has to be called again.
    pub(super) fn next_deadline(&self, now: Nanos) -> Option<Nanos> {
        let has_links = self.connections.iter().next().is_some() || !self.waiting.is_empty();
        has_links.then_some(now.after(REDIAL_INTERVAL))
    }

    /// Closes dead connections to other nodes, opens missing ones, and sends the queued rate limit
    /// messages.
    pub(super) fn flush(&mut self, directory: &PeerDirectory, router: &mut Router, now: Nanos) {
        self.connections
            .expired(directory, IDLE_TIMEOUT, now)
            .into_iter()
            .for_each(|key| _ = self.close(key));
        let Self { connections, outgoing, waiting, preface, .. } = self;
        waiting.retain(|member, stream| {
            if stream.unsent.is_empty() || !directory.members.contains_key(member) {
                return false;
            }
            match connections.dial(directory, *member, *preface, now) {
                Ok(key) => {
                    connections
                        .get_mut(key)
                        .into_iter()
                        .for_each(|link| link.state = std::mem::take(stream));
                    outgoing.insert(*member, key);
                }
                Err(DialError::Failed) => router.link_failed(*member, now),
                Err(DialError::TooEarly) => return true,
            }
            false
        });
        connections.flush(Stream::take_unsent);
    }

    /// Waits for the network or a wake-up, and passes frames and failures to the router.
    pub(super) fn poll(
        &mut self,
        wait: Wait,
        directory: &PeerDirectory,
        router: &mut Router,
    ) -> io::Result<()> {
        self.connections.turn(wait)?;
        let now = self.connections.driver().monotonic();
        while let Some((key, activity)) = self.connections.next_activity(directory, now) {
            let is_open = match activity {
                Activity::Received(member, stream, bytes) => {
                    let (outgoing, guest) = (self.outgoing.get(&member).copied(), stream.guest);
                    let is_expected = outgoing != Some(key) || self.preface == GUEST_PREFACE;
                    let from = guest.map_or(Peer::Member(member), Peer::Guest);
                    let is_valid =
                        is_expected && stream.receive((from, bytes), router, now).is_ok();
                    // An outgoing link receives nothing, so responses on the incoming link prove that it
                    // works. Pings do not: the outgoing link may lead to the member's former address.
                    if let Some(link) = outgoing
                        .filter(|_| guest.is_none() && !router.is_down(member))
                        .and_then(|it| self.connections.get_mut(it))
                    {
                        link.last_contact = now;
                    }
                    is_valid
                }
                Activity::Failed => false,
                Activity::Established(_) | Activity::Ignored => true,
            };
            if !is_open && let Some(member) = self.close(key) {
                router.link_failed(member, now);
            }
        }
        Ok(())
    }

    /// Closes a link, and returns the member to which this node has dialed it, if it has.
    fn close(&mut self, key: ConnKey) -> Option<MemberId> {
        let member =
            self.connections.close(key)?.peer.filter(|it| self.outgoing.get(it) == Some(&key))?;
        self.outgoing.remove(&member).map(|_| member)
    }
}
