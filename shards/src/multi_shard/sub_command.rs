//! One shard's share of an operation: what is asked of it, and its answer.
//!
//! Owns the work and how it is done at its home. Knows neither the operation it belongs to
//! nor how it came here.

#![forbid(unsafe_code)]

use super::pipeline;
use super::request_list::RequestList;
use crate::command::{self, CommandError, CommandSpec, IncrementalOp, NodeApi, OwnedArgs, Shard};
use crate::ids::{ClientId, DbId};
use crate::pubsub::{Subscriber, Topic};
use crate::reply::{Protocol, Reply};
use crate::session::{ServerMode, Session};
use crate::store::{Copied, EntryCopy, Lift, MovedEntry, OutOfMemory};
use crate::time::Now;

/// What a participant has to know of the client whose operation it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientInfo {
    /// The client.
    pub client: ClientId,
    /// The protocol it spoke when the operation began.
    pub protocol: Protocol,
    /// Whether its reads leave the last use of a key as it is (CLIENT NO-TOUCH).
    pub no_touch: bool,
    /// As what the node answers it.
    pub mode: ServerMode,
    /// Its connection at the shard where the operation began.
    pub connection: u64,
}

impl ClientInfo {
    /// Of a session.
    pub fn of(session: &Session) -> Self {
        let Session { id: client, protocol, no_touch, mode, connection, .. } = *session;
        Self { client, protocol, no_touch, mode, connection }
    }
}

/// Something to do at one home.
#[derive(Debug)]
pub struct SubCommand {
    /// The database that is selected.
    pub db: DbId,
    /// How its reply is encoded; said when it goes out, since HELLO may come before it in a
    /// transaction.
    pub protocol: Protocol,
    /// What to do.
    pub work: Work,
}

