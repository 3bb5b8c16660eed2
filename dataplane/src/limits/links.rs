//! The connections between the rate limit services of different nodes (data links).
//!
//! A link carries messages in one direction: each node dials the nodes that it sends to, and only
//! reads the links that it accepts. Two nodes therefore never have to agree on a link.
//!
//! The exception is a *guest*, the old process of a hot upgrade. It no longer listens for other
//! nodes, so they respond on the links that it dials.

use std::collections::{BTreeMap, HashMap};
use std::io;

use shards::limit::managed::{MalformedFrame, Message, Peer, Router, frames};
use shards::link::{LinkKind, MemberId, Preface};
use shards::time::{Nanos, Now};

use crate::driver::epoll::Epoll;
use crate::driver::{ConnKey, Driver, Event, Payload, Tls, Wait, Waker};
use crate::peer::{IncomingLink, PeerDirectory};

const PREFACE: Preface = Preface { kind: LinkKind::LIMITS, version: 1 };
const GUEST_PREFACE: Preface = Preface { kind: LinkKind::LIMITS, version: 2 };
/// Time after which the rate limit connections to and from a node are closed if that node has sent
/// nothing.
const IDLE_TIMEOUT: Nanos = Nanos(3 * Nanos::SECOND.0);
const REDIAL_INTERVAL: Nanos = Nanos(100 * Nanos::MILLISECOND.0);
/// Maximum unsent bytes on the rate limit connection to one node. Beyond it, further messages to
/// that node are dropped.
const MAX_UNSENT_BYTES: usize = 16 << 20;
/// Capacity above which a send buffer is freed after its send.
const MAX_KEPT_BYTES: usize = 256 << 10;
/// Maximum number of incoming rate limit connections from other nodes, in addition to one per
/// cluster member.
const MAX_EXTRA_LINKS: usize = 64;

/// The buffers of one connection to another node's rate limit service.
#[derive(Default)]
struct Stream {
    /// Whether the handshake is done and no send is in progress.
    is_writable: bool,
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

    fn flush(&mut self, driver: &mut impl Driver, key: ConnKey) {
        if self.is_writable && !self.unsent.is_empty() {
            self.is_writable = false;
            let payload = Payload::new(std::mem::take(&mut self.unsent), Vec::new());
            driver.send(key, payload).into_iter().for_each(|payload| self.sent(payload));
        }
    }

