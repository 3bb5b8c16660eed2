//! The simulated network: its links, clocks and per-driver connection tables.
//!
//! A test's scheduler uses it to deliver bytes and to find the drivers that are ready.

#![forbid(unsafe_code)]

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::time::{Nanos, Now};
use rustix::io::Errno;

use super::Rng;
use super::datagrams::DatagramNet;
use super::link::{CloseState, Direction, Link, Read, Server, move_front};
use super::socket::SimSocket;
use crate::driver::conn_slots::ConnSlots;
use crate::driver::direct::DirectState;
use crate::driver::{ConnKey, DatagramId, Event, ListenerId, Payload};

/// The limits and fault probabilities of a simulated network.
#[derive(Clone, Copy, Debug)]
pub struct FaultRates {
    /// Bytes of one direction that may be on the wire or unread.
    pub window: usize,
    /// Number of receive buffers per driver.
    pub buffers: u16,
    /// Percent chance that a receive returns only part of the arrived bytes.
    pub cut_reads: usize,
    /// Percent chance that a send takes only part of what fits.
    pub cut_sends: usize,
    /// Percent chance that bytes are still delivered after a pause.
    pub late_reads: usize,
    /// Whether sends happen immediately, as with epoll, or in the next event loop iteration, as
    /// with io_uring.
    pub sends_at_once: bool,
}

/// How often each simulated fault has occurred.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Receives that were cut short.
    pub cut_reads: u64,
    /// Partial sends, including those limited by the window.
    pub short_sends: u64,
    /// Receives after a pause.
    pub late_reads: u64,
    /// Receives that were deferred for lack of buffers.
    pub starved: u64,
    /// Number of splice operations.
    pub splices: u64,
    /// Polls of all drivers, including those of pauses.
    pub polls: u64,
}

/// A simulated network with its clocks.
pub struct Net {
    mono: Nanos,
    wall_us: u64,
    pub(super) links: Vec<Link>,
    pub(super) hosts: Vec<SimHost>,
    /// The network's limits and fault probabilities.
    pub rates: FaultRates,
    /// The datagrams on their way.
    pub datagrams: DatagramNet,
    /// The faults that have occurred.
    pub counts: Counts,
    /// Whether the drivers offer [`crate::driver::Driver::splice`].
    pub can_splice: bool,
    /// Calls of [`crate::driver::Driver::end_ack_delay`].
    pub quick_acks: usize,
    /// Whether bytes on the wire may arrive during any poll, such as that of a pause.
    pub delivers_in_polls: bool,
    /// Runs whenever a driver reads the monotonic clock, to let other shards run within a turn.
    pub preemption: Option<Rc<dyn Fn()>>,
    /// The simulated connections whose peer acknowledges nothing, and since when.
    pub(super) vanished: BTreeMap<usize, Nanos>,
    pub(super) rng: Rng,
    /// Pending outgoing connects: the simulated connection's index and its destination.
    connects: VecDeque<(usize, SocketAddr)>,
}

/// The state of one driver in the simulated network.
#[derive(Default)]
pub(super) struct SimHost {
    pub(super) conns: ConnSlots<Conn>,
    pub(super) backlog: VecDeque<(ListenerId, SimSocket)>,
    /// The numbers of the open UDP sockets.
    pub(super) udp: Vec<u16>,
    pub(super) unreachable: bool,
    /// Events that were produced outside an event loop iteration.
    pub(super) pending: Vec<Event>,
    pub(super) woken: Arc<AtomicBool>,
    pub(super) starved: u64,
}

/// The receive state of a simulated connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Receive {
    On,
    /// Receiving is paused, but the driver's next poll ([`crate::driver::Driver::turn`]) may still
    /// deliver data.
    Stopping,
    Off,
    /// The connection delivers no data: a reset has been reported, or the connect is still pending.
    Over,
}

pub(super) struct Conn {
    pub(super) link: usize,
    pub(super) receive: Receive,
    pub(super) sending: Option<Payload>,
    pub(super) direct: DirectState,
}

