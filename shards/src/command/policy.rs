//! Decides which shard runs a command.
//!
//! Each key belongs to the shard that owns its hash slot. A command whose keys all belong to one
//! shard runs there unchanged; any other is split by `crate::multi_shard`. This module only
//! decides, and sends nothing.

#![forbid(unsafe_code)]

use crate::ids::{ShardId, SlotId};
use crate::partition::Partition;
use crate::slot::slot_of;

use super::connection::pubsub::may_run_subscribed;
use super::redirect::redirect_for;
use super::server::definitions::may_define;
use super::types::sort;
use super::{Args, CommandSpec, Flags, Group, Shard, access, lookup, reach_of, script_of};
use crate::script::{Reach, Scripts};
use crate::session::{ServerMode, Session};

/// How a command is routed on a node with several shards: to one shard, split by key, or to all of
/// them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestPolicy {
    /// The command has no keys and runs on the client's shard.
    Connection,
    /// The command has one key and runs on the shard that owns the key.
    Home,
    /// SCAN: starts on the shard that owns the cursor's slot, and continues on the next ones.
    Cursor,
    /// The command is split by key, and the integer replies are summed.
    Sum,
    /// The command is split by key, and replies once all parts are done.
    All,
    /// The command is split by key, and the values are returned in key order.
    Values,
    /// MSETNX: all keys are checked before any is set.
    SetAllIfNone,
    /// RENAME: moves the value from the source's shard to the destination's.
    Rename,
    /// RENAMENX: moves the value to the destination's shard, unless the destination key exists.
    RenameIfFree,
    /// COPY: copies the value to the destination's shard.
    Copy,
    /// The command's keys are moved temporarily to the shard that owns the first one, and the
    /// command runs there.
    Gather,
    /// WATCH: registers the client's ID on each key's shard.
    Watch,
    /// EXEC: routed by its queued commands.
    Exec,
    /// EVAL and FCALL: routed by the keys that the script may access.
    Script,
    /// The command runs on shard 0, which keeps SLOWLOG, LATENCY and ACL LOG for the whole node.
    FirstShard,
    /// The command runs on the shard that owns the channel in its first argument.
    Channel,
    /// The command first notifies the shards that own its channels, and then runs on the client's
    /// shard. Also used for RESET from a subscribed client.
    Subscribe,
    /// The command is split by channel, from the second argument on, and the array replies are
    /// concatenated.
    EachChannel,
    /// The command runs on all shards, and their replies are merged by this policy.
    AllShards(ResponsePolicy),
}

/// How the replies of all shards are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponsePolicy {
    /// Sums the integer replies, with all shards locked for a consistent count.
    Count,
    /// Applies the command atomically on all shards.
    Done,
    /// Applies the command on each shard independently, without locking.
    DoneIndependently,
    /// Concatenates the array replies, without locking.
    Arrays,
    /// Picks one shard's RANDOMKEY reply, so that all keys are equally likely. Locks all shards,
    /// because a key in a cross-shard RENAME is briefly absent from both of its shards.
    RandomKey,
    /// Concatenates the lines of CLIENT LIST.
    Clients,
    /// Merges the INFO texts, summing the additive fields.
    Info,
    /// Merges CLIENT KILL replies: sums the numbers of killed clients or, for the old syntax,
    /// succeeds if any shard killed one.
    Kills,
    /// Succeeds if any shard killed a script.
    ScriptKill,
    /// Merges the replies of MEMORY STATS.
    Memory,
    /// Changes ACL users or function libraries atomically on all shards, even if the client uses
    /// one shard's Redis Cluster port.
    Catalog,
    /// Keeps the longest of the shards' replies. For FUNCTION STATS, that is the reply of a shard
    /// that is running a function.
    Longest,
}

impl RequestPolicy {
    /// Whether the command covers only one shard's keys when it is sent to that shard's Redis
    /// Cluster port. Other commands, such as CLIENT LIST, cover the whole node on every port.
    pub(crate) const fn is_per_shard_in_cluster(self) -> bool {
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
    /// Whether the command must see or change all shards atomically.
    pub(crate) const fn needs_locks(self) -> bool {
        matches!(self, Self::Count | Self::Done | Self::RandomKey | Self::Catalog)
    }

    /// Whether the command concerns only keys or Pub/Sub channels, so that shards which own no hash
    /// slots need not run it.
    pub const fn is_for_key_shards(self) -> bool {
        matches!(self, Self::Count | Self::Done | Self::RandomKey | Self::Arrays)
    }
}

/// Where a command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandTarget {
    /// The command runs on the client's shard. It uses no keys, so it ignores locks.
    Local,
    /// The command runs on one shard, which may be the client's own.
    Shard(ShardId),
    /// The command runs on several shards, as a multi-shard operation.
    MultiShard,
}

