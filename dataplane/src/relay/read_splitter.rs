//! Divides a relayed client's requests after READONLY: reads go to this node's replica, and all other
//! commands to the primary. No I/O.
//!
//! Only one of the two servers has requests at a time, so they take effect in order. Replies are
//! counted, which needs exactly one for each request. At any command for which that is not certain,
//! the splitter ends, and the relay passes raw bytes to the primary from then on.

use std::collections::VecDeque;

use shards::command::{Args, Flags, Group, Span, lookup, resolve};

use crate::resp::{Parser, ParserLimits, ReplyScanner, Step};

/// Number of requests after which a client that has not sent READONLY is no longer parsed.
const MAX_REQUESTS_BEFORE_READONLY: u64 = 1_024;
/// Size of an incomplete request, or of an incomplete reply of the primary, that ends the splitter.
const MAX_PARTIAL_BYTES: usize = 64 << 10;
/// Size of the session commands for the replica's next read that ends the splitter.
const MAX_SETUP_BYTES: usize = 4 << 10;
const REQUEST_LIMITS: ParserLimits = ParserLimits {
    args: 4_096,
    bulk: MAX_PARTIAL_BYTES as u32,
    large: u32::MAX,
    unauthenticated: false,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestKind {
    /// A blank line, which has no reply.
    Empty,
    Read,
    ForPrimary,
    /// A command that the replica's session needs too, such as AUTH or SELECT.
    Session,
    ReadOnly,
    ReadWrite,
    BeginTransaction,
    Exec,
    /// A command that may not have one reply, or that leaves state which the replica would lack.
    Opaque,
}

impl RequestKind {
    fn of(args: &Args<'_>, in_transaction: bool) -> Self {
        let Some(name) = args.get(0) else { return Self::Empty };
        let Some(spec) = lookup(name).map(|spec| resolve(spec, args)) else {
            return Self::ForPrimary;
        };
        match spec.name {
            "auth" | "hello" | "select" | "readonly" | "readwrite" if in_transaction => {
                Self::Opaque
            }
            "auth" | "hello" | "select" => Self::Session,
            "readonly" => Self::ReadOnly,
            "readwrite" => Self::ReadWrite,
            "multi" | "watch" => Self::BeginTransaction,
            "exec" => Self::Exec,
            "ping" | "echo" | "info" | "role" | "time" | "wait" | "unwatch" | "discard"
            | "publish" | "sentinel" | "config|get" | "client|id" | "client|info"
            | "client|getname" | "client|setname" | "client|setinfo" => Self::ForPrimary,
            name if name.starts_with("command") => Self::ForPrimary,
            // An unknown subcommand, which clients send to probe for features.
            _ if spec.flags.has(Flags::CONTAINER) => Self::ForPrimary,
            _ => match spec.group {
                Group::Scripting | Group::Limits | Group::Cluster => Self::ForPrimary,
                Group::PubSub | Group::Memcached => Self::Opaque,
                _ if spec.flags.has(Flags::WRITE) => Self::ForPrimary,
                Group::Server if spec.name != "dbsize" => Self::Opaque,
                _ if !spec.flags.has(Flags::READONLY) => Self::Opaque,
                _ if in_transaction || spec.keys.is_none() || spec.flags.has(Flags::BLOCKING) => {
                    Self::ForPrimary
                }
                _ => Self::Read,
            },
        }
    }
}

/// The replies of one server.
#[derive(Default)]
struct ReplyStream {
    /// The beginning of an incomplete reply.
    partial: Vec<u8>,
    scanner: ReplyScanner,
    requests: u64,
    replies: u64,
}

impl ReplyStream {
    fn is_idle(&self) -> bool {
        self.replies >= self.requests
    }

    /// Passes each complete frame to `deliver`, with the number of its request unless it is a push.
    /// Returns `false` if the bytes are not RESP.
    fn receive(&mut self, bytes: &[u8], mut deliver: impl FnMut(Option<u64>, &[u8])) -> bool {
        self.partial.extend_from_slice(bytes);
        let mut start = 0;
        let is_valid = loop {
            let len = match self.scanner.advance(&self.partial[start..]) {
                Ok(Some(len)) => len,
                incomplete => break incomplete.is_ok(),
            };
            let frame = &self.partial[start..start + len];
            let number = (frame[0] != b'>').then_some(self.replies);
            self.replies += u64::from(number.is_some());
            deliver(number, frame);
            start += len;
        };
        discard_front(&mut self.partial, start);
        is_valid
    }
}

/// Removes the first bytes of a buffer. Idle clients should cost little memory.
pub(super) fn discard_front(buffer: &mut Vec<u8>, len: usize) {
    buffer.drain(..len);
    if buffer.is_empty() && buffer.capacity() > MAX_PARTIAL_BYTES / 4 {
        *buffer = Vec::new();
    }
}

/// The bytes that a [`ReadSplitter`] has for its connections.
#[derive(Default)]
pub(super) struct SplitOutput {
    pub(super) client: Vec<u8>,
    pub(super) primary: Vec<u8>,
    pub(super) replica: Vec<u8>,
}

#[derive(Default)]
pub(super) struct ReadSplitter {
    /// Requests that have not been passed on.
    input: Vec<u8>,
    spans: Vec<Span>,
    primary: ReplyStream,
    replica: ReplyStream,
    /// Session commands that await the primary's reply, each with the number of its request.
    unconfirmed: VecDeque<(u64, RequestKind, Vec<u8>)>,
    /// Session commands that the primary has accepted and the replica lacks, and their number.
    setup: (Vec<u8>, u64),
    /// The number of the replica's first request after the last session commands.
    setup_end: u64,
    is_readonly: bool,
    in_transaction: bool,
    is_ending: bool,
}

impl ReadSplitter {
    pub(super) fn is_readonly(&self) -> bool {
        self.is_readonly
    }

    pub(super) fn awaits_replica(&self) -> bool {
        !self.replica.is_idle()
    }

    pub(super) fn waiting_bytes(&self) -> usize {
        self.input.len()
    }

    /// Sends all further requests to the primary.
    pub(super) fn end(&mut self) {
        self.is_ending = true;
    }

    pub(super) fn receive_requests(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    pub(super) fn receive_from_primary(&mut self, bytes: &[u8], out: &mut SplitOutput) {
        let is_valid = self.primary.receive(bytes, |number, frame| {
            out.client.extend_from_slice(frame);
            let is_awaited = self.unconfirmed.front().is_some_and(|it| Some(it.0) == number);
            match is_awaited.then(|| self.unconfirmed.pop_front()).flatten() {
                Some((_, RequestKind::ReadWrite, _)) => self.is_readonly = false,
                Some((_, kind, request)) if frame[0] != b'-' => {
                    self.is_readonly |= kind == RequestKind::ReadOnly;
                    self.setup.0.extend(request);
                    self.setup.1 += 1;
                }
                _ => {}
            }
        });
        self.is_ending |= !is_valid
            || self.primary.partial.len() > MAX_PARTIAL_BYTES
            || self.setup.0.len() > MAX_SETUP_BYTES;
    }

    /// Returns `false` if the bytes are not RESP.
    pub(super) fn receive_from_replica(&mut self, bytes: &[u8], out: &mut SplitOutput) -> bool {
        self.replica.receive(bytes, |number, frame| match number {
            // The replica may not know a new user or password yet.
            Some(number) if number < self.setup_end => self.is_ending |= frame[0] == b'-',
            _ => out.client.extend_from_slice(frame),
        })
    }

    /// Passes on the requests that need not wait. Returns `true` once the splitter has ended, and
    /// has passed on all its bytes.
    pub(super) fn advance(&mut self, has_replica: bool, out: &mut SplitOutput) -> bool {
        let (input, mut start) = (std::mem::take(&mut self.input), 0);
        while !self.is_ending && start < input.len() {
            let rest = &input[start..];
            self.spans.clear();
            match Parser::new().advance(rest, REQUEST_LIMITS, &mut self.spans) {
                Ok(Step::Request { end }) => {
                    let args = Args::new(rest, &self.spans, &[]);
                    let kind = RequestKind::of(&args, self.in_transaction);
                    // A long pipeline may not be read before all of it has been sent.
                    let may_wait = rest.len() <= MAX_PARTIAL_BYTES || self.primary.is_idle();
                    if !self.pass_on(kind, &rest[..end], has_replica && may_wait, out) {
                        break;
                    }
                    start += end;
                }
                Ok(Step::More) if rest.len() <= MAX_PARTIAL_BYTES => break,
                _ => self.is_ending = true,
            }
        }
        self.input = input;
        discard_front(&mut self.input, start);
        let has_ended = self.is_ending && self.replica.is_idle();
        if has_ended {
            out.primary.append(&mut self.input);
            out.client.append(&mut self.primary.partial);
        }
        has_ended
    }

    /// Returns `false` if the request must wait.
    fn pass_on(
        &mut self,
        kind: RequestKind,
        request: &[u8],
        has_replica: bool,
        out: &mut SplitOutput,
    ) -> bool {
        let wants_replica = self.is_readonly
            || self.unconfirmed.iter().any(|(_, kind, _)| *kind == RequestKind::ReadOnly);
        if kind == RequestKind::Read && has_replica && wants_replica {
            return self.primary.is_idle() && self.read_on_replica(request, out);
        }
        self.is_ending |= kind == RequestKind::Opaque
            || !wants_replica && self.primary.requests >= MAX_REQUESTS_BEFORE_READONLY;
        if self.is_ending || !self.replica.is_idle() {
            return false;
        }
        match kind {
            RequestKind::Session | RequestKind::ReadOnly | RequestKind::ReadWrite => {
                self.unconfirmed.push_back((self.primary.requests, kind, request.to_vec()));
                self.is_ending |= self.unconfirmed.len() > 64;
            }
            RequestKind::BeginTransaction => self.in_transaction = true,
            // DISCARD may be denied and leave the transaction open. EXEC always ends it.
            RequestKind::Exec => self.in_transaction = false,
            _ => {}
        }
        self.primary.requests += u64::from(kind != RequestKind::Empty);
        out.primary.extend_from_slice(request);
        true
    }

    /// Returns `false` while the replica's session differs from the primary's.
    fn read_on_replica(&mut self, request: &[u8], out: &mut SplitOutput) -> bool {
        if self.setup.1 > 0 {
            let (commands, count) = std::mem::take(&mut self.setup);
            out.replica.extend(commands);
            self.replica.requests += count;
            self.setup_end = self.replica.requests;
        }
        let is_ready = self.replica.replies >= self.setup_end;
        if is_ready {
            self.replica.requests += 1;
            out.replica.extend_from_slice(request);
        }
        is_ready
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step is a sender (client, primary or replica) with its lines, and the lines that the
    /// client, the primary and the replica then get. Returns whether the splitter has ended.
    fn play(steps: &[(char, &str, [&str; 3])]) -> bool {
        let (mut splitter, mut has_ended) = (ReadSplitter::default(), false);
        let encode = |lines: &str| lines.replace(';', "\r\n");
        for (sender, lines, expected) in steps {
            let (mut out, bytes) = (SplitOutput::default(), encode(lines).into_bytes());
            match sender {
                'c' => splitter.receive_requests(&bytes),
                'p' => splitter.receive_from_primary(&bytes, &mut out),
                _ => assert!(splitter.receive_from_replica(&bytes, &mut out)),
            }
            has_ended = splitter.advance(true, &mut out);
            let sent =
                [out.client, out.primary, out.replica].map(|it| String::from_utf8(it).unwrap());
            assert_eq!(sent, expected.map(encode), "after {lines}");
        }
        has_ended
    }

    #[test]
    fn reads_go_to_the_replica_in_order_and_with_the_clients_session() {
        assert!(!play(&[
            (
                'c',
                "AUTH x;AUTH y;GET a;READONLY;GET b;SET b 1;",
                ["", "AUTH x;AUTH y;GET a;READONLY;", ""]
            ),
            ('p', "-NO;+OK;:1;+O", ["-NO;+OK;:1;", "", ""]),
            ('p', "K;", ["+OK;", "", "AUTH y;READONLY;"]),
            ('r', "+OK;+OK;", ["", "", "GET b;"]),
            ('r', ":2;", [":2;", "SET b 1;", ""]),
            ('c', "WATCH a;GET a;MULTI;EXEC;GET c;", ["", "WATCH a;GET a;MULTI;EXEC;", ""]),
            ('p', "+OK;+OK;:1;>0;+OK;", ["+OK;+OK;:1;>0;+OK;", "", ""]),
            ('p', "*0;", ["*0;", "", "GET c;"]),
            ('c', "READWRITE;GET d;", ["", "", ""]),
            ('r', ":3;", [":3;", "READWRITE;", ""]),
            ('p', "+OK;", ["+OK;", "GET d;", ""]),
        ]));
    }

    #[test]
    fn the_primary_gets_everything_after_a_rejected_login_or_an_opaque_command() {
        assert!(play(&[
            ('c', "READONLY;GET a;GE", ["", "READONLY;", ""]),
            ('p', "+OK;", ["+OK;", "", "READONLY;"]),
            ('r', "-NOAUTH;", ["", "GET a;GE", ""]),
        ]));
        assert!(play(&[
            ('c', "READONLY;GET a;SUBSCRIBE c;", ["", "READONLY;", ""]),
            ('p', "+OK;", ["+OK;", "", "READONLY;"]),
            ('r', "+OK;", ["", "", "GET a;"]),
            ('r', ":1;", [":1;", "SUBSCRIBE c;", ""]),
        ]));
    }
}
