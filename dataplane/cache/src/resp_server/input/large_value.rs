//! Receives long arguments from the socket into the memory that will hold the value.

#![forbid(unsafe_code)]

use std::io;

use driver::{ConnKey, Driver};
use shards::room::{self, Need};

use crate::resp_server::RespServer;
use crate::shard::Context;

/// Direct receiving starts if at least this many bytes of an argument are missing. Below that, a
/// copy is cheaper.
const MIN_DIRECT_BYTES: usize = 40 << 10;

impl RespServer {
    /// Chooses between buffered and direct receiving for a client's next bytes.
    #[inline]
    pub(in crate::resp_server) fn choose_receive_path<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
    ) {
        let Some(input) = self.conns.get(key).map(|conn| &mut conn.input) else { return };
        if input.large.is_none() && input.path.is_default() {
            return;
        }
        let min = if input.path.is_direct() { 0 } else { MIN_DIRECT_BYTES };
        let is_direct = input.large.as_ref().is_some_and(|large| large.missing() >= min);
        input.path.note_buffer(cx.driver, key);
        input.path.set_direct(cx.driver, key, is_direct);
    }

    /// Handles a readable notification by reading a large argument directly from the socket.
    #[inline(never)]
    pub(in crate::resp_server) fn read_large_value<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
    ) -> io::Result<()> {
        let Some(conn) = self.conns.get(key) else { return Ok(()) };
        let may_read = conn.closing.is_none() && conn.input.backlog.is_empty();
        let Some(large) = conn.input.large.as_mut().filter(|_| may_read) else {
            conn.input.path.set_direct(cx.driver, key, false);
            return Ok(());
        };

        // One read can take megabytes.
        if !room::claim(Need::Work, large.missing()) && self.batch.discard_request(conn) {
            conn.input.path.set_direct(cx.driver, key, false);
            return self.after_append(cx, key);
        }
        let len = conn.input.large.as_mut().map_or(0, |it| it.read_from(cx.driver, key)) as u64;
        room::release();

        store::pace::bytes(len as usize);
        conn.received += len;
        conn.session.last_seen = cx.now;
        self.stats.received_bytes.add(len);
        if !conn.input.append(&mut self.pool, &[]) {
            return Ok(());
        }
        conn.input.path.set_direct(cx.driver, key, false);
        self.after_append(cx, key)
    }
}
