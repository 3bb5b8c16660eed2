//! Parses the bytes of a memcached client into the requests of a batch.
#![forbid(unsafe_code)]

use shards::command::{CommandSpec, Flags, Frame, Span};
use store::{EntryHint, KeyHash};

use super::parse::{Parsed, RequestParser};
use crate::resp_server::conn::{Conn, Gate};
use crate::resp_server::execute::batch::{BatchEntry, Source};

impl RequestParser<'_> {
    /// Parses memcached requests from `bytes` into the batch, starting at `conn.consumed`. A
    /// request with a value is buffered until the value is complete.
    #[inline(never)]
    pub(super) fn parse_memcached(
        &mut self,
        conn: &mut Conn,
        bytes: &[u8],
        source: Source,
    ) -> Parsed {
        let (mut origin, mut parsed) = (None, Parsed::All);
        while conn.is_open() && conn.consumed < bytes.len() {
            if self.batch.is_full() {
                parsed = Parsed::BatchFull;
                break;
            }
            let (framer, settings) = (&mut conn.input.memcached, &self.shard.settings.memcached);
            match framer.next(bytes, &mut conn.consumed, &mut conn.session, settings) {
                Frame::Incomplete => break,
                Frame::Borrowed(spec, spans, len) => {
                    let origin = *origin.get_or_insert_with(|| self.batch.origin(conn.key, source));
                    self.queue_call(conn, spec, bytes, &spans[..len], origin);
                }
                Frame::Owned(spec, args, spans) => {
                    let own = self
                        .batch
                        .origin(conn.key, Source::Unquoted(self.batch.unquoted.len() as u32));
                    self.queue_call(conn, spec, &args, &spans, own);
                    self.batch.unquoted.push(args);
                }
            }
        }

        let refused_bytes = conn.input.memcached.take_refused_bytes();
        self.batch.refused_bytes = self.batch.refused_bytes.max(refused_bytes);

        conn.reply.protocol = conn.session.protocol;
        conn.input.parser.skip_to(conn.consumed);
        parsed
    }

    #[inline]
    fn queue_call(
        &mut self,
        conn: &mut Conn,
        spec: &'static CommandSpec,
        bytes: &[u8],
        spans: &[Span],
        origin: u32,
    ) {
        let (key, db, mut at) = (spec.keys.first as u8, conn.session.db, KeyHash::default());
        if key != 0 {
            at = self
                .shard
                .hasher()
                .hash(&bytes[spans[1].start as usize..][..spans[1].len as usize]);
            self.shard.store.prefetch_head(db, at);
        }
        if !conn.session.authenticated {
            conn.gate = Gate::Barrier;
        }
        if let Some(waiting) = &mut self.awaiting_journal
            && spec.flags.has(Flags::WRITE)
            && (self.holds_removals || !spec.flags.has(Flags::ALLOW_FULL))
        {
            conn.awaits_journal = true;
            waiting.push(conn.key);
        }
        self.batch.entries.push(BatchEntry {
            spec: Some(spec),
            at,
            hint: EntryHint::default(),
            origin,
            first_span: self.batch.spans.len() as u32,
            spans: spans.len() as u32,
            blobs: 0,
            fault: 0,
            key,
            db,
        });
        self.batch.spans.extend_from_slice(spans);
    }
}
