//! The side effects of commands on other clients and other shards.
//!
//! A running command cannot write to other connections, so it records its effects here. The server
//! applies effects on local clients right after the command or transaction. It sends those for
//! other shards at the end of the event loop iteration, before any task of a multi-shard operation.
//! The server destructures [`Effects`] exhaustively, so the compiler flags a new list that it does
//! not handle.

#![forbid(unsafe_code)]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use store::latency::Spike;
use store::watch::ReadyKeys;

use crate::acl::LogEntry;
use crate::blocking::BlockedCommand;
use crate::ids::{ClientId, DbId, ShardId};
use crate::pubsub::{Publication, Subscriber, Topic};
use crate::script::Script;
use crate::session::Session;
use crate::slow_log::SlowCommand;
use crate::tracking::Invalidation;

/// Side effects of commands that the server has yet to apply.
#[derive(Debug, Default)]
pub struct Effects {
    /// Clients of this shard whose connections are to be closed (CLIENT KILL).
    pub close: BTreeSet<ClientId>,
    /// Local clients to unblock (CLIENT UNBLOCK), with `true` for the ERROR option.
    pub unblock: Vec<(ClientId, bool)>,
    /// Keys that have changed and that blocked commands wait for; see [`Shard::collect_effects`].
    ///
    /// [`Shard::collect_effects`]: crate::command::Shard::collect_effects
    pub ready: ReadyKeys,
    /// Messages published on this shard, with the shards that have subscribers.
    pub publish: Vec<(Publication, Vec<ShardId>)>,
    /// Pub/Sub subscriptions of this shard's clients that have ended, each with another shard that
    /// must be told.
    pub unsubscribe: Vec<(ShardId, Unsubscribed)>,
    /// The command that has just blocked.
    pub blocked: Option<Box<BlockedCommand>>,
    /// Clients whose watches must be removed, with the shards that hold them.
    pub unwatch: Vec<(ShardId, ClientId)>,
    /// Shards to wake because they should evict keys.
    pub evict: Vec<ShardId>,
    /// Newly loaded scripts, to be sent to all other shards.
    pub learnt: Vec<Arc<Script>>,
    /// Entries for SLOWLOG, LATENCY and ACL LOG, to be sent to shard 0, which keeps these logs for
    /// the node.
    pub slow: Vec<Slow>,
    /// The log level and message of each `redis.log` call that a Lua script has made.
    pub log: Vec<(u8, Vec<u8>)>,
    /// Messages for MONITOR and CLIENT TRACKING clients.
    pub notices: Vec<Notice>,
}

/// A message for monitors or tracking clients, on this shard or on others.
#[derive(Clone, Debug)]
pub enum Notice {
    /// This shard's number of MONITOR or CLIENT TRACKING clients has changed.
    ObserversChanged,
    /// An encoded line for all MONITOR clients.
    Monitor(Arc<[u8]>),
    /// A key has changed. Holds the client that wrote it, if any.
    KeyChanged(Arc<[u8]>, Option<Subscriber>),
    /// The sending shard has flushed its keys.
    Flushed,
    /// An invalidation for a tracking connection of this shard.
    Invalidate(u64, Invalidation),
    /// An invalidation for the client that CLIENT TRACKING REDIRECT names.
    Redirected(ClientId, Invalidation),
    /// The client that CLIENT TRACKING REDIRECT names has disconnected.
    RedirectTargetGone(ClientId),
}

/// An entry for SLOWLOG, LATENCY or ACL LOG, which the first shard keeps for the node.
#[derive(Debug)]
pub enum Slow {
    /// An entry for SLOWLOG.
    Command(Box<SlowCommand>),
    /// A latency spike for the LATENCY command.
    Spike(Spike),
    /// An entry for ACL LOG.
    Denied(Box<LogEntry>),
    /// A line for the node's log, which the client's shard writes.
    Audit(Box<AuditEntry>),
    /// A warning for the node's log.
    Warning(String),
}

/// A command that has flushed keys, or changed users or settings.
#[derive(Debug)]
pub struct AuditEntry {
    /// The command with the names of its users or settings, in printable ASCII.
    pub command: String,
    /// The client's database.
    pub db: DbId,
    /// The client that has sent the command.
    pub client: AuditedClient,
}

/// The client of an [`AuditEntry`].
#[derive(Debug)]
pub enum AuditedClient {
    /// A client whose user is known.
    Known {
        /// The name of the ACL user, in printable ASCII.
        user: String,
        /// The client's address, where it has one.
        peer: Option<SocketAddr>,
    },
    /// A client whose user only its own shard knows.
    Remote {
        /// The client's shard.
        shard: ShardId,
        /// The number of the client's connection on that shard.
        connection: u64,
    },
}

impl AuditedClient {
    /// The client of a local `session`.
    pub fn of(session: &Session) -> Self {
        Self::Known { user: session.username().escape_ascii().to_string(), peer: session.peer }
    }
}

/// A subscription that has ended.
#[derive(Debug)]
pub struct Unsubscribed {
    /// Whether the subscription was to a channel, a pattern or a sharded channel.
    pub topic: Topic,
    /// The channel or pattern.
    pub name: Box<[u8]>,
    /// The former subscriber.
    pub subscriber: Subscriber,
}

impl Effects {
    /// Whether effects on local clients must be applied before the next command runs.
    #[inline]
    pub fn concern_clients(&self) -> bool {
        // Branch-free, since this runs after each command.
        let waiting = self.close.len() | self.unblock.len() | self.ready.len();
        waiting | self.publish.len() | self.notices.len() != 0
    }

    /// Whether effects must be posted to other shards, apart from SLOWLOG entries.
    #[inline]
    pub fn has_posts(&self) -> bool {
        let Self {
            close: _,
            unblock: _,
            ready: _,
            publish: _,
            blocked: _,
            unwatch,
            unsubscribe,
            evict,
            learnt,
            slow: _,
            log: _,
            notices: _,
        } = self;
        !(unwatch.is_empty() && unsubscribe.is_empty() && evict.is_empty() && learnt.is_empty())
    }

    /// Whether effects are still waiting to be delivered, so that the event loop must run another
    /// iteration without sleeping.
    pub fn cannot_wait(&self) -> bool {
        !self.publish.is_empty() || !self.slow.is_empty() || !self.notices.is_empty()
    }

    /// Asks another shard to evict, unless it has been asked in this event loop iteration.
    pub(crate) fn ask_to_evict(&mut self, shard: ShardId) {
        if !self.evict.contains(&shard) {
            self.evict.push(shard);
        }
    }
}
