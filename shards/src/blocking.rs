//! The wait queue of blocking commands.
//!
//! A command that finds no data is queued under its keys, in arrival order, and is retried from the
//! start when one of them changes. This module executes nothing and knows no connections: the type
//! `W` identifies the waiter.
//!
//! ```text
//! runs, no data -> waits <----- still no data -----+
//!                    |                             |
//!                    +-- a key changes --> retried +-> reply
//!                    +-- timeout or disconnect --> null reply, or dropped
//! ```

#![forbid(unsafe_code)]

mod wait_queue;

use std::sync::Arc;

use store::journal::RecordsMark;
use store::types::stream::StreamId;
use store::{Kind, Stream};

use crate::command::{Args, CommandSpec, OwnedArgs, Shard, awaited_keys, awaited_kind};
use crate::ids::DbId;
use crate::reply::Protocol;
use crate::script::ScriptRun;
use crate::session::ServerMode;
use crate::time::{Nanos, Now};
pub use store::watch::AwaitedKey;
pub use wait_queue::{QueuePosition, WaitQueue};

/// A blocked command, with the session state needed to retry it.
#[derive(Debug)]
pub struct BlockedCommand {
    /// The blocked command's entry in the command table.
    pub spec: &'static CommandSpec,
    /// The command's arguments.
    pub args: OwnedArgs,
    /// The database that was selected.
    pub db: DbId,
    /// The protocol version of the reply.
    pub protocol: Protocol,
    /// Whether the client has set CLIENT NO-TOUCH.
    pub no_touch: bool,
    /// Whether the client uses the standalone or a cluster port.
    pub mode: ServerMode,
    /// The deadline, or `None` to wait forever.
    pub until: Option<Nanos>,
    /// Whether the reply is suppressed by CLIENT REPLY.
    pub silent: bool,
    /// Execution time so far.
    pub spent: Nanos,
    /// Set for a script that has yielded instead of blocking on a key. Also holds the position in
    /// the journal buffer at which the script's changes begin.
    pub script: Option<(ScriptRun, Option<RecordsMark>)>,
}

/// The keys on one shard that a multi-shard blocking command waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AwaitedKeys {
    /// The database of the awaited keys.
    pub db: DbId,
    /// The awaited keys that belong to the shard, each with its ID from [`awaited_arguments`].
    pub keys: Vec<(Box<[u8]>, StreamId)>,
    /// The change of a key that ends the wait.
    pub interest: Interest,
}

impl AwaitedKeys {
    /// The names of the awaited keys.
    pub fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|(name, _)| &**name)
    }
}

/// The state of a key that a blocked command waits for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Interest {
    /// Stream entries after a given ID, as in XREAD.
    Entries,
    /// Any value of this type, as in BLPOP.
    Value(Kind),
    /// Entries for a consumer group, or the deletion of the group, as in XREADGROUP.
    Group(Arc<GroupInterest>),
}

/// The options of a blocked XREADGROUP that decide when it is served.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupInterest {
    name: Box<[u8]>,
    /// The CLAIM option, in milliseconds.
    min_idle: Option<u64>,
    /// Readers of several shards are served one at a time, which must not delay the other readers.
    is_multi_shard: bool,
}

impl Interest {
    /// The interest of a valid blocking command.
    pub fn of(spec: &CommandSpec, args: &Args<'_>, is_multi_shard: bool) -> Self {
        match (consumer_group(spec, args), awaited_kind(spec)) {
            (Some(name), _) => {
                let min_idle = claim_min_idle(spec, args);
                Self::Group(Arc::new(GroupInterest { name: name.into(), min_idle, is_multi_shard }))
            }
            (None, Kind::Stream) => Self::Entries,
            (None, kind) => Self::Value(kind),
        }
    }

    /// Whether a waiter with this interest must await the outcome of an offer to one with `offered`.
    /// That holds among the multi-shard readers of one consumer group.
    pub fn yields_to(&self, offered: &Self) -> bool {
        let Self::Group(own) = self else { return false };
        let Self::Group(offered) = offered else { return false };

        own.is_multi_shard && own.name == offered.name
    }

    /// Whether time alone can end the wait, as with the CLAIM option of XREADGROUP.
    pub fn depends_on_time(&self) -> bool {
        matches!(self, Self::Group(group) if group.min_idle.is_some())
    }
}

