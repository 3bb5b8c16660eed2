//! The batches that shards exchange: forwarded commands, their replies, and
//! protocol messages (`protocols.rs`).
//!
//! A batch belongs to the shard that fills it. It travels to the keys' home shard and returns with
//! the replies, so sending one also reserves room for the response. Its buffers are reused.
//!
//! ```text
//! head     command (8) | slot and tag (8) | first span (4) | spans (4) | db, protocol, flags (3)
//! span     offset in `bytes` (4) | length (4), one per argument; that of the name is empty
//! reply    end in `replies` (8) | deferred (1)
//! ```

#![forbid(unsafe_code)]

use driver::Listener;
use driver::net::proxy_protocol::ForwardedAddresses;
use driver::{ConnKey, Socket};
use shards::command::{Args, CommandSpec, Span};
use shards::ids::{ClientId, DbId, ShardId};
use shards::reply::Protocol;
use shards::reply_queue::{EncodedReply, Seq};
use shards::reply_transit::TransitCharge;
use store::{ExportedBlob, KeyHash, SendBlob};

pub use super::protocols::Message;
use crate::resp_server::GuardObserver;

/// Maximum number of requests in one command batch sent to another shard.
const MAX_REQUESTS: usize = 256;
/// Argument bytes at which a command batch is full. The last request may exceed the limit.
const MAX_BYTES: usize = 64 << 10;
/// Reply bytes in a cross-shard command batch above which further replies are sent as separate
/// messages.
pub const REPLY_BYTES_MAX: usize = 1 << 20;
/// Buffers with a larger capacity are freed instead of reused when a batch returns.
const KEPT_BYTES: usize = 256 << 10;

/// The return address of a forwarded or deferred command.
#[derive(Clone, Copy, Debug)]
pub struct ReplyTo {
    /// The client's connection.
    pub conn: ConnKey,
    /// The reply's position in the connection's reply queue.
    pub seq: Seq,
    /// Whether the reply is suppressed by CLIENT REPLY.
    pub silent: bool,
}