impl Net {
    /// Creates a network without connections, for the given number of drivers.
    pub fn new(drivers: usize, rates: FaultRates, seed: u64) -> Rc<RefCell<Self>> {
        Rc::new(RefCell::new(Self {
            mono: Nanos::SECOND,
            wall_us: 1_700_000_000_000_000,
            links: Vec::new(),
            hosts: (0..drivers).map(|_| SimHost::default()).collect(),
            rates,
            datagrams: DatagramNet::new(seed),
            counts: Counts::default(),
            delivers_in_polls: false,
            can_splice: false,
            quick_acks: 0,
            preemption: None,
            vanished: BTreeMap::new(),
            rng: Rng::new(seed),
            connects: VecDeque::new(),
        }))
    }

    /// The monotonic clock and the wall clock.
    pub fn now(&self) -> Now {
        Now { mono: self.mono, wall_us: self.wall_us }
    }

    /// Advances the monotonic clock and the wall clock by `span`.
    pub fn advance(&mut self, span: Nanos) {
        let before = self.mono.0 / 1_000;
        self.mono = self.mono.after(span);
        self.wall_us += self.mono.0 / 1_000 - before;
    }

    /// Shifts the wall clock by the given microseconds.
    pub fn shift_wall_clock(&mut self, by_us: i64) {
        self.wall_us = self.wall_us.saturating_add_signed(by_us);
    }

    /// Connects a client to the first driver's first listener. Returns `None` if it has stopped
    /// listening.
    pub fn connect(&mut self) -> Option<usize> {
        self.connect_to(ListenerId(0))
    }

    /// Connects a client to the given listener of the first driver. See [`Self::connect`].
    pub fn connect_to(&mut self, listener: ListenerId) -> Option<usize> {
        if self.hosts[0].unreachable {
            return None;
        }
        let number = self.links.len();
        let (socket, fate) = SimSocket::new(number as u32);
        self.links.push(Link::new(fate));
        self.hosts[0].backlog.push_back((listener, socket));
        Some(number)
    }

    /// Starts a driver's outgoing connect.
    pub(super) fn start_connect(&mut self, to: SocketAddr) -> (SimSocket, usize) {
        let number = self.links.len();
        let (socket, fate) = SimSocket::new(number as u32);
        self.links.push(Link::new(fate));
        self.connects.push_back((number, to));
        (socket, number)
    }

    /// The next pending outgoing connect, as its connection index and destination. The test plays
    /// the remote server with the client-side methods, such as [`write`](Self::write) and
    /// [`read`](Self::read).
    pub fn next_connect(&mut self) -> Option<(usize, SocketAddr)> {
        self.connects.pop_front()
    }

    /// Accepts or refuses an outgoing connect.
    pub fn answer_connect(&mut self, link: usize, accepts: bool) {
        let Server::Open(driver, key) = self.links[link].server else { return };
        if let Some(conn) = self.slot_mut(driver, key)
            && accepts
        {
            conn.receive = Receive::On;
        }
        let event = if accepts {
            Event::Connected(key)
        } else {
            self.links[link].reset_by_client(true);
            Event::Reset(key, Errno::CONNREFUSED.into())
        };
        self.hosts[driver].pending.push(event);
    }

    /// Fails an outgoing connect as the kernel does when no local port is free.
    pub fn fail_connect_without_port(&mut self, link: usize) {
        let Server::Open(driver, key) = self.links[link].server else { return };

        self.links[link].reset_by_client(true);
        self.hosts[driver].pending.push(Event::Reset(key, Errno::ADDRNOTAVAIL.into()));
    }

    /// Writes from the client's side, and returns how many bytes fitted.
    pub fn write(&mut self, link: usize, bytes: &[u8]) -> usize {
        let n = bytes.len().min(self.room(link));
        self.links[link].up.wire.extend(&bytes[..n]);
        n
    }