/// The keys that a valid blocking command waits for, each with the ID after which an XREAD reads it.
/// The ID is [`StreamId::MIN`] for other commands, and for symbols such as `$`.
pub fn awaited_arguments<'a>(
    spec: &'static CommandSpec,
    args: Args<'a>,
) -> impl Iterator<Item = (&'a [u8], StreamId)> {
    let indexes: Vec<usize> = awaited_keys(spec, &args).collect();
    let id_offset = (spec.name == "xread").then_some(indexes.len());

    indexes.into_iter().map(move |index| {
        let id = id_offset.and_then(|offset| StreamId::parse(args.get(index + offset)?, 0));
        (args.at(index), id.unwrap_or(StreamId::MIN))
    })
}

/// The consumer group of a valid XREADGROUP call, or `None` for any other command.
fn consumer_group<'a>(spec: &CommandSpec, args: &Args<'a>) -> Option<&'a [u8]> {
    let (mut group, mut n) = (None, 1);
    while spec.name == "xreadgroup" && !args.get(n)?.eq_ignore_ascii_case(b"streams") {
        let is = |option: &[u8]| args.at(n).eq_ignore_ascii_case(option);
        (group, n) = match (is(b"group"), is(b"noack")) {
            (true, _) => (args.get(n + 1), n + 3),
            (_, true) => (group, n + 1),
            _ => (group, n + 2),
        };
    }
    group
}

/// The CLAIM option of a valid XREADGROUP call, in milliseconds.
fn claim_min_idle(spec: &CommandSpec, args: &Args<'_>) -> Option<u64> {
    let (mut min_idle, mut n) = (None, 1);
    while spec.name == "xreadgroup" && !args.get(n)?.eq_ignore_ascii_case(b"streams") {
        let is = |option: &[u8]| args.at(n).eq_ignore_ascii_case(option);
        let values = if is(b"group") { 2 } else { usize::from(!is(b"noack")) };
        if is(b"claim") {
            min_idle = u64::try_from(store::number::integer(args.get(n + 1)?)?).ok();
        }
        n += 1 + values;
    }
    min_idle
}

impl Shard {
    /// Whether `key` would end the wait of a command with this `interest` now. `after` is the key's ID
    /// from [`awaited_arguments`].
    pub fn satisfies(
        &mut self,
        interest: &Interest,
        db: DbId,
        key: &[u8],
        after: StreamId,
        now: Now,
    ) -> bool {
        match interest {
            Interest::Entries => {
                let view = self.store.peek::<Stream>(db, self.hasher().key(key), now);
                view.is_some_and(|view| view.stream().entries.last_id() > Some(after))
            }
            Interest::Value(kind) => {
                let key = self.hasher().key(key);
                self.store.entry(db, key, now).is_some_and(|entry| entry.kind == *kind)
            }
            Interest::Group(group) => {
                let GroupInterest { name, min_idle, .. } = &**group;
                self.unblocks_group_reader(db, key, name, now)
                    || min_idle.is_some_and(|ms| self.has_claimable_entry(db, key, name, ms, now))
            }
        }
    }

    /// Whether a consumer group has an entry that has been pending for `min_idle` ms. If not,
    /// schedules a wakeup of the clients blocked on the stream for the earliest time at which one
    /// could qualify.
    fn has_claimable_entry(
        &mut self,
        db: DbId,
        key: &[u8],
        group: &[u8],
        min_idle: u64,
        now: Now,
    ) -> bool {
        /// Minimum delay before a blocked XREADGROUP with CLAIM rechecks a consumer group that has
        /// no pending entries.
        const MIN_RETRY_MS: u64 = 100;
        let key = self.hasher().key(key);
        let Some(view) = self.store.peek::<Stream>(db, key, now) else { return false };
        let stream = view.stream();
        let Some(group) = stream.groups.get(group) else { return false };

        let oldest = group.pending_by_delivery().find(|(id, _)| stream.entries.get(*id).is_some());
        let delay = match oldest {
            Some((_, delivery)) => {
                min_idle.saturating_sub(now.unix_ms().0.saturating_sub(delivery.at))
            }
            None => min_idle.max(MIN_RETRY_MS),
        };

        if delay > 0 {
            let at = now.mono.0.saturating_add(delay.saturating_mul(Nanos::MILLISECOND.0));
            self.store.watches.retry_at((db, key.at.short()), Nanos(at));
        }
        delay == 0
    }

    /// Whether a blocked XREADGROUP on `key` would end now: with new entries, or with an error
    /// because the stream or the group is gone.
    fn unblocks_group_reader(&self, db: DbId, key: &[u8], group: &[u8], now: Now) -> bool {
        let Some(view) = self.store.peek::<Stream>(db, self.hasher().key(key), now) else {
            return true;
        };
        let stream = view.stream();
        let group = stream.groups.get(group);
        group.is_none_or(|group| stream.entries.last_id() > Some(group.position.last_delivered))
    }
}
