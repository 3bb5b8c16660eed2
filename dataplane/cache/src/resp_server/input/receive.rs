//! Handles received bytes: parses them in place, executes full batches, and buffers input that must
//! wait.

#![forbid(unsafe_code)]

use std::io;

use driver::{ConnKey, Driver, Event, RecvBuffer};
use shards::room;

use super::backlog::{UNREAD_CREDIT, lacks_room_for_held_input};
use super::input_buffer::Input;
use super::parse::{Parsed, RequestParser};
use crate::resp_server::RespServer;
use crate::resp_server::conn::{Gate, Reason};
use crate::resp_server::execute::batch::{self, Fault, Source};
use crate::shard::Context;

/// Estimated time to parse short arguments, relative to copying their bytes.
const PARSE_COST: usize = 6;

impl RespServer {
    /// Handles a receive event of a client.
    pub(crate) fn received<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        recv_buffer: RecvBuffer,
    ) -> io::Result<()> {
        if self.primary.is_link(Some(key)) {
            self.replica_reads().primary_link_event(cx, Event::Received(key, recv_buffer));
            return Ok(());
        }
        self.stats.receives.add(1);
        if cx.shard.moves_connections()
            && !self.is_rebalancing()
            && self.migrations.wants_move(cx, &mut self.conns, key, recv_buffer)
            && !self.is_pinned_overflow_client(cx, key)
        {
            self.run_batch(cx);
            self.migrations.mark(cx.shard, self.conns.get(key));
        }
        if recv_buffer.is_notification() {
            self.read_large_value(cx, key)?;
        } else {
            self.parse_buffer(cx, key, recv_buffer)?;
            self.choose_receive_path(cx, key);
        }

        if self.client_budget.is_enabled()
            && let Some(conn) = self.conns.peek(key)
        {
            self.client_budget.update(conn);
            self.limit_read_ahead(cx, key, recv_buffer.len());
        }
        Ok(())
    }

    #[inline]
    fn parse_buffer<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        recv_buffer: RecvBuffer,
    ) -> io::Result<()> {
        self.stats.received_bytes.add(recv_buffer.len() as u64);
        let holds_removals = cx.holds_removals();
        let behind = cx.is_journal_behind() || self.eviction.is_behind();
        loop {
            let Some(conn) = self.conns.get(key) else { return Ok(()) };
            if conn.closing.is_some() {
                return Ok(()); // nothing more is executed
            }
            conn.session.last_seen = cx.now;
            let bytes = cx.driver.bytes(recv_buffer);
            let fresh = conn.input.can_parse_in_place();
            if conn.input.parser.position() == 0 || !fresh {
                conn.received += bytes.len() as u64;
            }
            // If the batch filled up within this buffer, `fresh` must run again to keep its
            // remainder.
            let amid = conn.input.parser.position() > 0;
            if !fresh || !conn.is_open() && !amid {
                return self.more_unread(cx, key, recv_buffer);
            }
            let mut parser = RequestParser {
                batch: &mut self.batch,
                blobs: &self.blobs,
                pool: &mut self.pool,
                shard: cx.shard,
                awaiting_journal: behind.then_some(&mut self.awaiting_journal),
                holds_removals,
            };
            if parser.fresh(conn, bytes, Source::Borrowed(recv_buffer)) == Parsed::All {
                return if conn.closing.is_none() { Ok(()) } else { self.close_if_marked(cx, key) };
            }
            self.run_full_batch(cx)?;
        }
    }

    /// Executes a full batch, and flushes replies periodically during a long event loop iteration.
    pub(in crate::resp_server) fn run_full_batch<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
    ) -> io::Result<()> {
        let last_client = self.batch.origins.last().map(|origin| origin.conn);
        self.batch.is_cut = true;
        self.run_batch(cx);

        // The output limit applies at a flush, and the rest of this pipeline would run before one.
        if last_client.is_some_and(|key| self.must_pause_for_output(cx, key)) {
            return self.flush_early(cx);
        }
        self.flush_if_due(cx)
    }

    /// Flushes replies and messages in the middle of an event loop iteration, once enough requests
    /// have run.
    pub(crate) fn flush_if_due<D: Driver>(&mut self, cx: &mut Context<'_, D>) -> io::Result<()> {
        if self.requests - self.requests_sent >= batch::REQUESTS_PER_FLUSH {
            self.flush_early(cx)?;
        }
        Ok(())
    }

    fn flush_early<D: Driver>(&mut self, cx: &mut Context<'_, D>) -> io::Result<()> {
        // During a change of the key shards, messages must be reported before they leave.
        if self.is_rebalancing() {
            return Ok(());
        }

        self.requests_sent = self.requests;
        self.flush(cx);
        self.post_messages(cx);
        cx.flush_mesh();
        cx.driver.submit()
    }

    /// Appends received bytes to the buffered input, and parses them unless the connection's
    /// parsing is suspended.
    #[inline(never)]
    fn more_unread<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        recv_buffer: RecvBuffer,
    ) -> io::Result<()> {
        store::pace::bytes(recv_buffer.len() * PARSE_COST);
        let conn = self.conns.get(key).filter(|conn| !conn.has_stopped_commands());
        let Some(conn) = conn else { return Ok(()) };

        let (bytes, input) = (cx.driver.bytes(recv_buffer), &conn.input);
        let is_waiting = !conn.is_open() && input.large.is_none();
        let is_backlog =
            is_waiting && input.unread.len() > UNREAD_CREDIT || !input.backlog.is_empty();

        // Other waits end so soon that backpressure bounds their input.
        let lacks_room = match is_waiting && conn.postponed {
            true => lacks_room_for_held_input(conn),
            false => is_backlog && !room::with_reserve(|| room::take(bytes.len())),
        };
        if lacks_room && !matches!(conn.gate, Gate::Moving) {
            self.run_batch(cx);
            self.drop_input(cx, key);
            return Ok(());
        }

        if is_backlog {
            if conn.input.backlog.push(bytes) {
                conn.stall.last_progress = cx.now.mono;
            }
            self.limit_input(cx, key);
            return Ok(());
        }
        if !conn.input.has_room_for(bytes.len()) {
            self.batch.discard_request(conn);
        }
        if !conn.input.append(&mut self.pool, bytes) {
            return Ok(());
        }
        self.after_append(cx, key)
    }

    /// Ends a client whose waiting input has no room. It still gets the replies of all commands that
    /// have started, and no other one runs. The batch must be empty.
    #[cold]
    pub(in crate::resp_server) fn drop_input<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
    ) {
        self.drain_client(cx, key, Reason::Evicted);

        // The next client of this poll needs the memory before this one is released.
        if let Some(conn) = self.conns.get(key) {
            let path = std::mem::take(&mut conn.input.path);

            conn.input = Input { path, ..Input::default() };
            conn.consumed = 0;
        }
    }

    /// Parses the bytes that were just added to the input, unless the connection's parsing is
    /// suspended.
    pub(in crate::resp_server) fn after_append<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
    ) -> io::Result<()> {
        let Some(conn) = self.conns.get(key) else { return Ok(()) };
        if conn.is_open() && conn.input.held() as u64 > cx.shard.settings.client_query_buffer_limit
        {
            self.batch.refuse(conn, Fault::TooLong);
            return self.close_if_marked(cx, key);
        }
        if conn.is_open() {
            return self.parse_unread(cx, key);
        }
        self.limit_input(cx, key);
        Ok(())
    }

    /// Moves one chunk of a connection's unparsed backlog into its input buffer, to be parsed in
    /// the next event loop iteration.
    fn refill<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        // Set first, so that the connection does not end while the batch runs.
        if let Some(conn) = self.conns.get(key) {
            conn.parse_later(&mut self.waiting);
        }
        self.run_batch(cx);
        let Some(conn) = self.conns.get(key).filter(|conn| conn.is_open()) else { return };
        if let Some(chunk) = conn.input.backlog.pop() {
            if !conn.input.has_room_for(chunk.len()) {
                self.batch.discard_request(conn);
            }
            conn.input.append(&mut self.pool, &chunk);
        }
        if conn.input.held() as u64 > cx.shard.settings.client_query_buffer_limit {
            self.batch.refuse(conn, Fault::TooLong);
        }
    }

    pub(in crate::resp_server) fn parse_unread<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
    ) -> io::Result<()> {
        let holds_removals = cx.holds_removals();
        let behind = cx.is_journal_behind() || self.eviction.is_behind();
        loop {
            let Some(conn) = self.conns.get(key) else { return Ok(()) };
            conn.waiting = false;
            if conn.closing.is_some() {
                return Ok(());
            }
            let mut parser = RequestParser {
                batch: &mut self.batch,
                blobs: &self.blobs,
                pool: &mut self.pool,
                shard: cx.shard,
                awaiting_journal: behind.then_some(&mut self.awaiting_journal),
                holds_removals,
            };
            let parsed = parser.unread(conn);
            // With the gate open, the remainder is an incomplete request. Receiving must resume for
            // it, or the connection must close if the peer has sent EOF.
            let unfinished = conn.is_open() && (conn.paused || conn.ended);
            if parsed == Parsed::All {
                if conn.is_open() && !conn.input.backlog.is_empty() {
                    self.refill(cx, key);
                } else if unfinished {
                    self.run_batch(cx);
                    self.resume_receiving(cx, key);
                    self.end_if_done(cx, key);
                }
                return self.close_if_marked(cx, key);
            }
            self.run_full_batch(cx)?;
        }
    }

    fn resume_receiving<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.conns.get(key) else { return };
        if conn.is_open() && !conn.waiting {
            self.unpause(cx, key);
        }
    }

    /// Resumes the connections that waited for the journal, once it has caught up.
    pub(in crate::resp_server) fn resume_writers<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if self.awaiting_journal.is_empty() || cx.is_journal_behind() {
            return;
        }
        for key in std::mem::take(&mut self.awaiting_journal) {
            let Some(conn) = self.conns.get(key) else { continue };
            conn.awaits_journal = false;
            // Any other reason to wait resumes the connection itself when it ends.
            if conn.is_open() {
                self.resume(cx, key);
            }
        }
    }

    /// Closes a connection that the parser has marked as closing, after its earlier requests have
    /// run.
    fn close_if_marked<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
    ) -> io::Result<()> {
        let Some(conn) = self.conns.get(key) else { return Ok(()) };
        let Some(reason) = conn.closing.take() else { return Ok(()) };
        self.run_batch(cx);
        if let Some(conn) = self.conns.get(key) {
            conn.closing = Some(reason);
            conn.send.enlist(key, &mut self.dirty);
        }
        if reason == Reason::Http {
            self.flush(cx);
            self.close(cx, key, reason);
        }
        Ok(())
    }
}
