//! Parses received bytes into the requests of a batch.

#![forbid(unsafe_code)]

use driver::ConnKey;
use driver::conn::Pool;
use shards::command::{Args, CommandSpec, Flags, Group, Shard, Span, large_request};
use shards::room;
use shards::settings::Settings;
use store::{BlobSource, EntryHint, KeyHash};

use super::copies::{has_room_for_copies, stand_in_for};
use super::input_buffer::{Input, Large};
use crate::resp::{ParserLimits, Step};
use crate::resp_server::conn::{Conn, Gate, Reason};
use crate::resp_server::execute::batch::{Batch, BatchEntry, Fault, Source};

/// Minimum length at which an argument is received directly into the memory that will hold the
/// value.
const LARGE_BULK: u32 = 32 << 10;
/// Maximum number of arguments of a request, as in Redis. `client-query-buffer-limit` bounds their
/// memory.
const MAX_ARGS: u32 = i32::MAX as u32;

/// Parses the input of connections into the batch.
pub(in crate::resp_server) struct RequestParser<'a> {
    pub(in crate::resp_server) batch: &'a mut Batch,
    pub(in crate::resp_server) blobs: &'a BlobSource,
    pub(in crate::resp_server) pool: &'a mut Pool,
    pub(in crate::resp_server) shard: &'a Shard,
    /// Collects the connections that write while the journal's disk writes are lagging. `None` if
    /// they are not lagging.
    pub(in crate::resp_server) awaiting_journal: Option<&'a mut Vec<ConnKey>>,
    /// Whether commands that add no data wait, too. They never wait for memory.
    pub(in crate::resp_server) holds_removals: bool,
}

/// The reason parsing stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::resp_server) enum Parsed {
    /// The input is exhausted, or the connection may not parse further.
    All,
    /// The batch is full; call again with the same bytes after it has been executed.
    BatchFull,
}

#[inline]
fn limits(conn: &Conn, settings: &Settings) -> ParserLimits {
    if conn.session.authenticated {
        let bulk = settings.proto_max_bulk_len;
        ParserLimits { args: MAX_ARGS, bulk, large: LARGE_BULK, unauthenticated: false }
    } else {
        ParserLimits::UNAUTHENTICATED
    }
}

