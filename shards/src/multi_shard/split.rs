//! Splits a command into per-shard sub-commands, and merges their replies.
//!
//! The command's `crate::command::RequestPolicy` selects the strategy. Locking is done by the
//! caller.

#![forbid(unsafe_code)]

use store::pace;

use crate::command::{
    Args, COMMANDS, ClusterPort, CommandSpec, Flags, Group, NO_REDIRECT_TARGET, OwnedArgs,
    RequestPolicy, ResponsePolicy, covers_unnamed_keys, home_of_keys, is_subscribe, reach_of,
    refused_script, resolve, script_of, sort, topic_of, unknown_script,
};
use crate::ids::{DbId, ShardId, SlotId};
use crate::partition::Partition;
use crate::pubsub::{Subscriber, Topic};
use crate::reply::{Protocol, Reply};
use crate::script::{Limits, Reach, Script, check_key_count};
use crate::session::Topics;
use crate::slot::slot_of;

use super::ScriptContext;
use super::first_key::FirstKey;
use super::gather::Gather;
use super::merge;
use super::script::ScriptOp;
use super::sort::Sort;
use super::staged::{StageOutcome, StagedCommand};
use super::sub_command::{SubCommand, SubReply, Work, missing_reply, refused};

/// Keys that are assigned to sub-commands between two yield points.
const KEYS_PER_YIELD: usize = 256;
/// Estimated time to check whether one key belongs to a sub-command.
const KEY_NS: u64 = 25;

/// Sub-commands, each with its destination shard.
pub(super) type Parts = Vec<(ShardId, SubCommand)>;

