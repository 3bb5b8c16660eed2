//! Input of a connection that cannot execute commands now, and how much of it is accepted.
//!
//! Normally a waiting connection gets backpressure after 64 KiB. In two cases receiving continues up to
//! `client-query-buffer-limit`:
//!
//! - The client sends a whole pipeline before it reads, so backpressure would be a deadlock.
//! - The client is blocked on a key. Its close arrives behind its input, and must be seen before an
//!   element is popped for it.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use driver::{ConnKey, Driver, ReceiveMode};
use shards::room::{self, Need};

use crate::resp_server::RespServer;
use crate::resp_server::client_budget::MIN_EVICTED_BYTES;
use crate::resp_server::conn::{Conn, Reason};
use crate::shard::Context;

/// Number of received but unexecuted bytes above which a connection whose commands are waiting gets
/// backpressure.
pub(in crate::resp_server) const UNREAD_CREDIT: usize = 64 << 10;
const CHUNK_BYTES: usize = 64 << 10;

/// Whether a client that a pause or the budget holds may add no further input. A pause may last long, so
/// its input leaves the room of writes alone.
#[cold]
pub(in crate::resp_server) fn lacks_room_for_held_input(conn: &Conn) -> bool {
    if conn.postponed {
        room::current().is_some_and(|room| room.above(Need::Write) < 0)
    } else {
        room::with_reserve(room::is_exhausted)
    }
}

/// Received bytes that the parser has not seen. They are kept in chunks, so that executing the first
/// requests does not move all others.
#[derive(Default)]
pub(in crate::resp_server) struct Backlog(Option<Box<Chunks>>);

/// The chunks of received bytes that a connection has not parsed yet. Boxed, since idle connections
/// have none.
#[derive(Default)]
struct Chunks {
    queue: VecDeque<Vec<u8>>,
    len: usize,
}

impl Backlog {
    #[inline]
    pub(in crate::resp_server) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub(in crate::resp_server) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |chunks| chunks.len)
    }

    /// Appends `bytes`. Returns whether a new chunk was started.
    pub(in crate::resp_server) fn push(&mut self, bytes: &[u8]) -> bool {
        let chunks = self.0.get_or_insert_default();
        chunks.len += bytes.len();
        if let Some(last) = chunks.queue.back_mut().filter(|last| last.len() < CHUNK_BYTES) {
            last.extend_from_slice(bytes);
            return false;
        }
        chunks.queue.push_back(bytes.to_vec());
        true
    }

    pub(in crate::resp_server) fn pop(&mut self) -> Option<Vec<u8>> {
        let chunks = self.0.as_mut()?;
        let chunk = chunks.queue.pop_front()?;
        chunks.len -= chunk.len();
        if chunks.queue.is_empty() {
            self.0 = None;
        }
        Some(chunk)
    }
}

impl Conn {
    /// Bytes of input that are buffered only because the server makes the client wait. Backpressure
    /// bounds them, and the client cannot avoid them.
    pub(in crate::resp_server) fn read_ahead(&self) -> usize {
        let backlog = self.input.backlog.len();
        let is_waiting = !self.is_open() || self.waiting || backlog > 0;
        if !is_waiting || self.is_blocked_on_key() || self.stall.is_stalled {
            return 0;
        }

        // More than this in the parser's buffer is one long request.
        backlog + self.input.unread.len().min(UNREAD_CREDIT + CHUNK_BYTES)
    }
}

impl RespServer {
    /// Makes a client with a backlog receive one buffer per event loop iteration, until it has caught
    /// up. io_uring can otherwise deliver megabytes before each pause takes effect.
    pub(in crate::resp_server) fn limit_read_ahead<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        received_bytes: usize,
    ) {
        let Some(conn) = self.conns.get(key) else { return };
        let input = &mut conn.input;
        if !input.path.is_default() {
            input.is_throttled = false; // a large value has set the receive mode
            return;
        }

        let is_full = received_bytes >= driver::RECEIVE_BUFFER_BYTES;
        let is_behind = is_full || self.budget_hold.is_active() || self.client_budget.is_tight();
        // Such a burst is copied before anything can ask for room.
        let lacks_room = (is_full || input.is_throttled) && room::is_short();
        let must_throttle =
            !input.backlog.is_empty() || input.is_throttled && is_behind || lacks_room;

        if std::mem::replace(&mut input.is_throttled, must_throttle) != must_throttle {
            let mode = if must_throttle { ReceiveMode::Stepwise } else { ReceiveMode::Buffers };
            cx.driver.set_receive_mode(key, mode);
        }
    }

    /// Stops or continues receiving from a connection whose input has to wait.
    pub(in crate::resp_server) fn limit_input<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
    ) {
        let hard_limit = self.output_limit(cx, key).hard;
        let Some(conn) = self.conns.get(key) else { return };
        let (is_blocked, buffered) = (conn.is_blocked_on_key(), conn.input.buffered());
        let mut max_bytes = cx.shard.settings.client_query_buffer_limit;
        if hard_limit > 0 && !is_blocked {
            // A hard limit bounds what a client that does not read may cost, so its input counts, too.
            max_bytes = max_bytes.min(hard_limit.saturating_sub(conn.pending_output() as u64));
        }
        if self.client_budget.exempt_sender(conn, max_bytes) {
            return self.caught_up(cx, key);
        }

        if !is_blocked && buffered >= MIN_EVICTED_BYTES && room::is_exhausted() {
            self.pause(cx, key);
        } else if !is_blocked && !conn.stall.is_stalled {
            if buffered > UNREAD_CREDIT {
                self.pause(cx, key);
            }
        } else if buffered as u64 <= max_bytes {
            self.unpause(cx, key);
        } else if is_blocked {
            self.close(cx, key, Reason::Query);
        } else {
            self.pause(cx, key); // until the client reads, or times out
        }
    }
}
