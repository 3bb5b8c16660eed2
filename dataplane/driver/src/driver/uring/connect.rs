//! Opens outgoing connections with io_uring.
//!
//! Like a payload, the destination address stays boxed in the connection until the completion is
//! reaped.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use io_uring::{opcode, types};
use rustix::net::SocketAddrAny;
use rustix::net::addr::SocketAddrArg;

use super::completion::{Op, error_of};
use super::{ConnKey, Event, Uring};

/// A socket address in the kernel's `sockaddr` layout.
pub(super) struct Address {
    raw: SocketAddrAny,
    /// For a Unix socket reached through a file descriptor, that descriptor, kept open because the
    /// address's path refers to it.
    _pinned: Option<OwnedFd>,
}

impl Uring {
    pub(super) fn start_connect(
        &mut self,
        fd: OwnedFd,
        to: &impl SocketAddrArg,
        pinned: Option<OwnedFd>,
    ) -> io::Result<ConnKey> {
        let number = types::Fd(fd.as_raw_fd());
        let key = self.admit(fd, Some(Box::new(Address { raw: to.as_any(), _pinned: pinned })));
        // Take the pointer from the box, which stays in place until the completion.
        let address = self.conn(key).and_then(|conn| conn.connecting_to.as_ref());
        let Some((raw, len)) =
            address.map(|address| (address.raw.as_ptr().cast(), address.raw.addr_len()))
        else {
            return Err(io::ErrorKind::NotFound.into());
        };
        self.in_flight += 1;
        self.push(opcode::Connect::new(number, raw, len).build(), Op::Connect, key);
        Ok(key)
    }

    pub(super) fn connected(&mut self, key: ConnKey, result: i32, events: &mut Vec<Event>) {
        self.in_flight -= 1;
        let Some(conn) = self.conn(key) else { return };
        conn.connecting_to = None;
        if conn.closing {
            return self.settle(key);
        }
        match error_of(result) {
            None => {
                events.push(Event::Connected(key));
                self.arm_receive(key);
            }
            Some(errno) => {
                conn.wanted = false;
                events.push(Event::Reset(key, errno.into()));
            }
        }
    }

    /// Cancels a connect in progress.
    pub(super) fn cancel_connect(&mut self, key: ConnKey) {
        let entry = opcode::AsyncCancel::new(Op::Connect.token(key)).build();
        self.push(entry, Op::Cancel, key);
    }
}