/// The execution plan and progress of one command of a multi-shard operation.
#[derive(Debug)]
pub(super) enum OpCommand {
    /// The command runs on the client's shard.
    Local(&'static CommandSpec, OwnedArgs),
    /// The command runs on the client's shard, after these sub-commands have updated its
    /// subscriptions on other shards.
    Announced(&'static CommandSpec, OwnedArgs, Parts),
    /// All sub-commands are sent at once, and their replies are merged.
    Split(&'static CommandSpec, Parts, Merge),
    /// The command runs in stages that depend on earlier replies.
    Staged(&'static CommandSpec, Box<StagedCommand>),
    /// The command has completed with this reply.
    Done(&'static CommandSpec, Reply),
}

/// How the replies of sub-commands are merged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Merge {
    /// There is only one sub-command, whose reply is the result.
    One,
    /// The integer replies are summed.
    Sum,
    /// The result is the first error, or else the first reply.
    All,
    /// Each reply is an array, and the result is their concatenation.
    Values,
    /// Each shard replies with an array of values, as for MGET, and these are merged back into key
    /// order. Holds, for each key, the index of the reply that has its value.
    Keys(Vec<u16>),
    /// The command runs on all shards, and their replies are merged by this response policy.
    Gather(ResponsePolicy),
}

/// The context needed to split a client's commands into per-shard sub-commands.
#[derive(Clone, Copy, Debug)]
pub(super) struct Splitter<'a> {
    pub(super) partition: Partition,
    pub(super) db: DbId,
    pub(super) databases: u8,
    /// The port on which the client connected, if it is a shard's own Redis Cluster port. Its
    /// commands then cover only the hash slots of that port.
    pub(super) port: Option<ClusterPort>,
    /// The client's identity as a Pub/Sub subscriber.
    pub(super) subscriber: Subscriber,
    /// The channels and patterns that the client may be subscribed to when the command runs.
    pub(super) topics: Option<&'a Topics>,
    /// The script cache and default limits. `None` if the operation cannot run scripts.
    pub(super) scripts: Option<(ScriptContext<'a>, Limits)>,
}

impl<'a> Splitter<'a> {
    /// Derives the context for splitting the commands that a script calls into per-shard
    /// sub-commands.
    fn of_script(&self, db: DbId) -> Splitter<'static> {
        let Self { partition, databases, port, subscriber, .. } = *self;
        Splitter { partition, db, databases, port, subscriber, topics: None, scripts: None }
    }

    /// Plans a script that may touch several shards. Returns `None` if it can run whole on one
    /// shard, which then also reports any error.
    fn script(&self, spec: &'static CommandSpec, args: &Args<'_>) -> Option<OpCommand> {
        let (context, limits) = self.scripts?;
        // Only this shard knows the caller, so its script must not be sent to another one.
        let script = match script_of(context.scripts, spec, args) {
            Some(script) => script.clone(),
            None => match context.caller.map(|_| unknown_script(spec, args))? {
                Ok(script) => script,
                Err(error) => return Some(OpCommand::Done(spec, refused_script(&error))),
            },
        };
        if context.caller.is_none() && self.home_of_script(&script, spec, args).is_some() {
            return None;
        }
        let read_only = spec.flags.has(Flags::READONLY);
        let limits = Limits { db: self.db, read_only, ..limits };
        Some(match context.scripts.begin(script, args, limits, context.started) {
            Ok(mut run) => {
                run.caller = context.caller.cloned();
                let script = ScriptOp::new(run, self.of_script(self.db), &context);
                OpCommand::Staged(spec, Box::new(StagedCommand::Script(script)))
            }
            Err(error) => OpCommand::Done(spec, refused_script(&error)),
        })
    }

    /// The shard on which a call of `script` can run entirely, if there is one.
    pub(super) fn home_of_script(
        &self,
        script: &Script,
        spec: &'static CommandSpec,
        args: &Args<'_>,
    ) -> Option<ShardId> {
        if script.reach != Reach::Keys
            || !self.partition.is_spread() && script.may_use_other_shards(args)
        {
            return None;
        }
        match spec.keys.of(args).next() {
            Some(_) => home_of_keys(self.partition, spec, args),
            None => Some(self.subscriber.shard),
        }
    }

    /// Plans a script call in a transaction that changes the stored scripts. Returns `None` for
    /// other commands.
    pub(super) fn deferred_script(
        &self,
        spec: &'static CommandSpec,
        args: &Args<'_>,
        protocol: Protocol,
    ) -> Option<OpCommand> {
        let (context, limits) =
            self.scripts.filter(|_| spec.request_policy == RequestPolicy::Script)?;
        check_key_count(args).ok()?; // such a call fails with any script
        let read_only = spec.flags.has(Flags::READONLY);
        let limits = Limits { db: self.db, read_only, protocol, ..limits };
        let script = ScriptOp::deferred((spec, args), limits, self.of_script(self.db), &context);
        Some(OpCommand::Staged(spec, Box::new(StagedCommand::Script(script))))
    }

    fn home(&self, key: &[u8]) -> ShardId {
        pace::item();
        self.partition.home(slot_of(key))
    }

    /// Whether a command may have to run on shards that own no hash slots of the keyspace, for
    /// example because they hold rate limit buckets.
    pub(super) fn needs_shards_without_keys(&self, spec: &CommandSpec, args: &Args<'_>) -> bool {
        match &self.scripts {
            Some((context, _)) => {
                spec.needs_shards_without_keys(args, self.partition, context.scripts)
            }
            None => spec.group == Group::Limits && !self.partition.is_spread(),
        }
    }

    /// Splits one command into per-shard sub-commands. Invalid arguments are left for the command's
    /// handler to reject.
    pub(super) fn split(&self, spec: &'static CommandSpec, args: &Args<'_>) -> OpCommand {
        let spec = resolve(spec, args);
        let local = || OpCommand::Local(spec, args.to_owned());
        if !spec.takes(args.len()) {
            return local();
        }
        if spec.request_policy == RequestPolicy::Subscribe || spec.name == "reset" {
            return OpCommand::Announced(spec, args.to_owned(), self.announce(spec, args));
        }
        if spec.request_policy == RequestPolicy::Script
            && let Some(script) = self.script(spec, args)
        {
            return script;
        }
        if self.port.is_none()
            && self.partition.key_shards() > 1
            && sort::reads_any_slot(spec, args)
        {
            let sort = Sort::new(spec, args.to_owned(), self.partition, self.db);
            return OpCommand::Staged(spec, Box::new(StagedCommand::Sort(sort)));
        }
        if let Some(home) = home_of_keys(self.partition, spec, args) {
            return self.whole(home, spec, args);
        }
        match self.port {
            Some(port) if covers_unnamed_keys(spec) => return self.whole(port.home, spec, args),
            Some(_) if spec.request_policy.is_per_shard_in_cluster() => {
                return self.whole(self.subscriber.shard, spec, args);
            }
            _ => {}
        }
        match spec.request_policy {
            RequestPolicy::Connection
            | RequestPolicy::Watch
            | RequestPolicy::Exec
            | RequestPolicy::Script
            | RequestPolicy::Subscribe
            | RequestPolicy::Home => local(),
            RequestPolicy::Channel => self.whole(self.home(args.at(1)), spec, args),
            RequestPolicy::FirstShard => self.whole(ShardId(0), spec, args),
            RequestPolicy::EachChannel if args.len() == 2 => local(),
            RequestPolicy::EachChannel => {
                let one = |n| {
                    self.part(self.home(args.at(n)), Work::Command(spec, args.pick(&[0, 1, n])))
                };
                OpCommand::Split(spec, (2..args.len()).map(one).collect(), Merge::Values)
            }
            RequestPolicy::Cursor => {
                let staged = StagedCommand::scan(self.partition, self.db, spec, args.to_owned());
                staged.map_or_else(local, |staged| OpCommand::Staged(spec, Box::new(staged)))
            }
            RequestPolicy::Sum => OpCommand::Split(spec, self.by_home(spec, args), Merge::Sum),
            RequestPolicy::All if args.len().is_multiple_of(2) => local(),
            RequestPolicy::All => OpCommand::Split(spec, self.by_home(spec, args), Merge::All),
            RequestPolicy::Values => {
                let homes = self.homes(spec, args);
                let parts = self.parts_of(spec, args, &homes);
                let part_of = |home| parts.partition_point(|(other, _)| *other < home) as u16;
                let order = pace::each(homes).map(part_of).collect();
                OpCommand::Split(spec, parts, Merge::Keys(order))
            }
            RequestPolicy::AllShards(response) => self.everywhere(response, spec, args),
            RequestPolicy::SetAllIfNone if args.len().is_multiple_of(2) => local(),
            RequestPolicy::SetAllIfNone => self.set_all_if_none(spec, args),
            RequestPolicy::Rename | RequestPolicy::RenameIfFree => self.rename(spec, args),
            RequestPolicy::Copy => self.copy(spec, args).unwrap_or_else(local),
            RequestPolicy::Gather => self
                .first_key(spec, args)
                .or_else(|| self.together(spec, args))
                .unwrap_or_else(local),
        }
    }

    fn part(&self, home: ShardId, work: Work) -> (ShardId, SubCommand) {
        (home, SubCommand::new(self.db, work))
    }

    fn whole(&self, home: ShardId, spec: &'static CommandSpec, args: &Args<'_>) -> OpCommand {
        let work = Work::Command(spec, args.to_owned());
        OpCommand::Split(spec, vec![self.part(home, work)], Merge::One)
    }

    /// Splits a command into one sub-command per shard, each with its keys and their values in the
    /// original order.
    pub(super) fn by_home(&self, spec: &'static CommandSpec, args: &Args<'_>) -> Parts {
        self.parts_of(spec, args, &self.homes(spec, args))
    }

    /// The shard that owns each key of the command.
    fn homes(&self, spec: &CommandSpec, args: &Args<'_>) -> Vec<ShardId> {
        let mut homes = Vec::with_capacity(args.len());
        homes.extend(spec.keys.of(args).map(|n| self.home(args.at(n))));
        homes
    }

    /// Splits a command into one sub-command per shard, given the shard of each key in `homes`. The
    /// result is in ascending shard order.
    fn parts_of(&self, spec: &'static CommandSpec, args: &Args<'_>, homes: &[ShardId]) -> Parts {
        let (mut parts, mut picked) = (Parts::new(), Vec::with_capacity(args.len()));
        let mut next = homes.iter().min();
        while let Some(home) = next {
            picked.clear();
            picked.push(0);

            let mut positions = spec.keys.of(args);
            for chunk in homes.chunks(KEYS_PER_YIELD) {
                base::spend(chunk.len() as u64 * KEY_NS);
                for (_, n) in chunk.iter().zip(&mut positions).filter(|(other, _)| *other == home) {
                    picked.extend(n..n + spec.keys.step as usize);
                }
            }

            parts.push(self.part(*home, Work::Command(spec, args.pick(&picked))));
            next = homes.iter().filter(|other| *other > home).min();
        }
        parts
    }

    fn everywhere(
        &self,
        response: ResponsePolicy,
        spec: &'static CommandSpec,
        args: &Args<'_>,
    ) -> OpCommand {
        let mut parts = Parts::new();
        let shards = if response.is_for_key_shards() {
            self.partition.key_shards()
        } else {
            self.partition.shards()
        };
        for shard in (0..shards).map(ShardId) {
            parts.push(self.part(shard, Work::Command(spec, args.to_owned())));
            if response == ResponsePolicy::RandomKey {
                // The shard's key count weights its random key.
                parts.push(self.part(shard, Work::Command(dbsize(), OwnedArgs::of(&[b"dbsize"]))));
            }
        }
        OpCommand::Split(spec, parts, Merge::Gather(response))
    }

    /// Builds the sub-commands that register or remove the client's subscriptions on other shards.
    fn announce(&self, spec: &'static CommandSpec, args: &Args<'_>) -> Parts {
        if spec.name == "client|tracking" {
            // Each shard searches the target of REDIRECT.
            let redirects = args.from(3).any(|word| word.eq_ignore_ascii_case(b"redirect"));
            let shards = (0..self.partition.shards()).map(ShardId).filter(|_| redirects);
            return shards
                .map(|shard| self.part(shard, Work::Command(spec, args.to_owned())))
                .collect();
        }
        if spec.name == "reset" {
            let ended = Topic::ALL.map(|topic| self.notify_homes(false, topic, self.names(topic)));
            return ended.into_iter().flatten().collect();
        }
        let topic = topic_of(spec);
        let names = if args.len() > 1 { args.from(1).collect() } else { self.names(topic) };
        self.notify_homes(is_subscribe(spec), topic, names)
    }

    /// The names of all channels or patterns of the kind `topic` that the client may be subscribed
    /// to.
    fn names(&self, topic: Topic) -> Vec<&'a [u8]> {
        let topics = self.topics.into_iter();
        let names = topics.flat_map(|topics| &topics.0[topic as usize]);
        pace::each(names).map(|name| &**name).collect()
    }

    /// Builds a subscribe (`listens`) or unsubscribe sub-command for each other shard that must
    /// know about one of `names`.
    fn notify_homes(&self, listens: bool, topic: Topic, names: Vec<&[u8]>) -> Parts {
        let others = (0..self.partition.shards()).map(ShardId);
        let others = others.filter(|shard| *shard != self.subscriber.shard);
        let reported = |shard: ShardId| -> Vec<Box<[u8]>> {
            let reported =
                |name: &&&[u8]| topic.is_known_everywhere(name) || self.home(name) == shard;
            pace::each(&names).filter(reported).map(|name| Box::from(*name)).collect()
        };
        others
            .map(|shard| (shard, reported(shard)))
            .filter(|(_, names)| !names.is_empty())
            .map(|(shard, names)| {
                let subscriber = self.subscriber;
                self.part(shard, Work::Subscribe { listens, topic, names, subscriber })
            })
            .collect()
    }

    fn set_all_if_none(&self, spec: &'static CommandSpec, args: &Args<'_>) -> OpCommand {
        let sets = self.by_home(mset(), args);
        let checks = sets
            .iter()
            .map(|(home, _)| {
                let keys = spec.keys.of(args).map(|n| args.at(n));
                let own = keys.filter(|key| self.home(key) == *home).map(Box::from).collect();
                self.part(*home, Work::AnyExists(own))
            })
            .collect();
        OpCommand::Staged(spec, Box::new(StagedCommand::SetAllIfNone { checks, sets }))
    }

    fn rename(&self, spec: &'static CommandSpec, args: &Args<'_>) -> OpCommand {
        let only_if_free = spec.request_policy == RequestPolicy::RenameIfFree;
        let (from, to) = (args.at(1), args.at(2));
        let staged = StagedCommand::rename(
            (self.home(from), from.into()),
            (self.home(to), to.into()),
            self.db,
            only_if_free,
        );
        OpCommand::Staged(spec, Box::new(staged))
    }

    fn copy(&self, spec: &'static CommandSpec, args: &Args<'_>) -> Option<OpCommand> {
        let options = crate::command::copy_options(args, self.db, self.databases)?;
        let (from, to) = (args.at(1), args.at(2));
        let staged = StagedCommand::copy(
            (self.home(from), from.into(), self.db),
            (self.home(to), to.into(), options.db),
            options.replace,
        );
        Some(OpCommand::Staged(spec, Box::new(staged)))
    }

    fn first_key(&self, spec: &'static CommandSpec, args: &Args<'_>) -> Option<OpCommand> {
        let pop = FirstKey::new(spec, args, self.db, self.partition, self.subscriber.shard)?;
        Some(OpCommand::Staged(spec, Box::new(StagedCommand::FirstKey(pop))))
    }

    /// Plans a multi-key command that runs on one shard after its other keys have been temporarily
    /// moved there. Returns `None` if it names no keys, so that its handler reports the error.
    fn together(&self, spec: &'static CommandSpec, args: &Args<'_>) -> Option<OpCommand> {
        let mut keys: Vec<&[u8]> = pace::each(spec.keys.of(args)).map(|n| args.at(n)).collect();
        let home = self.home(keys.first()?);

        pace::sort_unstable_by(&mut keys, Ord::cmp);
        keys.dedup_by(|key, previous| {
            pace::item();
            key == previous
        });

        let remote_keys = keys.into_iter().filter(|key| self.home(key) != home);
        let remote_keys = remote_keys.map(|key| (self.home(key), key.into())).collect();
        let together = Gather::new(spec, args.to_owned(), (home, self.db), remote_keys);
        Some(OpCommand::Staged(spec, Box::new(StagedCommand::Gather(together))))
    }

    /// Appends the slots that a command must lock. Returns `false` if it needs all slots.
    pub(super) fn slots(
        &self,
        spec: &'static CommandSpec,
        args: &Args<'_>,
        slots: &mut Vec<SlotId>,
    ) -> bool {
        let spec = resolve(spec, args);
        if matches!(spec.request_policy, RequestPolicy::AllShards(_))
            || sort::reads_any_slot(spec, args)
        {
            return false;
        }
        if spec.request_policy == RequestPolicy::Script
            && let Some((context, _)) = &self.scripts
            && reach_of(context.scripts, spec, args) == Reach::Anything
        {
            return false;
        }
        slots.extend(spec.keys.of(args).map(|n| slot_of(args.at(n))));
        true
    }
}

fn named(name: &str) -> &'static CommandSpec {
    COMMANDS.iter().find(|spec| spec.name == name).expect("a known command")
}

fn dbsize() -> &'static CommandSpec {
    named("dbsize")
}

