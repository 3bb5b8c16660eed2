//! One pipelined connection to a primary, which sees it as a relayed client.
//!
//! ```text
//! Connecting --TLS--> Accepting --'+'--> LoggingIn --replies to AUTH, HELLO--> Ready
//! ```
//! Requests are sent only in `Ready`, so none can run as the wrong user.

use std::collections::VecDeque;
use std::rc::Rc;

use shards::reply::{Protocol, Reply};
use shards::session::{KEY_EVENT_LINK_NAME, PROXY_LINK_NAME};
use shards::time::Nanos;

use super::frames::{is_error, put_request};
use super::output::{SendBuffer, recycle};
use super::routes::Node;
use crate::conn::Keyed;
use crate::driver::{ConnKey, Driver};
use crate::relay::{ACCEPTED, ClientKind, LINK_DRAINED};
use crate::resp::ReplyScanner;

/// Maximum size of one reply from a primary to the Redis proxy. A larger one closes the connection
/// to that primary.
const MAX_REPLY_BYTES: usize = 1 << 30;

/// The credentials and RESP version of a proxy connection to a primary. Clients share a connection
/// only if these are equal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LinkIdentity {
    /// The encoded request that logs in: AUTH, or PING for the default user without a password.
    pub(super) login: Rc<[u8]>,
    pub(super) is_resp3: bool,
}

impl LinkIdentity {
    pub(super) fn anonymous() -> Self {
        Self::new(&[b"PING"], false)
    }

    pub(super) fn new(login: &[&[u8]], is_resp3: bool) -> Self {
        let mut request = Reply::default();
        put_request(&mut request, login);
        Self { login: request.bytes.into(), is_resp3 }
    }

    pub(super) fn protocol(&self) -> Protocol {
        if self.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 }
    }
}

/// What a connection from the Redis proxy to a primary is used for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LinkRole {
    /// The connection carries the commands of clients with these credentials and this RESP version.
    Commands(LinkIdentity),
    /// The connection carries one client's Pub/Sub subscriptions, and logs in with the encoded
    /// request `login`. It uses RESP3, so that messages can be told from replies.
    Subscriptions { login: Rc<[u8]>, only_key_events: bool },
    /// The connection is only used to have the primary verify the credentials of proxy clients.
    Logins,
    /// The connection carries ACL users, functions and scripts to another primary.
    Definitions,
}

impl LinkRole {
    fn has_only_key_events(&self) -> bool {
        matches!(self, Self::Subscriptions { only_key_events: true, .. })
    }

    pub(super) fn client_kind(&self) -> ClientKind {
        match self {
            Self::Definitions => ClientKind::Definitions,
            _ => ClientKind::Proxy { can_drain: true },
        }
    }
}

/// The originator of a request that the Redis proxy has sent to a primary, to which the reply is
/// delivered.
#[derive(Clone, Copy, Debug)]
pub(super) enum Requester {
    /// A proxy client, with the index of the request in its current batch of commands (`Round`).
    Client(ConnKey, usize),
    /// The task that sends ACL users, functions and scripts to the given primary.
    Definitions(Node),
}

/// Why a request got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestFailure {
    /// The request was not executed: it was never sent, or the primary has drained the connection.
    NotSent,
    /// The request was never sent, because the primary rejected the credentials of the proxy's
    /// connection.
    Denied,
    /// The request may or may not have been executed by this node, or may still be.
    Lost(Node),
}

