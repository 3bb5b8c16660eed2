//! A link of the proxy port to a primary: its purpose, its login, and the recipients of its replies.

use std::rc::Rc;

use driver::ConnKey;
use driver::conn::Keyed;
use shards::reply::{Protocol, Reply};
use shards::session::{KEY_EVENT_LINK_NAME, PROXY_LINK_NAME};
use shards::time::Nanos;

use super::frames::put_request;
use super::routes::Node;
use super::subscriptions::is_key_event;
use crate::relay::primary_link::{LinkError, Login, PrimaryLink, Received};
use crate::relay::{ClientKind, LINK_EVICTED};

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
    /// request `login`. It uses RESP3, in which messages differ from replies.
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

    fn login(&self) -> Login {
        let (login, is_resp3) = match self {
            Self::Commands(identity) => (&identity.login, identity.is_resp3),
            Self::Subscriptions { login, .. } => (login, true),
            Self::Logins | Self::Definitions => return Login::default(),
        };
        let version = if is_resp3 { b"3" } else { b"2" };
        let name = if self.has_only_key_events() { KEY_EVENT_LINK_NAME } else { PROXY_LINK_NAME };
        let mut commands = Reply { bytes: login.to_vec(), ..Reply::default() };
        put_request(&mut commands, &[b"HELLO", version, b"SETNAME", name]);
        Login { commands: commands.bytes, replies: 2 }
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
    /// The primary has discarded messages for this subscriber.
    Evicted(ConnKey),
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
    pub(super) pipeline: PrimaryLink<Requester>,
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
        let has_subscriptions = owner.is_some() && matches!(role, LinkRole::Subscriptions { .. });
        let pipeline = PrimaryLink::new(role.login(), has_subscriptions);
        Self { key, node, role, owner, last_used: now, obsolete_since: None, pipeline }
    }

    /// The proxy client whose Pub/Sub subscriptions this connection to a primary carries, if any.
    pub(super) fn subscriber(&self) -> Option<ConnKey> {
        self.owner.filter(|_| matches!(self.role, LinkRole::Subscriptions { .. }))
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.pipeline.has_pending() && self.subscriber().is_none()
    }

    /// Handles bytes received from the primary, passing each complete reply or push to `deliver`.
    /// After an error the connection must be closed.
    pub(super) fn receive(
        &mut self,
        bytes: &[u8],
        deliver: &mut impl FnMut(Delivery<'_>),
    ) -> Result<(), RequestFailure> {
        let (subscriber, only_key_events) = (self.subscriber(), self.role.has_only_key_events());
        let received = self.pipeline.receive(bytes, |frame| match (frame, subscriber) {
            (Received::Reply(requester, reply), _) => deliver(Delivery::Reply(requester, reply)),
            (Received::Push(LINK_EVICTED), Some(client)) => deliver(Delivery::Evicted(client)),
            // A primary of an older release also sends the messages of PUBLISH.
            (Received::Push(push), Some(client)) if !only_key_events || is_key_event(push) => {
                deliver(Delivery::Push(client, push));
            }
            (Received::Push(_), _) => {}
        });
        match received {
            Ok(()) if self.pipeline.partial_len() <= MAX_REPLY_BYTES => Ok(()),
            Ok(()) | Err(LinkError::Broken) => Err(RequestFailure::NotSent),
            Err(LinkError::Denied) => Err(RequestFailure::Denied),
        }
    }

    /// Consumes a closed connection to a primary, and returns the failure of each pending request:
    /// `Lost` if it was sent, and otherwise `cause`.
    pub(super) fn into_failures(
        self,
        cause: RequestFailure,
    ) -> impl Iterator<Item = (Requester, RequestFailure)> {
        let lost = RequestFailure::Lost(self.node);
        let pending = self.pipeline.into_pending();
        pending.map(move |(requester, may_have_run)| {
            (requester, if may_have_run { lost } else { cause })
        })
    }
}