fn mset() -> &'static CommandSpec {
    named("mset")
}

impl OpCommand {
    /// The command's spec, for statistics.
    pub(super) fn spec(&self) -> &'static CommandSpec {
        match self {
            Self::Local(spec, _)
            | Self::Announced(spec, ..)
            | Self::Split(spec, ..)
            | Self::Staged(spec, _)
            | Self::Done(spec, _) => spec,
        }
    }

    /// Whether the command needs at most one round trip to the shards, so that the following
    /// commands can be sent in the same round.
    pub(super) fn is_simple(&self) -> bool {
        !matches!(self, Self::Staged(..))
    }

    /// Whether the command needs at most one round trip, and no other shard than `shard`.
    pub(super) fn is_one_step_at(&self, shard: ShardId) -> bool {
        match self {
            Self::Local(..) | Self::Done(..) => true,
            Self::Split(_, parts, _) | Self::Announced(.., parts) => {
                parts.iter().all(|(home, _)| *home == shard)
            }
            Self::Staged(..) => false,
        }
    }

    /// Whether the command may write, or temporarily move a value to another shard.
    pub(super) fn may_change(&self) -> bool {
        match self {
            Self::Local(..) | Self::Done(..) | Self::Announced(..) => false,
            Self::Split(spec, ..) => spec.may_write() || spec.changes_catalog(),
            Self::Staged(_, staged) => staged.may_change(),
        }
    }

    /// Whether the command needs more than one sub-command, so that no single shard sees its reply.
    pub(super) fn spans_shards(&self) -> bool {
        match self {
            Self::Local(..) | Self::Done(..) | Self::Announced(..) => false,
            Self::Split(_, parts, _) => parts.len() > 1,
            Self::Staged(..) => true,
        }
    }

    /// Whether this is a script, whose changes form one journal batch even on a single shard.
    pub(super) fn is_script(&self) -> bool {
        matches!(self, Self::Staged(_, staged) if matches!(**staged, StagedCommand::Script(_)))
    }

    pub(super) fn script_mut(&mut self) -> Option<&mut ScriptOp> {
        let Self::Staged(_, staged) = self else { return None };

        if let StagedCommand::Script(script) = &mut **staged { Some(script) } else { None }
    }

    pub(super) fn cancel_pop(&mut self) {
        if let Self::Staged(_, staged) = self
            && let StagedCommand::FirstKey(pop) = &mut **staged
        {
            pop.cancel();
        }
    }

    /// Starts the command and returns its first sub-commands.
    pub(super) fn start(&mut self) -> Parts {
        match self {
            Self::Local(..) | Self::Done(..) => Vec::new(),
            Self::Split(_, parts, _) | Self::Announced(.., parts) => std::mem::take(parts),
            Self::Staged(_, staged) => staged.start(),
        }
    }

    /// Takes the replies to the last sub-commands, in order, and returns the next ones, if any.
    pub(super) fn resume(
        &mut self,
        replies: Vec<SubReply>,
        protocol: Protocol,
        random: u64,
    ) -> Parts {
        let reply = match self {
            Self::Announced(..) if replies.iter().all(is_not_found) => {
                refused(&NO_REDIRECT_TARGET, protocol)
            }
            Self::Local(..) | Self::Done(..) | Self::Announced(..) => return Vec::new(),
            Self::Split(_, _, merge) => merged(merge, replies, protocol, random),
            Self::Staged(_, staged) => match staged.resume(replies, protocol, random) {
                StageOutcome::Parts(parts) => return parts,
                StageOutcome::Reply(reply) => reply,
                StageOutcome::Number(n) => {
                    let mut reply = Reply::new(protocol);
                    reply.integer(n);
                    reply
                }
                StageOutcome::Ok => {
                    let mut reply = Reply::new(protocol);
                    reply.ok();
                    reply
                }
                StageOutcome::Failed(error) => refused(&error, protocol),
            },
        };
        *self = Self::Done(self.spec(), reply);
        Vec::new()
    }
}

