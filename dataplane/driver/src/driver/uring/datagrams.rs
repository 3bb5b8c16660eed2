//! The UDP sockets of the io_uring driver. The ring polls them, and plain system calls do the I/O.
//!
//! A multishot receive would need a ring of 64 KiB buffers for GRO, and would empty the socket
//! however long the shard needs for its packets.

#![forbid(unsafe_code)]

use std::os::fd::AsRawFd;

use io_uring::{opcode, types};

use super::Uring;
use super::completion::Op;
use crate::driver::{ConnKey, DatagramId, Event};

/// The key in the user data of a socket's poll.
fn key_of(id: DatagramId) -> ConnKey {
    ConnKey { index: id.0.into(), generation: 0 }
}

impl Uring {
    /// Polls each socket that is not polled yet. A poll completes at once while datagrams wait.
    #[inline]
    pub(super) fn arm_datagrams(&mut self) {
        while let Some(id) = self.unpolled_udp.pop() {
            let Some(socket) = self.udp.get(id) else { continue };

            let fd = types::Fd(socket.fd.as_raw_fd());
            let entry = opcode::PollAdd::new(fd, libc::POLLIN as u32).build();
            self.push(entry, Op::PollDatagrams, key_of(id));
        }
    }

    /// Cancels the poll of a closed socket, which would keep its port bound.
    pub(super) fn disarm_datagrams(&mut self, id: DatagramId) {
        if self.unpolled_udp.contains(&id) {
            return self.unpolled_udp.retain(|other| *other != id);
        }

        let entry = opcode::AsyncCancel::new(Op::PollDatagrams.token(key_of(id))).build();
        self.push(entry, Op::Cancel, key_of(id));
    }

    /// Handles the completion of a socket's poll.
    pub(super) fn datagrams_polled(&mut self, key: ConnKey, result: i32, events: &mut Vec<Event>) {
        let id = DatagramId(key.index as u16);

        // A cancelled poll belongs to an earlier socket with this ID.
        if result != -libc::ECANCELED
            && self.udp.get(id).is_some()
            && !self.unpolled_udp.contains(&id)
        {
            self.unpolled_udp.push(id);
            events.push(Event::Datagrams(id));
        }
    }
}
