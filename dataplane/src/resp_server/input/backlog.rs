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

use driver::{ConnKey, Driver};

use crate::resp_server::RespServer;
use crate::resp_server::conn::Reason;
use crate::shard::Context;

/// Number of received but unexecuted bytes above which a connection whose commands are waiting gets
/// backpressure.
pub(in crate::resp_server) const UNREAD_CREDIT: usize = 64 << 10;
const CHUNK_BYTES: usize = 64 << 10;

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
    pub(in crate::resp_server) fn is_empty(&self) -> bool {
        self.len() == 0
    }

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

impl RespServer {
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
        if !is_blocked && !conn.stall.is_stalled {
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