/// See [`SubCommand`].
#[derive(Debug)]
pub enum Work {
    /// A command, all of whose keys are at home here.
    Command(&'static CommandSpec, OwnedArgs),
    /// Requests, one after the other, each as if it had come alone.
    Pipeline(RequestList),
    /// A command together with keys that are at home elsewhere.
    Together {
        /// The command.
        spec: &'static CommandSpec,
        /// Its arguments.
        args: OwnedArgs,
        /// The keys from elsewhere.
        visitors: Vec<Visitor>,
    },
    /// Whether any of these keys is there.
    AnyExists(Vec<Box<[u8]>>),
    /// What a key holds. The key stays until `Remove`; a long value that is taken leaves it
    /// empty, which nobody sees as its slot is locked.
    Take {
        /// The key.
        key: Box<[u8]>,
        /// Whether a long value is handed over, rather than copied.
        hand_over: bool,
    },
    /// Puts what was taken from a key back into it; needs no memory.
    Restore {
        /// The key.
        key: Box<[u8]>,
        /// What it held.
        entry: Box<MovedEntry>,
    },
    /// Removes a key whose entry is elsewhere now, and tells of that by this name, if by any.
    Remove(Box<[u8]>, Option<&'static str>),
    /// Puts under a key what was taken from another.
    Put {
        /// The key.
        key: Box<[u8]>,
        /// What it is to hold.
        entry: Box<MovedEntry>,
        /// What that is called to those who are told; none when it has only come back.
        event: Option<&'static str>,
    },
    /// The same for a key that comes home changed. Where it was, the changes were written down.
    Return {
        /// The key.
        key: Box<[u8]>,
        /// What it is to hold.
        entry: Box<MovedEntry>,
    },
    /// Whether no key that the client watches here has changed; forgets its watches.
    WatchesUnbroken,
    /// Begins a dump for the client, and counts the hashes with fields that expire.
    BeginDump,
    /// Nothing: an operation goes on in the next turn (`true`), or at once.
    Pause(bool),
    /// Somebody listens to these from now on, or no longer.
    Subscribe {
        /// Whether they listen.
        listens: bool,
        /// What kind of names they are.
        topic: Topic,
        /// Channels or patterns.
        names: Vec<Box<[u8]>>,
        /// Who.
        subscriber: Subscriber,
    },
}

/// A key that is at another home for the time of one command.
#[derive(Debug)]
pub struct Visitor {
    /// The key.
    pub key: Box<[u8]>,
    /// What it holds; none when there is no such key.
    pub entry: Option<Box<MovedEntry>>,
}

/// What a home answers.
#[derive(Debug)]
pub enum SubReply {
    /// A command's reply.
    Reply(Reply),
    /// A command's reply, after which the client's connection is to be closed.
    Closing(Reply),
    /// `Pipeline`: replies one behind the other; the requests say where each ends.
    Pipeline(Reply, RequestList),
    /// `Together`: the reply, and what the visitors hold by now, each with whether that has
    /// changed.
    Together(Reply, Vec<(bool, Visitor)>),
    /// `AnyExists`, `WatchesUnbroken`; `Restore` and `Remove`, done.
    Flag(bool),
    /// `Lift`; `None` when there is no such key, an error when there is no memory for a copy.
    Taken(Result<Option<Box<MovedEntry>>, OutOfMemory>),
    /// `Put`, `Return`; gives it back when there is no memory.
    Put(Result<(), Box<MovedEntry>>),
    /// Nothing was done, as a script has held the slots for too long.
    Busy,
}

/// A part that has been begun.
#[derive(Debug)]
pub enum Started {
    /// And ended.
    Done(SubReply),
    /// It goes on in steps, each of which adds to the reply.
    Incremental(IncrementalOp, Reply),
    /// A long value is copied in steps.
    Copying(Box<EntryCopy>),
    /// It is done in the next turn.
    Pausing,
}

impl SubCommand {
    /// Work in a database.
    pub fn new(db: DbId, work: Work) -> Self {
        Self { db, protocol: Protocol::default(), work }
    }

    /// Does it. `uninterrupted`: in one go, however long it takes, since other shards are locked.
    pub fn run(
        self,
        shard: &mut Shard,
        session: &mut Session,
        node: &mut dyn NodeApi,
        uninterrupted: bool,
        now: Now,
    ) -> Started {
        session.db = self.db;
        let db = self.db;
        Started::Done(match self.work {
            Work::Command(spec, args) => {
                return command::run_sub_command(
                    shard,
                    session,
                    node,
                    spec,
                    &args.as_args(),
                    uninterrupted,
                    now,
                );
            }
            Work::Pipeline(requests) => pipeline::execute(requests, shard, session, node, now),
            Work::AnyExists(keys) => {
                let hasher = *shard.hasher();
                let mut there = |key: &[u8]| shard.store.entry(db, hasher.key(key), now).is_some();
                SubReply::Flag(keys.iter().any(|key| there(key)))
            }
            Work::Together { spec, args, visitors } => {
                run_together((spec, &args), visitors, shard, session, node, now)
            }
            Work::Take { key, hand_over: true } => {
                SubReply::Taken(shard.store.lift(db, shard.hasher().key(&key), Lift::Take, now))
            }
            Work::Take { key, hand_over: false } => {
                match shard.store.copy_out(db, shard.hasher().key(&key), now) {
                    Ok(Copied::InSteps(copy)) => return Started::Copying(Box::new(copy)),
                    Ok(Copied::Whole(entry)) => SubReply::Taken(Ok(entry)),
                    Err(error) => SubReply::Taken(Err(error)),
                }
            }
            Work::Put { key, entry, event } => {
                let put = shard.store.put_lifted(db, shard.hasher().key(&key), *entry, now);
                command::tell_as(shard, session, event);
                SubReply::Put(put)
            }
            Work::Return { key, entry } => {
                let recorder = shard.store.recorder.take();
                let put = shard.store.put_lifted(db, shard.hasher().key(&key), *entry, now);
                shard.store.recorder = recorder;
                command::tell_as(shard, session, None);
                SubReply::Put(put)
            }
            Work::Restore { key, entry } => {
                shard.store.put_back(db, shard.hasher().key(&key), *entry);
                SubReply::Flag(true)
            }
            Work::Remove(key, event) => {
                let removed = shard.store.remove(db, shard.hasher().key(&key), now);
                command::tell_as(shard, session, event);
                SubReply::Flag(removed)
            }
            Work::Subscribe { listens, topic, names, subscriber } => {
                shard.subscriptions.change(listens, topic, &names, subscriber);
                SubReply::Flag(true)
            }
            Work::BeginDump => {
                let mut reply = Reply::new(session.protocol);
                match shard.store.begin_dump(session.id, now) {
                    Ok(hashes) => reply.count(hashes),
                    Err(error) => reply.error(format!("ERR {error}").as_bytes()),
                }
                if shard.id.0 == 0 {
                    shard.store.add_libraries_to_dump(session.id);
                }
                SubReply::Reply(reply)
            }
            Work::Pause(true) => return Started::Pausing,
            Work::Pause(false) => SubReply::Flag(true),
            Work::WatchesUnbroken => SubReply::Flag(shard.watches_unbroken(session.id, now)),
        })
    }
}

/// Runs a command together with keys of other homes, which come along with what they hold and
/// are keys of this shard meanwhile; says what has become of them.
fn run_together(
    (spec, args): (&'static CommandSpec, &OwnedArgs),
    visitors: Vec<Visitor>,
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    now: Now,
) -> SubReply {
    /// Marks a visitor as watched by nobody else; clients' numbers begin at the other end.
    fn watcher(n: usize) -> ClientId {
        ClientId(u64::MAX - n as u64)
    }
    let (db, hasher) = (session.db, *shard.hasher());
    let (mut keys, mut failed) = (Vec::new(), None);
    for (n, Visitor { key, entry }) in visitors.into_iter().enumerate() {
        let at = hasher.key(&key);
        if let Some(entry) = entry
            && let Err(entry) = shard.store.put_lifted(db, at, *entry, now)
        {
            failed = Some((n, entry));
        }
        shard.store.watches.watch(watcher(n), db, at);
        keys.push(key);
    }
    shard.store.take_changes(); // that they have come is no event, nor that they go
    let slots: Vec<_> = keys.iter().map(|key| hasher.key(key).at.slot).collect();
    if let Some(recorder) = &mut shard.store.recorder {
        slots.iter().for_each(|slot| recorder.admit(*slot));
    }
    let reply = if failed.is_some() {
        refused(&CommandError::System, session.protocol)
    } else {
        match command::run_sub_command(shard, session, node, spec, &args.as_args(), true, now) {
            Started::Done(reply) => reply.into_reply(session.protocol),
            Started::Incremental(..) | Started::Copying(_) | Started::Pausing => {
                missing_reply(session.protocol)
            }
        }
    };
    if let Some(recorder) = &mut shard.store.recorder {
        slots.iter().for_each(|slot| recorder.dismiss(*slot));
    }
    let mut left = Vec::new();
    for (n, key) in keys.into_iter().enumerate() {
        let changed = shard.store.watches.is_broken(watcher(n));
        shard.store.watches.unwatch(watcher(n));
        let entry = match &mut failed {
            Some((refused, _)) if *refused == n => failed.take().map(|(_, entry)| entry),
            _ => shard.store.take_away(db, hasher.key(&key), now),
        };
        left.push((changed, Visitor { key, entry }));
    }
    shard.store.take_changes();
    SubReply::Together(reply, left)
}

impl SubReply {
    /// A command's reply. Anything else is a mix-up of ours, and an error in its place, since
    /// without one all later replies would be taken for those before them.
    pub(super) fn into_reply(self, protocol: Protocol) -> Reply {
        match self {
            Self::Reply(reply) | Self::Closing(reply) => reply,
            _ => missing_reply(protocol),
        }
    }
}

/// Stands for a reply that is not there though it should.
pub(super) fn missing_reply(protocol: Protocol) -> Reply {
    debug_assert!(false, "a part without a reply");
    refused(&CommandError::Text("ERR internal error: a part without a reply"), protocol)
}

/// The reply of a command that was refused before it began.
pub(super) fn refused(error: &CommandError, protocol: Protocol) -> Reply {
    let mut reply = Reply::new(protocol);
    reply.error(error.text().as_bytes());
    reply
}
