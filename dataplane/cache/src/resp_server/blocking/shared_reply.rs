//! Lets the readers that one change of a stream wakes share their long reply.

#![forbid(unsafe_code)]

use shards::reply::{Protocol, Reply};
use shards::room;
use store::{Blob, BlobSource};

const MIN_SHARED_BYTES: usize = 4 << 10;

/// The last long reply to a woken reader, in RESP2 and in RESP3. Readers are served in the order of
/// their IDs, so equal replies follow each other.
#[derive(Default)]
pub(super) struct SharedReply([Option<Blob>; 2]);

impl SharedReply {
    /// Replaces the bytes of a long `reply` with a reference, which an equal next reply gets too.
    pub(super) fn share(&mut self, reply: &mut Reply, blobs: &BlobSource) {
        if reply.bytes.len() < MIN_SHARED_BYTES || !reply.blobs.is_empty() {
            return;
        }

        // The type and the line end stay, since a reply without bytes of its own counts as none.
        let (kind, rest) = reply.bytes.split_at(1);
        let (body, line_end) = rest.split_at(rest.len() - 2);

        let last = &mut self.0[usize::from(reply.protocol == Protocol::Resp3)];
        if last.as_ref().is_none_or(|last| last.bytes() != body) {
            let builder = room::take(body.len()).then(|| blobs.builder(body.len()).ok()).flatten();
            *last = builder.map(|mut builder| {
                builder.extend(body);
                builder.freeze()
            });
        }

        if let Some(shared) = last {
            reply.blobs.push((kind.len(), shared.clone()));
            reply.bytes = [kind, line_end].concat();
        }
    }
}
