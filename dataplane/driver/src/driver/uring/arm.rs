//! Arms the long-lived io_uring requests: receives, reset polls and the waker.

#![forbid(unsafe_code)]

use std::os::fd::AsRawFd;

use io_uring::{opcode, squeue, types};

use super::buffers::SHORTAGE_BYTES;
use super::completion::Op;
use super::table::{Conn, Receive, ReceiveOp};
use super::{BULK_GROUP, GROUP, Uring};
use crate::driver::{ConnKey, RECEIVE_BUFFERS, ReceiveMode};

/// `IORING_RECVSEND_POLL_FIRST`: wait for data before the first attempt to receive.
const POLL_FIRST: u16 = 1;

impl Uring {
    /// Polls a connection for a reset. The poll stays armed when receiving resumes.
    pub(super) fn watch(&mut self, key: ConnKey) {
        let fits = |conn: &&mut Conn| !conn.closing && !conn.detaching;
        let Some(conn) = self.conn(key).filter(fits) else {
            return;
        };
        if conn.broken {
            // A receiving connection gets the reset from its receive, after the earlier data.
            if !conn.wanted {
                let failed = conn.failed(key);
                self.pending.push(failed);
            }
            return;
        }
        if std::mem::replace(&mut conn.watched, true) {
            return;
        }
        let fd = types::Fd(conn.fd.as_raw_fd());
        self.in_flight += 1;
        // Multishot, since a normal EOF also completes the poll.
        let entry = opcode::PollAdd::new(fd, libc::POLLERR as u32).multi(true).build();
        self.push(entry, Op::Watch, key);
    }

    pub(super) fn unwatch(&mut self, key: ConnKey) {
        if self.conn(key).is_some_and(|conn| conn.watched) {
            let entry = opcode::AsyncCancel::new(Op::Watch.token(key)).build();
            self.push(entry, Op::Cancel, key);
        }
    }

    pub(super) fn arm_receive(&mut self, key: ConnKey) {
        if let Some(conn) = self.conn(key)
            && conn.wanted
            && !conn.closing
            && conn.connecting_to.is_none()
            && conn.receive == Receive::Quiet
        {
            conn.receive = Receive::Armed;
            let fd = types::Fd(conn.fd.as_raw_fd());
            let flags = if conn.direct.mode == ReceiveMode::Head { POLL_FIRST } else { 0 };
            let single = |group, max: usize| {
                let entry = opcode::Recv::new(fd, std::ptr::null_mut(), max as u32);
                let entry = entry.buf_group(group).ioprio(flags);
                (ReceiveOp::Single(max as u32), entry.build().flags(squeue::Flags::BUFFER_SELECT))
            };
            let (op, entry) = match (conn.direct.mode, conn.max_bulk_bytes) {
                _ if conn.direct.notifies() => {
                    (ReceiveOp::Poll, opcode::PollAdd::new(fd, libc::POLLIN as u32).build())
                }
                (ReceiveMode::Buffers | ReceiveMode::Notify, Some(max)) => {
                    single(BULK_GROUP, max as usize)
                }
                (ReceiveMode::Buffers, None) => {
                    (ReceiveOp::Multishot, opcode::RecvMulti::new(fd, GROUP).build())
                }
                (mode, _) => single(GROUP, mode.max_receive_bytes()),
            };
            conn.receive_op = op;
            self.in_flight += 1;
            self.push(entry, Op::Receive, key);
        }
    }

    /// Returns used receive buffers to the kernel and re-arms requests, before the next
    /// `io_uring_enter`.
    pub(super) fn prepare(&mut self) {
        let received = self.direct.counts.received_buffered;
        if received - std::mem::replace(&mut self.earlier_received_bytes, received)
            > SHORTAGE_BYTES as u64
        {
            self.buffers.shrink_if_short();
        }

        self.buffers.follow_leases();
        for id in self.buffers_in_use.drain(..) {
            let ring =
                if id < RECEIVE_BUFFERS { &mut self.buffers } else { &mut self.bulk_buffers };
            ring.give_unless_retained(id);
        }
        if self.starved.lacks_ordinary_buffers() {
            self.buffers.grow();
        }
        if self.starved.lacks_bulk_buffers() {
            self.bulk_buffers.grow();
        }
        for ring in [&mut self.buffers, &mut self.bulk_buffers] {
            ring.take_back();
            ring.publish();
        }

        let mut starved = std::mem::take(&mut self.starved);
        for key in starved.next_batch() {
            let Some(conn) = self.conn(key) else { continue };
            conn.is_retrying = true;
            self.arm_receive(key);
        }
        self.starved = starved;

        while let Some(key) = self.watches.pop() {
            self.watch(key);
        }
        while let Some(key) = self.to_rearm.pop() {
            self.arm_receive(key);
        }
        if !self.wake_armed {
            self.wake_armed = true;
            let fd = types::Fd(self.waker.fd().as_raw_fd());
            let entry = opcode::PollAdd::new(fd, libc::POLLIN as u32).multi(true).build();
            self.push(entry, Op::Wake, ConnKey { index: 0, generation: 0 });
        }
    }
}
