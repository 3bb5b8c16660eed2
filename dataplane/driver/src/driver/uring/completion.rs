//! Dispatches io_uring completions. A request's user data encodes its operation and connection.

#![forbid(unsafe_code)]

use io_uring::cqueue;
use rustix::io::Errno;

use super::Uring;
use super::starved::StarvationKind;
use super::table::{Receive, ReceiveOp};
use crate::driver::conn_slots::GENERATIONS;
use crate::driver::{ConnKey, Event, RECEIVE_BUFFER_BYTES, RecvBuffer, Remainder};

/// The kind of an io_uring request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Op {
    /// A poll for connections that wait at a listener.
    PollListener,
    Receive,
    Send,
    Cancel,
    Wake,
    /// A `MSG_RING` wake-up sent to another shard's io_uring.
    Notify,
    /// A `MSG_RING` wake-up received from another shard's io_uring.
    Notified,
    Connect,
    /// A poll that detects a connection reset.
    Watch,
    /// A poll for writability, before sending from a pipe.
    Writable,
    /// A poll for datagrams that wait at a UDP socket.
    PollDatagrams,
    /// A zero-copy send (`SEND_ZC`). The key in its user data refers to an entry of
    /// `zero_copy_sends`, not to a connection.
    SendZeroCopy,
}

impl Op {
    pub(super) fn token(self, key: ConnKey) -> u64 {
        (self as u64) << 56 | u64::from(key.generation) << 32 | u64::from(key.index)
    }

    pub(super) fn of(token: u64) -> (Self, ConnKey) {
        let op = match token >> 56 {
            0 => Self::PollListener,
            1 => Self::Receive,
            2 => Self::Send,
            3 => Self::Cancel,
            4 => Self::Wake,
            5 => Self::Notify,
            6 => Self::Notified,
            7 => Self::Connect,
            8 => Self::Watch,
            9 => Self::Writable,
            10 => Self::PollDatagrams,
            _ => Self::SendZeroCopy,
        };
        let generation = (token >> 32) as u32 & (GENERATIONS - 1);
        (op, ConnKey { index: token as u32, generation })
    }
}

pub(super) fn error_of(result: i32) -> Option<Errno> {
    (result < 0).then(|| Errno::from_raw_os_error(-result))
}

impl Uring {
    pub(super) fn complete(&mut self, cqe: &cqueue::Entry, events: &mut Vec<Event>) {
        let (op, key) = Op::of(cqe.user_data());
        match op {
            Op::PollListener => {
                self.listener_polled(key.index as usize, error_of(cqe.result()), events)
            }
            Op::Receive => self.received(key, cqe, events),
            Op::Send => {
                self.direct.counts.sent_copied += cqe.result().max(0) as u64;
                self.sent(key, cqe.result(), events)
            }
            Op::Writable => self.writable(key, events),
            Op::SendZeroCopy => self.zero_copy_completed(key, cqe, events),
            Op::PollDatagrams => self.datagrams_polled(key, cqe.result(), events),
            Op::Cancel => {}
            Op::Wake => {
                self.waker.clear();
                self.wake_armed = cqueue::more(cqe.flags());
                events.push(Event::Woken);
            }
            Op::Notify => self.msg_ring.refused(key.index), // success is not reported
            Op::Notified => events.push(Event::Woken),
            Op::Connect => self.connected(key, cqe.result(), events),
            Op::Watch => self.watched(key, cqe, events),
        }
    }

    /// Handles the completion of the poll request that detects a connection reset.
    fn watched(&mut self, key: ConnKey, cqe: &cqueue::Entry, events: &mut Vec<Event>) {
        let more = cqueue::more(cqe.flags());
        self.in_flight -= usize::from(!more);
        let Some(conn) = self.conn(key) else { return };
        conn.watched = more;
        if conn.closing || conn.detaching {
            return self.settle(key);
        }
        let result = cqe.result();
        if result > 0 && result & i32::from(libc::POLLERR) != 0 {
            // A receiving connection gets the reset from its receive, after the earlier data, or
            // when it is paused.
            if conn.wanted {
                conn.broken = true;
            } else {
                events.push(conn.failed(key));
            }
        }
    }

