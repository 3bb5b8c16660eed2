//! The data links of one thread: dialling with a delay between attempts, accepting, authenticating
//! and sending. The thread's protocol decides which links it needs, and what their bytes mean.

use std::collections::{BTreeMap, HashMap};
use std::io;

use base::link::{MemberId, Preface};
use base::time::Nanos;

use super::PeerDirectory;
use crate::driver::epoll::Epoll;
use crate::driver::{ConnKey, Driver, Event, Payload, Socket, Tls, Wait};

/// Minimum time between two attempts to dial a member.
pub const REDIAL_INTERVAL: Nanos = Nanos(100 * Nanos::MILLISECOND.0);
/// Maximum number of links beyond two for each member. Most of them are in their handshake.
const MAX_EXTRA_LINKS: usize = 64;
/// Maximum unsent bytes of a link in the kernel. A heartbeat cannot overtake them, and the default of
/// a megabyte or more would delay it beyond its lease on a slow link.
const MAX_UNSENT_BYTES: u32 = 32 << 10;

/// One data link, with the protocol's state `L`.
pub struct Connection<L> {
    /// The node at the other end: the one dialled, or the one that its certificate names.
    pub peer: Option<MemberId>,
    /// When the link was opened, or last received bytes.
    pub last_contact: Nanos,
    /// The protocol's state of the link.
    pub state: L,
    is_established: bool,
    /// The buffer for the next send; `None` while the driver has it.
    buffer: Option<Vec<u8>>,
}

impl<L> Connection<L> {
    /// Whether the TLS handshake is done, and has shown a member.
    pub fn is_established(&self) -> bool {
        self.is_established
    }
}

/// An event on a link.
pub enum Activity<'a, L> {
    /// The TLS handshake is done.
    Established(&'a mut L),
    /// Bytes have arrived from this member.
    Received(MemberId, &'a mut L, &'a [u8]),
    /// The link has failed. The caller must close it.
    Failed,
    /// Nothing that concerns the protocol.
    Ignored,
}

/// Why [`Connections::dial`] has opened no link.
#[derive(Debug, PartialEq, Eq)]
pub enum DialError {
    /// The last attempt was too recent.
    TooEarly,
    /// The connection could not be started.
    Failed,
}

/// A thread's data links to other nodes, each with the protocol's state `L`.
pub struct Connections<L, D = Tls<Epoll>> {
    driver: D,
    table: HashMap<ConnKey, Connection<L>>,
    next_dial: BTreeMap<MemberId, Nanos>,
    /// The events of the last turn that are not handled yet, the oldest last.
    events: Vec<Event>,
}

impl<L> Connections<L> {
    /// Creates an empty set of links with an epoll driver of its own. A poll reads up to
    /// `receive_bytes` from each link.
    pub fn with_epoll(receive_bytes: usize) -> io::Result<Self> {
        let driver =
            Epoll::new()?.with_unsent_limit(MAX_UNSENT_BYTES).with_receive_bytes(receive_bytes);
        Ok(Self::new(Tls::new(driver, Default::default())))
    }
}

impl<L, D: Driver> Connections<L, D> {
    fn new(driver: D) -> Self {
        Self { driver, table: HashMap::new(), next_dial: BTreeMap::new(), events: Vec::new() }
    }

    /// The driver of the links.
    pub fn driver(&self) -> &D {
        &self.driver
    }

    /// The link with this key.
    pub fn get(&self, key: ConnKey) -> Option<&Connection<L>> {
        self.table.get(&key)
    }

    /// The link with this key, mutably.
    pub fn get_mut(&mut self, key: ConnKey) -> Option<&mut Connection<L>> {
        self.table.get_mut(&key)
    }

    /// All links.
    pub fn iter(&self) -> impl Iterator<Item = &Connection<L>> {
        self.table.values()
    }

