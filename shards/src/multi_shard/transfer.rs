//! `Send` forms of tasks, their results and client replies, for passing them between shards.
//!
//! Large values (blobs) have non-atomic reference counts. Those in arguments and moved entries
//! change owner, and those in replies are borrowed by the receiving shard.

#![forbid(unsafe_code)]

use std::rc::Rc;
use std::sync::Arc;

use base::room::Reservation;
use store::lock_table::{LockRequest, OpId};
use store::pace;
use store::rdb::Dialect;
use store::{
    Blob, BlobExports, BlobSource, ExportedBlob, MovedEntry, OutOfMemory, ReleaseQueue, SendBlob,
    SendEntry,
};

use super::isolation::Isolation;
use super::sub_command::SourceKey;
use super::{ClientInfo, ShardTask, SubCommand, SubReply, Visitor, Work};
use crate::command::{ClusterPort, CommandSpec, OwnedArgs, SendArgs};
use crate::ids::DbId;
use crate::pubsub::{Subscriber, Topic};
use crate::reply::{Protocol, Recipient, Reply};
use crate::script::Script;

/// A [`ShardTask`] in transit between threads.
#[derive(Debug)]
pub struct SendTask {
    op: OpId,
    client: ClientInfo,
    lock: Option<LockRequest>,
    parts: Vec<SendSubCommand>,
    release: bool,
    uninterrupted: bool,
    wants_reply: bool,
    grouped: bool,
    yields_to_waiters: bool,
    isolation: Isolation,
    reservation: Reservation,
}

#[derive(Debug)]
struct SendSubCommand {
    db: DbId,
    protocol: Protocol,
    recipient: Recipient,
    work: SendWork,
}

