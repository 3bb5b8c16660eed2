//! Sends large stored values with `SEND_ZC`, so that the network card reads them in place.
//!
//! The kernel reads a payload's memory until it posts a notification for each send, which can be
//! after the connection has closed. The payload is held until then, and its references keep its
//! values from being changed or freed. A connection on which the kernel copies anyway, as it does
//! on loopback, goes back to ordinary sends.

#![forbid(unsafe_code)]

use host_info::{Resource, rlimit};
use io_uring::cqueue;
use rustix::io::Errno;
use rustix::process::geteuid;

use super::Uring;
use super::completion::error_of;
use super::table::Conn;
use crate::driver::{ConnKey, Event, Payload};

/// Minimum size of a value for `SEND_ZC`. For smaller ones, pinning pages and the notification cost
/// more than a copy.
const MIN_VALUE_BYTES: usize = 64 << 10;
/// `IORING_SEND_ZC_REPORT_USAGE`: the notification reports whether the kernel copied the data.
pub(super) const REPORT_USAGE: u16 = 1 << 3;

/// The zero-copy sends of one payload.
pub(super) struct ZeroCopySend {
    conn: ConnKey,
    /// The payload, kept alive until the kernel has finished reading it. `None` while the
    /// connection still owns it and is sending it.
    payload: Option<Payload>,
    awaited_notifications: u32,
    bytes: u64,
    was_copied: bool,
}

/// The use of `SEND_ZC` on one connection.
#[derive(Default)]
pub(super) struct ZeroCopyState {
    /// The key in [`Uring::zero_copy_sends`] of the payload that is being sent.
    current: Option<ConnKey>,
    is_off: bool,
}

/// Whether zero-copy sends may pin memory. Pinned pages count against RLIMIT_MEMLOCK, so under a
/// limit slow clients could use up the memory that new rings need.
pub(super) fn may_pin_memory() -> bool {
    rlimit(Resource::Memlock).current.is_none() || geteuid().is_root()
}

impl Conn {
    pub(super) fn is_sending_zero_copy(&self) -> bool {
        self.message.as_ref().is_some_and(|message| message.zero_copy.current.is_some())
    }

    fn zero_copy(&mut self) -> &mut ZeroCopyState {
        &mut self.message.get_or_insert_default().zero_copy
    }
}

impl Uring {
    /// Returns the key of the `ZeroCopySend` that tracks the connection's current payload, creating
    /// it if needed. `None` if the payload is to be sent without `SEND_ZC`.
    pub(super) fn zero_copy_entry(&mut self, key: ConnKey) -> Option<ConnKey> {
        let conn = self.conns.get_mut(key).filter(|_| self.may_pin_memory)?;
        if !conn.sending.as_ref()?.has_value_of(MIN_VALUE_BYTES) || conn.zero_copy().is_off {
            return None;
        }
        let send = ZeroCopySend {
            conn: key,
            payload: None,
            awaited_notifications: 0,
            bytes: 0,
            was_copied: false,
        };
        Some(*conn.zero_copy().current.get_or_insert_with(|| self.zero_copy_sends.put(send)))
    }

    /// Handles a completion of a `SEND_ZC` request: the send's result, or the later notification
    /// that the kernel is done with the memory.
    pub(super) fn zero_copy_completed(
        &mut self,
        entry: ConnKey,
        cqe: &cqueue::Entry,
        events: &mut Vec<Event>,
    ) {
        let Some(send) = self.zero_copy_sends.get_mut(entry) else { return };
        let key = send.conn;
        if cqueue::notif(cqe.flags()) {
            self.in_flight -= 1;
            send.awaited_notifications -= 1;
            // The sign bit is IORING_NOTIF_USAGE_ZC_COPIED.
            if cqe.result() < 0 {
                send.was_copied = true;
                self.turn_zero_copy_off(key);
            }
            return self.free_if_unused(entry);
        }
        if cqueue::more(cqe.flags()) {
            self.in_flight += 1;
            send.awaited_notifications += 1;
        }
        send.bytes += cqe.result().max(0) as u64;
        // Linux 6.1 has no usage report, and the pinned pages count against RLIMIT_MEMLOCK.
        let is_refused = matches!(
            error_of(cqe.result()),
            Some(Errno::INVAL | Errno::OPNOTSUPP | Errno::NOMEM | Errno::NOBUFS)
        );
        if is_refused {
            self.turn_zero_copy_off(key);
        }
        self.sent(key, if is_refused { 0 } else { cqe.result() }, events);
    }

    fn turn_zero_copy_off(&mut self, key: ConnKey) {
        if let Some(conn) = self.conn(key) {
            conn.zero_copy().is_off = true;
        }
    }

    /// Takes a payload that its connection has finished sending, and returns it for reuse. If it
    /// was sent with `SEND_ZC`, keeps it until the kernel is done with it, and returns an empty
    /// payload instead.
    #[inline]
    pub(super) fn release_payload(&mut self, key: ConnKey, payload: Payload) -> Payload {
        let entry = self.conn(key).and_then(|conn| conn.message.as_mut()?.zero_copy.current.take());
        let Some(entry) = entry else { return payload };
        if let Some(send) = self.zero_copy_sends.get_mut(entry) {
            send.payload = Some(payload);
        }
        self.free_if_unused(entry);
        Payload::default()
    }

    fn free_if_unused(&mut self, entry: ConnKey) {
        let is_unused =
            |send: &ZeroCopySend| send.payload.is_some() && send.awaited_notifications == 0;
        if self.zero_copy_sends.get(entry).is_some_and(is_unused)
            && let Some(send) = self.zero_copy_sends.take(entry)
        {
            let counts = &mut self.direct.counts;
            match send.was_copied {
                true => counts.sent_zero_copy_fallback += send.bytes,
                false => counts.sent_zero_copy += send.bytes,
            }
        }
    }
}