    /// All links, mutably.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Connection<L>> {
        self.table.values_mut()
    }

    /// Begins the handshake of an incoming link, unless there are too many.
    pub fn accept(&mut self, directory: &PeerDirectory, socket: Socket, state: L, now: Nanos) {
        if self.table.len() < 2 * directory.members.len() + MAX_EXTRA_LINKS
            && let Ok(key) = directory.accept(&mut self.driver, socket)
        {
            self.insert(key, None, state, now);
        }
    }

    /// Dials a member, at most once in [`REDIAL_INTERVAL`].
    pub fn dial(
        &mut self,
        directory: &PeerDirectory,
        to: MemberId,
        preface: Preface,
        now: Nanos,
    ) -> Result<ConnKey, DialError>
    where
        L: Default,
    {
        self.next_dial.retain(|_, at| *at > now);
        if self.next_dial.contains_key(&to) {
            return Err(DialError::TooEarly);
        }
        self.delay_dial(to, now.after(REDIAL_INTERVAL));
        let key = directory.dial(&mut self.driver, to, preface).map_err(|_| DialError::Failed)?;
        self.insert(key, Some(to), L::default(), now);
        Ok(key)
    }

    /// Prevents dialling the member `to` before `until`.
    pub fn delay_dial(&mut self, to: MemberId, until: Nanos) {
        self.next_dial.insert(to, until);
    }

    /// Closes all links, and lets the next dial of each member begin at once.
    pub fn reset(&mut self) {
        self.table.drain().for_each(|(key, _)| self.driver.close(key));
        self.next_dial.clear();
    }

    fn insert(&mut self, key: ConnKey, peer: Option<MemberId>, state: L, now: Nanos) {
        let buffer = Some(Vec::new());
        self.table.insert(
            key,
            Connection { peer, last_contact: now, state, is_established: false, buffer },
        );
    }

    /// The links that have been silent for `timeout`, or lead to a node that has left the cluster.
    pub fn expired(&self, directory: &PeerDirectory, timeout: Nanos, now: Nanos) -> Vec<ConnKey> {
        self.select(|link| {
            now.since(link.last_contact) > timeout
                || link.peer.is_some_and(|peer| !directory.members.contains_key(&peer))
        })
    }

    /// The keys of the links for which `is_selected` returns `true`.
    pub fn select(&self, is_selected: impl Fn(&Connection<L>) -> bool) -> Vec<ConnKey> {
        self.table.iter().filter(|(_, link)| is_selected(link)).map(|(key, _)| *key).collect()
    }

    /// Closes a link and returns it.
    pub fn close(&mut self, key: ConnKey) -> Option<Connection<L>> {
        self.table.remove(&key).inspect(|_| self.driver.close(key))
    }

    /// Sends on each link what `fill` puts into the empty buffer, until that is nothing or the
    /// socket is full.
    pub fn flush(&mut self, mut fill: impl FnMut(&mut L, &mut Vec<u8>)) {
        for (key, link) in self.table.iter_mut().filter(|(_, link)| link.is_established) {
            while let Some(mut bytes) = link.buffer.take() {
                bytes.clear();
                fill(&mut link.state, &mut bytes);
                if bytes.is_empty() {
                    link.buffer = Some(bytes);
                    break;
                }
                link.buffer = self
                    .driver
                    .send(*key, Payload::new(bytes, Vec::new()))
                    .map(Payload::into_buffer);
            }
        }
    }

    /// Waits for the network or a wake-up. Call [`Self::next_activity`] until it returns `None`.
    pub fn turn(&mut self, wait: Wait) -> io::Result<()> {
        self.driver.turn(wait, &mut self.events)?;
        self.events.retain(|event| event.conn().is_some());
        self.events.reverse();
        Ok(())
    }

    /// Handles the next event of the last turn.
    pub fn next_activity(
        &mut self,
        directory: &PeerDirectory,
        now: Nanos,
    ) -> Option<(ConnKey, Activity<'_, L>)> {
        let event = self.events.pop()?;
        let key = event.conn()?;
        let Some(link) = self.table.get_mut(&key) else { return Some((key, Activity::Ignored)) };
        let activity = match (event, link.peer) {
            (Event::Connected(_), dialled) => match directory.authenticate(&self.driver, key) {
                Some(peer) if dialled.is_none_or(|it| it == peer) => {
                    (link.peer, link.is_established, link.last_contact) = (Some(peer), true, now);
                    Activity::Established(&mut link.state)
                }
                _ => Activity::Failed,
            },
            (Event::Sent(_, payload), _) => {
                link.buffer = Some(payload.into_buffer());
                Activity::Ignored
            }
            (Event::Received(_, buffer), Some(peer)) if link.is_established => {
                link.last_contact = now;
                Activity::Received(peer, &mut link.state, self.driver.bytes(buffer))
            }
            _ => Activity::Failed,
        };
        Some((key, activity))
    }
}

#[cfg(test)]
mod tests;
