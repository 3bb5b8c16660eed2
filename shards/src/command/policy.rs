//! Where a command is carried out on a node of several shards.
//!
//! Owns the rule only: a key is at home on the shard of its slot; a command all of whose keys
//! are at home on one shard runs there as it is; any other is split (`crate::multi_shard`). Knows
//! no connection and sends nothing.

#![forbid(unsafe_code)]

use crate::ids::{ShardId, SlotId};
use crate::partition::Partition;
use crate::slot::slot_of;

use super::connection::pubsub::may_run_subscribed;
use super::redirect::redirect_for;
use super::{Args, CommandSpec, Flags, Shard, access, lookup, reach_of, script_of};
use crate::script::Reach;
use crate::session::{ServerMode, Session};

/// How a command's work is spread when it concerns more than one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestPolicy {
    /// It has no keys: it runs where its connection is.
    Connection,
    /// At the home of its one key.
    Home,
    /// SCAN: at the home of the slot that its cursor points to, and on from there.
    Cursor,
    /// By key; the numbers are added up.
    Sum,
    /// By key; done when all are done.
    All,
    /// By key; values in the order of the keys.
    Values,
    /// MSETNX: all keys are looked at before any is set.
    SetAllIfNone,
    /// RENAME: taken from one home and put into another.
    Rename,
    /// RENAMENX.
    RenameIfFree,
    /// COPY.
    Copy,
    /// All keys in one place, that of the first.
    Together,
    /// WATCH: at each key's home, by the client's number.
    Watch,
    /// EXEC: as its commands are.
    Exec,
    /// EVAL: as what its script may touch.
    Script,
    /// On the first shard, which has the node's logs.
    FirstShard,
    /// At the home of the channel that is its first argument.
    Channel,
    /// The homes of its channels are told first; then it runs where its connection is. RESET
    /// of a subscriber does the same.
    Subscribe,
    /// At the home of each channel from its second argument on; arrays, one behind the other.
    EachChannel,
    /// On all shards.
    AllShards(ResponsePolicy),
}

/// How the replies of all shards become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponsePolicy {
    /// Numbers of one moment are added up: everything is locked meanwhile.
    Count,
    /// Done everywhere at one moment.
    Done,
    /// Done everywhere, each shard in its own time.
    DoneIndependently,
    /// Arrays, one behind the other; each shard in its own time.
    Arrays,
    /// One key of all, each as likely as any other; all are locked, since a key that is being
    /// renamed is nowhere for a moment.
    RandomKey,
    /// Lines of clients.
    Clients,
    /// What each shard says of itself, added up where it adds up.
    Info,
    /// How many clients were closed, or whether there was one.
    Kills,
    /// Whether a script was ended somewhere.
    ScriptKill,
    /// Figures of MEMORY STATS.
    Memory,
    /// Users or libraries are changed on all shards at one moment, whichever port the client uses.
    Catalog,
    /// The longest reply, which is that of a shard with a running function.
    Longest,
}

impl RequestPolicy {
    /// Whether a node of a cluster answers it for its own keys alone, where one server answers
    /// it for all: clients of the port of a shard are clients of the whole node still.
    pub(crate) const fn is_of_keyspace(self) -> bool {
        match self {
            Self::Cursor => true,
            Self::AllShards(response) => !matches!(
                response,
                ResponsePolicy::Clients
                    | ResponsePolicy::Kills
                    | ResponsePolicy::ScriptKill
                    | ResponsePolicy::Catalog
                    | ResponsePolicy::Longest
            ),
            _ => false,
        }
    }
}

impl ResponsePolicy {
    /// Whether it must see, or change, all shards at one moment.
    pub(crate) const fn needs_locks(self) -> bool {
        matches!(self, Self::Count | Self::Done | Self::RandomKey | Self::Catalog)
    }
}

/// Where to carry a command out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandTarget {
    /// Where the connection is; it touches no keys, so that locks do not concern it.
    Local,
    /// On one shard, which may be this one.
    Shard(ShardId),
    /// On several: as an operation.
    MultiShard,
}

/// The command itself or, of a container, the subcommand that is called.
#[inline]
pub fn resolve(spec: &'static CommandSpec, args: &Args<'_>) -> &'static CommandSpec {
    if spec.flags.has(Flags::CONTAINER)
        && let Some(name) = args.get(1)
        && let Some(sub) = lookup::subcommand(spec, name)
    {
        return sub;
    }
    spec
}