    /// Reads up to `max` bytes from the client's side.
    pub fn read(&mut self, link: usize, max: usize, into: &mut Vec<u8>) -> Read {
        let link = &mut self.links[link];
        let n = max.min(link.down.arrived.len());
        move_front(&mut link.down.arrived, n, into);
        match (link.down.arrived.is_empty(), link.broken, link.down.end) {
            (true, true, _) => Read::Reset,
            (true, false, CloseState::Arrived) => Read::Ended,
            _ => Read::Open,
        }
    }

    /// Bytes that a client may send now.
    pub fn room(&self, link: usize) -> usize {
        let link = &self.links[link];
        if link.cut || link.broken { 0 } else { link.up.room(self.rates.window) }
    }

    /// Whether a client's read would find anything.
    pub fn is_readable(&self, link: usize) -> bool {
        let link = &self.links[link];
        !link.down.arrived.is_empty() || link.broken || link.down.end == CloseState::Arrived
    }

    /// Shuts down the client's sending side.
    pub fn finish(&mut self, link: usize) {
        self.links[link].up.finish();
    }

    /// Resets from the client's side. `lose_arrived` also discards data that the server has not
    /// read.
    pub fn reset(&mut self, link: usize, lose_arrived: bool) {
        self.links[link].reset_by_client(lose_arrived);
    }

    /// Simulates a peer that disappears without closing the connection: from now on, its unread
    /// bytes count as unacknowledged.
    pub fn vanish(&mut self, link: usize) {
        self.vanished.insert(link, self.mono);
    }

    /// The simulated connections and directions that have undelivered data on the wire.
    pub fn moving(&self) -> impl Iterator<Item = (usize, Direction)> + '_ {
        self.links.iter().enumerate().flat_map(|(n, link)| {
            let up = link.up.is_moving().then_some((n, Direction::Up));
            let down = link.down.is_moving().then_some((n, Direction::Down));
            up.into_iter().chain(down)
        })
    }

    /// Number of bytes sent in `direction` and not yet delivered.
    pub fn on_the_wire(&self, link: usize, direction: Direction) -> usize {
        let link = &self.links[link];
        if direction == Direction::Up { link.up.wire.len() } else { link.down.wire.len() }
    }

    /// Delivers up to `max` bytes, and the FIN if no bytes precede it.
    pub fn deliver(&mut self, link: usize, direction: Direction, max: usize) {
        self.links[link].deliver(direction, max);
    }

    /// Closes the connections whose sockets were dropped before a driver opened them.
    pub fn apply_outcomes(&mut self) {
        self.links.iter_mut().for_each(Link::apply_outcome);
    }

    /// Whether a sleeping driver would be woken now.
    pub fn is_ready(&self, driver: usize) -> bool {
        let host = &self.hosts[driver];
        host.woken.load(Ordering::Acquire)
            || !host.pending.is_empty()
            || self.readable_udp(driver).next().is_some()
            || !host.unreachable && !host.backlog.is_empty()
            || host.conns.iter().any(|(_, conn)| {
                let link = &self.links[conn.link];
                let reads = match conn.receive {
                    Receive::On | Receive::Stopping => link.is_readable(),
                    Receive::Off => link.cut,
                    Receive::Over => false,
                };
                let sends = link.cut || link.down.room(self.rates.window) > 0;
                reads || conn.sending.is_some() && sends
            })
    }

    /// Number of connections that the server has not closed.
    pub fn served(&self) -> usize {
        self.links.iter().filter(|link| link.server != Server::Closed).count()
    }

    pub(super) fn readable_udp(&self, driver: usize) -> impl Iterator<Item = DatagramId> {
        let sockets = self.hosts[driver].udp.iter().copied();
        sockets.filter(|number| self.datagrams.is_readable(*number)).map(DatagramId)
    }

    pub(super) fn slot(&self, driver: usize, key: ConnKey) -> Option<&Conn> {
        self.hosts[driver].conns.get(key)
    }

    pub(super) fn slot_mut(&mut self, driver: usize, key: ConnKey) -> Option<&mut Conn> {
        self.hosts[driver].conns.get_mut(key)
    }
}