/// Resolves the subcommand that `args` name if `spec` is a container command such as CLIENT.
/// Otherwise returns `spec` itself.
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

/// Fast path of [`command_target`]: the shard for an ordinary single-key command, or `None` if the
/// full check is needed.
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
        && !spec.flags.has(Flags::DANGEROUS) // SORT_RO may read more keys than it declares
        && spec.takes(args)
        && session.is_plain()
        && !shard.has_hooks
        && session.mode == ServerMode::Standalone;
    first.filter(|_| usual).map(|slot| spec.partition(shard.partition).home(slot))
}

/// Where a client's command runs. `first` is the slot of its first key, if known.
///
/// A command that will be rejected (arity, authentication) or queued (MULTI) stays on the client's
/// shard.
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
    if spec.changes_catalog() && spec.name == "cl.define" && !may_define(session) {
        return CommandTarget::Local;
    }
    if shard.has_hooks {
        if access::is_denied(shard, session, spec, args) {
            return CommandTarget::Local;
        }
        if spec.request_policy == RequestPolicy::Script
            && session.transaction.is_none()
            && !shard.partition.owns_all_keys(shard.id)
            && redirect_for(shard, session, spec, args).is_none()
            && access::caller_of(shard, session).is_some()
        {
            return CommandTarget::MultiShard;
        }
    }
    // Only this shard knows that the script must not list keys.
    if access::expects_all_keys(shard, session)
        && spec.request_policy == RequestPolicy::Script
        && session.transaction.is_none()
        && !shard.partition.owns_all_keys(shard.id)
        && reach_of(&shard.scripts, spec, args) == Reach::Anything
        && redirect_for(shard, session, spec, args).is_none()
    {
        return CommandTarget::MultiShard;
    }
    if spec.name == "reset" && session.is_subscriber() && shard.partition.shards() > 1 {
        return CommandTarget::MultiShard;
    }
    if shard.lacks_port_slots(session)
        && super::covers_port(shard, session, spec, args)
        && redirect_for(shard, session, spec, args).is_none()
    {
        return CommandTarget::MultiShard;
    }
    if session.mode == ServerMode::Cluster && !is_forwarded_from_port(shard, session, spec, args) {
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
        _ if partition.key_shards() > 1 && sort::reads_any_slot(spec, args) => {
            CommandTarget::MultiShard
        }
        RequestPolicy::Connection | RequestPolicy::Exec => CommandTarget::Local,
        RequestPolicy::Home => {
            let slot = first.unwrap_or_else(|| slot_of(args.at(spec.keys.first as usize)));
            CommandTarget::Shard(spec.partition(partition).home(slot))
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

/// Decides where a script runs: on the shard that owns all its keys, unless it may access
/// undeclared keys.
fn target_of_script(shard: &Shard, spec: &'static CommandSpec, args: &Args<'_>) -> CommandTarget {
    let Some(script) = script_of(&shard.scripts, spec, args) else { return CommandTarget::Local };
    if shard.partition.shards() == 1 {
        return CommandTarget::Shard(shard.id);
    }
    let has_keys = spec.keys.of(args).next().is_some();
    match home_of_keys(shard.partition, spec, args) {
        _ if spec.needs_shards_without_keys(args, shard.partition, &shard.scripts) => {
            CommandTarget::MultiShard
        }
        // A forwarded script keeps its client's later commands waiting only while it has a lock.
        _ if script.reach == Reach::KeysAndChannels && !has_keys && shard.id != ShardId(0) => {
            CommandTarget::MultiShard
        }
        _ if script.reach != Reach::Keys && shard.partition.key_shards() == 1 => {
            CommandTarget::Shard(ShardId(0))
        }
        _ if script.reach != Reach::Keys => CommandTarget::MultiShard,
        Some(home) => CommandTarget::Shard(home),
        None if has_keys => CommandTarget::MultiShard,
        None => CommandTarget::Local,
    }
}

/// Whether a script may access keys or channels that it does not declare.
fn may_touch_more(shard: &Shard, spec: &CommandSpec, args: &Args<'_>) -> bool {
    spec.request_policy == RequestPolicy::Script
        && reach_of(&shard.scripts, spec, args) != Reach::Keys
}

impl CommandSpec {
    /// Whether every call of this command can run on a single shard when that shard owns all keys
    /// of the node.
    #[inline]
    pub fn stays_on_only_key_shard(&self) -> bool {
        use RequestPolicy::{
            All, Channel, Copy, Gather, Home, Rename, RenameIfFree, SetAllIfNone, Sum, Values,
        };
        matches!(
            self.request_policy,
            Home | Sum
                | All
                | Values
                | SetAllIfNone
                | Rename
                | RenameIfFree
                | Copy
                | Gather
                | Channel
        ) && self.group != Group::Limits
            && !self.flags.has(Flags::CONTAINER)
    }

    /// Whether this is KEYS or SCAN.
    #[inline]
    pub fn scans_keys(&self) -> bool {
        self.flags.has(Flags::INCREMENTAL) && self.flags.has(Flags::KEYSPACE)
    }

    /// The slot-to-shard assignment that applies to the command's keys: normally `of_keys`, but the
    /// "key" of a rate limit command names a token bucket, and buckets are spread over all shards.
    #[inline]
    pub fn partition(&self, of_keys: Partition) -> Partition {
        if self.group == Group::Limits { of_keys.spread() } else { of_keys }
    }

    /// Whether a call may need shards that currently own no keys: for rate limit buckets, or for
    /// INFO in a script.
    pub(crate) fn needs_shards_without_keys(
        &self,
        args: &Args<'_>,
        partition: Partition,
        scripts: &Scripts,
    ) -> bool {
        !partition.is_spread()
            && (self.group == Group::Limits
                || self.request_policy == RequestPolicy::Script
                    && script_of(scripts, self, args)
                        .is_some_and(|script| script.may_use_other_shards(args)))
    }
}

/// Whether a command received on a shard's Redis Cluster port must be forwarded, because another
/// shard may currently own that port's hash slots.
fn is_forwarded_from_port(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> bool {
    shard.lacks_port_slots(session)
        && super::may_use_keys(spec)
        && redirect_for(shard, session, spec, args).is_none()
}

/// Decides where a command runs, like [`command_target`], for a client of a shard's Redis Cluster
/// port. Commands on keys are never forwarded; only node-wide commands and pub/sub involve other
/// shards.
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
        _ if spec.needs_shards_without_keys(args, shard.partition, &shard.scripts) => true,
        RequestPolicy::AllShards(_) => !spec.request_policy.is_per_shard_in_cluster(),
        RequestPolicy::Channel | RequestPolicy::Subscribe | RequestPolicy::FirstShard => true,
        RequestPolicy::Script => reach_of(&shard.scripts, spec, args) == Reach::KeysAndChannels,
        _ => false,
    };
    match (&session.transaction, spec.request_policy) {
        // Pub/sub spans the clients of all ports.
        (None, RequestPolicy::Channel) => {
            CommandTarget::Shard(shard.partition.home(slot_of(args.at(1))))
        }
        (None, RequestPolicy::FirstShard) => CommandTarget::Shard(ShardId(0)),
        (None, _) if spec.group == Group::Limits && !shard.partition.is_spread() => {
            CommandTarget::Shard(shard.partition.spread().home(slot_of(args.at(1))))
        }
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

/// Whether a single-shard command may access any key of the shard, so that it must wait for all
/// locked slots. True for FLUSHALL and similar commands on a cluster port, for scripts with
/// undeclared keys, and for a transaction that may load and call such a script.
pub fn needs_whole_shard(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> bool {
    let whole = |spec: &CommandSpec, args: &Args<'_>| match spec.request_policy {
        RequestPolicy::AllShards(response) => response.needs_locks(),
        RequestPolicy::Script => reach_of(&shard.scripts, spec, args) == Reach::Anything,
        _ => sort::reads_any_slot(spec, args),
    };
    let queue = || session.transaction.iter().flat_map(|transaction| &transaction.queue);
    let calls_changed_script = || {
        queue().any(super::changes_scripts)
            && queue().any(|(spec, _)| spec.request_policy == RequestPolicy::Script)
    };
    let spec = resolve(spec, args);
    whole(spec, args)
        || spec.request_policy == RequestPolicy::Exec
            && (queue().any(|(spec, args)| whole(spec, &args.as_args())) || calls_changed_script())
}

/// The shard that owns all keys of the command, if there is a single one.
pub(crate) fn home_of_keys(
    partition: Partition,
    spec: &CommandSpec,
    args: &Args<'_>,
) -> Option<ShardId> {
    let partition = spec.partition(partition);
    if partition.key_shards() == 1 {
        return spec.keys.of(args).next().map(|_| ShardId(0));
    }
    let mut homes = spec.keys.of(args).map(|n| partition.home(slot_of(args.at(n))));
    let first = homes.next()?;
    homes.all(|home| home == first).then_some(first)
}

/// Decides where EXEC runs: on this shard if it owns all queued and watched keys. A failed
/// transaction accesses no keys.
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
        _ if spec.needs_shards_without_keys(args, shard.partition, &shard.scripts) => false,
        _ if shard.partition.owns_all_keys(shard.id) => true,
        _ if may_touch_more(shard, spec, args) || sort::reads_any_slot(spec, args) => false,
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
