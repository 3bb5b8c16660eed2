//! Arms the long-lived io_uring requests: accepts, receives, reset polls and the waker.

#![forbid(unsafe_code)]

use std::os::fd::AsRawFd;

use io_uring::{opcode, squeue, types};

use super::completion::Op;
use super::table::{Conn, Receive, ReceiveOp};
use super::{ACCEPTS_PER_TURN, BULK_GROUP, GROUP, Listener, Uring};
use crate::driver::{ConnKey, RECEIVE_BUFFERS, ReceiveMode};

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

    /// Submits single-shot accepts for a listener until `ACCEPTS_PER_TURN` are pending. A multishot
    /// accept would take the whole backlog in one event loop iteration, at 5 us each, and stall
    /// this shard's clients.
    fn arm_accept(&mut self, index: usize) {
        let Some(Some(listener)) = self.listeners.get_mut(index) else { return };
        let fd = types::Fd(listener.fd.as_raw_fd());
        let missing = ACCEPTS_PER_TURN - std::mem::replace(&mut listener.armed, ACCEPTS_PER_TURN);
        for _ in 0..missing {
            let nobody = std::ptr::null_mut();
            let entry = opcode::Accept::new(fd, nobody, nobody.cast()).flags(libc::SOCK_CLOEXEC);
            self.push(entry.build(), Op::Accept, ConnKey { index: index as u32, generation: 0 });
        }
    }

    /// Cancels a listener's pending io_uring accept requests, or removes the listener if it has
    /// none.
    pub(super) fn disarm_accept(&mut self, index: usize) {
        match &self.listeners[index] {
            Some(listener) if listener.armed > 0 => {
                let key = ConnKey { index: index as u32, generation: 0 };
                let all = types::CancelBuilder::user_data(Op::Accept.token(key)).all();
                self.push(opcode::AsyncCancel2::new(all).build(), Op::Cancel, key);
            }
            _ => self.listeners[index] = None,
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
            let single = |group| {
                let entry = opcode::Recv::new(fd, std::ptr::null_mut(), 0).buf_group(group);
                (ReceiveOp::Single, entry.build().flags(squeue::Flags::BUFFER_SELECT))
            };
            let (op, entry) = match conn.direct.mode {
                _ if conn.direct.notifies() => {
                    (ReceiveOp::Poll, opcode::PollAdd::new(fd, libc::POLLIN as u32).build())
                }
                ReceiveMode::Buffers | ReceiveMode::Notify if conn.pieces => single(BULK_GROUP),
                ReceiveMode::Buffers => {
                    (ReceiveOp::Multishot, opcode::RecvMulti::new(fd, GROUP).build())
                }
                ReceiveMode::Stepwise | ReceiveMode::Notify => single(GROUP),
            };
            (conn.receive_op, conn.direct.is_declined) = (op, false);
            self.in_flight += 1;
            self.push(entry, Op::Receive, key);
        }
    }

    /// Returns used receive buffers to the kernel and re-arms requests, before the next
    /// `io_uring_enter`.
    pub(super) fn prepare(&mut self) {
        for id in self.buffers_in_use.drain(..) {
            let ring =
                if id < RECEIVE_BUFFERS { &mut self.buffers } else { &mut self.bulk_buffers };
            ring.give_unless_retained(id);
        }
        for ring in [&mut self.buffers, &mut self.bulk_buffers] {
            ring.take_back();
            ring.publish();
        }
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

    pub(super) fn arm_listeners(&mut self) {
        for index in 0..self.listeners.len() {
            let fits = |it: &Listener| !it.closing && !it.is_paused && it.armed < ACCEPTS_PER_TURN;
            if self.listeners[index].as_ref().is_some_and(fits) {
                self.arm_accept(index);
            }
        }
    }
}