/// The reply to a command that another shard executed.
pub(crate) enum RemoteReply<'a> {
    /// A reply that arrived together with the other replies to its batch of commands.
    Ready(EncodedReply<'a>),
    /// A placeholder for a reply that was not ready when the other shard answered the batch of
    /// commands. The reply arrives separately as `Late`.
    Deferred,
    /// A reply that was not ready when the other shard answered the batch of commands, and was sent
    /// separately. It may overtake its `Deferred` placeholder.
    Late(EncodedReply<'a>),
}

/// The header of one request in a [`CommandBatch`].
#[derive(Clone, Copy, Debug)]
pub struct CommandHeader {
    /// The specification of the requested command.
    pub spec: &'static CommandSpec,
    /// Hash of the first key, if there is one.
    pub at: Option<KeyHash>,
    first_span: u32,
    spans: u32,
    /// The selected database.
    pub db: DbId,
    /// The RESP version in which the reply is encoded.
    pub protocol: Protocol,
    /// Whether the client has set CLIENT NO-TOUCH.
    pub no_touch: bool,
    /// Whether the client has set CLIENT NO-EVICT.
    pub no_evict: bool,
    /// Whether the sending shard accepted the request as a read on a replica, so that it may run
    /// only under a read lease from the primary.
    pub is_replica_read: bool,
    /// Whether the request has large arguments in [`CommandBatch::long`].
    pub long: bool,
}

/// The end of one reply in a [`CommandBatch`].
#[derive(Clone, Copy, Debug)]
pub struct ReplyEnd {
    /// End offset in [`CommandBatch::replies`].
    pub end: usize,
    /// Whether the command had to wait, so that its reply arrives as a separate message instead of
    /// in the batch.
    pub late: bool,
}

/// Commands for another shard. The same buffers return with the replies.
#[derive(Debug)]
pub struct CommandBatch {
    /// The shard that fills the batch and gets it back.
    pub owner: ShardId,
    bytes: Vec<u8>,
    spans: Vec<Span>,
    /// The header of each request in the batch.
    pub headers: Vec<CommandHeader>,
    /// The return address of each request.
    pub reply_to: Vec<ReplyTo>,
    /// Large arguments, with their request and argument index.
    pub long: Vec<(u32, u32, SendBlob)>,
    /// The clients of the blocking commands, by ascending request index.
    guards: Vec<(usize, GuardObserver)>,
    /// Encoded replies.
    pub replies: Vec<u8>,
    /// The end of each request's reply.
    pub ends: Vec<ReplyEnd>,
    /// Large reply values, with the offsets in `replies` at which they are inserted.
    pub lent: Vec<(usize, ExportedBlob)>,
    /// Counts the replies in the batch and beside it against `maxmemory-clients`.
    pub transit: TransitCharge,
    /// Protocol messages piggybacked on the batch, in either direction.
    pub messages: Vec<Message>,
    /// Whether the owner awaits the batch, and so must be woken when it returns. It does not if the
    /// batch has only carried steps of groups, which are frequent and count their own progress.
    pub(super) is_awaited: bool,
    /// Whether the receiver was left asleep when the batch was sent.
    pub(super) is_silent: bool,
}

/// A connection on its way to the shard that will serve it.
#[derive(Debug)]
pub struct AcceptedConn {
    /// The accepted socket, with no payload read yet.
    pub socket: Socket,
    /// The client's ID, unique per node and protocol.
    pub client: ClientId,
    /// The listener that accepted the connection.
    pub listener: Listener,
    /// The original client and server addresses, if they differ from the socket's.
    pub origin: Option<Box<ForwardedAddresses>>,
}

impl CommandBatch {
    /// Creates an empty batch.
    pub fn new(owner: ShardId) -> Self {
        Self {
            owner,
            bytes: Vec::new(),
            spans: Vec::new(),
            headers: Vec::new(),
            reply_to: Vec::new(),
            long: Vec::new(),
            guards: Vec::new(),
            replies: Vec::new(),
            ends: Vec::new(),
            lent: Vec::new(),
            transit: TransitCharge::default(),
            messages: Vec::new(),
            is_awaited: true,
            is_silent: false,
        }
    }

    /// Number of commands.
    pub fn requests(&self) -> usize {
        self.headers.len()
    }

    /// Whether the batch has neither requests nor messages.
    pub fn is_empty(&self) -> bool {
        self.requests() == 0 && self.messages.is_empty()
    }

    /// Whether further requests should go into the next batch.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.requests() >= MAX_REQUESTS || self.bytes.len() >= MAX_BYTES
    }

    /// Size of the batch's requests, in bytes.
    pub(super) fn request_bytes(&self) -> usize {
        let commands = size_of_val(&self.spans[..]) + size_of_val(&self.headers[..]);
        self.bytes.len() + commands
    }

    /// Size of the batch's replies, in bytes.
    pub(super) fn reply_bytes(&self) -> usize {
        self.replies.len() + size_of_val(&self.ends[..])
    }

    /// Adds a request and returns its index. The caller adds its large arguments to `long` before
    /// sending.
    pub fn push(&mut self, head: CommandInfo, args: &Args<'_>, reply_to: ReplyTo) -> u32 {
        let first_span = self.spans.len() as u32;
        let mut long = false;
        // The name is in the head, but a memcached request has its line in that place.
        let first = usize::from(!head.protocol.is_memcached());
        if first == 1 {
            self.spans.push(Span { start: 0, len: 0 });
        }
        for n in first..args.len() {
            if args.blob(n).is_some() {
                long = true;
                self.spans.push(Span::ELSEWHERE);
                continue;
            }
            let arg = args.at(n);
            self.spans.push(Span { start: self.bytes.len() as u32, len: arg.len() as u32 });
            self.bytes.extend_from_slice(arg);
        }

        let CommandInfo { spec, at, db, protocol, no_touch, no_evict, is_replica_read } = head;
        let spans = self.spans.len() as u32 - first_span;
        let header = CommandHeader {
            spec,
            at,
            first_span,
            spans,
            db,
            protocol,
            no_touch,
            no_evict,
            is_replica_read,
            long,
        };
        self.headers.push(header);
        self.reply_to.push(reply_to);
        self.headers.len() as u32 - 1
    }

    /// Lets the home of the last request, a blocking command, observe its client.
    pub(crate) fn guard_last(&mut self, guard: GuardObserver) {
        self.guards.push((self.headers.len() - 1, guard));
    }

    /// The client of the request with the index `request`, if that is a blocking command.
    pub(crate) fn guard(&self, request: usize) -> Option<&GuardObserver> {
        let index = self.guards.binary_search_by_key(&request, |(request, _)| *request).ok()?;
        Some(&self.guards[index].1)
    }

    /// Bytes and spans of a request's arguments.
    #[inline]
    pub fn args(&self, head: &CommandHeader) -> (&[u8], &[Span]) {
        (&self.bytes, &self.spans[head.first_span as usize..][..head.spans as usize])
    }

    /// Clears the command batch for reuse. Its piggybacked messages and large reply values must
    /// have been taken out first.
    pub fn reset(&mut self) {
        debug_assert!(self.lent.is_empty() && self.messages.is_empty(), "all was taken out");
        self.bytes.clear();
        self.spans.clear();
        self.headers.clear();
        self.reply_to.clear();
        self.long.clear();
        self.guards.clear();
        self.replies.clear();
        self.ends.clear();
        self.transit = TransitCharge::default();
        for buffer in [&mut self.bytes, &mut self.replies] {
            if buffer.capacity() > KEPT_BYTES {
                *buffer = Vec::new();
            }
        }
    }
}

/// The fields of a [`CommandHeader`] that the sender provides.
#[derive(Clone, Copy, Debug)]
pub struct CommandInfo {
    /// The specification of the requested command.
    pub spec: &'static CommandSpec,
    /// Hash of the first key, if there is one.
    pub at: Option<KeyHash>,
    /// The selected database.
    pub db: DbId,
    /// The protocol version of the reply.
    pub protocol: Protocol,
    /// Whether CLIENT NO-TOUCH is on.
    pub no_touch: bool,
    /// Whether CLIENT NO-EVICT is on.
    pub no_evict: bool,
    /// Whether the sending shard accepted the request as a read on a replica, so that it may run
    /// only under a read lease from the primary.
    pub is_replica_read: bool,
}

const _: () = {
    const fn travels<T: Send>() {}
    travels::<CommandBatch>();
};
