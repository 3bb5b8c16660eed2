//! The [`WriteBarrier`] of a transaction that has a command on several shards.
//!
//! A shard sees only its own replies, and must not refuse its share of a write. So if a write uses a key
//! of an earlier read, and either spans shards, the coordinator waits for the read's reply and decides.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;

use base::room::{self, AMPLE_BYTES, Need};
use store::pace;

use super::split::OpCommand;
use super::sub_command::refused;
use crate::command::{
    Args, CommandError, CommandSpec, KeyUse, OwnedArgs, Shard, WriteBarrier, home_of_keys,
    is_lack_of_memory, script_of,
};
use crate::reply::{Mark, Protocol};
use crate::script::{Reach, Scripts};

/// The commands of a transaction.
type Queue = [(&'static CommandSpec, OwnedArgs)];

/// The keys of the reads that have been sent, but have no reply yet. Each [`WriteBarrier`] serves as a
/// plain set of keys.
#[derive(Debug, Default)]
struct PendingReads {
    on_one_shard: WriteBarrier,
    on_several_shards: WriteBarrier,
}

impl PendingReads {
    /// Adds the next command. Returns `false` if it must wait for the replies of the earlier ones.
    fn try_add(&mut self, command: &KeyUse, spans_shards: bool) -> bool {
        if self.on_several_shards.blocks(command)
            || spans_shards && self.on_one_shard.blocks(command)
        {
            return false;
        }

        let reads = if spans_shards { &mut self.on_several_shards } else { &mut self.on_one_shard };
        reads.protect(command);
        true
    }
}

/// Whether a transaction cannot run in the one step of a group, since a write depends on a read
/// that may lack room.
pub fn needs_shared_barrier(shard: &Shard, queue: &Queue) -> bool {
    let spans_shards = |spec: &CommandSpec, args: &Args<'_>| {
        !spec.keys.is_single() && home_of_keys(shard.partition, spec, args).is_none()
    };
    if shard.partition.key_shards() == 1
        || !pace::each(queue).any(|(spec, args)| spans_shards(spec, &args.as_args()))
    {
        return false;
    }

    let mut pending = PendingReads::default();
    let has_dependent_write = pace::each(queue).any(|(spec, args)| {
        let args = args.as_args();

        !pending.try_add(&KeyUse::of(spec, &args, || Reach::Anything), spans_shards(spec, &args))
    });

    has_dependent_write && !is_room_ample(shard, queue)
}

/// Whether [`AMPLE_BYTES`] would be left even if each read of `queue` returned all that the node stores.
fn is_room_ample(shard: &Shard, queue: &Queue) -> bool {
    /// A reply is rarely larger than this multiple of its keys' memory.
    const REPLY_FACTOR: u64 = 2;

    let spare = (room::left(Need::Work) as u64).saturating_sub(AMPLE_BYTES);
    let copies = spare / (REPLY_FACTOR * shard.node_memory_estimate()).max(1);

    copies > 0 && max_reads_of_one_key(queue).is_some_and(|reads| reads <= copies)
}

/// How often `queue` reads its most frequent key. `None` if the data does not bound a reply.
fn max_reads_of_one_key(queue: &Queue) -> Option<u64> {
    /// A negative count makes these commands repeat elements.
    const REPEATING: [&str; 3] = ["hrandfield", "srandmember", "zrandmember"];

    let mut reads = BTreeMap::new();
    for (spec, args) in pace::each(queue) {
        if REPEATING.contains(&spec.name) {
            return None;
        }

        let command = KeyUse::of(spec, &args.as_args(), || Reach::Anything);
        for &hash in pace::each(command.read_keys()?) {
            *reads.entry(hash).or_insert(0) += 1;
        }
    }

    Some(reads.into_values().max().unwrap_or(0))
}

/// The coordinator's barrier, which sees the replies of all shards.
#[derive(Debug)]
pub(super) struct SharedBarrier {
    /// The keys of each command of the transaction.
    commands: Vec<KeyUse>,
    protected: WriteBarrier,
    pending: PendingReads,
}

impl SharedBarrier {
    /// The barrier for `queue`, whose plan is `items`. `None` if those of the shards suffice.
    pub(super) fn new(
        scripts: Option<&Scripts>,
        queue: &Queue,
        items: &[OpCommand],
    ) -> Option<Box<Self>> {
        if !items.iter().any(OpCommand::spans_shards) {
            return None;
        }

        let key_use = |(spec, args): &(&'static CommandSpec, OwnedArgs)| {
            let args = args.as_args();

            // An unknown script may be loaded by the transaction itself.
            let script = || script_of(scripts?, spec, &args);
            KeyUse::of(spec, &args, || script().map_or(Reach::Anything, |it| it.reach))
        };
        Some(Box::new(Self {
            commands: pace::each(queue).map(key_use).collect(),
            protected: WriteBarrier::default(),
            pending: PendingReads::default(),
        }))
    }

    /// Begins a stage. All earlier commands have their replies.
    pub(super) fn begin_stage(&mut self) {
        self.pending = PendingReads::default();
    }

    /// Admits the command at `index` to the stage, as an error if it writes a protected key. Returns
    /// `false` if it must wait for the next stage.
    pub(super) fn admit(&mut self, index: usize, item: &mut OpCommand, protocol: Protocol) -> bool {
        let command = &self.commands[index];
        if matches!(item, OpCommand::Done(..)) {
            return true;
        }
        if !self.protected.blocks(command) {
            return self.pending.try_add(command, item.spans_shards());
        }

        self.protected.protect(command);
        *item = OpCommand::Done(item.spec(), refused(&CommandError::NoRoom, protocol));
        true
    }

    /// Protects the keys of the command at `index`, if it has ended for lack of memory.
    pub(super) fn note(&mut self, index: usize, item: &OpCommand) {
        if let OpCommand::Done(spec, reply) = item
            && reply.error_since(Mark::START).is_some_and(|error| is_lack_of_memory(spec, error))
        {
            self.protected.protect(&self.commands[index]);
        }
    }
}