/// The home of a usual command with one key, which its slot alone decides; none where
/// [`command_target`] has to look closer.
#[inline]
pub fn home_of_one_key(
    shard: &Shard,
    session: &Session,
    spec: &CommandSpec,
    args: usize,
    first: Option<SlotId>,
) -> Option<ShardId> {
    let usual = spec.request_policy == RequestPolicy::Home
        && !spec.flags.has(Flags::CONTAINER)
        && spec.takes(args)
        && session.is_plain()
        && !shard.has_hooks
        && session.mode == ServerMode::Standalone;
    first.filter(|_| usual).map(|slot| shard.partition.home(slot))
}

/// Where a command of a client runs. `first` is the slot of its first key, where it is known.
///
/// What will be refused (arity, no authentication) or queued (within MULTI) stays with its
/// connection.
pub fn command_target(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    first: Option<SlotId>,
) -> CommandTarget {
    let spec = resolve(spec, args);
    if !session.authenticated || !spec.takes(args.len()) || !may_run_subscribed(session, spec) {
        return CommandTarget::Local;
    }
    if shard.has_hooks {
        if access::is_denied(shard, session, spec, args) {
            return CommandTarget::Local;
        }
        if spec.request_policy == RequestPolicy::Script
            && session.transaction.is_none()
            && redirect_for(shard, session, spec, args).is_none()
            && access::caller_of(shard, session).is_some()
        {
            return CommandTarget::MultiShard;
        }
    }
    if spec.name == "reset" && session.is_subscriber() && shard.partition.shards() > 1 {
        return CommandTarget::MultiShard;
    }
    if session.mode == ServerMode::Cluster {
        return target_in_cluster(shard, session, spec, args);
    }
    if session.transaction.is_some() {
        return if spec.request_policy == RequestPolicy::Exec {
            target_of_exec(shard, session)
        } else {
            CommandTarget::Local
        };
    }
    let partition = shard.partition;
    match spec.request_policy {
        RequestPolicy::Connection | RequestPolicy::Exec => CommandTarget::Local,
        RequestPolicy::Home => {
            let slot = first.unwrap_or_else(|| slot_of(args.at(spec.keys.first as usize)));
            CommandTarget::Shard(partition.home(slot))
        }
        RequestPolicy::Script => target_of_script(shard, spec, args),
        RequestPolicy::Channel => CommandTarget::Shard(partition.home(slot_of(args.at(1)))),
        RequestPolicy::FirstShard => CommandTarget::Shard(ShardId(0)),
        RequestPolicy::Cursor
        | RequestPolicy::AllShards(_)
        | RequestPolicy::Subscribe
        | RequestPolicy::EachChannel => CommandTarget::MultiShard,
        RequestPolicy::Watch => match home_of_keys(partition, spec, args) {
            Some(home) if home == shard.id => CommandTarget::Shard(home),
            _ => CommandTarget::MultiShard,
        },
        _ => home_of_keys(partition, spec, args)
            .map_or(CommandTarget::MultiShard, CommandTarget::Shard),
    }
}

/// A script runs at the one home of its keys, unless it may touch others.
fn target_of_script(shard: &Shard, spec: &'static CommandSpec, args: &Args<'_>) -> CommandTarget {
    let Some(script) = script_of(&shard.scripts, spec, args) else { return CommandTarget::Local };
    if shard.partition.shards() == 1 {
        return CommandTarget::Shard(shard.id);
    }
    let has_keys = spec.keys.of(args).next().is_some();
    match home_of_keys(shard.partition, spec, args) {
        _ if script.reach != Reach::Keys => CommandTarget::MultiShard,
        Some(home) => CommandTarget::Shard(home),
        None if has_keys => CommandTarget::MultiShard,
        None => CommandTarget::Local,
    }
}

/// Whether a call of EVAL may touch something that other shards have.
fn may_touch_more(shard: &Shard, spec: &CommandSpec, args: &Args<'_>) -> bool {
    spec.request_policy == RequestPolicy::Script
        && reach_of(&shard.scripts, spec, args) != Reach::Keys
}

