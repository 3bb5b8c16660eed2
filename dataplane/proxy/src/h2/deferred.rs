//! The input of an HTTP/2 client that opens more streams than one turn has time for.
//!
//! The input waits unparsed, so its frames keep their order, and a waiting request holds nothing
//! but its bytes.

use base::room::{self, Need};
use driver::{ConnKey, Driver};

use crate::heavy::Task;
use crate::input::Located;
use crate::{Context, HttpProxy};

/// Unparsed bytes above which the client is paused.
const MAX_DEFERRED_BYTES: usize = 64 << 10;

/// Received bytes that wait for a [`Task::Frames`].
#[derive(Debug, Default)]
pub(super) struct DeferredInput {
    /// The input, of which the first `consumed` bytes are parsed.
    bytes: Vec<u8>,
    consumed: usize,
    /// Whether a visit has ended within this input.
    was_cut: bool,
    is_paused: bool,
    /// Whether the client's EOF follows the bytes.
    pub(super) has_ended: bool,
}

impl HttpProxy {
    /// Keeps a client's input for a later step of heavy work, if there is room.
    pub(super) fn defer_frames<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        input: Located<'_>,
        start: usize,
    ) {
        let input = input.skip(start);
        if !room::has(Need::Buffer, input.get(cx.driver).len()) {
            return self.read_frames_at_once(cx, key, input);
        }

        let Some(conn) = self.h2.table.get(key) else { return };
        let deferred = conn.deferred.get_or_insert_with(|| {
            self.heavy.push(Task::Frames(key));
            Box::default()
        });

        deferred.was_cut |= start > 0;
        self.io.buffers.fill(&mut deferred.bytes);
        deferred.bytes.extend_from_slice(input.get(cx.driver));

        if deferred.bytes.len() > MAX_DEFERRED_BYTES && !deferred.is_paused {
            deferred.is_paused = true;
            self.stats.pauses.add(1);
            cx.driver.pause(key);
        }
    }

    /// Parses a client's deferred input and then `input`, because there is no room to keep them.
    #[cold]
    fn read_frames_at_once<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        input: Located<'_>,
    ) {
        // The emptied state stays for its task, which resumes the client.
        if let Some(deferred) = self.h2.table.get(key).and_then(|conn| conn.deferred.as_mut()) {
            let mut bytes = std::mem::take(&mut deferred.bytes);
            let consumed = std::mem::take(&mut deferred.consumed);

            self.read_all_frames(cx, key, Located::Memory(&bytes[consumed..]));
            self.io.buffers.put(&mut bytes);
        }

        self.read_all_frames(cx, key, input);
    }

    fn read_all_frames<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        mut input: Located<'_>,
    ) {
        while let Some(consumed) = self.visit_frames(cx, key, input) {
            input = input.skip(consumed);
        }
    }

    /// Parses a client's deferred input for one visit.
    pub(crate) fn read_deferred_frames<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
    ) {
        let deferred = self.h2.table.get(key).and_then(|conn| conn.deferred.take());
        let Some(mut deferred) = deferred else { return };

        let input = Located::Memory(&deferred.bytes[deferred.consumed..]);
        if let Some(consumed) = self.visit_frames(cx, key, input)
            && let Some(conn) = self.h2.table.get(key)
        {
            deferred.consumed += consumed;
            deferred.was_cut = true;
            conn.deferred = Some(deferred);
            return self.heavy.push(Task::Frames(key));
        }

        if let Some(conn) = self.h2.table.get(key) {
            conn.is_heavy |= deferred.was_cut;
        }

        self.io.buffers.put(&mut deferred.bytes);
        if deferred.has_ended {
            self.h2_peer_closed(cx, key);
        } else if deferred.is_paused {
            cx.driver.resume(key);
        }
    }
}
