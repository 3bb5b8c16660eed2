//! The protocol state of one client: database, names, transaction and modes.
//!
//! Kept small, since tens of thousands of idle clients are normal.

#![forbid(unsafe_code)]

mod names;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use base::room::{self, Need};

pub use names::{TopicNames, Topics, WatchedKeys};
pub use store::server_mode::ServerMode;

use crate::acl::DEFAULT_USER;
use crate::command::{CommandError, CommandSpec, OwnedArgs};
use crate::ids::{ClientId, DbId, ShardId};
use crate::reply::Protocol;
use crate::slow_log::SlowCommand;
use crate::time::Now;

/// The client name that Corelane's Redis proxy sets on its upstream connections to a primary.
pub const PROXY_LINK_NAME: &[u8] = b"corelane-resp-proxy";
/// The client name of such a connection that subscribes only to get key events. PUBLISH reaches all
/// replica sets, so the proxy's client gets its messages through another connection.
pub const KEY_EVENT_LINK_NAME: &[u8] = b"corelane-resp-proxy-key-events";

/// Whether a client wants replies (CLIENT REPLY).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyMode {
    /// All replies are sent.
    #[default]
    On,
    /// No replies are sent.
    Off,
    /// Set by `CLIENT REPLY SKIP`: the next command's reply is suppressed.
    SkipNext,
    /// The current command's reply is suppressed.
    Skip,
}

/// A connection over which a node sends the commands of many clients to a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharedLink {
    /// The reads of a replica, which has checked their permissions.
    ReplicaReads,
    /// The commands of the proxy port.
    Proxy {
        /// Whether the proxy understands the notice that ends a link before a handover.
        can_drain: bool,
    },
}

/// Commands queued between MULTI and EXEC.
#[derive(Debug, Default)]
pub struct Transaction {
    /// The queued commands, in order.
    pub queue: Vec<(&'static CommandSpec, OwnedArgs)>,
    /// Whether a command was rejected while queueing, so that EXEC fails.
    pub refused: bool,
    /// Bytes that the queued arguments hold.
    pub bytes: usize,
    /// The part of `bytes` that consists of large values.
    pub large_value_bytes: usize,
    /// The memory that the queued commands will keep outside the keys. Not counted with ample room.
    pub kept_bytes: usize,
    /// The database of the last queued SELECT.
    pub selected: Option<DbId>,
    /// Commands that the user may no longer run at EXEC, by their index in the queue.
    pub denied: BTreeMap<usize, CommandError>,
}

impl Transaction {
    /// Memory used by the queue and its arguments, in bytes.
    pub fn memory(&self) -> usize {
        self.bytes + self.queue.capacity() * size_of::<(&CommandSpec, OwnedArgs)>()
    }
}

/// Texts that describe a client in CLIENT LIST. Each is empty until it is set.
#[derive(Debug, Default)]
pub struct Labels {
    /// The name from `CLIENT SETNAME`.
    pub name: Vec<u8>,
    /// The library name from `CLIENT SETINFO LIB-NAME`.
    pub library_name: Vec<u8>,
    /// The library version from `CLIENT SETINFO LIB-VER`.
    pub library_version: Vec<u8>,
    /// The path of the Unix socket that the client has connected to.
    pub unix_socket: Option<Box<str>>,
}

impl Labels {
    /// Maximum length of a label in a log entry. A log may hold many copies, so long ones need room.
    pub(crate) fn max_logged_bytes(&self) -> usize {
        const SHORT_BYTES: usize = 1_024;

        let bytes = self.memory();
        if bytes <= SHORT_BYTES || room::has(Need::Spare, bytes) { usize::MAX } else { SHORT_BYTES }
    }

    pub(crate) fn memory(&self) -> usize {
        self.name.len() + self.library_name.len() + self.library_version.len()
    }