    fn received(&mut self, key: ConnKey, cqe: &cqueue::Entry, events: &mut Vec<Event>) {
        let more = cqueue::more(cqe.flags());
        let buffer = cqueue::buffer_select(cqe.flags());
        if let Some(id) = buffer {
            self.ring_of(id).take(id);
            self.buffers_in_use.push(id);
        }
        if !more {
            self.in_flight -= 1;
        }
        let Some(conn) = self.conn(key) else { return };
        if !more {
            conn.receive = Receive::Quiet;
        }
        let kind = StarvationKind::of(conn);
        conn.is_retrying = false;
        if conn.receive_op == ReceiveOp::Poll {
            return self.readable(key, error_of(cqe.result()), events);
        }
        // A receive without a buffer is repeated. Another poll would cost its place in the queue.
        conn.direct.is_declined &= error_of(cqe.result()) == Some(Errno::NOBUFS);
        let (closing, leaving) = (conn.closing, conn.closing || conn.detaching);
        match (error_of(cqe.result()), buffer) {
            _ if closing => {}
            (None, Some(id)) if cqe.result() > 0 => {
                let len = cqe.result() as u32;
                let remainder = match conn.receive_op {
                    ReceiveOp::Single(max) => Remainder::after(len as usize, max as usize, true),
                    _ => Remainder::after(len as usize, RECEIVE_BUFFER_BYTES, false),
                };
                events.push(Event::Received(key, RecvBuffer { id, len, remainder }));
                if !more {
                    conn.wanted &= conn.max_bulk_bytes.is_none();
                    self.to_rearm.push(key);
                }
                self.direct.counts.received_buffered += cqe.result() as u64;
            }
            (None, _) => {
                conn.wanted = false;
                self.watches.push(key);
                events.push(Event::PeerClosed(key));
            }
            (Some(Errno::NOBUFS), _) => {
                self.starved.push(key, kind);
                self.starved_count += 1;
            }
            (Some(Errno::CANCELED), _) => self.to_rearm.push(key),
            (Some(errno), _) => {
                conn.wanted = false;
                events.push(Event::Reset(key, errno.into()));
            }
        }
        if leaving {
            self.settle(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::{AsFd, OwnedFd};
    use std::time::Duration;

    use rustix::net::sockopt::set_socket_linger;

    use super::*;
    use crate::driver::test_support::has_uring;
    use crate::driver::{BULK_BUFFER_BYTES, BULK_BUFFERS, Driver, Wait};

    fn turn(driver: &mut Uring) -> Vec<Event> {
        let mut events = Vec::new();
        driver.turn(Wait::AtMost(100_000_000), &mut events).unwrap();
        events
    }

    /// Test scenario: a TCP reset arrives in the same event loop iteration in which the
    /// connection's receive runs out of buffers, and the connection is then paused. Returns the
    /// events that the driver reports for it.
    fn told_of_a_reset(and_resumed: bool) -> Vec<&'static str> {
        let mut driver = Uring::new().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let pair = |driver: &mut Uring| {
            let peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let fd: OwnedFd = listener.accept().unwrap().0.into();
            let key = driver.open(fd.into()).unwrap();
            driver.set_bulk_receive(key, Some(BULK_BUFFER_BYTES));
            turn(driver);
            (key, peer)
        };
        // Retain half of the buffers, and let other connections take the rest first.
        let mut others: Vec<_> = (0..BULK_BUFFERS).map(|_| pair(&mut driver)).collect();
        let (key, mut peer) = pair(&mut driver);
        driver.pause(key);
        turn(&mut driver);
        driver.resume(key);
        turn(&mut driver);
        let mut kept = Vec::new();
        for (_, other) in &mut others[..usize::from(BULK_BUFFERS) / 2] {
            other.write_all(b"x").unwrap();
            let events = turn(&mut driver);
            let [Event::Received(_, buffer)] = events[..] else { panic!("{events:?}") };
            kept.extend(driver.retain(buffer));
        }
        for (_, other) in &mut others[usize::from(BULK_BUFFERS) / 2..] {
            other.write_all(b"x").unwrap();
        }
        peer.write_all(b"unread").unwrap();
        set_socket_linger(peer.as_fd(), Some(Duration::ZERO)).unwrap();
        drop(peer);
        let events = turn(&mut driver);
        assert_eq!(
            (events.len(), driver.recv_starved()),
            (usize::from(BULK_BUFFERS) / 2, 1),
            "{events:?}"
        );
        driver.pause(key);
        let mut reported = Vec::new();
        for _ in 0..3 {
            if and_resumed {
                driver.resume(key); // once for each piece
            }
            reported.extend(turn(&mut driver).iter().filter_map(|event| match event {
                Event::Received(of, buffer) if *of == key && buffer.len == 6 => Some("all of it"),
                Event::Reset(of, _) if *of == key => Some("reset"),
                _ => None,
            }));
        }
        reported
    }

    #[test]
    fn connections_take_turns_while_buffers_are_short() {
        const PIECE_BYTES: usize = 512;
        const PIECES: usize = 32;
        if !has_uring() {
            return;
        }

        let mut driver = Uring::new().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut keys = Vec::new();
        let mut peers = Vec::new();
        for _ in 0..3 * BULK_BUFFERS {
            peers.push(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
            let fd: OwnedFd = listener.accept().unwrap().0.into();
            let key = driver.open(fd.into()).unwrap();
            driver.set_bulk_receive(key, Some(PIECE_BYTES));
            keys.push(key);
        }

        let is_bulk = |driver: &mut Uring, key: ConnKey| {
            driver.conn(key).is_some_and(|conn| matches!(conn.receive_op, ReceiveOp::Single(_)))
        };
        while !keys.iter().all(|key| is_bulk(&mut driver, *key)) {
            turn(&mut driver);
        }
        for peer in &mut peers {
            peer.write_all(&[0; PIECES * PIECE_BYTES]).unwrap();
        }

        let mut pieces = vec![0; keys.len()];
        while pieces.contains(&0) {
            for event in turn(&mut driver) {
                let Event::Received(key, _) = event else { continue };
                let index = keys.iter().position(|known| *known == key).unwrap();
                pieces[index] += 1;
                driver.resume(key);
            }
            assert!(pieces.iter().all(|count| *count < PIECES), "{pieces:?}");
        }
    }

    #[test]
    fn a_reset_is_reported_when_the_receive_ran_out_of_buffers() {
        if !has_uring() {
            return;
        }
        assert_eq!(told_of_a_reset(false), ["reset"]);
        assert_eq!(told_of_a_reset(true), ["all of it", "reset"]);
    }
}
