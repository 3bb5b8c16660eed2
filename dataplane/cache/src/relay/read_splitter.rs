//! Divides a relayed client's requests after READONLY: reads go to this node's replica, and all other
//! commands to the primary. No I/O.
//!
//! Only one of the two servers has requests at a time, so they run in order:
//!
//! - While the primary owes a reply, reads go to the primary, too. So no request waits for the
//!   primary, whose replies stop when the client does not read.
//! - Other requests wait for the reads on the replica, whose replies are always accepted.
//! - A read is kept until its reply is complete, so that the primary can always take it over.

use std::collections::VecDeque;

use shards::command::{Args, CommandSpec, Span};

use super::client_session::{ClientSession, RequestKind, command_of, may_write};
use super::memory::{has_room_to_split, keeps_spare};
use super::reply_reader::{InvalidReply, ReplyReader};
use crate::resp::{Parser, ParserLimits, ReplyCounter, Step};

/// Number of requests after which a client that has not sent READONLY is no longer parsed.
const MAX_REQUESTS_BEFORE_READONLY: u64 = 1_024;
/// Maximum number of one client's reads on the replica.
const MAX_REPLICA_READS: usize = 128;
/// Size of an argument or an incomplete request that ends the splitter.
pub(super) const MAX_REQUEST_BYTES: usize = 64 << 10;
/// Number of pipelined session changes that ends the splitter.
const MAX_UNCONFIRMED: usize = 256;
const REQUEST_LIMITS: ParserLimits = ParserLimits {
    args: 4_096,
    bulk: MAX_REQUEST_BYTES as u32,
    large: u32::MAX,
    unauthenticated: false,
};

/// The bytes that a [`ReadSplitter`] has for its connections.
#[derive(Default)]
pub(super) struct SplitOutput {
    pub(super) client: Vec<u8>,
    pub(super) primary: Vec<u8>,
    pub(super) replica: Vec<u8>,
}

/// Removes the first bytes of a buffer. Idle clients should cost little memory.
pub(super) fn discard_front(buffer: &mut Vec<u8>, len: usize) {
    buffer.drain(..len);
    if buffer.is_empty() && !keeps_spare(buffer) {
        *buffer = Vec::new();
    }
}

/// Whether `requests` are complete, and only change subscriptions or check the connection.
pub(super) fn only_listens(mut requests: &[u8]) -> bool {
    let mut spans = Vec::new();

    while let Ok(Step::Request { end }) =
        Parser::new().advance(requests, REQUEST_LIMITS, &mut spans)
        && command_of(&Args::new(requests, &spans, &[])).is_some_and(|spec| {
            matches!(spec.name, "ping" | "monitor") || spec.name.ends_with("subscribe")
        })
    {
        requests = &requests[end..];
        spans.clear();
    }
    requests.is_empty()
}

/// Whether the first of `requests` is named like SUBSCRIBE. This is cheaper than parsing it.
pub(super) fn begins_subscription(requests: &[u8]) -> bool {
    const SUFFIX: &[u8] = b"subscribe\r";
    let head = &requests[..requests.len().min(32)];
    let name = head.split(|byte| *byte == b'\n').nth(2).unwrap_or_default();

    name[name.len().saturating_sub(SUFFIX.len())..].eq_ignore_ascii_case(SUFFIX)
}

fn subscribes(spec: &CommandSpec) -> bool {
    matches!(spec.name, "subscribe" | "psubscribe" | "ssubscribe" | "monitor")
}

/// The requests that a client has on the primary.
#[derive(Default)]
struct PrimaryRequests {
    counter: ReplyCounter,
    sent: u64,
    replied: u64,
    /// The numbers of the session changes that have no reply yet.
    unconfirmed: VecDeque<u64>,
    /// The number of requests up to the last one that may change keys.
    writes_end: u64,
}

impl PrimaryRequests {
    fn is_idle(&self) -> bool {
        self.replied == self.sent && self.counter.is_between_replies()
    }
}