/// The same for a client of this shard as a node of a cluster: nothing is sent elsewhere but
/// what concerns clients.
fn target_in_cluster(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> CommandTarget {
    if redirect_for(shard, session, spec, args).is_some() {
        return CommandTarget::Local;
    }
    let needs_other_shards = |spec: &CommandSpec, args: &Args<'_>| match spec.request_policy {
        RequestPolicy::AllShards(_) => !spec.request_policy.is_of_keyspace(),
        RequestPolicy::Channel | RequestPolicy::Subscribe | RequestPolicy::FirstShard => true,
        RequestPolicy::Script => reach_of(&shard.scripts, spec, args) == Reach::KeysAndChannels,
        _ => false,
    };
    match (&session.transaction, spec.request_policy) {
        // Clients of all ports hear each other.
        (None, RequestPolicy::Channel) => {
            CommandTarget::Shard(shard.partition.home(slot_of(args.at(1))))
        }
        (None, RequestPolicy::FirstShard) => CommandTarget::Shard(ShardId(0)),
        (Some(transaction), RequestPolicy::Exec) if transaction.refused => CommandTarget::Local,
        (Some(transaction), RequestPolicy::Exec) => {
            let mut queue = transaction.queue.iter();
            let wide = queue.any(|(spec, args)| needs_other_shards(spec, &args.as_args()));
            if wide { CommandTarget::MultiShard } else { CommandTarget::Shard(shard.id) }
        }
        (Some(_), _)
        | (None, RequestPolicy::Exec | RequestPolicy::Connection | RequestPolicy::Cursor) => {
            CommandTarget::Local
        }
        (None, _) if needs_other_shards(spec, args) => CommandTarget::MultiShard,
        (None, RequestPolicy::AllShards(response)) if !response.needs_locks() => {
            CommandTarget::Local
        }
        _ => CommandTarget::Shard(shard.id),
    }
}

/// Whether a command that runs on one shard concerns all its keys, also those of locked slots:
/// FLUSHALL and its like from a client of the shard as a node of a cluster, and scripts.
pub fn needs_whole_shard(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> bool {
    let whole = |spec: &CommandSpec, args: &Args<'_>| match spec.request_policy {
        RequestPolicy::AllShards(response) => response.needs_locks(),
        RequestPolicy::Script => reach_of(&shard.scripts, spec, args) == Reach::Anything,
        _ => false,
    };
    let queue = || session.transaction.iter().flat_map(|transaction| &transaction.queue);
    let spec = resolve(spec, args);
    whole(spec, args)
        || spec.request_policy == RequestPolicy::Exec
            && queue().any(|(spec, args)| whole(spec, &args.as_args()))
}

/// The one home of all keys, if it is one.
pub(crate) fn home_of_keys(
    partition: Partition,
    spec: &CommandSpec,
    args: &Args<'_>,
) -> Option<ShardId> {
    let mut homes = spec.keys.of(args).map(|n| partition.home(slot_of(args.at(n))));
    let first = homes.next()?;
    homes.all(|home| home == first).then_some(first)
}

/// EXEC runs as it is while all that it and its watches touch is at home here. One that will
/// be refused touches nothing.
fn target_of_exec(shard: &Shard, session: &Session) -> CommandTarget {
    let Some(transaction) = session.transaction.as_ref().filter(|t| !t.refused) else {
        return CommandTarget::Local;
    };
    let here = |slot: SlotId| shard.partition.home(slot) == shard.id;
    let keys_here = |spec: &CommandSpec, args: &Args<'_>| match spec.request_policy {
        RequestPolicy::Connection => true,
        RequestPolicy::AllShards(_)
        | RequestPolicy::Cursor
        | RequestPolicy::Exec
        | RequestPolicy::Subscribe
        | RequestPolicy::EachChannel => false,
        RequestPolicy::Channel => here(slot_of(args.at(1))),
        RequestPolicy::FirstShard => shard.id == ShardId(0),
        _ if shard.partition.shards() > 1 && may_touch_more(shard, spec, args) => false,
        _ => spec.keys.of(args).all(|n| here(slot_of(args.at(n)))),
    };
    let all = session.watched.iter().all(|(_, key)| here(slot_of(key)))
        && transaction.queue.iter().all(|(spec, args)| keys_here(spec, &args.as_args()));
    if all { CommandTarget::Shard(shard.id) } else { CommandTarget::MultiShard }
}

/// Visits the slots that a command's keys are in.
pub fn each_slot(
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    visit: &mut dyn FnMut(SlotId),
) {
    let spec = resolve(spec, args);
    if spec.request_policy == RequestPolicy::Exec {
        session.watched.iter().for_each(|(_, key)| visit(slot_of(key)));
        for (spec, args) in session.transaction.iter().flat_map(|t| &t.queue) {
            let args = args.as_args();
            spec.keys.of(&args).for_each(|n| visit(slot_of(args.at(n))));
        }
        return;
    }
    spec.keys.of(args).for_each(|n| visit(slot_of(args.at(n))));
}