    /// The client's name for an entry of SLOWLOG or COMMANDLOG.
    pub fn logged_name(&self) -> Box<[u8]> {
        self.name[..self.name.len().min(self.max_logged_bytes())].into()
    }
}

/// The protocol state of a Redis client.
#[derive(Debug)]
pub struct Session {
    /// The ID that `CLIENT ID` returns.
    pub id: ClientId,
    /// Whether the client has connected to the standalone port or to a cluster port.
    pub mode: ServerMode,
    /// The selected database.
    pub db: DbId,
    /// The protocol version of the client's replies.
    pub protocol: Protocol,
    /// The client's name and library details. Boxed, since most connections have none and idle ones
    /// should be small.
    labels: Option<Box<Labels>>,
    /// Whether the client has authenticated, or needs no password.
    pub authenticated: bool,
    /// The name of the client's ACL user. `None` is the default user.
    pub user: Option<Arc<[u8]>>,
    /// Whether the client has sent MONITOR.
    pub is_monitor: bool,
    /// The transaction that the client has opened with MULTI, if any.
    pub transaction: Option<Box<Transaction>>,
    /// Watched keys with their databases.
    pub watched: WatchedKeys,
    /// Whether a WATCH has lacked room since the last EXEC, DISCARD, UNWATCH or RESET, so that the
    /// transaction must fail.
    pub has_refused_watch: bool,
    /// Memory of the client's BCAST prefixes in its shard's tracking table, in bytes.
    pub prefix_bytes: usize,
    /// Whether replies are sent.
    pub replies: ReplyMode,
    /// Whether `CLIENT NO-EVICT` is on.
    pub no_evict: bool,
    /// Whether the client has sent a [pop](CommandSpec::is_pop) since it last had all its replies. It is
    /// only kept while the memory of clients is limited.
    pub awaits_pop: bool,
    /// Whether `CLIENT NO-TOUCH` is on.
    pub no_touch: bool,
    /// Whether the client has sent `READONLY`.
    pub readonly: bool,
    /// Whether the client has sent `CLIENT CAPA redirect`.
    pub follows_redirects: bool,
    /// The client's address. `None` on a Unix socket.
    pub peer: Option<SocketAddr>,
    /// The address that the client connected to.
    pub local: Option<SocketAddr>,
    /// When the client connected.
    pub created: Now,
    /// When the client was last active.
    pub last_seen: Now,
    /// The last command, for CLIENT LIST.
    pub last_command: Option<&'static CommandSpec>,
    /// Number of commands that the client has sent.
    pub commands: u64,
    /// Whether the client has connected to another node, which relays its connection to this one.
    pub is_relayed: bool,
    /// Whether the client connected to the `--resp-direct` port, on which a replica serves clients
    /// itself instead of relaying them to the primary.
    pub is_direct: bool,
    /// The purpose of the connection, if it carries the commands of many clients of a node.
    pub link: Option<SharedLink>,
    /// Whether the connection carries the commands of Lua filters. Unlike a client that has logged
    /// in, it may run nothing while its user is `off`.
    pub is_for_filters: bool,
    /// Whether this is a shard's internal session for running commands that other shards forward,
    /// rather than the session of a connected client.
    pub is_remote: bool,
    /// The client's subscriptions, if it has any.
    pub topics: Option<Box<Topics>>,
    /// The server's number for the client's connection.
    pub connection: u64,
    /// The real client's shard and connection number, if this session acts for a client of another
    /// shard.
    pub stands_for: Option<(ShardId, u64)>,
    /// The SLOWLOG entry being prepared for the client's running command, if that command yields to
    /// the event loop before it completes.
    pub underway: Option<Box<SlowCommand>>,
}

impl Session {
    /// The client's name and library details, as CLIENT LIST shows them.
    pub fn labels(&self) -> &Labels {
        static NONE: Labels = Labels {
            name: Vec::new(),
            library_name: Vec::new(),
            library_version: Vec::new(),
            unix_socket: None,
        };
        self.labels.as_deref().unwrap_or(&NONE)
    }

    /// Mutable access to the client's name and library details, which are allocated on first use.
    pub fn labels_mut(&mut self) -> &mut Labels {
        self.labels.get_or_insert_default()
    }

    /// Creates the session of a client that has just connected.
    pub fn new(id: ClientId, authenticated: bool, now: Now) -> Self {
        Self {
            id,
            mode: ServerMode::Standalone,
            db: DbId(0),
            protocol: Protocol::Resp2,
            labels: None,
            authenticated,
            user: None,
            is_monitor: false,
            transaction: None,
            watched: WatchedKeys::default(),
            has_refused_watch: false,
            prefix_bytes: 0,
            replies: ReplyMode::On,
            no_evict: false,
            awaits_pop: false,
            no_touch: false,
            readonly: false,
            is_for_filters: false,
            is_relayed: false,
            is_direct: false,
            link: None,
            follows_redirects: false,
            peer: None,
            local: None,
            created: now,
            last_seen: now,
            last_command: None,
            commands: 0,
            is_remote: false,
            topics: None,
            connection: 0,
            stands_for: None,
            underway: None,
        }
    }

    /// Creates a session that runs commands on behalf of other shards' clients.
    pub fn remote(now: Now) -> Self {
        Self { is_remote: true, ..Self::new(ClientId(0), true, now) }
    }

    /// Makes a shard's internal session for forwarded commands act as the given client of another
    /// shard.
    pub fn impersonate(&mut self, client: ClientId, protocol: Protocol, db: DbId, no_touch: bool) {
        debug_assert!(self.is_remote, "a local client acts for itself");
        (self.id, self.protocol, self.db, self.no_touch) = (client, protocol, db, no_touch);
        self.mode = ServerMode::Standalone;
    }