    fn sent(&mut self, payload: Payload) {
        self.is_writable = true;
        let buffer = payload.into_buffer();
        if self.unsent.is_empty() && buffer.capacity() <= MAX_KEPT_BYTES {
            self.unsent = buffer;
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

#[derive(Default)]
struct Outgoing {
    conn: Option<ConnKey>,
    stream: Stream,
    next_dial: Nanos,
    /// The last sign of life on the connection: when it was dialed, or when the other node last
    /// sent data.
    alive: Nanos,
}

struct Incoming {
    /// The member ID of the node at the other end of the link; `None` during the handshake.
    member: Option<MemberId>,
    /// The number of the link, if a guest has dialed it.
    guest: Option<u64>,
    stream: Stream,
    last_contact: Nanos,
}

pub(super) struct Links {
    driver: Tls<Epoll>,
    outgoing: BTreeMap<MemberId, Outgoing>,
    incoming: HashMap<ConnKey, Incoming>,
    events: Vec<Event>,
    guests: u64,
    /// The protocol preface that this process sends on the connections that it opens to other
    /// nodes.
    preface: Preface,
}

impl Links {
    pub(super) fn new() -> io::Result<Self> {
        let driver = Tls::new(Epoll::new()?, Default::default());
        Ok(Self {
            driver,
            outgoing: BTreeMap::new(),
            incoming: HashMap::new(),
            events: Vec::new(),
            guests: 0,
            preface: PREFACE,
        })
    }

    pub(super) fn waker(&self) -> Waker {
        self.driver.waker()
    }

    pub(super) fn now(&self) -> Now {
        self.driver.now()
    }

    pub(super) fn accept(&mut self, directory: &PeerDirectory, link: IncomingLink, now: Nanos) {
        let is_guest = link.preface == GUEST_PREFACE;
        if (is_guest || link.preface == PREFACE)
            && self.incoming.len() < directory.members.len() + MAX_EXTRA_LINKS
            && let Ok(key) = directory.accept(&mut self.driver, link.socket)
        {
            self.guests += u64::from(is_guest);
            let (guest, stream) = (is_guest.then_some(self.guests), Stream::default());
            self.incoming.insert(key, Incoming { member: None, guest, stream, last_contact: now });
        }
    }

    /// Closes all rate limit connections to and from other nodes, after a hot upgrade has passed
    /// the node-to-node listener to the new process. Connections that this process opens later ask
    /// the peer to respond on the same connection.
    pub(super) fn become_guest(&mut self) {
        self.preface = GUEST_PREFACE;
        let outgoing = std::mem::take(&mut self.outgoing).into_values().filter_map(|it| it.conn);
        let incoming = std::mem::take(&mut self.incoming).into_keys();
        outgoing.chain(incoming).for_each(|key| self.driver.close(key));
    }

    /// Queues frames for a member, or for a guest on the link that it has dialed.
    pub(super) fn send(&mut self, to: Peer, frames: &[u8]) {
        match to {
            Peer::Member(member) => self.outgoing.entry(member).or_default().stream.push(frames),
            Peer::Guest(guest) => {
                let link = self.incoming.values_mut().find(|link| link.guest == Some(guest));
                link.into_iter().for_each(|link| link.stream.push(frames));
            }
            Peer::Shard(_) | Peer::Delegate | Peer::Cluster(_) | Peer::Caller => {}
        }
    }

    /// When [`Self::flush`] has to be called again.
    pub(super) fn next_deadline(&self, now: Nanos) -> Option<Nanos> {
        let has_links = !self.incoming.is_empty() || !self.outgoing.is_empty();
        has_links.then_some(now.after(REDIAL_INTERVAL))
    }

    /// Closes dead connections to other nodes, opens missing ones, and sends the queued rate limit
    /// messages.
    pub(super) fn flush(&mut self, directory: &PeerDirectory, router: &mut Router, now: Nanos) {
        let Self { driver, outgoing, incoming, preface, .. } = self;
        incoming.retain(|key, link| {
            let is_member = link.member.is_none_or(|it| directory.members.contains_key(&it));
            let is_kept = is_member && now.since(link.last_contact) < IDLE_TIMEOUT;
            if is_kept {
                link.stream.flush(driver, *key);
            } else {
                driver.close(*key);
            }
            is_kept
        });
        outgoing.retain(|member, link| {
            let is_silent = link.conn.is_some() && now.since(link.alive) > IDLE_TIMEOUT;
            if is_silent || !directory.members.contains_key(member) {
                link.conn.into_iter().for_each(|key| driver.close(key));
                return false;
            }
            if link.conn.is_none() && now >= link.next_dial {
                if link.stream.unsent.is_empty() {
                    return false;
                }
                link.conn = directory.dial(driver, *member, *preface).ok();
                (link.alive, link.next_dial) = (now, now.after(REDIAL_INTERVAL));
                if link.conn.is_none() {
                    link.stream.unsent.clear();
                    router.link_failed(*member, now);
                }
            }
            if let Some(key) = link.conn {
                link.stream.flush(driver, key);
            }
            true
        });
    }

    /// Waits for the network or a wake-up, and passes frames and failures to the router.
    pub(super) fn poll(
        &mut self,
        wait: Wait,
        directory: &PeerDirectory,
        router: &mut Router,
    ) -> io::Result<()> {
        let mut events = std::mem::take(&mut self.events);
        self.driver.turn(wait, &mut events)?;
        let now = self.driver.monotonic();
        for event in events.drain(..) {
            let Some(key) = event.conn() else { continue };
            if !self.incoming.contains_key(&key) {
                self.outgoing_event(key, event, directory, router, now);
            } else if self.incoming_event(key, event, directory, router, now).is_none() {
                self.incoming.remove(&key);
                self.driver.close(key);
            }
        }
        self.events = events;
        Ok(())
    }

    fn outgoing_event(
        &mut self,
        key: ConnKey,
        event: Event,
        directory: &PeerDirectory,
        router: &mut Router,
        now: Nanos,
    ) {
        let found = self.outgoing.iter_mut().find(|(_, link)| link.conn == Some(key));
        let Some((&member, link)) = found else { return };
        let is_open = match event {
            Event::Connected(_) if directory.authenticate(&self.driver, key) != Some(member) => {
                false
            }
            Event::Sent(_, payload) => {
                link.stream.sent(payload);
                true
            }
            Event::Connected(_) => {
                link.stream.is_writable = true;
                true
            }
            Event::Received(_, buffer) if self.preface == GUEST_PREFACE => {
                link.alive = now;
                let received = (Peer::Member(member), self.driver.bytes(buffer));
                link.stream.receive(received, router, now).is_ok()
            }
            _ => false,
        };
        if !is_open {
            self.driver.close(key);
            *link = Outgoing { next_dial: link.next_dial, ..Outgoing::default() };
            router.link_failed(member, now);
        }
    }

    /// Handles an event of an incoming link. Returns `None` if the link must be closed.
    fn incoming_event(
        &mut self,
        key: ConnKey,
        event: Event,
        directory: &PeerDirectory,
        router: &mut Router,
        now: Nanos,
    ) -> Option<()> {
        let link = self.incoming.get_mut(&key)?;
        link.last_contact = now;
        match event {
            Event::Connected(_) => {
                link.member = Some(directory.authenticate(&self.driver, key)?);
                link.stream.is_writable = true;
            }
            Event::Sent(_, payload) => link.stream.sent(payload),
            Event::Received(_, buffer) => {
                let member = link.member?;
                if link.guest.is_none() {
                    self.outgoing.entry(member).and_modify(|outgoing| outgoing.alive = now);
                }
                let from = link.guest.map_or(Peer::Member(member), Peer::Guest);
                link.stream.receive((from, self.driver.bytes(buffer)), router, now).ok()?;
            }
            _ => return None,
        }
        Some(())
    }
}
