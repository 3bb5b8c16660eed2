//! The parts of the simulated node: shards, clients and messages.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use store::lock_table::OpId;
use store::{BlobExports, BlobSource, ExportId, ReleaseQueue};

use super::super::*;
use crate::command::{CommandSpec, IncrementalOp, OwnedArgs, SendArgs, Shard, each_slot};
use crate::ids::{ClientId, DbId, ShardId};
use crate::partition::Partition;
use crate::reply::Reply;
use crate::session::Session;
use crate::settings::Settings;
use crate::time::{Nanos, Now};

/// Arguments of at least this size are stored as reference-counted large values (blobs).
pub(super) const LONG_ARGUMENT: usize = 32 << 10;

/// Logical databases of every node.
pub(super) const DATABASES: u8 = 4;

pub(super) const NOW: Now = Now { mono: Nanos(5_000_000_000), wall_us: 1_700_000_000_000_000 };

/// The hash seed, shared by all nodes so that they hash keys alike.
const HASH_SEED: u64 = 42;

pub(super) fn shard() -> Shard {
    let settings = Settings { databases: DATABASES, ..Settings::default() };
    Shard::new(settings, HASH_SEED, Arc::default())
}

/// Converts `words` to a command's arguments as a shard receives them.
pub(super) fn arguments(blobs: &BlobSource, words: &[Vec<u8>]) -> OwnedArgs {
    let mut args = OwnedArgs::of(&[]);
    for word in words {
        if word.len() < LONG_ARGUMENT {
            args.push(word);
        } else {
            let mut builder = blobs.builder(word.len()).unwrap();
            builder.extend(word);
            args.push_blob(builder.freeze());
        }
    }
    args
}

/// Flattens a reply into the bytes that a client receives.
pub(super) fn flat(reply: &Reply) -> Vec<u8> {
    let (mut uninterrupted, mut from) = (Vec::new(), 0);
    for (at, blob) in &reply.blobs {
        uninterrupted.extend_from_slice(&reply.bytes[from..*at]);
        uninterrupted.extend_from_slice(blob.bytes());
        from = *at;
    }
    uninterrupted.extend_from_slice(&reply.bytes[from..]);
    uninterrupted
}

/// The index of a simulated client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClientNo(pub(super) usize);

pub(super) struct Client {
    pub(super) seat: ShardId,
    pub(super) session: Session,
    pub(super) reply: Option<Vec<u8>>,
    /// Whether the client's connection has ended.
    pub(super) is_gone: bool,
}

/// A multi-shard operation in progress on the simulated node.
pub(super) struct Begun {
    pub(super) client: ClientNo,
    pub(super) operation: MultiShardOp,
    /// The keys that the operation watches.
    pub(super) watch: Vec<(DbId, Box<[u8]>)>,
}

/// A single-shard command, as sent to the shard that owns its keys.
pub(super) struct Single<A> {
    pub(super) client: ClientNo,
    pub(super) caller: ClientInfo,
    pub(super) db: DbId,
    pub(super) spec: &'static CommandSpec,
    pub(super) args: A,
}

impl<A> Single<A> {
    pub(super) fn with<B>(self, convert: impl FnOnce(A) -> B) -> Single<B> {
        let Self { client, caller, db, spec, args } = self;
        Single { client, caller, db, spec, args: convert(args) }
    }
}

/// A message between simulated shards.
pub(super) enum Message {
    Task(SendTask),
    Response(OpId, crate::multi_shard::TaskReply<SendTaskReply>),
    Single(Box<Single<SendArgs>>),
    Reply(ClientNo, SendReply),
    Unwatch(ClientId),
    Back(ExportId),
}

/// A simulated shard, with the state that its thread would own in a real node.
pub(super) struct SimulatedShard {
    pub(super) shard: Shard,
    pub(super) home: Participant,
    pub(super) guest: Session,
    pub(super) blobs: BlobSource,
    pub(super) lender: BlobExports,
    pub(super) returns: Rc<ReleaseQueue>,
    pub(super) operations: HashMap<u64, Begun>,
    pub(super) started: u64,
    /// Commands that wait for a lock, in order.
    pub(super) parked: Vec<Single<OwnedArgs>>,
    /// Tasks that have yielded and continue in a later step.
    pub(super) running: Vec<RunningTask>,
    /// Commands that have yielded and continue in a later step, each with its client and partial
    /// reply.
    pub(super) long: Vec<(ClientNo, IncrementalOp, Reply)>,
}

impl SimulatedShard {
    pub(super) fn new(id: ShardId, partition: Partition) -> Self {
        let shard = shard().in_node(id, partition);
        Self {
            blobs: shard.store.blobs(),
            shard,
            home: Participant::default(),
            guest: Session::remote(NOW),
            lender: BlobExports::new(id),
            returns: Rc::default(),
            operations: HashMap::new(),
            started: 0,
            parked: Vec::new(),
            running: Vec::new(),
            long: Vec::new(),
        }
    }

    pub(super) fn packer(&mut self) -> ToThread<'_> {
        ToThread { blobs: &self.blobs, exports: &mut self.lender }
    }

    pub(super) fn unpacker(&self) -> FromThread<'_> {
        FromThread { blobs: &self.blobs, releases: &self.returns }
    }

    /// Whether a command has to wait because one of its slots is locked.
    pub(super) fn blocks(&self, client: &Client, single: &Single<OwnedArgs>) -> bool {
        if self.home.is_idle() {
            return false;
        }
        let own = client.seat == self.shard.id;
        let session = if own { &client.session } else { &self.guest };
        let mut blocked = false;
        let mut visit = |slot| blocked |= self.home.is_locked(slot);
        each_slot(session, single.spec, &single.args.as_args(), &mut visit);
        blocked
    }
}