/// Whether a shard's reply to CLIENT TRACKING says that it does not have the client named by
/// REDIRECT.
fn is_not_found(sub_reply: &SubReply) -> bool {
    matches!(sub_reply, SubReply::Reply(reply) if reply.bytes == b":0\r\n")
}

fn merged(merge: &Merge, sub_replies: Vec<SubReply>, protocol: Protocol, random: u64) -> Reply {
    let replies: Vec<Reply> =
        pace::each(sub_replies).map(|reply| reply.into_reply(protocol)).collect();
    if replies.is_empty() {
        return missing_reply(protocol);
    }
    match merge {
        Merge::One => merge::all(replies),
        Merge::Sum => merge::sum(replies, protocol),
        Merge::All => merge::all(replies),
        Merge::Keys(order) => merge::in_order(replies, order, protocol),
        Merge::Values | Merge::Gather(ResponsePolicy::Arrays) => merge::arrays(replies, protocol),
        Merge::Gather(ResponsePolicy::Count) => merge::sum(replies, protocol),
        Merge::Gather(
            ResponsePolicy::Done | ResponsePolicy::DoneIndependently | ResponsePolicy::Catalog,
        ) => merge::all(replies),
        Merge::Gather(ResponsePolicy::RandomKey) => merge::random_key(replies, protocol, random),
        Merge::Gather(ResponsePolicy::Info) => merge::info(replies, protocol),
        Merge::Gather(ResponsePolicy::Clients) => merge::clients(replies, protocol),
        Merge::Gather(ResponsePolicy::Kills) => merge::kills(replies, protocol),
        Merge::Gather(ResponsePolicy::ScriptKill) => merge::script_kills(replies),
        Merge::Gather(ResponsePolicy::Longest) => {
            replies.into_iter().max_by_key(Reply::len).unwrap_or_default()
        }
        Merge::Gather(ResponsePolicy::Memory) => merge::memory(replies, protocol),
    }
}
