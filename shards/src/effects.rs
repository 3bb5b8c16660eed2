//! What commands cause beyond their own reply: at other clients, and at other shards.
//!
//! Owns the lists and carries nothing out. While a command runs its connection is out of the
//! server's table and no other one can be written to, so it leaves a note here. The server acts on
//! notes about this shard's clients right after the command (after the last one of a
//! transaction), and sends those for other shards at the end of the turn, before any part of an
//! operation. A command with a new kind of consequence gets a list of its own here, and the server
//! takes the lists apart field by field, so that the compiler names the place where it is missing.

#![forbid(unsafe_code)]

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::acl::LogEntry;
use crate::blocking::BlockedCommand;
use crate::ids::{ClientId, ShardId};
use crate::latency::Spike;
use crate::pubsub::{Publication, Subscriber, Topic};
use crate::script::Script;
use crate::slow_log::SlowCommand;
use crate::tracking::Invalidation;
use crate::watch::ReadyKeys;

/// See the module's text.
#[derive(Debug, Default)]
pub struct Effects {
    /// Clients of this shard whose connections are to be closed (CLIENT KILL).
    pub close: BTreeSet<ClientId>,
    /// Clients of this shard that are to wait no longer (CLIENT UNBLOCK), and whether that is an
    /// error to them.
    pub unblock: Vec<(ClientId, bool)>,
    /// Keys that have changed and that blocked commands wait for; see [`Shard::collect_effects`].
    ///
    /// [`Shard::collect_effects`]: crate::command::Shard::collect_effects
    pub ready: ReadyKeys,
    /// What has been published here, and the shards whose clients hear it.
    pub publish: Vec<(Publication, Vec<ShardId>)>,
    /// Subscriptions of this shard's clients that have ended, and the shards that know of them.
    pub unsubscribe: Vec<(ShardId, Unsubscribed)>,
    /// The command that has just found nothing and waits.
    pub blocked: Option<Box<BlockedCommand>>,
    /// Clients that watch nothing any more, and the shards that are to forget their watches.
    pub unwatch: Vec<(ShardId, ClientId)>,
    /// Shards to wake because they should evict keys.
    pub evict: Vec<ShardId>,
    /// Scripts that have come here first; all other shards are to know them.
    pub learnt: Vec<Arc<Script>>,
    /// What has taken long, on its way to the first shard's logs.
    pub slow: Vec<Slow>,
    /// What scripts have to say to the operator: levels of `redis.log`, and lines.
    pub log: Vec<(u8, Vec<u8>)>,
    /// Messages for monitors and tracking clients.
    pub notices: Vec<Notice>,
}

/// A message for monitors or tracking clients, on this shard or on others.
#[derive(Clone, Debug)]
pub enum Notice {
    /// This shard's number of monitors or tracking clients has changed.
    ObserversChanged,
    /// An encoded line for all monitors.
    Monitor(Arc<[u8]>),
    /// A key has changed, through this client's command or by itself.
    KeyChanged(Arc<[u8]>, Option<Subscriber>),
    /// The sender has flushed its keys.
    Flushed,
    /// An invalidation for a tracking connection of this shard.
    Invalidate(u64, Invalidation),
    /// An invalidation for the target of a redirect.
    Redirected(ClientId, Invalidation),
    /// The target of a redirect has disconnected.
    RedirectTargetGone(ClientId),
}

/// An entry for the first shard's logs.
#[derive(Debug)]
pub enum Slow {
    /// For SLOWLOG.
    Command(Box<SlowCommand>),
    /// For LATENCY.
    Spike(Spike),
    /// For ACL LOG.
    Denied(Box<LogEntry>),
}

/// A subscription that has ended.
#[derive(Debug)]
pub struct Unsubscribed {
    /// The kind of its name.
    pub topic: Topic,
    /// The channel or pattern.
    pub name: Box<[u8]>,
    /// Who had it.
    pub subscriber: Subscriber,
}

impl Effects {
    /// Whether something is to be done to clients of this shard before the next command runs.
    #[inline]
    pub fn concern_clients(&self) -> bool {
        // Looked at after each command: without branches.
        let waiting = self.close.len() | self.unblock.len() | self.ready.len();
        waiting | self.publish.len() | self.notices.len() != 0
    }

    /// Whether somebody is to be told something in the next turn, however long nothing else
    /// happens.
    pub fn cannot_wait(&self) -> bool {
        !self.publish.is_empty() || !self.slow.is_empty() || !self.notices.is_empty()
    }

    /// Asks another shard to evict, unless it has been asked since the last turn's end.
    pub(crate) fn ask_to_evict(&mut self, shard: ShardId) {
        if !self.evict.contains(&shard) {
            self.evict.push(shard);
        }
    }
}
