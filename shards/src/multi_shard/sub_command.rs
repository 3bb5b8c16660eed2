//! The sub-commands of an operation, their execution on a shard, and their replies.

#![forbid(unsafe_code)]

use std::sync::Arc;

use base::room::{self, Need};
use store::journal::TransferSource;
use store::pace;
use store::rdb::Dialect;
use store::{Copied, EntryCopy, MovedEntry, OutOfMemory};

use crate::command::{
    self, ClusterPort, CommandError, CommandSpec, IncrementalOp, NodeApi, OwnedArgs, PartOptions,
    Shard, WriteBarrier,
};
use crate::ids::{ClientId, DbId, SlotId};
use crate::pubsub::{Subscriber, Topic};
use crate::reply::{Mark, Protocol, Recipient, Reply};
use crate::script::Script;
use crate::session::{ServerMode, Session};
use crate::slot::slot_of;
use crate::time::Now;

/// Estimated time to insert a key of another shard into the store, or to remove it again.
const VISIT_NS: u64 = 1_500;

/// The session state that another shard needs to run commands for a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientInfo {
    /// The client's ID.
    pub client: ClientId,
    /// The protocol version at the start of the operation.
    pub protocol: Protocol,
    /// Whether CLIENT NO-TOUCH is on.
    pub no_touch: bool,
    /// Whether the client uses the standalone or a cluster port.
    pub mode: ServerMode,
    /// The client's connection number on the coordinating shard.
    pub connection: u64,
}

impl ClientInfo {
    /// Copies the fields from `session`.
    pub fn of(session: &Session) -> Self {
        let Session { id: client, protocol, no_touch, mode, connection, .. } = *session;
        Self { client, protocol, no_touch, mode, connection }
    }
}

/// The part of a multi-shard operation's command that runs on one shard.
#[derive(Debug)]
pub struct SubCommand {
    /// The database that is selected.
    pub db: DbId,
    /// The RESP version of the reply. Set only when the sub-command is sent, because an earlier
    /// HELLO in the same transaction may change it.
    pub protocol: Protocol,
    /// Who reads the reply.
    pub recipient: Recipient,
    /// The action to perform.
    pub work: Work,
}

