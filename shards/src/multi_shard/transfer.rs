//! Tasks, answers and replies as they travel between threads.
//!
//! Owns the packing: values that are counted by reference at home are handed over for good
//! (arguments, moved entries) or lent (replies). Changes nothing else about them.

#![forbid(unsafe_code)]

use std::rc::Rc;

use crate::command::{CommandSpec, OwnedArgs, SendArgs};
use crate::ids::DbId;
use crate::lock_table::{LockRequest, OpId};
use crate::pubsub::{Subscriber, Topic};
use crate::reply::{Protocol, Reply};
use crate::store::{
    Blob, BlobExports, BlobSource, ExportedBlob, Kind, MovedEntry, MovedValue, Object, OutOfMemory,
    ReleaseQueue, SendBlob,
};
use crate::time::UnixMs;

use super::isolation::Isolation;
use super::request_list::RequestList;
use super::{ClientInfo, ShardTask, SubCommand, SubReply, Visitor, Work};

/// A task on its way.
#[derive(Debug)]
pub struct SendTask {
    op: OpId,
    client: ClientInfo,
    lock: Option<LockRequest>,
    parts: Vec<(DbId, Protocol, SendWork)>,
    release: bool,
    uninterrupted: bool,
    wants_answer: bool,
    grouped: bool,
    yields_to_waiters: bool,
    isolation: Isolation,
}