/// The requests that a client has on one connection to the replica.
#[derive(Default)]
struct ReplicaRequests {
    /// The sizes of the reads that have no reply yet, oldest first.
    reads: VecDeque<usize>,
    /// The sum of `reads`.
    read_bytes: usize,
    /// Number of outstanding replies to the commands that set up the session.
    setup_replies: usize,
    has_current_session: bool,
    reader: ReplyReader,
}

/// The replica cannot serve a client now. The caller must call [`ReadSplitter::abandon_replica`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the replica has rejected a request")]
pub(super) struct ReplicaRejection;

impl From<InvalidReply> for ReplicaRejection {
    fn from(_: InvalidReply) -> Self {
        Self
    }
}

#[derive(Default)]
pub(super) struct ReadSplitter {
    /// The reads on the replica, followed by the requests that have not been passed on whole.
    input: Vec<u8>,
    /// Number of bytes of the incomplete first request that the primary already has.
    forwarded: usize,
    spans: Vec<Span>,
    session: ClientSession,
    primary: PrimaryRequests,
    replica: ReplicaRequests,
    has_ended: bool,
    has_subscribed: bool,
}

impl ReadSplitter {
    /// Whether the client has subscribed, and awaits no reply to a write or to a later command.
    pub(super) fn is_subscriber(&self) -> bool {
        self.has_subscribed && !self.awaits_write() && only_listens(self.finish())
    }

    /// Whether the primary has accepted the client's READONLY.
    pub(super) fn is_readonly(&self) -> bool {
        self.session.is_readonly && self.primary.unconfirmed.is_empty() && !self.has_ended
    }

    /// Whether the requests can no longer be followed, so that the caller must call
    /// [`Self::finish`].
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Whether so many requests wait for the replica that no more should be received.
    pub(super) fn is_full(&self) -> bool {
        !self.replica.reads.is_empty() && self.input.len() > MAX_REQUEST_BYTES
    }

    /// Whether the primary owes the reply to a command that may change keys.
    pub(super) fn awaits_write(&self) -> bool {
        self.primary.replied < self.primary.writes_end
    }

    /// The size so far of the reply that the replica is sending; `None` if it owes no reply.
    pub(super) fn partial_reply_bytes(&self) -> Option<usize> {
        (!self.replica.reads.is_empty()).then_some(self.replica.reader.partial_len())
    }

    /// Returns the bytes for the primary, which gets all further requests. They include the reads
    /// that the replica has not replied to.
    pub(super) fn finish(&self) -> &[u8] {
        &self.input[self.forwarded..]
    }

    /// Forgets the connection to the replica. [`Self::advance`] passes its reads on again.
    pub(super) fn abandon_replica(&mut self) {
        self.replica = ReplicaRequests::default();
    }