impl RequestParser<'_> {
    /// Parses a receive buffer in place. The connection must have no unread input. Unparsed bytes
    /// are copied to the connection.
    #[inline(always)]
    pub(in crate::resp_server) fn fresh(
        &mut self,
        conn: &mut Conn,
        bytes: &[u8],
        source: Source,
    ) -> Parsed {
        let parsed = self.parse(conn, bytes, source);
        if parsed == Parsed::All && conn.input.large.is_none() {
            let start = std::mem::take(&mut conn.consumed);
            if start < bytes.len() {
                conn.input.keep(self.pool, &bytes[start..]);
            }
            conn.input.parser.rebase(start, &mut conn.input.spans);
        }
        parsed
    }

    /// Parses the connection's unread bytes.
    pub(in crate::resp_server) fn unread(&mut self, conn: &mut Conn) -> Parsed {
        let bytes = std::mem::take(&mut conn.input.unread);
        let queued = self.batch.entries.len();
        let parsed = self.parse(conn, &bytes, Source::Unread);
        if conn.input.large.is_none() {
            conn.input.unread = bytes;
        } else {
            // The parser has kept the request's head; requests before it are kept too.
            let mut bytes = bytes;
            bytes.truncate(conn.input.parser.position());
            conn.input.unread = bytes;
        }
        if self.batch.entries.len() > queued || conn.consumed > 0 {
            self.batch.from_unread.push(conn.key);
        }
        parsed
    }

    fn parse(&mut self, conn: &mut Conn, bytes: &[u8], source: Source) -> Parsed {
        if conn.session.protocol.is_memcached() {
            return self.parse_memcached(conn, bytes, source);
        }
        let limits = limits(conn, &self.shard.settings);
        let origin = self.batch.origin(conn.key, source);
        while conn.is_open() {
            if self.batch.is_full() {
                return Parsed::BatchFull;
            }
            let input = &mut conn.input;
            if input.parser.is_at_end(bytes) {
                return Parsed::All;
            }
            let first_span = self.batch.spans.len();
            let short = input.parser.short_request(bytes, limits, &mut self.batch.spans);
            if let Some(end) = short {
                self.queue(conn, bytes, origin, first_span, end);
                continue;
            }
            if !self.parse_any_request(conn, bytes, source, origin) {
                return Parsed::All;
            }
        }
        Parsed::All
    }

    /// Parses a request that is long, incomplete or unusual. Returns `false` if it needs more input.
    #[inline(never)]
    fn parse_any_request(
        &mut self,
        conn: &mut Conn,
        bytes: &[u8],
        source: Source,
        origin: u32,
    ) -> bool {
        let limits = limits(conn, &self.shard.settings);
        let first_span = self.batch.spans.len();
        let input = &mut conn.input;
        if input.spans.capacity() == 0 {
            input.spans = self.batch.spare_spans.take();
        }

        let start = conn.consumed;
        let is_long = |input: &Input, end: usize| {
            !input.blobs.is_empty() || end.saturating_sub(start) >= room::STEP_BYTES
        };

        let step = match input.parser.any_request(bytes, limits, &mut input.spans) {
            Ok(Step::Request { end })
                if is_long(input, end) && !self.has_room_for_copies(bytes, input) =>
            {
                let stand_in = stand_in_for(input.command(bytes));

                input.spans = Vec::new();
                input.blobs = Vec::new();
                Ok(Step::discarded(stand_in, end))
            }
            Ok(Step::Unquoted { end, .. }) if input.discarded.is_some() => {
                Ok(Step::discarded(stand_in_for(input.discarded.take()), end))
            }
            step => step,
        };

        match step {
            Ok(Step::Request { end }) => {
                self.batch.spans.append(&mut input.spans);
                self.batch.spare_spans.put(std::mem::take(&mut input.spans));
                self.queue(conn, bytes, origin, first_span, end);
            }
            Ok(Step::Unquoted { end, bytes, mut spans }) => {
                let number = self.batch.unquoted.len() as u32;
                let origin = self.batch.origin(conn.key, Source::Unquoted(number));
                self.batch.spans.append(&mut spans);
                self.queue(conn, &bytes, origin, first_span, end);
                self.batch.unquoted.push(bytes);
            }
            Ok(Step::Large { start, len }) => return self.large(conn, bytes, start, len, source),
            Ok(Step::More) => {
                if input.parser.is_discarding() {
                    conn.consumed = input.parser.position();
                    return false;
                }

                // A longer request asks as its bytes arrive.
                let kept = bytes.len() - start;
                let has_room = kept >= room::STEP_BYTES || room::with_reserve(|| room::take(kept));
                return !has_room && discard(conn, bytes, |conn| self.batch.discard_request(conn));
            }
            Err(fault) => self.batch.put_fault(conn, Fault::Protocol(fault), origin),
        }
        true
    }

    /// Whether the node has room for the copies of the long request in `input`.
    #[cold]
    fn has_room_for_copies(&mut self, bytes: &[u8], input: &Input) -> bool {
        let name = input.spans.first().filter(|name| **name != Span::ELSEWHERE);
        let spec = name.and_then(|name| self.batch.last_command.find(bytes, *name));

        has_room_for_copies(spec, &Args::new(bytes, &input.spans, &input.blobs))
    }

    /// Adds a parsed request to the batch. Its arguments are the batch's spans from `first_span`
    /// on, and the next request begins at `end`.
    #[inline(always)]
    fn queue(&mut self, conn: &mut Conn, bytes: &[u8], origin: u32, first_span: usize, end: usize) {
        let len = end - std::mem::replace(&mut conn.consumed, end);
        let spans = &self.batch.spans[first_span..];
        let Some(name) = spans.first().copied() else { return };
        let slice = |span: Span| &bytes[span.start as usize..][..span.len as usize];

        let named = name != Span::ELSEWHERE; // no command has a name that long
        let spec = if named { self.batch.last_command.find(bytes, name) } else { None };
        if spec.is_none() && name.len > 3 && is_http(slice(name)) {
            return close_for_http(conn);
        }

        let mut entry = BatchEntry {
            spec,
            at: KeyHash::default(),
            hint: EntryHint::default(),
            origin,
            first_span: first_span as u32,
            spans: spans.len() as u32,
            blobs: 0,
            fault: 0,
            key: 0,
            db: conn.session.db,
        };
        let mut is_barrier = !conn.session.authenticated;

        if let Some(spec) = spec {
            let first_key = spec.keys.first as usize;
            if first_key > 0
                && let Some(key) = spans.get(first_key).filter(|key| **key != Span::ELSEWHERE)
            {
                let key = slice(*key);
                entry.at = self.shard.hasher().hash(key);
                entry.key = first_key as u8;
                self.shard.store.prefetch_head(entry.db, entry.at);
                is_barrier |= spec.group == Group::Limits && self.shard.limiter.is_managed(key);
            }
            is_barrier |= spec.flags.has(Flags::INCREMENTAL) || spec.flags.has(Flags::BLOCKING);

            if let Some(waiting) = &mut self.awaiting_journal
                && changes_keys(spec)
                && (self.holds_removals || !spec.flags.has(Flags::ALLOW_FULL))
            {
                conn.awaits_journal = true;
                waiting.push(conn.key);
            }
        }

        if len >= self.shard.large_request() || !conn.input.blobs.is_empty() {
            entry.blobs = self.note_large(conn, spec, bytes, first_span);
        }
        self.batch.entries.push(entry);
        if is_barrier {
            conn.gate = Gate::Barrier;
        }
    }

    /// Logs a large request, and moves its large arguments to the batch. Returns the value of
    /// [`BatchEntry::blobs`].
    #[cold]
    #[inline(never)]
    fn note_large(
        &mut self,
        conn: &mut Conn,
        spec: Option<&'static CommandSpec>,
        bytes: &[u8],
        first_span: usize,
    ) -> u32 {
        let args = Args::new(bytes, &self.batch.spans[first_span..], &conn.input.blobs);
        let large = spec.and_then(|spec| large_request(self.shard, &conn.session, spec, &args));
        self.batch.large_requests.extend(large);

        if conn.input.blobs.is_empty() {
            return 0;
        }
        self.batch.blobs.push(std::mem::take(&mut conn.input.blobs));
        self.batch.blobs.len() as u32
    }

    /// Starts receiving a large argument. Returns `true` if parsing can go on.
    fn large(
        &mut self,
        conn: &mut Conn,
        bytes: &[u8],
        start: usize,
        len: usize,
        source: Source,
    ) -> bool {
        if (conn.input.held() + len) as u64 > self.shard.settings.client_query_buffer_limit {
            let origin = self.batch.origin(conn.key, source);
            self.batch.put_fault(conn, Fault::TooLong, origin);
            return false;
        }
        if !room::take(len) {
            self.batch.refused_bytes = self.batch.refused_bytes.max(conn.input.held() + len);
            return discard(conn, bytes, |conn| conn.input.discard_request());
        }
        let Some(mut large) = Large::new(len, self.blobs) else {
            let origin = self.batch.origin(conn.key, source);
            self.batch.put_fault(conn, Fault::OutOfMemory, origin);
            return false;
        };
        let rest = large.take(&bytes[start..]);
        let input = &mut conn.input;
        if large.is_whole() {
            let has_crlf = large.has_crlf();
            input.blobs.push((input.spans.len() as u32, large.finish()));
            input.spans.push(Span::ELSEWHERE);
            input.parser.large_done(bytes.len() - rest.len(), has_crlf);
            return true;
        }
        input.large = Some(Box::new(large));
        if matches!(source, Source::Borrowed(_)) {
            let from = std::mem::take(&mut conn.consumed);
            input.keep(self.pool, &bytes[from..start]);
            input.parser.rebase(from, &mut input.spans);
        }
        false
    }
}

/// Discards the incomplete request with `attempt`, and notes its command. The input cannot find that
/// itself while the parser holds `bytes`.
#[cold]
fn discard(conn: &mut Conn, bytes: &[u8], attempt: impl FnOnce(&mut Conn) -> bool) -> bool {
    let command = conn.input.command(bytes);

    let is_discarded = attempt(conn);
    if is_discarded {
        conn.input.discarded = command;
    }
    is_discarded
}

/// Whether a command may change keys, and so write to the write-ahead log. Rate limit commands do
/// not count, since their state is not logged.
fn changes_keys(spec: &CommandSpec) -> bool {
    spec.may_write() && spec.group != Group::Limits
}

#[cold]
fn close_for_http(conn: &mut Conn) {
    conn.gate = Gate::Closed;
    conn.closing = Some(Reason::Http);
}

/// Detects an HTTP request, by which a web page could make a browser send commands in the body
/// (<https://valkey.io/topics/security/>).
#[cold]
fn is_http(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:")
}
