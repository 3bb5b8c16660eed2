//! Handles the rest of a request whose response is already complete.
//!
//! RFC 9113 section 8.1 allows a reset with NO_ERROR, but some clients, such as curl 7.88, then drop
//! the response. So an upload with a Content-Length may go on for a while, and is discarded.

use base::time::Nanos;

use super::stream::MAX_WINDOW;
use super::{Connection, ErrorCode, Role, StreamId, frame};

/// How long the rest of an upload is discarded before its stream is reset.
const DISCARD_TIMEOUT: Nanos = Nanos(5 * Nanos::SECOND.0);

/// Maximum extra connection-level receive window that is granted in advance, so that uploads which
/// are being discarded can finish.
const MAX_ADVANCE: i64 = 1 << 30;

impl<T: Copy> Connection<T> {
    /// Stops receiving on a stream that the caller has detached and whose response is fully sent.
    /// The rest of a request body with a known length is read and discarded; otherwise the stream
    /// is reset with NO_ERROR.
    #[cold]
    pub(super) fn abandon_input(&mut self, out: &mut Vec<u8>, index: usize) {
        let stream = &mut self.streams[index];
        let (id, recv) = (stream.id, &mut stream.recv);
        if recv.is_discarded {
            return;
        }
        // The length is no longer checked: a client may end its upload when it sees the response.
        if self.role == Role::Server
            && let Some(remaining) = recv.remaining.take()
        {
            // Both windows open at once, since curl reads no more frames after the response.
            let advance = remaining.min((MAX_ADVANCE + self.windows.received) as u64) as u32;
            if advance > 0 {
                frame::write_window_update(out, StreamId::CONNECTION, advance);
                self.windows.received -= i64::from(advance);
            }
            frame::write_window_update(out, id, MAX_WINDOW as u32 - recv.window);
            (recv.window, recv.is_discarded) = (MAX_WINDOW as u32, true);
            self.is_discarding = true;
        } else {
            self.reset(out, id, ErrorCode::NO_ERROR);
        }
    }

    /// Sends one more frame when a discarded upload ends. If curl 7.88 ends its upload after a
    /// response without a body, it notices that the stream is closed only once something arrives.
    #[cold]
    pub(super) fn acknowledge_discarded(&mut self, out: &mut Vec<u8>) {
        if self.windows.received > -MAX_ADVANCE {
            frame::write_window_update(out, StreamId::CONNECTION, 1);
            self.windows.received -= 1;
        }
    }

    /// Whether any stream may be discarding the rest of an upload, in which case
    /// [`Self::expire_discarded`] must be called regularly.
    pub fn is_discarding(&self) -> bool {
        self.is_discarding
    }

    /// Resets the streams whose uploads have been discarded for long enough.
    pub fn expire_discarded(&mut self, out: &mut Vec<u8>, now: Nanos) {
        while let Some(id) = self.streams.iter_mut().find_map(|stream| {
            let deadline = |since: &mut Nanos| since.after(DISCARD_TIMEOUT);
            let is_due = stream.recv.is_discarded
                && deadline(stream.send.stalled_since.get_or_insert(now)) <= now;
            is_due.then_some(stream.id)
        }) {
            self.reset(out, id, ErrorCode::NO_ERROR);
        }
        self.is_discarding = self.streams.iter().any(|stream| stream.recv.is_discarded);
    }
}