#[derive(Debug)]
enum SendWork {
    Command(&'static CommandSpec, SendArgs),
    Pipeline(RequestList<SendBlob>),
    Together(&'static CommandSpec, SendArgs, Vec<PackedVisitor>),
    AnyExists(Vec<Box<[u8]>>),
    Take(Box<[u8]>, bool),
    Restore(Box<[u8]>, Box<SendEntry>),
    Remove(Box<[u8]>, Option<&'static str>),
    Put(Box<[u8]>, Box<SendEntry>, Option<&'static str>),
    Return(Box<[u8]>, Box<SendEntry>),
    WatchesUnbroken,
    BeginDump,
    Pause(bool),
    Subscribe(bool, Topic, Vec<Box<[u8]>>, Subscriber),
}

/// A moved entry on its way.
#[derive(Debug)]
pub struct SendEntry {
    value: SendValue,
    expiry: Option<UnixMs>,
    kind: Kind,
    marked: bool,
}

/// A key of another home, and what it holds.
type PackedVisitor = (Box<[u8]>, Option<Box<SendEntry>>);

#[derive(Debug)]
enum SendValue {
    Bytes(Vec<u8>),
    Long(SendBlob),
    Object(Object),
}

/// A reply on its way.
#[derive(Debug)]
pub struct SendReply {
    bytes: Vec<u8>,
    blobs: Vec<(usize, ExportedBlob)>,
    protocol: Protocol,
}

/// One part's answer on its way.
#[derive(Debug)]
pub enum SendAnswer {
    /// See [`SubReply`], whose variants these are.
    Reply(SendReply),
    /// The same.
    Closing(SendReply),
    /// The same.
    Pipeline(SendReply, RequestList<SendBlob>),
    /// The same.
    Together(SendReply, Vec<(bool, PackedVisitor)>),
    /// The same.
    Flag(bool),
    /// The same.
    Taken(Result<Option<Box<SendEntry>>, OutOfMemory>),
    /// The same.
    Put(Result<(), Box<SendEntry>>),
    /// The same.
    Busy,
}

/// What packing needs of a shard.
pub struct ToThread<'a> {
    /// Makes values of its store.
    pub blobs: &'a BlobSource,
    /// Keeps what it lends.
    pub exports: &'a mut BlobExports,
}

/// What unpacking needs of a shard.
#[derive(Clone, Copy)]
pub struct FromThread<'a> {
    /// Takes values into its store.
    pub blobs: &'a BlobSource,
    /// Where borrowed values go when they are read no more.
    pub releases: &'a Rc<ReleaseQueue>,
}

impl ToThread<'_> {
    /// Takes a value out of its store: as it is when nobody else holds it, else a copy.
    fn detach(&self, blob: Blob) -> SendBlob {
        self.blobs.detach(blob)
    }

    /// Arguments.
    pub fn args(&self, args: OwnedArgs) -> SendArgs {
        args.pack(|blob| self.detach(blob))
    }

    /// A task.
    pub fn task(&self, task: ShardTask) -> SendTask {
        let part = |part: SubCommand| {
            let work = match part.work {
                Work::Command(spec, args) => SendWork::Command(spec, self.args(args)),
                Work::Pipeline(requests) => {
                    SendWork::Pipeline(requests.with_blobs(|blob| self.detach(blob)))
                }
                Work::Together { spec, args, visitors } => {
                    let visitors = visitors.into_iter().map(|v| self.visitor(v)).collect();
                    SendWork::Together(spec, self.args(args), visitors)
                }
                Work::AnyExists(keys) => SendWork::AnyExists(keys),
                Work::Take { key, hand_over } => SendWork::Take(key, hand_over),
                Work::Restore { key, entry } => SendWork::Restore(key, self.entry(*entry)),
                Work::Remove(key, event) => SendWork::Remove(key, event),
                Work::Put { key, entry, event } => SendWork::Put(key, self.entry(*entry), event),
                Work::Return { key, entry } => SendWork::Return(key, self.entry(*entry)),
                Work::WatchesUnbroken => SendWork::WatchesUnbroken,
                Work::BeginDump => SendWork::BeginDump,
                Work::Pause(turn) => SendWork::Pause(turn),
                Work::Subscribe { listens, topic, names, subscriber } => {
                    SendWork::Subscribe(listens, topic, names, subscriber)
                }
            };
            (part.db, part.protocol, work)
        };
        SendTask {
            op: task.op,
            client: task.client,
            lock: task.lock,
            parts: task.commands.into_iter().map(part).collect(),
            release: task.release,
            uninterrupted: task.uninterrupted,
            wants_answer: task.wants_answer,
            grouped: task.grouped,
            yields_to_waiters: task.yields_to_waiters,
            isolation: task.isolation,
        }
    }

    fn entry(&self, entry: MovedEntry) -> Box<SendEntry> {
        let value = match entry.value {
            MovedValue::Bytes(bytes) => SendValue::Bytes(bytes),
            MovedValue::Blob(blob) => SendValue::Long(self.detach(blob)),
            MovedValue::Object(object) => SendValue::Object(object),
        };
        let MovedEntry { expiry, kind, marked, .. } = entry;
        Box::new(SendEntry { value, expiry, kind, marked })
    }

    fn visitor(&self, Visitor { key, entry }: Visitor) -> PackedVisitor {
        (key, entry.map(|entry| self.entry(*entry)))
    }

    /// A reply, whose long values stay here and are lent.
    pub fn reply(&mut self, reply: Reply) -> SendReply {
        let lend = |(at, blob)| (at, self.exports.export(blob));
        let blobs = reply.blobs.into_iter().map(lend).collect();
        SendReply { bytes: reply.bytes, blobs, protocol: reply.protocol }
    }

    /// A part's answer.
    pub fn answer(&mut self, answer: SubReply) -> SendAnswer {
        match answer {
            SubReply::Reply(reply) => SendAnswer::Reply(self.reply(reply)),
            SubReply::Closing(reply) => SendAnswer::Closing(self.reply(reply)),
            SubReply::Pipeline(reply, requests) => {
                let requests = requests.with_blobs(|blob| self.detach(blob));
                SendAnswer::Pipeline(self.reply(reply), requests)
            }
            SubReply::Together(reply, visitors) => {
                let visitors = visitors.into_iter().map(|(c, v)| (c, self.visitor(v))).collect();
                SendAnswer::Together(self.reply(reply), visitors)
            }
            SubReply::Flag(flag) => SendAnswer::Flag(flag),
            SubReply::Taken(taken) => {
                SendAnswer::Taken(taken.map(|entry| entry.map(|e| self.entry(*e))))
            }
            SubReply::Put(put) => SendAnswer::Put(put.map_err(|e| self.entry(*e))),
            SubReply::Busy => SendAnswer::Busy,
        }
    }
}

impl FromThread<'_> {
    /// Arguments.
    pub fn args(self, args: SendArgs) -> OwnedArgs {
        args.unpack(|detached| self.blobs.adopt(detached))
    }