    /// Memory that the client holds beside its buffers, in bytes.
    #[inline]
    pub fn memory(&self) -> usize {
        self.transaction.as_ref().map_or(0, |it| it.memory()) + self.kept_memory()
    }

    /// Memory of the client's watched keys, subscriptions, BCAST prefixes and labels, in bytes.
    #[inline]
    pub fn kept_memory(&self) -> usize {
        let topics = self.topics.as_ref().map_or(0, |it| it.memory());
        let labels = self.labels.as_ref().map_or(0, |it| it.memory());

        self.watched.memory() + topics + self.prefix_bytes + labels
    }

    /// Whether the connection carries the commands of a proxy port.
    pub fn is_proxy_link(&self) -> bool {
        matches!(self.link, Some(SharedLink::Proxy { .. }))
    }

    /// Whether commands can take the fast path: authenticated, replies on, and no transaction or
    /// subscription.
    pub fn is_plain(&self) -> bool {
        self.authenticated
            && self.transaction.is_none()
            && self.replies == ReplyMode::On
            && self.topics.is_none()
    }

    /// The name of the client's ACL user.
    pub fn username(&self) -> &[u8] {
        self.user.as_deref().unwrap_or(DEFAULT_USER)
    }

    /// Whether the client is a subscriber or monitor, so that the Pub/Sub output limit applies.
    pub fn is_listening(&self) -> bool {
        self.is_subscriber() || self.is_monitor
    }

    /// Whether the client has any subscription.
    pub fn is_subscriber(&self) -> bool {
        self.topics.is_some()
    }
}

/// A copy of a client's [`Session`] that can be sent to another shard's thread. Possible only while
/// the client has no transaction, watches or subscriptions.
#[derive(Debug)]
pub struct PortableSession {
    id: ClientId,
    db: DbId,
    protocol: Protocol,
    labels: Option<Box<Labels>>,
    authenticated: bool,
    user: Option<Arc<[u8]>>,
    replies: ReplyMode,
    no_evict: bool,
    no_touch: bool,
    readonly: bool,
    follows_redirects: bool,
    is_relayed: bool,
    is_direct: bool,
    link: Option<SharedLink>,
    peer: Option<SocketAddr>,
    local: Option<SocketAddr>,
    created: Now,
    last_seen: Now,
    last_command: Option<&'static CommandSpec>,
    commands: u64,
}

impl Session {
    /// Whether [`PortableSession`] can hold the whole state of this session.
    pub fn is_portable(&self) -> bool {
        self.mode == ServerMode::Standalone
            && self.transaction.is_none()
            && self.watched.is_empty()
            && !self.has_refused_watch
            && self.underway.is_none()
            && !self.is_listening()
            && !self.is_remote
    }
}

impl From<Session> for PortableSession {
    fn from(session: Session) -> Self {
        debug_assert!(session.is_portable(), "the session would lose state");
        // Every field is named, so that a new one cannot be forgotten.
        let Session {
            id,
            db,
            protocol,
            labels,
            authenticated,
            user,
            replies,
            no_evict,
            no_touch,
            readonly,
            follows_redirects,
            is_relayed,
            is_direct,
            link,
            peer,
            local,
            created,
            last_seen,
            last_command,
            commands,
            mode: _,
            is_monitor: _,
            transaction: _,
            watched: _,
            has_refused_watch: _,
            prefix_bytes: _,
            awaits_pop: _,
            is_for_filters: _,
            is_remote: _,
            topics: _,
            connection: _,
            stands_for: _,
            underway: _,
        } = session;
        Self {
            id,
            db,
            protocol,
            labels,
            authenticated,
            user,
            replies,
            no_evict,
            no_touch,
            readonly,
            follows_redirects,
            is_relayed,
            is_direct,
            link,
            peer,
            local,
            created,
            last_seen,
            last_command,
            commands,
        }
    }
}

impl From<PortableSession> for Session {
    fn from(session: PortableSession) -> Self {
        let PortableSession {
            id,
            db,
            protocol,
            labels,
            authenticated,
            user,
            replies,
            no_evict,
            no_touch,
            readonly,
            follows_redirects,
            is_relayed,
            is_direct,
            link,
            peer,
            local,
            created,
            last_seen,
            last_command,
            commands,
        } = session;
        Self {
            db,
            protocol,
            labels,
            user,
            replies,
            no_evict,
            no_touch,
            readonly,
            follows_redirects,
            is_relayed,
            is_direct,
            link,
            peer,
            local,
            last_seen,
            last_command,
            commands,
            ..Self::new(id, authenticated, created)
        }
    }
}