    pub(super) fn receive_requests(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Counts the replies in bytes of the primary, which the caller passes to the client.
    pub(super) fn observe_primary(&mut self, bytes: &[u8]) {
        self.has_ended |= self.primary.is_idle();
        let PrimaryRequests { counter, replied, unconfirmed, .. } = &mut self.primary;
        let counted = counter.advance(bytes, |type_byte| {
            let is_change = unconfirmed.front() == Some(&*replied);
            if is_change {
                unconfirmed.pop_front();
            }
            *replied += 1;
            self.has_ended |= type_byte == b'>' || is_change && matches!(type_byte, b'-' | b'!');
        });
        self.has_ended |= counted.is_err();
    }

    /// Passes the replica's complete replies to the client.
    pub(super) fn receive_from_replica(
        &mut self,
        bytes: &[u8],
        out: &mut SplitOutput,
    ) -> Result<(), ReplicaRejection> {
        let ReplicaRequests { reader, reads, read_bytes, setup_replies, .. } = &mut self.replica;
        let mut replied_bytes = 0;
        let outcome = reader.receive(bytes, |reply| {
            // The primary decides about other errors. It may have newer users, for example.
            let is_about_data = reply.starts_with(b"-WRONGTYPE") || reply.starts_with(b"-ERR");
            if matches!(reply[0], b'-' | b'!') && (*setup_replies > 0 || !is_about_data) {
                return Err(ReplicaRejection);
            } else if *setup_replies > 0 {
                *setup_replies -= 1;
            } else if reply[0] != b'>' {
                replied_bytes += reads.pop_front().ok_or(ReplicaRejection)?;
                out.client.extend_from_slice(reply);
            }
            Ok(())
        });
        *read_bytes -= replied_bytes;
        discard_front(&mut self.input, replied_bytes);
        outcome
    }

    /// Passes on the requests that need not wait. Without `may_use_replica`, reads go to the primary.
    pub(super) fn advance(&mut self, may_use_replica: bool, out: &mut SplitOutput) {
        let (input, mut relayed) = (std::mem::take(&mut self.input), 0);
        while !self.has_ended && relayed + self.replica.read_bytes < input.len() {
            let rest = &input[relayed + self.replica.read_bytes..];
            self.spans.clear();
            let (request, spec) = match Parser::new().advance(rest, REQUEST_LIMITS, &mut self.spans)
            {
                Ok(Step::Request { end }) => {
                    (&rest[..end], command_of(&Args::new(rest, &self.spans, &[])))
                }
                Ok(Step::More)
                    if rest.len() <= MAX_REQUEST_BYTES && has_room_to_split(rest.len()) =>
                {
                    if !self.session.is_readonly {
                        out.primary.extend_from_slice(&rest[self.forwarded..]);
                        self.forwarded = rest.len();
                    }
                    break;
                }
                _ => {
                    self.has_ended = true;
                    break;
                }
            };
            let is_read = spec.is_some_and(|spec| self.session.is_replica_read(spec));
            if is_read && may_use_replica && self.primary.is_idle() {
                if self.replica.reads.len() == MAX_REPLICA_READS {
                    break;
                }
                self.send_to_replica(request, out);
            } else if self.replica.reads.is_empty() {
                self.send_to_primary(request, spec, out);
                relayed += request.len();
            } else {
                break;
            }
        }
        self.input = input;
        discard_front(&mut self.input, relayed);
    }

    fn send_to_replica(&mut self, request: &[u8], out: &mut SplitOutput) {
        if !std::mem::replace(&mut self.replica.has_current_session, true) {
            self.session.setup.iter().for_each(|command| out.replica.extend_from_slice(command));
            self.replica.setup_replies += self.session.setup.len();
        }
        out.replica.extend_from_slice(request);
        self.replica.reads.push_back(request.len());
        self.replica.read_bytes += request.len();
    }

    fn send_to_primary(
        &mut self,
        request: &[u8],
        spec: Option<&CommandSpec>,
        out: &mut SplitOutput,
    ) {
        out.primary.extend_from_slice(&request[std::mem::take(&mut self.forwarded)..]);
        let kind = spec.map_or(RequestKind::Command, |spec| self.session.follow(spec, request));
        if kind == RequestKind::SessionChange {
            self.primary.unconfirmed.push_back(self.primary.sent);
            self.replica.has_current_session = false;
        }
        // A blank line has no reply.
        self.primary.sent += u64::from(!self.spans.is_empty());
        if spec.is_some_and(may_write) {
            self.primary.writes_end = self.primary.sent;
        }
        self.has_subscribed |= kind == RequestKind::Opaque && spec.is_some_and(subscribes);
        self.has_ended |= kind == RequestKind::Opaque
            || self.primary.unconfirmed.len() > MAX_UNCONFIRMED
            || !self.session.is_readonly && self.primary.sent >= MAX_REQUESTS_BEFORE_READONLY;
    }
}

#[cfg(test)]
mod tests;
