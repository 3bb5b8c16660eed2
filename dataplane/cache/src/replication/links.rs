//! Maintains one replication connection to each other node. The node with the lower member ID
//! connects.

use std::collections::BTreeMap;
use std::io;

use driver::peer::connections::{Activity, Connection, Connections};
use driver::peer::{IncomingLink, PeerDirectory};
use driver::{ConnKey, Driver, Wait, Waker};
use replication::Message;
use shards::link::{LinkKind, MemberId, Preface};
use shards::time::Nanos;

use super::frames::{Hello, Inbox, Outbox, Received};
use super::lease_clock;

const PREFACE: Preface = Preface { kind: LinkKind::REPLICATION, version: 1 };
/// Idle timeout of a replication link. Nodes send a status four times a second.
const SILENCE_TIMEOUT: Nanos = Nanos(2 * Nanos::SECOND.0);
/// Delay before reconnecting to a node whose Redis password differs, which prevents replication.
/// The mismatch stays in the status for three times this long.
const REJECTION_INTERVAL: Nanos = Nanos::SECOND;

/// Maximum size of one read from a link, which is that of a full block of batches.
const RECEIVE_BYTES: usize = 256 << 10;
/// Maximum number of polls between two turns of the protocol: 512 KiB from each link.
const MAX_POLLS: usize = 2;

/// An event on the replication connections to other nodes, for the replication state machine.
pub(super) enum LinkEvent {
    Message(MemberId, Message),
    /// The replication connection to this node has just been established or has broken.
    Reset(MemberId),
}

#[derive(Default)]
struct Link {
    /// The peer's handshake message, once it has been accepted.
    hello: Option<Hello>,
    inbox: Inbox,
    outbox: Outbox,
}

