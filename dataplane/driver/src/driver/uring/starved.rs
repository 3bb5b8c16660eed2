//! The connections whose receive has run out of buffers.
//!
//! A turn retries only as many receives as there are buffers. Retrying all would fail for most of
//! them again, so that the cost of each receive would grow with the number of busy connections.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use super::table::Conn;
use crate::driver::{ConnKey, RECEIVE_BUFFERS};

#[derive(Default)]
pub(super) struct StarvedReceives {
    /// Connections that wait for an ordinary buffer, longest waiting first.
    waiting: VecDeque<ConnKey>,
    /// Connections whose retried receive has failed in this turn. They keep their place.
    failed_again: Vec<ConnKey>,
    /// Connections that wait for a bulk buffer. In `waiting`, they would hold up short messages.
    bulk: Vec<ConnKey>,
}

impl StarvedReceives {
    pub(super) fn is_empty(&self) -> bool {
        !self.lacks_ordinary_buffers() && !self.lacks_bulk_buffers()
    }

    pub(super) fn lacks_ordinary_buffers(&self) -> bool {
        !self.waiting.is_empty() || !self.failed_again.is_empty()
    }

    pub(super) fn lacks_bulk_buffers(&self) -> bool {
        !self.bulk.is_empty()
    }

    pub(super) fn push(&mut self, key: ConnKey, kind: StarvationKind) {
        match kind {
            StarvationKind::First => self.waiting.push_back(key),
            StarvationKind::Repeated => self.failed_again.push(key),
            StarvationKind::Bulk => self.bulk.push(key),
        }
    }

    /// Removes the connections whose receive is retried in this turn.
    pub(super) fn next_batch(&mut self) -> impl Iterator<Item = ConnKey> {
        for key in self.failed_again.drain(..).rev() {
            self.waiting.push_front(key);
        }

        let count = self.waiting.len().min(RECEIVE_BUFFERS.into());
        self.waiting.drain(..count).chain(self.bulk.drain(..))
    }
}

/// The way in which a receive has run out of buffers.
#[derive(Clone, Copy)]
pub(super) enum StarvationKind {
    First,
    Repeated,
    Bulk,
}

impl StarvationKind {
    pub(super) fn of(conn: &Conn) -> Self {
        match conn.max_bulk_bytes {
            Some(_) => Self::Bulk,
            None if conn.is_retrying => Self::Repeated,
            None => Self::First,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::driver::test_support::has_uring;
    use crate::driver::uring::Uring;
    use crate::driver::{Driver, Event, Wait};

    const BUFFERS: u32 = RECEIVE_BUFFERS as u32;
    const TIME_LIMIT: Duration = Duration::from_secs(60);

    #[test]
    fn a_receive_that_fails_again_keeps_its_place() {
        let key = |index| ConnKey { index, generation: 0 };
        let mut starved = StarvedReceives::default();
        for index in 0..BUFFERS + 2 {
            starved.push(key(index), StarvationKind::First);
        }
        assert!(starved.next_batch().eq((0..BUFFERS).map(key)));

        starved.push(key(0), StarvationKind::First);
        starved.push(key(1), StarvationKind::Repeated);
        starved.push(key(2), StarvationKind::Repeated);
        assert!(starved.next_batch().eq([1, 2, BUFFERS, BUFFERS + 1, 0].map(key)));
        assert!(starved.is_empty());
    }

    #[test]
    fn a_turn_does_not_sleep_while_receives_wait_for_their_retry() {
        if !has_uring() {
            return;
        }

        let mut driver = Uring::new().unwrap();
        let (socket, mut peer) = UnixStream::pair().unwrap();
        let key = driver.open(OwnedFd::from(socket).into()).unwrap();
        let mut events = Vec::new();
        driver.pause(key);
        while !driver.conn(key).unwrap().may_read_directly() {
            driver.turn(Wait::Poll, &mut events).unwrap();
        }

        // A whole batch of closed connections is ahead of it.
        driver.conn(key).unwrap().wanted = true;
        for index in 1..=BUFFERS {
            driver.starved.push(ConnKey { index: key.index + index, ..key }, StarvationKind::First);
        }
        driver.starved.push(key, StarvationKind::First);
        peer.write_all(b"x").unwrap();

        events.clear();
        let start = Instant::now();
        while events.is_empty() {
            driver.turn(Wait::AtMost(TIME_LIMIT.as_nanos() as u64), &mut events).unwrap();
            assert!(start.elapsed() < TIME_LIMIT, "the turn has slept");
        }
        assert!(matches!(events[..], [Event::Received(of, _)] if of == key), "{events:?}");
    }
}