/// The action of a [`SubCommand`].
#[derive(Debug)]
pub enum Work {
    /// Runs a command whose keys all belong to this shard.
    Command(&'static CommandSpec, OwnedArgs),
    /// Runs a command with keys temporarily moved here from other shards.
    Gather {
        /// The command to run.
        spec: &'static CommandSpec,
        /// The command's arguments.
        args: OwnedArgs,
        /// The command's keys that other shards own, moved here with their values while it runs.
        remote_keys: Vec<Visitor>,
    },
    /// Looks up the script of an EVALSHA or FCALL, or caches that of an EVAL.
    FindScript(&'static CommandSpec, OwnedArgs),
    /// Checks whether any of these keys exists.
    AnyExists(Vec<Box<[u8]>>),
    /// Replies with the number of these keys that precede the first existing one. Changes nothing.
    FindFirst(OwnedArgs),
    /// Reads a key's value and metadata for a RENAME or COPY to another shard. The key stays until
    /// a `Remove`. A large value may be moved out rather than copied, which the hash slot's lock
    /// hides from other clients.
    Take {
        /// The key whose entry is read.
        key: Box<[u8]>,
        /// Whether a large value is moved instead of copied.
        hand_over: bool,
    },
    /// Undoes a `Take` after a failed cross-shard move: puts the value back into its key, without
    /// allocating.
    Restore {
        /// The key that gets its entry back.
        key: Box<[u8]>,
        /// The entry that was taken.
        entry: Box<MovedEntry>,
    },
    /// Removes a key whose entry has moved, and emits the given keyspace event, if any.
    Remove(Box<[u8]>, Option<&'static str>),
    /// Stores the value of a cross-shard RENAME or COPY under its destination key.
    Put {
        /// The destination key.
        key: Box<[u8]>,
        /// The entry to store.
        entry: Box<MovedEntry>,
        /// The key from which the entry was taken.
        source: Box<SourceKey>,
    },
    /// Stores a key that comes back from another shard, to which it was temporarily moved for a
    /// multi-key command that modified it. That shard has already journaled the change.
    Return {
        /// The key of the modified entry.
        key: Box<[u8]>,
        /// The modified entry.
        entry: Box<MovedEntry>,
    },
    /// Checks that none of the client's watched keys on this shard has changed, and removes the
    /// client's watches.
    WatchesUnbroken,
    /// Begins a point-in-time RDB dump for the client, limited to the hash slots of one shard's
    /// Redis Cluster port if one is given. Replies with the number of hashes that have fields with
    /// a TTL.
    BeginDump(Option<ClusterPort>, Dialect),
    /// Does nothing. The operation continues in the next event loop iteration (`true`) or
    /// immediately.
    Pause(bool),
    /// Adds or removes subscriptions.
    Subscribe {
        /// `true` to subscribe, `false` to unsubscribe.
        listens: bool,
        /// The kind of subscription.
        topic: Topic,
        /// Channels or patterns.
        names: Vec<Box<[u8]>>,
        /// The subscribing client.
        subscriber: Subscriber,
    },
}

/// The source of a cross-shard RENAME or COPY.
#[derive(Debug)]
pub struct SourceKey {
    pub(super) db: DbId,
    pub(super) key: Box<[u8]>,
    /// Whether the key keeps its value, as with COPY.
    pub(super) is_kept: bool,
}

/// A key that is moved to another shard for the duration of one command.
#[derive(Debug)]
pub struct Visitor {
    /// The name of the moved key.
    pub key: Box<[u8]>,
    /// The key's entry, or `None` if it does not exist.
    pub entry: Option<Box<MovedEntry>>,
}

/// The result of a [`SubCommand`].
#[derive(Debug)]
pub enum SubReply {
    /// A command's reply.
    Reply(Reply),
    /// A command's reply, after which the client's connection is to be closed.
    Closing(Reply),
    /// The reply of a command that ran with keys moved here from other shards, and those keys, each
    /// with whether it has changed.
    Gather(Reply, Vec<(bool, Visitor)>),
    /// The result of a yes/no sub-command such as `AnyExists`, or the acknowledgement of a
    /// sub-command that has no reply.
    Flag(bool),
    /// The result of `Take`: the entry, `None` if the key does not exist, or an error if the copy
    /// failed.
    Taken(Result<Option<Box<MovedEntry>>, OutOfMemory>),
    /// The result of storing a key's entry that came from another shard (`Put` or `Return`). If an
    /// allocation failed, the error gives the entry back.
    Put(Result<(), Box<MovedEntry>>),
    /// The result of `FindScript`.
    Script(Option<Arc<Script>>),
    /// Nothing ran, because a long-running script has locked the slots.
    Busy(&'static str),
}

/// The state of a sub-command after its first step.
#[derive(Debug)]
pub enum Started {
    /// The sub-command has completed.
    Done(SubReply),
    /// The command continues in steps, each of which appends to the reply.
    Incremental(IncrementalOp, Reply),
    /// The sub-command is copying a large value, in steps between which the event loop runs.
    Copying(Box<EntryCopy>),
    /// The sub-command completes in the next event loop iteration.
    Pausing,
}

impl SubCommand {
    /// Creates a sub-command in database `db`.
    pub fn new(db: DbId, work: Work) -> Self {
        Self { db, protocol: Protocol::default(), recipient: Recipient::Client, work }
    }

    /// Executes the sub-command. With `uninterrupted`, commands that normally yield between steps
    /// run to completion, because other shards are locked.
    pub(super) fn run(
        self,
        shard: &mut Shard,
        session: &mut Session,
        node: &mut dyn NodeApi,
        barrier: &mut WriteBarrier,
        uninterrupted: bool,
        now: Now,
    ) -> Started {
        pace::lookup();

        session.db = self.db;
        let db = self.db;
        let options = PartOptions { uninterrupted, recipient: self.recipient };

        Started::Done(match self.work {
            Work::Command(spec, args) => {
                let args = args.as_args();
                let started = if barrier.refuses(&shard.scripts, spec, &args) {
                    Started::Done(SubReply::Reply(refused(&CommandError::NoRoom, self.protocol)))
                } else {
                    command::run_sub_command(shard, session, node, spec, &args, options, now)
                };

                if let Started::Done(SubReply::Reply(reply)) = &started {
                    barrier.note(&shard.scripts, spec, &args, reply, Mark::START);
                }
                return started;
            }
            Work::FindScript(spec, args) => {
                let args = args.as_args();
                command::learn_script(shard, spec, &args);
                SubReply::Script(command::script_of(&shard.scripts, spec, &args).cloned())
            }
            Work::AnyExists(keys) => {
                let hasher = *shard.hasher();
                let mut there = |key: &[u8]| shard.store.entry(db, hasher.key(key), now).is_some();
                SubReply::Flag(pace::each(keys).any(|key| there(&key)))
            }
            Work::FindFirst(keys) => count_leading_missing(shard, db, &keys, now),
            Work::Gather { spec, args, remote_keys } => {
                run_gathered((spec, &args), remote_keys, self.recipient, shard, session, node, now)
            }
            Work::Take { key, hand_over: true } => {
                SubReply::Taken(shard.store.lift_if_room(db, shard.hasher().key(&key), now))
            }
            Work::Take { key, hand_over: false } if !has_room_to_copy(shard, db, &key, now) => {
                SubReply::Taken(Err(OutOfMemory))
            }
            Work::Take { key, hand_over: false } => {
                match shard.store.copy_out(db, shard.hasher().key(&key), now) {
                    Ok(Copied::InSteps(copy)) => return Started::Copying(Box::new(copy)),
                    Ok(Copied::Whole(entry)) => SubReply::Taken(Ok(entry)),
                    Err(error) => SubReply::Taken(Err(error)),
                }
            }
            Work::Put { key, entry, source } => put_key(shard, session, &key, *entry, *source, now),
            Work::Return { key, entry } => {
                let recorder = shard.store.recorder.take();
                let put = shard.store.put_lifted(db, shard.hasher().key(&key), *entry, now);
                shard.store.recorder = recorder;
                command::notify_as(shard, session, None);
                SubReply::Put(put)
            }
            Work::Restore { key, entry } => {
                shard.store.put_back(db, shard.hasher().key(&key), *entry);
                SubReply::Flag(true)
            }
            Work::Remove(key, event) => {
                let removed = shard.store.remove(db, shard.hasher().key(&key), now);
                command::notify_as(shard, session, event);
                SubReply::Flag(removed)
            }
            Work::Subscribe { listens, topic, names, subscriber } => {
                shard.subscriptions.change(listens, topic, &names, subscriber);
                pace::free(names);
                SubReply::Flag(true)
            }
            Work::BeginDump(port, dialect) => begin_dump(shard, session, port, dialect, now),
            Work::Pause(true) => return Started::Pausing,
            Work::Pause(false) => SubReply::Flag(true),
            Work::WatchesUnbroken => SubReply::Flag(shard.watches_unbroken(session.id, now)),
        })
    }
}

/// Claims the room for a second copy of a key.
fn has_room_to_copy(shard: &Shard, db: DbId, key: &[u8], now: Now) -> bool {
    let entry = shard.store.peek_entry(db, shard.hasher().key(key), now);
    let bytes = entry.map_or(0, |it| it.bytes);

    bytes < room::STEP_BYTES || shard.keys_have_room_for(bytes, 0) && room::claim(Need::Work, bytes)
}

/// Stores the entry of a RENAME, MOVE or COPY that another shard has sent.
fn put_key(
    shard: &mut Shard,
    session: &mut Session,
    key: &[u8],
    entry: MovedEntry,
    source: SourceKey,
    now: Now,
) -> SubReply {
    let key = shard.hasher().key(key);
    let SourceKey { db: from_db, key: from, is_kept } = source;
    let source = TransferSource { db: from_db, slot: slot_of(&from), key: &from, is_kept };

    // This shard may have finished its part of a snapshot before the source's shard, so the whole
    // value is journaled until all have.
    let put = if !shard.persistence.is_busy() {
        shard.store.put_transferred(source, (session.db, key), entry, now)
    } else if shard.store.has_room_to_journal(&entry) {
        shard.store.put_lifted(session.db, key, entry, now)
    } else {
        Err(Box::new(entry))
    };

    let event = if is_kept { "copy_to" } else { "rename_to" };
    command::notify_as(shard, session, Some(event));
    SubReply::Put(put)
}

fn begin_dump(
    shard: &mut Shard,
    session: &Session,
    port: Option<ClusterPort>,
    dialect: Dialect,
    now: Now,
) -> SubReply {
    let mut reply = Reply::new(session.protocol);
    match shard.store.begin_dump(session.id, now) {
        Ok(hashes) => reply.count(hashes),
        Err(error) => reply.error(format!("ERR {error}").as_bytes()),
    }

    shard.store.set_dump_dialect(session.id, dialect);
    port.iter().for_each(|port| shard.store.restrict_dump(session.id, &port.slots()));
    if port.map_or(shard.id.0 == 0, |port| port.contains(SlotId::FIRST)) {
        shard.store.add_libraries_to_dump(session.id);
    }
    SubReply::Reply(reply)
}

fn count_leading_missing(shard: &Shard, db: DbId, keys: &OwnedArgs, now: Now) -> SubReply {
    let is_missing =
        |key: &&[u8]| shard.store.peek_entry(db, shard.hasher().key(key), now).is_none();

    let mut reply = Reply::default();
    reply.count(keys.as_args().from(0).take_while(is_missing).count());
    SubReply::Reply(reply)
}

/// Runs a multi-key command on this shard: temporarily inserts its keys from other shards into the
/// local store, runs it, and removes those keys again.
fn run_gathered(
    (spec, args): (&'static CommandSpec, &OwnedArgs),
    remote_keys: Vec<Visitor>,
    recipient: Recipient,
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    now: Now,
) -> SubReply {
    /// A fake client ID whose WATCH detects whether a command changes the `n`th key moved here from
    /// another shard. It cannot collide with real IDs, which count up from 1.
    fn watcher(n: usize) -> ClientId {
        ClientId(u64::MAX - n as u64)
    }
    let (db, hasher) = (session.db, *shard.hasher());
    let (mut keys, mut failed) = (Vec::new(), None);
    for (n, Visitor { key, entry }) in remote_keys.into_iter().enumerate() {
        base::spend(VISIT_NS);
        let at = hasher.key(&key);
        if let Some(entry) = entry
            && let Err(entry) = shard.store.put_lifted(db, at, *entry, now)
        {
            failed = Some((n, entry));
        }
        shard.store.watches.watch(watcher(n), db, at);
        keys.push(key);
    }
    shard.store.take_changes(); // moving keys emits no keyspace events
    let slots: Vec<_> = pace::each(&keys).map(|key| hasher.key(key).at.slot).collect();
    if let Some(recorder) = &mut shard.store.recorder {
        pace::each(&slots).for_each(|slot| recorder.admit(*slot));
    }
    let reply = if failed.is_some() {
        refused(&CommandError::System, session.protocol)
    } else {
        let options = PartOptions { uninterrupted: true, recipient };
        match command::run_sub_command(shard, session, node, spec, &args.as_args(), options, now) {
            Started::Done(reply) => reply.into_reply(session.protocol),
            Started::Incremental(..) | Started::Copying(_) | Started::Pausing => {
                missing_reply(session.protocol)
            }
        }
    };
    if let Some(recorder) = &mut shard.store.recorder {
        pace::each(&slots).for_each(|slot| recorder.dismiss(*slot));
    }
    let mut left = Vec::with_capacity(keys.len());
    for (n, key) in keys.into_iter().enumerate() {
        base::spend(VISIT_NS);
        let changed = shard.store.watches.is_broken(watcher(n));
        shard.store.watches.unwatch(watcher(n));
        let entry = match &mut failed {
            Some((refused, _)) if *refused == n => failed.take().map(|(_, entry)| entry),
            _ => shard.store.take_away(db, hasher.key(&key), now),
        };
        left.push((changed, Visitor { key, entry }));
    }
    shard.store.take_changes();
    SubReply::Gather(reply, left)
}

impl SubReply {
    /// Extracts the client reply from a sub-command's result. A result without one is a bug and
    /// becomes an error reply, so that later replies still match their requests.
    pub(super) fn into_reply(self, protocol: Protocol) -> Reply {
        match self {
            Self::Reply(reply) | Self::Closing(reply) => reply,
            _ => missing_reply(protocol),
        }
    }
}

/// Builds the error reply that the client gets if a bug has left its command without a reply.
pub(super) fn missing_reply(protocol: Protocol) -> Reply {
    debug_assert!(false, "a part without a reply");
    refused(&CommandError::Text("ERR internal error: a part without a reply"), protocol)
}

/// Encodes `error` as a reply.
pub(super) fn refused(error: &CommandError, protocol: Protocol) -> Reply {
    let mut reply = Reply::new(protocol);
    reply.error(error.text().as_bytes());
    reply
}
