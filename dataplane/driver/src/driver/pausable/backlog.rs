//! The events that arrive for paused work, and the flow control that bounds them.

#![forbid(unsafe_code)]

use std::io::ErrorKind;

use super::owned::OwnedBuffers;
use crate::driver::{ConnKey, Driver, Event, RECEIVE_BUFFER_BYTES, Wait, make_room};

/// Queued bytes of one connection at which its receiving stops.
const MAX_CONN_BYTES: u32 = 64 << 10;
/// Queued receives of one connection at which its receiving stops.
const MAX_CONN_RECEIVES: u8 = 16;
/// Queued bytes of all connections above which each one stops after its next receive.
const SOFT_LIMIT_BYTES: usize = 1 << 20;
/// Queued events at which the backlog is full. This leaves buffer IDs for two more polls.
const MAX_EVENTS: usize = 32 << 10;

/// A connection of the pausable work.
#[derive(Clone, Copy, Default)]
pub(super) struct Conn {
    generation: u32,
    pub(super) queued_bytes: u32,
    queued_receives: u8,
    is_open: bool,
    /// Whether its protocol has stopped receiving.
    pub(super) is_paused: bool,
    /// Whether the backlog has stopped receiving.
    pub(super) is_throttled: bool,
}

/// The connections of the pausable work, and their events from the polls of pauses.
#[derive(Default)]
pub(super) struct Backlog {
    conns: Vec<Conn>,
    /// Connections that await [`Event::Detached`]. Their indexes may have been reused.
    detaching: Vec<ConnKey>,
    /// Connections whose receiving has been stopped, until their protocol has seen their input.
    throttled: Vec<ConnKey>,
    burst: Option<Burst>,
    events: Vec<Event>,
    buffers: OwnedBuffers,
}

/// Consecutive full buffers of one connection.
#[derive(Clone, Copy)]
struct Burst {
    key: ConnKey,
    bytes: u32,
}

impl Backlog {
    pub(super) fn add_conn(&mut self, key: ConnKey) {
        let index = key.index as usize;
        if self.conns.len() <= index {
            make_room(&mut self.conns, index + 1);
            self.conns.resize(index + 1, Conn::default());
        }
        self.conns[index] = Conn { generation: key.generation, is_open: true, ..Conn::default() };
    }

    pub(super) fn remove_conn(&mut self, key: ConnKey) {
        match self.conn(key) {
            Some(conn) => conn.is_open = false,
            None => self.detaching.retain(|detaching| *detaching != key),
        }
    }

    pub(super) fn begin_detach(&mut self, key: ConnKey) {
        if let Some(conn) = self.conn(key) {
            conn.is_open = false;
            self.detaching.push(key);
        }
    }

    #[inline]
    pub(super) fn conn(&mut self, key: ConnKey) -> Option<&mut Conn> {
        let conn = self.conns.get_mut(key.index as usize)?;
        (conn.is_open && conn.generation == key.generation).then_some(conn)
    }

    /// Whether `event` is for the pausable work.
    #[inline(always)]
    pub(super) fn claims(&mut self, event: &Event) -> bool {
        // A wake-up is claimed: the pausable work needs another turn to see the new messages.
        let Some(key) = event.conn() else { return matches!(event, Event::Woken) };
        self.conn(key).is_some() || !self.detaching.is_empty() && self.is_detaching(key)
    }

    #[cold]
    fn is_detaching(&self, key: ConnKey) -> bool {
        self.detaching.contains(&key)
    }

