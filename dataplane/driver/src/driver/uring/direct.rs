//! Splices and reads that bypass the io_uring driver's receive buffers. Poll requests report when a
//! socket is ready.
//!
//! io_uring's own splice always runs on a worker thread, so the transfers are plain system calls.

#![forbid(unsafe_code)]

use std::os::fd::{AsFd, AsRawFd};

use io_uring::{opcode, types};
use rustix::io::Errno;

use super::Uring;
use super::completion::Op;
use super::table::{Receive, ReceiveOp};
use crate::driver::{ConnKey, Event, ReceiveMode, RecvBuffer};

impl Uring {
    pub(super) fn change_receive_mode(&mut self, key: ConnKey, mode: ReceiveMode) {
        let Some(conn) = self.conn(key) else { return };
        conn.direct.mode = mode;
        // The other requests end with their next completion.
        let is_multishot =
            conn.receive == Receive::Armed && conn.receive_op == ReceiveOp::Multishot;
        if is_multishot && mode != ReceiveMode::Buffers {
            conn.receive = Receive::Cancelling;
            self.push(opcode::AsyncCancel::new(Op::Receive.token(key)).build(), Op::Cancel, key);
        }
    }

    /// Handles the completion of the readability poll that replaces the receive while a connection
    /// bypasses the driver's buffers.
    pub(super) fn readable(&mut self, key: ConnKey, error: Option<Errno>, events: &mut Vec<Event>) {
        let Some(conn) = self.conn(key) else { return };
        if conn.closing || conn.detaching {
            return self.settle(key);
        }
        if conn.wanted && conn.direct.notifies() && error != Some(Errno::CANCELED) {
            conn.direct.is_declined = true;
            events.push(Event::Received(key, RecvBuffer::NOTIFICATION));
        }
        self.to_rearm.push(key);
    }

    /// Handles a connection error from a `splice` or read that bypassed the receive buffers.
    pub(super) fn receive_failed<T: Default>(&mut self, key: ConnKey, errno: Errno) -> T {
        if let Some(conn) = self.conn(key) {
            conn.wanted = false;
        }
        self.pending.push(Event::Reset(key, errno.into()));
        T::default()
    }

    /// Waits until the socket is writable, to continue splicing the in-flight payload from its
    /// pipe.
    pub(super) fn await_room(&mut self, key: ConnKey) {
        let Some(conn) = self.conn(key) else { return };
        let entry = opcode::PollAdd::new(types::Fd(conn.fd.as_raw_fd()), libc::POLLOUT as u32);
        self.in_flight += 1;
        self.push(entry.build(), Op::Writable, key);
    }

    pub(super) fn writable(&mut self, key: ConnKey, events: &mut Vec<Event>) {
        let Some(conn) = self.conns.get_mut(key) else { return };
        let payload = conn.sending.as_mut().filter(|_| !conn.closing);
        let result = payload.map_or(Ok(true), |it| self.direct.send_piped(conn.fd.as_fd(), it));
        self.sent(key, result.map_or_else(|errno| -errno.raw_os_error(), |_| 0), events);
    }
}
