//! Maintains one replication connection to each other node. The node with the lower member ID
//! connects.

use std::collections::{BTreeMap, HashMap};
use std::io;

use shards::link::{LinkKind, MemberId, Preface};
use shards::replication::Message;
use shards::replication::millis;
use shards::time::Nanos;

use super::frames::{Hello, Inbox, Outbox, Received};
use super::lease_clock;
use crate::driver::epoll::Epoll;
use crate::driver::{ConnKey, Driver, Event, Payload, Tls, Wait, Waker};
use crate::peer::{IncomingLink, PeerDirectory};

const PREFACE: Preface = Preface { kind: LinkKind::REPLICATION, version: 1 };
/// Idle timeout of a replication link. Nodes send a status four times a second.
const SILENCE_TIMEOUT: Nanos = Nanos(2 * Nanos::SECOND.0);
const REDIAL_INTERVAL: Nanos = millis(100);
/// Delay before reconnecting to a node whose Redis password differs, which prevents replication.
/// The mismatch stays in the status for three times this long.
const REJECTION_INTERVAL: Nanos = Nanos::SECOND;
/// Maximum number of replication connections that may be in their handshake at once, in addition to
/// one per cluster member.
const MAX_PENDING_LINKS: usize = 64;

/// Maximum number of polls between two turns of the protocol: 512 KiB from each link.
const MAX_POLLS: usize = 32;

/// An event on the replication connections to other nodes, for the replication state machine.
pub(super) enum LinkEvent {
    Message(MemberId, Message),
    /// The replication connection to this node has just been established or has broken.
    Reset(MemberId),
}

#[derive(Default)]
struct Link {
    /// The node at the other end: the one dialed, or the one named by the peer's certificate.
    peer: Option<MemberId>,
    is_tls: bool,
    /// The peer's handshake message, once it has been accepted.
    hello: Option<Hello>,
    last_contact: Nanos,
    inbox: Inbox,
    outbox: Outbox,
    is_sending: bool,
    buffer: Vec<u8>,
}

pub(super) struct Links {
    driver: Tls<Epoll>,
    driver_events: Vec<Event>,
    links: HashMap<ConnKey, Link>,
    established: BTreeMap<MemberId, ConnKey>,
    next_dial: BTreeMap<MemberId, Nanos>,
    /// The time of each member's last message, on any link.
    last_message: BTreeMap<MemberId, Nanos>,
    /// The time at which each node last presented a different password.
    rejected: BTreeMap<MemberId, Nanos>,
    /// This node's handshake message; `None` while the cache is not replicated.
    hello: Option<Hello>,
    pub(super) events: Vec<LinkEvent>,
}