#[derive(Debug)]
enum SendWork {
    Command(&'static CommandSpec, SendArgs),
    Gather(&'static CommandSpec, SendArgs, Vec<PackedVisitor>),
    FindScript(&'static CommandSpec, SendArgs),
    AnyExists(Vec<Box<[u8]>>),
    FindFirst(SendArgs),
    Take(Box<[u8]>, bool),
    Restore(Box<[u8]>, Box<SendEntry>),
    Remove(Box<[u8]>, Option<&'static str>),
    Put(Box<[u8]>, Box<SendEntry>, Box<SourceKey>),
    Return(Box<[u8]>, Box<SendEntry>),
    WatchesUnbroken,
    BeginDump(Option<ClusterPort>, Dialect),
    Pause(bool),
    Subscribe(bool, Topic, Vec<Box<[u8]>>, Subscriber),
}

/// The name and entry of a key that is temporarily moved to another shard for one command, in
/// `Send` form.
type PackedVisitor = (Box<[u8]>, Option<Box<SendEntry>>);

/// A [`Reply`] in transit between threads.
#[derive(Debug)]
pub struct SendReply {
    bytes: Vec<u8>,
    blobs: Vec<(usize, ExportedBlob)>,
    protocol: Protocol,
}

/// A [`SubReply`] in transit between threads.
#[derive(Debug)]
pub enum SendTaskReply {
    /// A command's reply.
    Reply(SendReply),
    /// A reply after which the connection closes.
    Closing(SendReply),
    /// The reply of a command that ran with keys moved from other shards, and those keys, each with
    /// whether it has changed.
    Gather(SendReply, Vec<(bool, PackedVisitor)>),
    /// The result of a yes/no sub-command, or the acknowledgement of a sub-command that has no
    /// reply.
    Flag(bool),
    /// The entry that was read from the source key of a cross-shard RENAME or COPY; `None` if the
    /// key does not exist.
    Taken(Result<Option<Box<SendEntry>>, OutOfMemory>),
    /// The result of storing a key's entry that came from another shard. If an allocation failed,
    /// the error gives the entry back.
    Put(Result<(), Box<SendEntry>>),
    /// The script that a call names, if it exists.
    Script(Option<Arc<Script>>),
    /// Nothing ran, because a long-running script has locked the slots.
    Busy(&'static str),
}

/// Packs values for sending to another shard.
pub struct ToThread<'a> {
    /// The sending store's allocator of large values, from which they are detached.
    pub blobs: &'a BlobSource,
    /// Keeps large values alive while other shards borrow them.
    pub exports: &'a mut BlobExports,
}

/// Unpacks values received from another shard.
#[derive(Clone, Copy)]
pub struct FromThread<'a> {
    /// The receiving store's allocator of large values, which takes them over.
    pub blobs: &'a BlobSource,
    /// Queues borrowed large values for return to their shard when they are dropped.
    pub releases: &'a Rc<ReleaseQueue>,
}

impl ToThread<'_> {
    /// Detaches a reference-counted large value from this shard's store so that it can move to
    /// another thread. Copies it if it has other references.
    fn detach(&self, blob: Blob) -> SendBlob {
        self.blobs.detach(blob)
    }

    /// Converts a command's arguments to their `Send` form, for another shard's thread.
    pub fn args(&self, args: OwnedArgs) -> SendArgs {
        args.pack(|blob| self.detach(blob))
    }

    /// Converts a task to its `Send` form, for another shard's thread.
    pub fn task(&self, task: ShardTask) -> SendTask {
        let part = |part: SubCommand| {
            pace::lookup();

            let work = match part.work {
                Work::Command(spec, args) => SendWork::Command(spec, self.args(args)),
                Work::Gather { spec, args, remote_keys } => {
                    let remote_keys = remote_keys.into_iter().map(|v| self.visitor(v)).collect();
                    SendWork::Gather(spec, self.args(args), remote_keys)
                }
                Work::FindScript(spec, args) => SendWork::FindScript(spec, self.args(args)),
                Work::AnyExists(keys) => SendWork::AnyExists(keys),
                Work::FindFirst(keys) => SendWork::FindFirst(self.args(keys)),
                Work::Take { key, hand_over } => SendWork::Take(key, hand_over),
                Work::Restore { key, entry } => SendWork::Restore(key, self.entry(*entry)),
                Work::Remove(key, event) => SendWork::Remove(key, event),
                Work::Put { key, entry, source } => SendWork::Put(key, self.entry(*entry), source),
                Work::Return { key, entry } => SendWork::Return(key, self.entry(*entry)),
                Work::WatchesUnbroken => SendWork::WatchesUnbroken,
                Work::BeginDump(port, dialect) => SendWork::BeginDump(port, dialect),
                Work::Pause(turn) => SendWork::Pause(turn),
                Work::Subscribe { listens, topic, names, subscriber } => {
                    SendWork::Subscribe(listens, topic, names, subscriber)
                }
            };
            SendSubCommand { db: part.db, protocol: part.protocol, recipient: part.recipient, work }
        };
        SendTask {
            op: task.op,
            client: task.client,
            lock: task.lock,
            parts: task.commands.into_iter().map(part).collect(),
            release: task.release,
            uninterrupted: task.uninterrupted,
            wants_reply: task.wants_reply,
            grouped: task.grouped,
            yields_to_waiters: task.yields_to_waiters,
            isolation: task.isolation,
            reservation: task.reservation,
        }
    }

    fn entry(&self, entry: MovedEntry) -> Box<SendEntry> {
        Box::new(SendEntry::pack(entry, self.blobs))
    }

    fn visitor(&self, Visitor { key, entry }: Visitor) -> PackedVisitor {
        pace::lookup();
        (key, entry.map(|entry| self.entry(*entry)))
    }

    /// Packs a reply for another thread. Its large values stay on this shard, and the receiver
    /// borrows them.
    pub fn reply(&mut self, reply: Reply) -> SendReply {
        let lend = |(at, blob)| (at, self.exports.export(blob));
        let blobs = reply.blobs.into_iter().map(lend).collect();
        SendReply { bytes: reply.bytes, blobs, protocol: reply.protocol }
    }

    /// Converts a sub-command's result to its `Send` form, for another shard's thread.
    pub fn task_reply(&mut self, sub_reply: SubReply) -> SendTaskReply {
        match sub_reply {
            SubReply::Reply(reply) => SendTaskReply::Reply(self.reply(reply)),
            SubReply::Closing(reply) => SendTaskReply::Closing(self.reply(reply)),
            SubReply::Gather(reply, remote_keys) => {
                let remote_keys =
                    remote_keys.into_iter().map(|(c, v)| (c, self.visitor(v))).collect();
                SendTaskReply::Gather(self.reply(reply), remote_keys)
            }
            SubReply::Flag(flag) => SendTaskReply::Flag(flag),
            SubReply::Taken(taken) => {
                SendTaskReply::Taken(taken.map(|entry| entry.map(|e| self.entry(*e))))
            }
            SubReply::Put(put) => SendTaskReply::Put(put.map_err(|e| self.entry(*e))),
            SubReply::Script(script) => SendTaskReply::Script(script),
            SubReply::Busy(error) => SendTaskReply::Busy(error),
        }
    }
}

impl FromThread<'_> {
    /// Converts a command's arguments back from the `Send` form in which they came from another
    /// shard.
    pub fn args(self, args: SendArgs) -> OwnedArgs {
        args.unpack(|detached| self.blobs.adopt(detached))
    }

    /// Converts a task back from the `Send` form in which it came from another shard.
    pub fn task(self, task: SendTask) -> ShardTask {
        let part = |SendSubCommand { db, protocol, recipient, work }| {
            pace::lookup();

            let work = match work {
                SendWork::Command(spec, args) => Work::Command(spec, self.args(args)),
                SendWork::Gather(spec, args, remote_keys) => {
                    let remote_keys = remote_keys.into_iter().map(|v| self.visitor(v)).collect();
                    Work::Gather { spec, args: self.args(args), remote_keys }
                }
                SendWork::FindScript(spec, args) => Work::FindScript(spec, self.args(args)),
                SendWork::AnyExists(keys) => Work::AnyExists(keys),
                SendWork::FindFirst(keys) => Work::FindFirst(self.args(keys)),
                SendWork::Take(key, hand_over) => Work::Take { key, hand_over },
                SendWork::Restore(key, entry) => Work::Restore { key, entry: self.entry(*entry) },
                SendWork::Remove(key, event) => Work::Remove(key, event),
                SendWork::Put(key, entry, source) => {
                    Work::Put { key, entry: self.entry(*entry), source }
                }
                SendWork::Return(key, entry) => Work::Return { key, entry: self.entry(*entry) },
                SendWork::WatchesUnbroken => Work::WatchesUnbroken,
                SendWork::BeginDump(port, dialect) => Work::BeginDump(port, dialect),
                SendWork::Pause(turn) => Work::Pause(turn),
                SendWork::Subscribe(listens, topic, names, subscriber) => {
                    Work::Subscribe { listens, topic, names, subscriber }
                }
            };
            SubCommand { db, protocol, recipient, work }
        };
        ShardTask {
            op: task.op,
            client: task.client,
            lock: task.lock,
            commands: task.parts.into_iter().map(part).collect(),
            release: task.release,
            uninterrupted: task.uninterrupted,
            wants_reply: task.wants_reply,
            grouped: task.grouped,
            yields_to_waiters: task.yields_to_waiters,
            isolation: task.isolation,
            reservation: task.reservation,
            held: None,
        }
    }

    fn entry(self, entry: SendEntry) -> Box<MovedEntry> {
        Box::new(entry.unpack(self.blobs))
    }

    fn visitor(self, (key, entry): PackedVisitor) -> Visitor {
        pace::lookup();
        Visitor { key, entry: entry.map(|entry| self.entry(*entry)) }
    }

    /// Converts a reply back from the `Send` form in which it came from another shard.
    pub fn reply(self, reply: SendReply) -> Reply {
        let borrow = |(at, lent)| (at, Blob::imported(lent, self.releases));
        let blobs = reply.blobs.into_iter().map(borrow).collect();
        Reply { bytes: reply.bytes, blobs, ..Reply::new(reply.protocol) }
    }

    /// Converts a sub-command's result back from the `Send` form in which it came from another
    /// shard.
    pub fn task_reply(self, sub_reply: SendTaskReply) -> SubReply {
        match sub_reply {
            SendTaskReply::Reply(reply) => SubReply::Reply(self.reply(reply)),
            SendTaskReply::Closing(reply) => SubReply::Closing(self.reply(reply)),
            SendTaskReply::Gather(reply, remote_keys) => {
                let remote_keys =
                    remote_keys.into_iter().map(|(c, v)| (c, self.visitor(v))).collect();
                SubReply::Gather(self.reply(reply), remote_keys)
            }
            SendTaskReply::Flag(flag) => SubReply::Flag(flag),
            SendTaskReply::Taken(taken) => {
                SubReply::Taken(taken.map(|entry| entry.map(|e| self.entry(*e))))
            }
            SendTaskReply::Put(put) => SubReply::Put(put.map_err(|e| self.entry(*e))),
            SendTaskReply::Script(script) => SubReply::Script(script),
            SendTaskReply::Busy(error) => SubReply::Busy(error),
        }
    }
}

const _: () = {
    const fn travels<T: Send>() {}
    travels::<super::Part>();
    travels::<SendTask>();
    travels::<SendTaskReply>();
    travels::<SendReply>();
};
