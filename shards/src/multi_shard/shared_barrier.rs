//! The [`WriteBarrier`] of a transaction that has a command on several shards.
//!
//! A shard sees only its own replies, and must not refuse its share of a write. So if a write uses a key
//! of an earlier read, and either spans shards, the coordinator waits for the read's reply and decides.

#![forbid(unsafe_code)]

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

/// The keys of the reads that have been sent, but have no reply yet.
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
    /// A reply is rarely larger than this multiple of its keys' memory.
    const REPLY_FACTOR: u64 = 2;

    let spans_shards = |spec: &CommandSpec, args: &Args<'_>| {
        !spec.keys.is_single() && home_of_keys(shard.partition, spec, args).is_none()
    };
    let is_room_ample = || {
        room::left(Need::Work) as u64 > AMPLE_BYTES + REPLY_FACTOR * shard.node_memory_estimate()
    };
    if shard.partition.key_shards() == 1
        || !pace::each(queue).any(|(spec, args)| spans_shards(spec, &args.as_args()))
        || is_room_ample()
    {
        return false;
    }

    let mut pending = PendingReads::default();
    pace::each(queue).any(|(spec, args)| {
        let args = args.as_args();

        !pending.try_add(&KeyUse::of(spec, &args, || Reach::Anything), spans_shards(spec, &args))
    })
}

/// The coordinator's barrier, which sees the replies of all shards.
#[derive(Debug)]
pub(super) struct SharedBarrier {
    /// The keys of each command of the transaction.
    commands: Vec<KeyUse>,
    barrier: WriteBarrier,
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
            barrier: WriteBarrier::default(),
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
        if !self.barrier.blocks(command) {
            return self.pending.try_add(command, item.spans_shards());
        }

        self.barrier.protect(command);
        *item = OpCommand::Done(item.spec(), refused(&CommandError::NoRoom, protocol));
        true
    }

    /// Protects the keys of the command at `index`, if it has ended for lack of memory.
    pub(super) fn note(&mut self, index: usize, item: &OpCommand) {
        if let OpCommand::Done(spec, reply) = item
            && reply.error_since(Mark::START).is_some_and(|error| is_lack_of_memory(spec, error))
        {
            self.barrier.protect(&self.commands[index]);
        }
    }
}