impl Links {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            driver: Tls::new(Epoll::new()?, Default::default()),
            driver_events: Vec::new(),
            links: HashMap::new(),
            established: BTreeMap::new(),
            next_dial: BTreeMap::new(),
            last_message: BTreeMap::new(),
            rejected: BTreeMap::new(),
            hello: None,
            events: Vec::new(),
        })
    }

    pub(super) fn waker(&self) -> Waker {
        self.driver.waker()
    }

    /// Sets this node's replication handshake message. If the ID of the replica map (the cache's
    /// placement on nodes) in it changes, all replication connections are closed.
    pub(super) fn set_hello(&mut self, hello: Option<Hello>) {
        if hello == self.hello {
            return;
        }
        if hello.as_ref().map(|it| it.map_id) != self.hello.as_ref().map(|it| it.map_id) {
            self.close_where(|_| true);
        }
        for link in self.links.values_mut().filter(|link| link.is_tls) {
            hello.iter().for_each(|hello| link.outbox.add_hello(hello));
        }
        self.hello = hello;
    }

    /// The connected nodes, each with its handshake message.
    pub(super) fn peers(&self) -> impl Iterator<Item = (MemberId, &Hello)> {
        let hello = |key| self.links.get(key)?.hello.as_ref();
        self.established.iter().filter_map(move |(node, key)| Some((*node, hello(key)?)))
    }

    /// The members that were connected for replication at some time, and have sent nothing for
    /// [`SILENCE_TIMEOUT`].
    pub(super) fn silent(&self, now: Nanos) -> impl Iterator<Item = MemberId> {
        let silent =
            self.last_message.iter().filter(move |(_, at)| now.since(**at) > SILENCE_TIMEOUT);
        silent.map(|(node, _)| *node)
    }

    /// The nodes whose replication connections were recently rejected because their Redis password
    /// differs.
    pub(super) fn rejected(&self, now: Nanos) -> impl Iterator<Item = MemberId> {
        let recent = self
            .rejected
            .iter()
            .filter(move |(_, at)| now.since(**at).0 < 3 * REJECTION_INTERVAL.0);
        recent.map(|(node, _)| *node)
    }

    pub(super) fn accept(&mut self, directory: &PeerDirectory, link: IncomingLink, now: Nanos) {
        let has_room = self.links.len() < directory.members.len() + MAX_PENDING_LINKS;
        if link.preface == PREFACE
            && has_room
            && let Ok(key) = directory.accept(&mut self.driver, link.socket)
        {
            self.links.insert(key, Link { last_contact: now, ..Link::default() });
        }
    }

    /// Opens the missing replication connections, and closes those that have timed out, have an
    /// overfull send queue, or lead to nodes that have left the cluster.
    pub(super) fn maintain(&mut self, directory: &PeerDirectory, now: Nanos) {
        self.close_where(|link| {
            let is_former = link.peer.is_some_and(|peer| !directory.members.contains_key(&peer));
            is_former || now.since(link.last_contact) > SILENCE_TIMEOUT || link.outbox.is_overfull()
        });
        self.last_message.retain(|node, _| directory.members.contains_key(node));
        let higher = directory.members.keys().filter(|node| **node > directory.me);
        for &node in higher.filter(|_| self.hello.is_some()) {
            let is_due = self.next_dial.get(&node).is_none_or(|at| now >= *at);
            if !is_due || self.links.values().any(|link| link.peer == Some(node)) {
                continue;
            }
            self.next_dial.insert(node, now.after(REDIAL_INTERVAL));
            if let Ok(key) = directory.dial(&mut self.driver, node, PREFACE) {
                self.links
                    .insert(key, Link { peer: Some(node), last_contact: now, ..Link::default() });
            }
        }
    }

    fn close_where(&mut self, is_doomed: impl Fn(&Link) -> bool) {
        let doomed = self.links.iter().filter(|(_, link)| is_doomed(link)).map(|(key, _)| *key);
        doomed.collect::<Vec<_>>().into_iter().for_each(|key| self.close(key));
    }

    fn close(&mut self, key: ConnKey) {
        let Some(link) = self.links.remove(&key) else { return };
        self.driver.close(key);
        if let Some(peer) = link.peer.filter(|peer| self.established.get(peer) == Some(&key)) {
            self.established.remove(&peer);
            self.events.push(LinkEvent::Reset(peer));
        }
    }

    pub(super) fn disconnect(&mut self, peer: MemberId) {
        self.close_where(|link| link.peer == Some(peer));
    }

    pub(super) fn send(&mut self, to: MemberId, message: Message) {
        if let Some(link) = self.established.get(&to).and_then(|key| self.links.get_mut(key)) {
            link.outbox.add(message);
        }
    }

    /// Hands queued frames to the kernel.
    pub(super) fn flush(&mut self) {
        for (key, link) in &mut self.links {
            while !link.is_sending && !link.outbox.is_empty() {
                let mut bytes = std::mem::take(&mut link.buffer);
                bytes.clear();
                link.outbox.fill(&mut bytes);
                match self.driver.send(*key, Payload::new(bytes, Vec::new())) {
                    Some(payload) => link.buffer = payload.into_buffer(),
                    None => link.is_sending = true,
                }
            }
        }
    }

    /// Waits for network I/O or a wake-up, and appends the resulting replication connection events
    /// to [`Links::events`].
    pub(super) fn turn(&mut self, mut wait: Wait, directory: &PeerDirectory) -> io::Result<()> {
        // A poll reads one buffer of each link. The protocol has no use for a part of a message.
        for _ in 0..MAX_POLLS {
            let has_received = self.poll(std::mem::replace(&mut wait, Wait::Poll), directory)?;
            if !has_received || !self.links.values().any(|link| link.inbox.is_amid_message()) {
                break;
            }
        }
        Ok(())
    }

    /// Handles the events of one poll, and returns whether any link has received bytes.
    fn poll(&mut self, wait: Wait, directory: &PeerDirectory) -> io::Result<bool> {
        let mut events = std::mem::take(&mut self.driver_events);
        self.driver.turn(wait, &mut events)?;
        let now = lease_clock();
        let has_received = events.iter().any(|event| matches!(event, Event::Received(..)));
        for event in events.drain(..) {
            if let Some(key) = event.conn()
                && self.handle(key, event, directory, now).is_none()
            {
                self.close(key);
            }
        }
        self.driver_events = events;
        Ok(has_received)
    }

    /// Handles a driver event of a link. Returns `None` if the link must be closed.
    fn handle(
        &mut self,
        key: ConnKey,
        event: Event,
        directory: &PeerDirectory,
        now: Nanos,
    ) -> Option<()> {
        let link = self.links.get_mut(&key)?;
        link.last_contact = if matches!(event, Event::Sent(..)) { link.last_contact } else { now };
        match event {
            Event::Connected(_) => {
                link.peer = Some(directory.authenticate(&self.driver, key)?);
                link.is_tls = true;
                link.outbox.add_hello(self.hello.as_ref()?);
                self.flush();
            }
            Event::Sent(_, payload) => {
                (link.is_sending, link.buffer) = (false, payload.into_buffer())
            }
            Event::Received(_, buffer) if link.is_tls => {
                let peer = link.peer?;
                self.last_message.insert(peer, now);
                let received = link.inbox.receive(self.driver.bytes(buffer));
                let warn =
                    |error: &_| tracing::warn!(node = peer, %error, "closed a replication link");
                for received in received.inspect_err(warn).ok()? {
                    match received {
                        Received::Hello(hello) => self.greet(key, peer, hello, now)?,
                        Received::Message(_) if self.established.get(&peer) != Some(&key) => {
                            return None;
                        }
                        Received::Message(message) => {
                            self.events.push(LinkEvent::Message(peer, message))
                        }
                    }
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// Completes a replication connection on the peer's first handshake message. It replaces any
    /// older connection to the same node.
    fn greet(&mut self, key: ConnKey, peer: MemberId, hello: Hello, now: Nanos) -> Option<()> {
        let own = self.hello.as_ref().filter(|own| own.map_id == hello.map_id)?;
        if self.established.get(&peer) != Some(&key) {
            if !own.has_same_password(&hello) {
                self.rejected.insert(peer, now);
                self.next_dial.insert(peer, now.after(REJECTION_INTERVAL));
                return None;
            }
            self.rejected.remove(&peer);
            if let Some(old) = self.established.insert(peer, key) {
                self.close(old);
            }
            self.events.push(LinkEvent::Reset(peer));
        }
        self.links.get_mut(&key)?.hello = Some(hello);
        Some(())
    }
}