/// A complete reply or Pub/Sub push from a primary, with its recipient.
pub(super) enum Delivery<'a> {
    /// The reply to a forwarded request. If the request consisted of several commands, this is
    /// their first error, or else their last reply.
    Reply(Requester, &'a [u8]),
    /// A Pub/Sub push for a subscriber.
    Push(ConnKey, &'a [u8]),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkPhase {
    Connecting,
    Accepting,
    /// The connection waits for this many more replies to its login commands (AUTH and HELLO).
    LoggingIn(usize),
    Ready,
}

pub(super) struct Link {
    pub(super) key: ConnKey,
    pub(super) node: Node,
    pub(super) role: LinkRole,
    /// The client to which this connection to a primary is dedicated; `None` if it is shared.
    pub(super) owner: Option<ConnKey>,
    /// When the connection to the primary was opened or, once it has logged in, when it last sent a
    /// request.
    pub(super) last_used: Nanos,
    /// When the node at the other end was first seen to be no longer a reachable primary; `None`
    /// while it is one.
    pub(super) obsolete_since: Option<Nanos>,
    pub(super) output: SendBuffer,
    phase: LinkPhase,
    /// Encoded requests that are held back until the connection has logged in to the primary.
    early_requests: Vec<u8>,
    /// The originators of the requests that await replies on this connection, oldest first, each
    /// with its number of outstanding replies.
    pending: VecDeque<(Requester, usize)>,
    /// Number of entries at the end of `pending` that the primary cannot execute, since they have
    /// not been handed to the driver, or the primary has drained the connection.
    unsent: usize,
    /// The first error reply so far to the oldest pending request, which may consist of several
    /// commands.
    first_error: Vec<u8>,
    /// The bytes received so far of an incomplete RESP reply or push.
    partial: Vec<u8>,
    scanner: ReplyScanner,
}

impl Keyed for Link {
    fn key(&self) -> ConnKey {
        self.key
    }
}

impl Link {
    pub(super) fn new(
        key: ConnKey,
        node: Node,
        role: LinkRole,
        owner: Option<ConnKey>,
        now: Nanos,
    ) -> Self {
        Self {
            key,
            node,
            role,
            owner,
            last_used: now,
            obsolete_since: None,
            output: SendBuffer::default(),
            phase: if node == Node::Local { LinkPhase::Accepting } else { LinkPhase::Connecting },
            early_requests: Vec::new(),
            pending: VecDeque::new(),
            unsent: 0,
            first_error: Vec::new(),
            partial: Vec::new(),
            scanner: ReplyScanner::default(),
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.phase == LinkPhase::Ready
    }

    /// The proxy client whose Pub/Sub subscriptions this connection to a primary carries, if any.
    pub(super) fn subscriber(&self) -> Option<ConnKey> {
        self.owner.filter(|_| matches!(self.role, LinkRole::Subscriptions { .. }))
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.subscriber().is_none()
    }

    /// Called when the TLS handshake with the primary completes. Queues the header that opens a
    /// relayed connection, leaving its client addresses empty.
    pub(super) fn connected(&mut self) {
        self.phase = LinkPhase::Accepting;
        self.output.extend(b" ");
        self.output.extend(self.role.client_kind().suffix().as_bytes());
    }

    /// Queues the encoded `commands` for the primary, which will send `replies` replies to them.
    /// Returns whether the caller must schedule a flush.
    #[inline]
    pub(super) fn send(&mut self, commands: &[u8], replies: usize, requester: Requester) -> bool {
        match self.phase {
            LinkPhase::Ready => self.output.extend(commands),
            _ => self.early_requests.extend_from_slice(commands),
        }
        self.pending.push_back((requester, replies));
        self.unsent += 1;
        self.unsent == 1
    }

    pub(super) fn flush(&mut self, driver: &mut impl Driver, now: Nanos) {
        if self.output.flush(driver, self.key) && self.is_ready() {
            (self.unsent, self.last_used) = (0, now);
        }
    }

    /// Handles bytes received from the primary, passing each complete reply or push to `deliver`.
    /// After an error the connection must be closed.
    pub(super) fn receive(
        &mut self,
        mut bytes: &[u8],
        deliver: &mut impl FnMut(Delivery<'_>),
    ) -> Result<(), RequestFailure> {
        if self.phase == LinkPhase::Accepting {
            bytes = bytes.strip_prefix(&[ACCEPTED]).ok_or(RequestFailure::NotSent)?;
            self.log_in();
        }
        if self.partial.is_empty() {
            let used = self.deliver_frames(bytes, deliver)?;
            self.partial.extend_from_slice(&bytes[used..]);
            return Ok(());
        }
        let mut input = std::mem::take(&mut self.partial);
        input.extend_from_slice(bytes);
        let used = self.deliver_frames(&input, deliver)?;
        input.drain(..used);
        if input.is_empty() {
            recycle(&mut input);
        }
        self.partial = input;
        if self.partial.len() > MAX_REPLY_BYTES { Err(RequestFailure::NotSent) } else { Ok(()) }
    }

    fn log_in(&mut self) {
        let (login, is_resp3) = match &self.role {
            LinkRole::Commands(identity) => (&identity.login, identity.is_resp3),
            LinkRole::Subscriptions { login, .. } => (login, true),
            LinkRole::Logins | LinkRole::Definitions => return self.await_login_replies(0),
        };
        self.output.extend(login);
        let version = if is_resp3 { b"3" } else { b"2" };
        let name =
            if self.role.has_only_key_events() { KEY_EVENT_LINK_NAME } else { PROXY_LINK_NAME };
        put_request(&mut self.output.queued, &[b"HELLO", version, b"SETNAME", name]);
        self.await_login_replies(2);
    }

    fn await_login_replies(&mut self, count: usize) {
        self.phase = if count == 0 { LinkPhase::Ready } else { LinkPhase::LoggingIn(count) };
        if count == 0 {
            self.output.extend(&std::mem::take(&mut self.early_requests));
        }
    }

    /// Processes the complete RESP replies and pushes at the start of `input`, and returns the
    /// number of bytes consumed.
    fn deliver_frames(
        &mut self,
        input: &[u8],
        deliver: &mut impl FnMut(Delivery<'_>),
    ) -> Result<usize, RequestFailure> {
        let mut used = 0;
        while let Some(len) =
            self.scanner.advance(&input[used..]).map_err(|_| RequestFailure::NotSent)?
        {
            let frame = &input[used..used + len];
            used += len;
            if frame == LINK_DRAINED {
                self.unsent = self.pending.len();
                return Err(RequestFailure::NotSent);
            }
            match (self.phase, self.subscriber()) {
                (LinkPhase::LoggingIn(count), _) if is_logged_in(frame) => {
                    self.await_login_replies(count - 1)
                }
                (LinkPhase::LoggingIn(_), _) if frame.starts_with(b"-LOADING") => {
                    return Err(RequestFailure::NotSent);
                }
                (LinkPhase::LoggingIn(_), _) => return Err(RequestFailure::Denied),
                (_, Some(client)) if frame[0] == b'>' => {
                    // A primary of an older release also sends the messages of PUBLISH.
                    if !self.role.has_only_key_events() || super::subscriptions::is_key_event(frame)
                    {
                        deliver(Delivery::Push(client, frame));
                    }
                }
                _ => self.deliver_reply(frame, deliver).ok_or(RequestFailure::NotSent)?,
            }
        }
        Ok(used)
    }

    /// Matches a reply from the primary to the oldest pending request, and calls `deliver` once
    /// that request has all its replies. Returns `None` if no request is pending.
    #[inline]
    fn deliver_reply(
        &mut self,
        frame: &[u8],
        deliver: &mut impl FnMut(Delivery<'_>),
    ) -> Option<()> {
        // SUBSCRIBE has a reply only if it fails, so errors are not counted.
        let is_counted = !is_error(frame) || self.subscriber().is_none();
        let (requester, missing) = self.pending.front_mut()?;
        *missing -= usize::from(is_counted);
        if *missing > 0 {
            if is_error(frame) && self.first_error.is_empty() {
                self.first_error.extend_from_slice(frame);
            }
            return Some(());
        }
        let reply = if self.first_error.is_empty() { frame } else { &self.first_error };
        deliver(Delivery::Reply(*requester, reply));
        self.first_error.clear();
        self.pending.pop_front().map(drop)
    }

    /// Consumes a closed connection to a primary, and returns the failure of each pending request:
    /// `Lost` if it was sent, and otherwise `cause`.
    pub(super) fn into_failures(
        self,
        cause: RequestFailure,
    ) -> impl Iterator<Item = (Requester, RequestFailure)> {
        let (sent, node) = (self.pending.len().saturating_sub(self.unsent), self.node);
        let failure = move |index| if index < sent { RequestFailure::Lost(node) } else { cause };
        let requesters = self.pending.into_iter().enumerate();
        requesters.map(move |(index, (requester, _))| (requester, failure(index)))
    }
}

/// Whether the reply to a login request (AUTH or PING) shows that the connection is authenticated.
/// NOPERM and BUSY errors count as success, since they are only returned after the authentication
/// check.
pub(super) fn is_logged_in(reply: &[u8]) -> bool {
    !is_error(reply) || reply.starts_with(b"-NOPERM") || reply.starts_with(b"-BUSY")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a write, a transaction and another write, receives `input`, and closes the link.
    /// Returns the number of replies, and the failures of the other requests.
    fn outcomes(input: &[u8]) -> (usize, Vec<RequestFailure>) {
        let key = ConnKey { index: 0, generation: 0 };
        let mut link = Link::new(key, Node::Local, LinkRole::Logins, None, Nanos(0));
        link.receive(&[ACCEPTED], &mut |_| {}).unwrap();
        for (index, replies) in [1, 3, 1].into_iter().enumerate() {
            link.send(b"", replies, Requester::Client(key, index));
        }
        link.unsent = 0;
        let mut replies = 0;
        let _ = input.chunks(3).try_for_each(|bytes| link.receive(bytes, &mut |_| replies += 1));
        (replies, link.into_failures(RequestFailure::NotSent).map(|(_, it)| it).collect())
    }

    #[test]
    fn only_a_drained_link_leaves_no_request_in_doubt() {
        let (lost, begun) = (RequestFailure::Lost(Node::Local), &b":1\r\n+OK\r\n+QUEUED\r\n"[..]);
        assert_eq!(outcomes(begun), (1, vec![lost; 2]));
        assert_eq!(
            outcomes(&[begun, LINK_DRAINED].concat()),
            (1, vec![RequestFailure::NotSent; 2])
        );
        assert_eq!(outcomes(&[begun, b"-DRAINED\r\n"].concat()), (2, vec![lost]));
    }
}