    /// Forgets the connections whose last event is among the claimed `events`.
    #[inline]
    pub(super) fn end_detaches(&mut self, events: &[Event]) {
        if self.detaching.is_empty() {
            return;
        }

        for event in events {
            if let Event::Detached(key, _) = event {
                self.detaching.retain(|detaching| detaching != key);
            }
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.buffers.held_bytes()
    }

    /// [`OwnedBuffers::clear`] for an empty backlog.
    #[inline]
    pub(super) fn clear_buffers(&mut self, driver: &impl Driver, wait: Wait) -> Wait {
        self.buffers.clear(driver, wait)
    }

    pub(super) fn is_full(&self, max_bytes: usize) -> bool {
        self.events.len() >= MAX_EVENTS || self.bytes() >= max_bytes
    }

    /// Queues an event of the latest poll of `driver`.
    pub(super) fn push(&mut self, driver: &mut impl Driver, event: Event) {
        match event {
            // Later bytes may arrive before it is handled. The driver receives into a buffer instead.
            Event::Received(_, buffer) if buffer.is_notification() => {}
            // Any event leads to another turn.
            Event::Woken if !self.is_empty() => {}
            Event::Received(key, buffer) => {
                let owned = self.buffers.keep(driver, buffer);
                self.events.push(Event::Received(key, owned));
                self.count_receive(driver, key, buffer.len);
            }
            event if self.postpones(&*driver, &event) => {}
            event => self.events.push(event),
        }
    }

    /// Whether `event` is the end of a throttled connection, which gets its data first. The driver
    /// reports that end again after the connection has been resumed. Any other end cancels the
    /// resumption.
    fn postpones(&mut self, driver: &impl Driver, event: &Event) -> bool {
        match *event {
            Event::Reset(key, ref error)
                if error.kind() == ErrorKind::ConnectionReset
                    && self.withholds_data(driver, key) =>
            {
                true
            }
            Event::PeerClosed(key) | Event::Reset(key, _) => {
                // Resuming would report the end again.
                self.conn(key).into_iter().for_each(|conn| conn.is_throttled = false);
                false
            }
            _ => false,
        }
    }

    /// Whether bytes are in the socket only because the backlog has stopped receiving.
    fn withholds_data(&mut self, driver: &impl Driver, key: ConnKey) -> bool {
        self.conn(key).is_some_and(|conn| conn.is_throttled && !conn.is_paused)
            && driver.recv_pending(key) > 0
    }

    fn count_receive(&mut self, driver: &mut impl Driver, key: ConnKey, len: u32) {
        let is_crowded = self.bytes() > SOFT_LIMIT_BYTES;
        let Some(conn) = self.conn(key) else { return };

        conn.queued_bytes += len;
        conn.queued_receives = conn.queued_receives.saturating_add(1);

        let has_enough =
            conn.queued_bytes >= MAX_CONN_BYTES || conn.queued_receives >= MAX_CONN_RECEIVES;
        if has_enough || is_crowded {
            self.throttle(driver, key);
        }
    }

    /// Counts a buffer of a poll that is too large for a lease. A connection that floods such a poll
    /// receives no more in the pauses of the turn.
    #[cold]
    pub(super) fn count_burst(&mut self, driver: &mut impl Driver, key: ConnKey, len: usize) {
        let earlier = self.burst.take().filter(|burst| burst.key == key);
        if len < RECEIVE_BUFFER_BYTES {
            return;
        }

        let bytes = earlier.map_or(0, |burst| burst.bytes) + len as u32;
        if bytes < MAX_CONN_BYTES {
            self.burst = Some(Burst { key, bytes });
        } else {
            self.throttle(driver, key);
            self.request_release();
        }
    }

    fn throttle(&mut self, driver: &mut impl Driver, key: ConnKey) {
        let Some(conn) = self.conn(key).filter(|conn| !conn.is_throttled) else { return };

        conn.is_throttled = true;
        self.throttled.push(key);
        driver.pause(key);
    }

    /// Makes the next turn call [`Self::release`] if a connection is throttled.
    fn request_release(&mut self) {
        if self.events.is_empty() && !self.throttled.is_empty() {
            self.events.push(Event::Woken);
        }
    }

    /// Resumes the throttled connections whose input has been handled. The others wait for one more
    /// turn, in which their protocol may stop them.
    fn resume_handled(&mut self, driver: &mut impl Driver) {
        let mut throttled = std::mem::take(&mut self.throttled);

        throttled.retain(|key| {
            let Some(conn) = self.conn(*key) else { return false };
            if conn.queued_bytes > 0 {
                return true;
            }

            if std::mem::take(&mut conn.is_throttled) && !conn.is_paused {
                driver.resume(*key);
            }
            false
        });
        self.throttled = throttled;
    }

    /// Exchanges the queued bytes for the empty `buffers`. [`Self::prepend_to`] must follow.
    #[cold]
    pub(super) fn release(&mut self, driver: &mut impl Driver, buffers: &mut OwnedBuffers) {
        std::mem::swap(&mut self.buffers, buffers);
        self.resume_handled(driver);

        for index in 0..self.events.len() {
            let Event::Received(key, _) = self.events[index] else { continue };
            let Some(conn) = self.conn(key) else { continue };

            conn.queued_bytes = 0;
            conn.queued_receives = 0;
        }
    }

    /// Moves the queued events in front of `events`, those of the latest poll of `driver`.
    #[cold]
    pub(super) fn prepend_to(&mut self, driver: &impl Driver, events: &mut Vec<Event>) {
        if !self.throttled.is_empty() {
            events.retain(|event| !self.postpones(driver, event));
        }

        self.events.append(events);
        std::mem::swap(&mut self.events, events);
        self.request_release();
    }
}
