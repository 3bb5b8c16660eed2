//! Runs pops that use only the first of their keys that exists, such as BLPOP and ZMPOP.
//!
//! No value has to move between shards. The search must not travel with the lock requests: those can
//! overtake the message that queues a blocked client, and its slots would then never be reserved.
//!
//! ```text
//! find the first existing key on each shard -> run the command with only the first of those
//! ```

#![forbid(unsafe_code)]

use crate::command::{Args, CommandSpec, OwnedArgs};
use crate::ids::{DbId, ShardId};
use crate::partition::Partition;
use crate::reply::{Protocol, Reply};
use crate::slot::slot_of;

use super::merge;
use super::split::Parts;
use super::staged::StageOutcome;
use super::sub_command::{SubCommand, SubReply, Work, missing_reply};

const COMMANDS: [&str; 8] =
    ["blpop", "brpop", "bzpopmin", "bzpopmax", "blmpop", "bzmpop", "lmpop", "zmpop"];

/// The keys of a command that one shard owns.
#[derive(Debug)]
struct HomeKeys {
    home: ShardId,
    /// The argument indexes of the keys, in ascending order.
    indexes: Vec<usize>,
}

/// The state of a pop whose keys belong to several shards.
#[derive(Debug)]
pub(super) struct FirstKey {
    spec: &'static CommandSpec,
    args: OwnedArgs,
    db: DbId,
    coordinator: ShardId,
    /// Empty once the search has ended.
    homes: Vec<HomeKeys>,
    is_cancelled: bool,
}

impl FirstKey {
    /// Plans a command. Returns `None` if it is no such pop, or names no keys.
    pub(super) fn new(
        spec: &'static CommandSpec,
        args: &Args<'_>,
        db: DbId,
        partition: Partition,
        coordinator: ShardId,
    ) -> Option<Self> {
        if !COMMANDS.contains(&spec.name) {
            return None;
        }

        let mut homes: Vec<HomeKeys> = Vec::new();
        for index in spec.keys.of(args) {
            let home = partition.home(slot_of(args.at(index)));
            match homes.iter_mut().find(|keys| keys.home == home) {
                Some(keys) => keys.indexes.push(index),
                None => homes.push(HomeKeys { home, indexes: vec![index] }),
            }
        }

        (!homes.is_empty()).then(|| Self {
            spec,
            args: args.to_owned(),
            db,
            coordinator,
            homes,
            is_cancelled: false,
        })
    }

    /// Makes the command end with a null after its search, unless that has already ended.
    pub(super) fn cancel(&mut self) {
        self.is_cancelled = true;
    }

    pub(super) fn start(&self) -> Parts {
        let args = self.args.as_args();
        let search = |keys: &HomeKeys| {
            (keys.home, SubCommand::new(self.db, Work::FindFirst(args.pick(&keys.indexes))))
        };

        self.homes.iter().map(search).collect()
    }

    /// Advances to the next stage with the replies to the previous one.
    pub(super) fn resume(&mut self, replies: Vec<SubReply>, protocol: Protocol) -> StageOutcome {
        let mut replies = replies.into_iter().map(|reply| reply.into_reply(protocol));
        let homes = std::mem::take(&mut self.homes);
        if homes.is_empty() {
            return StageOutcome::Reply(replies.next().unwrap_or_else(|| missing_reply(protocol)));
        }

        if self.is_cancelled {
            let mut null = Reply::new(protocol);
            null.null_array();
            return StageOutcome::Reply(null);
        }

        // Without any key, the command still checks its options and encodes its null reply.
        let nearest = homes.iter().find(|keys| keys.home == self.coordinator).unwrap_or(&homes[0]);
        let fallback = (nearest.indexes[0], nearest.home);

        let existing = homes.iter().zip(replies).filter_map(|(keys, reply)| {
            let (missing, _) = merge::head(&reply.bytes)?;
            Some((*keys.indexes.get(missing as usize)?, keys.home))
        });
        let (index, home) = existing.min().unwrap_or(fallback);

        let work = Work::Command(self.spec, self.with_only_key(index));
        StageOutcome::Parts(vec![(home, SubCommand::new(self.db, work))])
    }

    /// The command's arguments without any key but that at `index`.
    fn with_only_key(&self, index: usize) -> OwnedArgs {
        let args = self.args.as_args();
        let first_key = self.spec.keys.of(&args).next().unwrap_or(index);
        let last_key = self.spec.keys.of(&args).last().unwrap_or(index);
        let key_count_index = usize::from(self.spec.keys.counted);

        let mut reduced = OwnedArgs::of(&[args.at(0)]);
        for n in (1..first_key).chain([index]).chain(last_key + 1..args.len()) {
            reduced.push(if n == key_count_index { b"1" } else { args.at(n) });
        }
        reduced
    }
}
