//! The requests that wait for earlier ones of their connection.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use shards::command::{CommandSpec, OwnedArgs};
use shards::reply::Protocol;
use shards::room::{self, STEP_BYTES};
use store::KeyHash;

use crate::resp_server::execute::batch::Fault;
use crate::resp_server::input::copies::{copy_bytes, has_room_for_copies, stand_in_for};

/// A request that waits for earlier requests of its connection.
pub(in crate::resp_server) enum QueuedRequest {
    Request { spec: Option<&'static CommandSpec>, args: OwnedArgs, first: Option<KeyHash> },
    Long(Box<LongRequest>),
    Fault(Fault),
}

/// A queued request whose copies need room. The parser's grant does not outlast the wait.
pub(in crate::resp_server) struct LongRequest {
    spec: Option<&'static CommandSpec>,
    args: OwnedArgs,
    first: Option<KeyHash>,
}

impl QueuedRequest {
    #[inline]
    pub(in crate::resp_server) fn new(
        spec: Option<&'static CommandSpec>,
        args: OwnedArgs,
        first: Option<KeyHash>,
    ) -> Self {
        if args.is_long() && copy_bytes(spec, &args.as_args()) >= STEP_BYTES {
            return Self::Long(Box::new(LongRequest { spec, args, first }));
        }
        Self::Request { spec, args, first }
    }

    /// The stand-in for a call of `spec` that has no room.
    pub(super) fn refused(spec: Option<&CommandSpec>) -> Self {
        Self::Request { spec: None, args: OwnedArgs::of(&[stand_in_for(spec)]), first: None }
    }
}

impl LongRequest {
    /// Asks for room again. Returns the request, which must start in this turn, or its stand-in.
    #[cold]
    pub(in crate::resp_server) fn admit(self, protocol: Protocol) -> QueuedRequest {
        let Self { spec, args, first } = self;

        // The reply to a memcached request depends on its text, so it has no stand-in.
        if has_room_for_copies(spec, &args.as_args()) || protocol.is_memcached() {
            return QueuedRequest::Request { spec, args, first };
        }
        QueuedRequest::refused(spec)
    }
}

/// Frees the buffer of an empty queue if the node is short of room. Each idle client could keep one.
pub(super) fn free_queue_if_short(queue: &mut VecDeque<QueuedRequest>) {
    const MAX_KEPT_REQUESTS: usize = 16;

    if queue.capacity() > MAX_KEPT_REQUESTS && room::is_short() {
        *queue = VecDeque::new();
    }
}
