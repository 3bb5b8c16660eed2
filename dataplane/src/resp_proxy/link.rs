//! One pipelined connection to a primary, which sees it as a relayed client.
//!
//! ```text
//! Connecting --TLS--> Accepting --'+'--> LoggingIn --replies to AUTH, HELLO--> Ready
//! ```
//! Requests are sent only in `Ready`, so none can run as the wrong user.

use std::collections::VecDeque;
use std::rc::Rc;

use shards::reply::{Protocol, Reply};
use shards::session::PROXY_LINK_NAME;
use shards::time::Nanos;

use super::frames::{is_error, put_request};
use super::output::{SendBuffer, recycle};
use super::routes::Node;
use crate::conn::Keyed;
use crate::driver::{ConnKey, Driver};
use crate::relay::{ACCEPTED, ClientKind};
use crate::resp::ReplyScanner;

/// Maximum size of one reply of a primary. A larger one closes the link.
const MAX_REPLY_BYTES: usize = 1 << 30;

/// The credentials and protocol of a link. Clients share a link only if these are equal.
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

/// The purpose of a link.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LinkRole {
    /// Carries the commands of clients with this identity.
    Commands(LinkIdentity),
    /// Carries one client's subscriptions. It uses RESP3, so messages differ from replies.
    Subscriptions(Rc<[u8]>),
    /// Checks the credentials of new clients.
    Logins,
    /// Carries users, functions and scripts to another primary.
    Definitions,
}

impl LinkRole {
    pub(super) fn client_kind(&self) -> ClientKind {
        if *self == Self::Definitions { ClientKind::Definitions } else { ClientKind::Proxy }
    }
}

/// The receiver of a reply.
#[derive(Clone, Copy, Debug)]
pub(super) enum Requester {
    /// A client, with the index of the request in its round.
    Client(ConnKey, usize),
    /// The synchronization of definitions with this node.
    Definitions(Node),
}

/// Why a request got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestFailure {
    /// The request has not left this node.
    NotSent,
    /// The request has not left this node, because the primary rejected the link's credentials.
    Denied,
    /// The request may or may not have been executed by this node, or may still be.
    Lost(Node),
}

/// A complete frame from a primary.
pub(super) enum Delivery<'a> {
    /// The first error among the replies to a request, or else the last reply.
    Reply(Requester, &'a [u8]),
    /// A Pub/Sub push for a subscriber.
    Push(ConnKey, &'a [u8]),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkPhase {
    Connecting,
    Accepting,
    /// Waits for this many replies to the login.
    LoggingIn(usize),
    Ready,
}

pub(super) struct Link {
    pub(super) key: ConnKey,
    pub(super) node: Node,
    pub(super) role: LinkRole,
    /// The only client of a private link.
    pub(super) owner: Option<ConnKey>,
    /// When the link was opened or, once it is ready, when it last sent a request.
    pub(super) last_used: Nanos,
    /// Since when the node has not been a reachable primary.
    pub(super) obsolete_since: Option<Nanos>,
    pub(super) output: SendBuffer,
    phase: LinkPhase,
    /// Requests that wait for the end of the login.
    early_requests: Vec<u8>,
    /// The requesters in order, each with its number of outstanding replies.
    pending: VecDeque<(Requester, usize)>,
    /// Number of entries at the end of `pending` that have not been handed to the driver.
    unsent: usize,
    /// The first error among the replies to the oldest request.
    first_error: Vec<u8>,
    /// The beginning of an incomplete frame.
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

    /// The client whose subscriptions the link carries.
    pub(super) fn subscriber(&self) -> Option<ConnKey> {
        self.owner.filter(|_| matches!(self.role, LinkRole::Subscriptions(_)))
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.subscriber().is_none()
    }

    /// Queues the relay header, without client addresses, after the TLS handshake.
    pub(super) fn connected(&mut self) {
        self.phase = LinkPhase::Accepting;
        self.output.extend(b" ");
        self.output.extend(self.role.client_kind().suffix().as_bytes());
    }

    /// Queues commands that have `replies` replies. Returns whether the link now needs a flush.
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

    /// Delivers the frames that `bytes` complete. After an error the link must be closed.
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
            LinkRole::Subscriptions(login) => (login, true),
            LinkRole::Logins | LinkRole::Definitions => return self.await_login_replies(0),
        };
        self.output.extend(login);
        let version = if is_resp3 { b"3" } else { b"2" };
        put_request(&mut self.output.queued, &[b"HELLO", version, b"SETNAME", PROXY_LINK_NAME]);
        self.await_login_replies(2);
    }

    fn await_login_replies(&mut self, count: usize) {
        self.phase = if count == 0 { LinkPhase::Ready } else { LinkPhase::LoggingIn(count) };
        if count == 0 {
            self.output.extend(&std::mem::take(&mut self.early_requests));
        }
    }

    /// Returns the length of the complete frames in `input`.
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
            match (self.phase, self.subscriber()) {
                (LinkPhase::LoggingIn(count), _) if is_logged_in(frame) => {
                    self.await_login_replies(count - 1)
                }
                (LinkPhase::LoggingIn(_), _) if frame.starts_with(b"-LOADING") => {
                    return Err(RequestFailure::NotSent);
                }
                (LinkPhase::LoggingIn(_), _) => return Err(RequestFailure::Denied),
                (_, Some(client)) if frame[0] == b'>' => deliver(Delivery::Push(client, frame)),
                _ => self.deliver_reply(frame, deliver).ok_or(RequestFailure::NotSent)?,
            }
        }
        Ok(used)
    }

    /// Returns `None` if no request expects a reply.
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

    /// The outstanding requests of a closed link. Unsent ones fail with `cause`.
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

/// Whether the reply to a login shows an authenticated connection. A user may lack the permission
/// for PING, and a busy function delays it.
pub(super) fn is_logged_in(reply: &[u8]) -> bool {
    !is_error(reply) || reply.starts_with(b"-NOPERM") || reply.starts_with(b"-BUSY")
}