    /// A task.
    pub fn task(self, task: SendTask) -> ShardTask {
        let part = |(db, protocol, work)| {
            let work = match work {
                SendWork::Command(spec, args) => Work::Command(spec, self.args(args)),
                SendWork::Pipeline(requests) => {
                    Work::Pipeline(requests.with_blobs(|detached| self.blobs.adopt(detached)))
                }
                SendWork::Together(spec, args, visitors) => {
                    let visitors = visitors.into_iter().map(|v| self.visitor(v)).collect();
                    Work::Together { spec, args: self.args(args), visitors }
                }
                SendWork::AnyExists(keys) => Work::AnyExists(keys),
                SendWork::Take(key, hand_over) => Work::Take { key, hand_over },
                SendWork::Restore(key, entry) => Work::Restore { key, entry: self.entry(*entry) },
                SendWork::Remove(key, event) => Work::Remove(key, event),
                SendWork::Put(key, entry, event) => {
                    Work::Put { key, entry: self.entry(*entry), event }
                }
                SendWork::Return(key, entry) => Work::Return { key, entry: self.entry(*entry) },
                SendWork::WatchesUnbroken => Work::WatchesUnbroken,
                SendWork::BeginDump => Work::BeginDump,
                SendWork::Pause(turn) => Work::Pause(turn),
                SendWork::Subscribe(listens, topic, names, subscriber) => {
                    Work::Subscribe { listens, topic, names, subscriber }
                }
            };
            SubCommand { db, protocol, work }
        };
        ShardTask {
            op: task.op,
            client: task.client,
            lock: task.lock,
            commands: task.parts.into_iter().map(part).collect(),
            release: task.release,
            uninterrupted: task.uninterrupted,
            wants_answer: task.wants_answer,
            grouped: task.grouped,
            yields_to_waiters: task.yields_to_waiters,
            isolation: task.isolation,
            held: None,
        }
    }

    fn entry(self, entry: SendEntry) -> Box<MovedEntry> {
        let value = match entry.value {
            SendValue::Bytes(bytes) => MovedValue::Bytes(bytes),
            SendValue::Long(detached) => MovedValue::Blob(self.blobs.adopt(detached)),
            SendValue::Object(object) => MovedValue::Object(object),
        };
        let SendEntry { expiry, kind, marked, .. } = entry;
        Box::new(MovedEntry { value, expiry, kind, marked })
    }

    fn visitor(self, (key, entry): PackedVisitor) -> Visitor {
        Visitor { key, entry: entry.map(|entry| self.entry(*entry)) }
    }

    /// A reply.
    pub fn reply(self, reply: SendReply) -> Reply {
        let borrow = |(at, lent)| (at, Blob::imported(lent, self.releases));
        let blobs = reply.blobs.into_iter().map(borrow).collect();
        Reply { bytes: reply.bytes, blobs, protocol: reply.protocol }
    }

    /// A part's answer.
    pub fn answer(self, answer: SendAnswer) -> SubReply {
        match answer {
            SendAnswer::Reply(reply) => SubReply::Reply(self.reply(reply)),
            SendAnswer::Closing(reply) => SubReply::Closing(self.reply(reply)),
            SendAnswer::Pipeline(reply, requests) => {
                let requests = requests.with_blobs(|detached| self.blobs.adopt(detached));
                SubReply::Pipeline(self.reply(reply), requests)
            }
            SendAnswer::Together(reply, visitors) => {
                let visitors = visitors.into_iter().map(|(c, v)| (c, self.visitor(v))).collect();
                SubReply::Together(self.reply(reply), visitors)
            }
            SendAnswer::Flag(flag) => SubReply::Flag(flag),
            SendAnswer::Taken(taken) => {
                SubReply::Taken(taken.map(|entry| entry.map(|e| self.entry(*e))))
            }
            SendAnswer::Put(put) => SubReply::Put(put.map_err(|e| self.entry(*e))),
            SendAnswer::Busy => SubReply::Busy,
        }
    }
}

const _: () = {
    const fn travels<T: Send>() {}
    travels::<SendTask>();
    travels::<SendAnswer>();
    travels::<SendReply>();
};
