//! The listeners of the io_uring driver. The ring polls them, and plain system calls accept.
//!
//! A multishot accept would take the whole backlog in one event loop iteration, at 5 us each, and
//! stall this shard's clients. A single-shot accept fails once before it waits, which is expensive.

#![forbid(unsafe_code)]

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;

use io_uring::{opcode, types};
use rustix::io::Errno;
use rustix::net::SocketFlags;

use super::Uring;
use super::completion::Op;
use crate::driver::accept::{ACCEPT_PAUSE, accept_waiting};
use crate::driver::{ConnKey, Event, ListenerId, clock};

pub(super) struct Listener {
    pub(super) fd: Arc<OwnedFd>,
    /// Whether the kernel holds a poll request for the listener.
    is_polled: bool,
    /// Whether the listener is removed once its poll has completed.
    pub(super) is_closing: bool,
    pub(super) is_paused: bool,
}

impl Listener {
    pub(super) fn new(fd: Arc<OwnedFd>) -> Self {
        Self { fd, is_polled: false, is_closing: false, is_paused: false }
    }
}

/// The key in the user data of a listener's poll.
fn key_of(index: usize) -> ConnKey {
    ConnKey { index: index as u32, generation: 0 }
}

impl Uring {
    /// Polls each accepting listener that is not polled yet.
    pub(super) fn arm_listeners(&mut self) {
        for index in 0..self.listeners.len() {
            let Some(listener) = &mut self.listeners[index] else { continue };
            if !(listener.is_polled || listener.is_closing || listener.is_paused) {
                listener.is_polled = true;
                let fd = types::Fd(listener.fd.as_raw_fd());
                let entry = opcode::PollAdd::new(fd, libc::POLLIN as u32).build();
                self.push(entry, Op::PollListener, key_of(index));
            }
        }
    }

    /// Cancels the poll of a paused or closing listener. A closing one without a poll is removed.
    pub(super) fn disarm_listener(&mut self, index: usize) {
        let key = key_of(index);
        if self.listeners[index].as_ref().is_some_and(|listener| listener.is_polled) {
            self.push(
                opcode::AsyncCancel::new(Op::PollListener.token(key)).build(),
                Op::Cancel,
                key,
            );
        } else {
            self.listeners[index].take_if(|listener| listener.is_closing);
        }
    }

    /// Handles the completion of a listener's poll.
    pub(super) fn listener_polled(
        &mut self,
        index: usize,
        error: Option<Errno>,
        events: &mut Vec<Event>,
    ) {
        self.listeners[index].take_if(|listener| listener.is_closing);
        let Some(listener) = &mut self.listeners[index] else { return };
        listener.is_polled = false;
        if listener.is_paused || error == Some(Errno::CANCELED) {
            return;
        }
        let id = ListenerId(index as u16);
        if let Err(errno) = accept_waiting(id, listener.fd.as_fd(), SocketFlags::empty(), events) {
            // Report only the first failure of a pause.
            let until = clock::monotonic().after(ACCEPT_PAUSE);
            if self.accept_paused_until.replace(until).is_none() {
                events.push(Event::AcceptFailed(errno.into()));
            }
        }
    }
}