pub(super) struct Links {
    connections: Connections<Link>,
    established: BTreeMap<MemberId, ConnKey>,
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
            connections: Connections::with_epoll(RECEIVE_BYTES)?,
            established: BTreeMap::new(),
            last_message: BTreeMap::new(),
            rejected: BTreeMap::new(),
            hello: None,
            events: Vec::new(),
        })
    }

    pub(super) fn waker(&self) -> Waker {
        self.connections.driver().waker()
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
        for link in self.connections.iter_mut().filter(|link| link.is_established()) {
            hello.iter().for_each(|hello| link.state.outbox.add_hello(hello));
        }
        self.hello = hello;
    }

    /// The connected nodes, each with its handshake message.
    pub(super) fn peers(&self) -> impl Iterator<Item = (MemberId, &Hello)> {
        let hello = |key| self.connections.get(key)?.state.hello.as_ref();
        self.established.iter().filter_map(move |(node, key)| Some((*node, hello(*key)?)))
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
        if link.preface == PREFACE {
            self.connections.accept(directory, link.socket, Link::default(), now);
        }
    }

    /// Opens the missing replication connections, and closes those that have timed out, have an
    /// overfull send queue, or lead to nodes that have left the cluster.
    pub(super) fn maintain(&mut self, directory: &PeerDirectory, now: Nanos) {
        self.connections
            .expired(directory, SILENCE_TIMEOUT, now)
            .into_iter()
            .for_each(|key| self.close(key));
        self.close_where(|link| link.state.outbox.is_overfull());
        self.last_message.retain(|node, _| directory.members.contains_key(node));
        let higher = directory.members.keys().filter(|node| **node > directory.me);
        for &node in higher.filter(|_| self.hello.is_some()) {
            if self.connections.iter().all(|link| link.peer != Some(node)) {
                // The next call tries again.
                let _ = self.connections.dial(directory, node, PREFACE, now);
            }
        }
    }

    fn close_where(&mut self, is_doomed: impl Fn(&Connection<Link>) -> bool) {
        self.connections.select(is_doomed).into_iter().for_each(|key| self.close(key));
    }

    fn close(&mut self, key: ConnKey) {
        let Some(link) = self.connections.close(key) else { return };
        if let Some(peer) = link.peer.filter(|peer| self.established.get(peer) == Some(&key)) {
            self.established.remove(&peer);
            self.events.push(LinkEvent::Reset(peer));
        }
    }

    pub(super) fn disconnect(&mut self, peer: MemberId) {
        self.close_where(|link| link.peer == Some(peer));
    }

    /// The longest message that is arriving, or waits in [`Self::events`]: its size so far, and its
    /// sender.
    pub(super) fn longest_incoming(&self) -> Option<(usize, MemberId)> {
        let arriving = self.connections.iter();
        let arriving =
            arriving.filter_map(|link| Some((link.state.inbox.bulk_bytes(), link.peer?)));
        let waiting = self.events.iter().filter_map(|event| match event {
            LinkEvent::Message(from, message) => Some((message.records().len(), *from)),
            LinkEvent::Reset(_) => None,
        });

        arriving.chain(waiting).max()
    }

    /// Closes the link to `peer`, and drops its bulk messages that have not been handled.
    pub(super) fn reject_incoming(&mut self, peer: MemberId) {
        self.events.retain(
            |it| !matches!(it, LinkEvent::Message(from, message) if *from == peer && message.is_bulk()),
        );
        self.disconnect(peer);
    }

    pub(super) fn send(&mut self, to: MemberId, message: Message) {
        if let Some(link) = self.established.get(&to).and_then(|key| self.connections.get_mut(*key))
        {
            link.state.outbox.add(message);
        }
    }

    /// Hands queued frames to the kernel.
    pub(super) fn flush(&mut self) {
        self.connections.flush(|link, bytes| link.outbox.fill(bytes));
    }

    /// Waits for network I/O or a wake-up, and appends the resulting replication connection events
    /// to [`Links::events`].
    pub(super) fn turn(&mut self, mut wait: Wait, directory: &PeerDirectory) -> io::Result<()> {
        // A poll reads one buffer of each link. The protocol has no use for a part of a message.
        for _ in 0..MAX_POLLS {
            let has_received = self.poll(std::mem::replace(&mut wait, Wait::Poll), directory)?;
            if !has_received
                || !self.connections.iter().any(|link| link.state.inbox.is_amid_message())
            {
                break;
            }
        }
        Ok(())
    }

    /// Handles the events of one poll, and returns whether any link has received bytes.
    fn poll(&mut self, wait: Wait, directory: &PeerDirectory) -> io::Result<bool> {
        self.connections.turn(wait)?;
        let (now, mut has_received) = (lease_clock(), false);
        while let Some((key, activity)) = self.connections.next_activity(directory, now) {
            let handled = match activity {
                Activity::Established(link) => {
                    let greeted = self.hello.as_ref().map(|hello| link.outbox.add_hello(hello));
                    self.flush();
                    greeted
                }
                Activity::Received(peer, link, bytes) => {
                    has_received = true;
                    self.last_message.insert(peer, now);
                    let warn = |error: &_| tracing::warn!(node = peer, %error, "closed a replication link");
                    let frames = link.inbox.receive(bytes).inspect_err(warn).ok();
                    frames.and_then(|it| {
                        it.into_iter().try_for_each(|it| self.receive(key, peer, it, now))
                    })
                }
                Activity::Failed => None,
                Activity::Ignored => Some(()),
            };
            if handled.is_none() {
                self.close(key);
            }
        }
        Ok(has_received)
    }

    /// Handles a message of a link. Returns `None` if the link must be closed.
    fn receive(
        &mut self,
        key: ConnKey,
        peer: MemberId,
        received: Received,
        now: Nanos,
    ) -> Option<()> {
        match received {
            Received::Hello(hello) => self.greet(key, peer, hello, now),
            Received::Message(message) => (self.established.get(&peer) == Some(&key))
                .then(|| self.events.push(LinkEvent::Message(peer, message))),
        }
    }

    /// Completes a replication connection on the peer's first handshake message. It replaces any
    /// older connection to the same node.
    fn greet(&mut self, key: ConnKey, peer: MemberId, hello: Hello, now: Nanos) -> Option<()> {
        let own = self.hello.as_ref().filter(|own| own.map_id == hello.map_id)?;
        if self.established.get(&peer) != Some(&key) {
            if !own.has_same_password(&hello) {
                self.rejected.insert(peer, now);
                self.connections.delay_dial(peer, now.after(REJECTION_INTERVAL));
                return None;
            }
            self.rejected.remove(&peer);
            if let Some(old) = self.established.insert(peer, key) {
                self.close(old);
            }
            self.events.push(LinkEvent::Reset(peer));
        }
        self.connections.get_mut(key)?.state.hello = Some(hello);
        Some(())
    }
}
