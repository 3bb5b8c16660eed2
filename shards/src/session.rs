//! What the protocol knows of one client: database, names, transaction, modes.
//!
//! Owns no socket and no buffer. Small, since twenty thousand idle ones are normal.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use crate::acl::DEFAULT_USER;
use crate::command::{CommandError, CommandSpec, OwnedArgs};
use crate::ids::{ClientId, DbId, ShardId};
use crate::pubsub::Topic;
use crate::reply::Protocol;
use crate::slow_log::SlowCommand;
use crate::time::Now;

/// Whether a client wants replies (CLIENT REPLY).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyMode {
    /// All of them.
    #[default]
    On,
    /// None.
    Off,
    /// Not the next one's; that comes after `CLIENT REPLY SKIP` itself.
    SkipNext,
    /// Not this one's.
    Skip,
}

/// As which kind of server the node answers a client; the port decides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServerMode {
    /// One server with all keys.
    #[default]
    Standalone,
    /// A node of a cluster: this shard's slots, database 0, redirections for the rest.
    Cluster,
}

/// Commands queued between MULTI and EXEC.
#[derive(Debug, Default)]
pub struct Transaction {
    /// In order.
    pub queue: Vec<(&'static CommandSpec, OwnedArgs)>,
    /// Whether one was refused, so that EXEC will refuse all.
    pub refused: bool,
    /// Bytes that the queued arguments hold.
    pub bytes: usize,
    /// The database of the last queued SELECT.
    pub selected: Option<DbId>,
    /// Commands that the user may no longer run at EXEC, by their index in the queue.
    pub denied: BTreeMap<usize, CommandError>,
}

impl Transaction {
    /// Bytes of the queue and all that it holds.
    pub fn memory(&self) -> usize {
        self.bytes + self.queue.capacity() * size_of::<(&CommandSpec, OwnedArgs)>()
    }
}

/// Texts that describe a client in CLIENT LIST. Each is empty until it is set.
#[derive(Debug, Default)]
pub struct Labels {
    /// `CLIENT SETNAME`.
    pub name: Vec<u8>,
    /// `CLIENT SETINFO LIB-NAME`.
    pub library_name: Vec<u8>,
    /// `CLIENT SETINFO LIB-VER`.
    pub library_version: Vec<u8>,
    /// The path of the Unix socket that the client has connected to.
    pub unix_socket: Option<Box<str>>,
}

/// See the module's text.
#[derive(Debug)]
pub struct Session {
    /// `CLIENT ID`.
    pub id: ClientId,
    /// Which kind of server the node is to it.
    pub mode: ServerMode,
    /// The selected database.
    pub db: DbId,
    /// The protocol its replies use.
    pub protocol: Protocol,
    /// Boxed, since most connections have none and idle ones should be small.
    labels: Option<Box<Labels>>,
    /// Whether it may run commands.
    pub authenticated: bool,
    /// The name of its ACL user; `None` is the default user.
    pub user: Option<Arc<[u8]>>,
    /// Whether it has sent MONITOR.
    pub is_monitor: bool,
    /// Open transaction.
    pub transaction: Option<Box<Transaction>>,
    /// Watched keys with their databases.
    pub watched: Vec<(DbId, Box<[u8]>)>,
    /// Whether replies are sent.
    pub replies: ReplyMode,
    /// `CLIENT NO-EVICT`.
    pub no_evict: bool,
    /// `CLIENT NO-TOUCH`.
    pub no_touch: bool,
    /// `READONLY`.
    pub readonly: bool,
    /// `CLIENT CAPA redirect`.
    pub follows_redirects: bool,
    /// Peer's address, where it has one.
    pub peer: Option<SocketAddr>,
    /// Own address.
    pub local: Option<SocketAddr>,
    /// When it connected and when it last sent a command.
    pub created: Now,
    /// See `created`.
    pub last_seen: Now,
    /// For CLIENT LIST.
    pub last_command: Option<&'static CommandSpec>,
    /// Commands so far.
    pub commands: u64,
    /// Whether the client is connected through the relay of another node.
    pub is_relayed: bool,
    /// Whether it stands for a client of another shard.
    pub is_remote: bool,
    /// What it listens to; none for nothing.
    pub topics: Option<Box<Topics>>,
    /// The server's number of its connection.
    pub connection: u64,
    /// Where that client is, while this stands for one: its shard, and its connection there.
    pub stands_for: Option<(ShardId, u64)>,
    /// A command that goes on in steps, as the slow log would show it.
    pub underway: Option<Box<SlowCommand>>,
}

/// Names of channels and patterns, by [`Topic`].
#[derive(Clone, Debug, Default)]
pub struct Topics(pub [BTreeSet<Box<[u8]>>; 3]);

impl Topics {
    /// How many there are of one kind.
    pub fn count(&self, topic: Topic) -> usize {
        self.0[topic as usize].len()
    }
}

impl Session {
    /// The client's labels.
    pub fn labels(&self) -> &Labels {
        static NONE: Labels = Labels {
            name: Vec::new(),
            library_name: Vec::new(),
            library_version: Vec::new(),
            unix_socket: None,
        };
        self.labels.as_deref().unwrap_or(&NONE)
    }

    /// The client's labels, which this allocates.
    pub fn labels_mut(&mut self) -> &mut Labels {
        self.labels.get_or_insert_default()
    }

    /// A client that has just connected.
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
            watched: Vec::new(),
            replies: ReplyMode::On,
            no_evict: false,
            no_touch: false,
            readonly: false,
            is_relayed: false,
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

    /// Stands for a client of another shard while a command of it runs here.
    pub fn remote(now: Now) -> Self {
        Self { is_remote: true, ..Self::new(ClientId(0), true, now) }
    }

    /// Acts for a client of another shard from now on.
    pub fn impersonate(&mut self, client: ClientId, protocol: Protocol, db: DbId, no_touch: bool) {
        debug_assert!(self.is_remote, "a local client acts for itself");
        (self.id, self.protocol, self.db, self.no_touch) = (client, protocol, db, no_touch);
        self.mode = ServerMode::Standalone;
        self.watched.clear();
    }

    /// Whether a command may run with no more ado.
    pub fn is_plain(&self) -> bool {
        self.authenticated
            && self.transaction.is_none()
            && self.replies == ReplyMode::On
            && self.topics.is_none()
    }

    /// The name of its ACL user.
    pub fn username(&self) -> &[u8] {
        self.user.as_deref().unwrap_or(DEFAULT_USER)
    }

    /// Whether it gets messages without asking, so that the limits of subscribers apply.
    pub fn is_listening(&self) -> bool {
        self.is_subscriber() || self.is_monitor
    }

    /// Whether it listens to anything.
    pub fn is_subscriber(&self) -> bool {
        self.topics.is_some()
    }
}
