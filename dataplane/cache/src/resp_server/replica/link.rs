//! The connection over which a replica's shard forwards reads to the primary. All clients of the
//! shard share it.
//!
//! The primary treats it as a relayed client. An in-sync replica has already checked its clients'
//! ACL permissions, so the primary does not. Other replicas may have outdated ACL users, and a
//! primary of an older release does not support this exemption: in those cases the reads also need
//! the permissions of the default user.

#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use driver::{ConnKey, Driver, Event, Owner};
use replication::millis;
use shards::command::Shard;
use shards::ids::DbId;
use shards::link::MemberId;
use shards::replica_map::Epoch;
use shards::reply::{Protocol, Reply};
use shards::time::Nanos;

use super::ReplicaReads;
use super::queue::QueuedRead;
use crate::relay::primary_link::{Login, PrimaryLink, Received};
use crate::relay::send_buffer::recycle;
use crate::relay::{ClientKind, PREFACE};
use crate::resp_server::cross_shard::lock_queue::RemoteConn;
use crate::shard::Context;

const REDIAL_INTERVAL: Nanos = millis(50);
/// Timeout for a replica to open the connection over which it forwards reads to the primary.
const OPEN_TIMEOUT: Nanos = millis(2_000);
const REPLY_TIMEOUT: Nanos = millis(30_000);

/// What a replica's connection for forwarded reads was opened for: the primary's node ID, its epoch
/// (failover term), and whether this replica is in sync.
type LinkTarget = (MemberId, Epoch, bool);

fn target(shard: &Shard) -> Option<LinkTarget> {
    let replica = shard.replica.as_ref()?;
    let (primary, epoch) = replica.upstream.serving?;
    Some((primary, epoch, replica.gate.is_in_sync.load(Ordering::Acquire)))
}

/// The recipient of a reply that a replica expects from the primary.
#[derive(Clone, Copy)]
enum ReplyReceiver {
    Client(RemoteConn),
    /// The reply is to an internal request that switches the connection's database or RESP version.
    /// An error closes the connection, since later replies would be wrong.
    Link,
    Nobody,
}

/// A replica's link to the primary, over which it forwards the reads that it cannot serve.
#[derive(Default)]
pub(in crate::resp_server) struct Primary {
    pub(super) link: Option<Box<ReadLink>>,
    next_dial: Nanos,
}

impl Primary {
    #[inline]
    pub(in crate::resp_server) fn has_link(&self) -> bool {
        self.link.is_some()
    }

    /// Whether `key` is the link, rather than a client's connection.
    #[inline]
    pub(in crate::resp_server) fn is_link(&self, key: Option<ConnKey>) -> bool {
        self.link.as_ref().is_some_and(|link| Some(link.key) == key)
    }
}

pub(super) struct ReadLink {
    key: ConnKey,
    target: LinkTarget,
    /// The time by which the primary must send more data, while the connection is opening or
    /// replies are outstanding.
    deadline: Nanos,
    pipeline: PrimaryLink<ReplyReceiver>,
    /// A buffer in which to encode a command.
    command: Reply,
    db: DbId,
    protocol: Protocol,
}

impl ReadLink {
    pub(super) fn is_open(&self) -> bool {
        self.pipeline.is_ready()
    }

    /// Queues a read for the primary, in its client's database and protocol version.
    pub(super) fn relay(&mut self, client: RemoteConn, read: &QueuedRead, now: Nanos) {
        if !self.pipeline.has_pending() {
            self.deadline = now.after(REPLY_TIMEOUT);
        }
        if std::mem::replace(&mut self.db, read.db) != read.db {
            self.request(&[b"select", read.db.0.to_string().as_bytes()], ReplyReceiver::Link);
        }
        if std::mem::replace(&mut self.protocol, read.protocol) != read.protocol {
            let version = if read.protocol == Protocol::Resp3 { b"3" } else { b"2" };
            self.request(&[b"hello", version], ReplyReceiver::Link);
        }
        if let Some(transaction) = &read.transaction {
            self.request(&[b"multi"], ReplyReceiver::Nobody);
            for (_, args) in &transaction.queue {
                self.request(&args.as_args().from(0).collect::<Vec<_>>(), ReplyReceiver::Nobody);
            }
        }
        self.request(
            &read.args.as_args().from(0).collect::<Vec<_>>(),
            ReplyReceiver::Client(client),
        );
    }

    fn request(&mut self, words: &[&[u8]], receiver: ReplyReceiver) {
        self.command.array(words.len());
        words.iter().for_each(|word| self.command.bulk(word));
        self.pipeline.send(&self.command.bytes, 1, receiver);
        recycle(&mut self.command.bytes);
    }

    /// Handles bytes received from the primary, and returns the complete replies, each with its
    /// client. Returns `None` if the connection must be closed.
    fn receive(&mut self, bytes: &[u8]) -> Option<Vec<(RemoteConn, Reply)>> {
        let (mut replies, mut has_failed) = (Vec::new(), false);
        let received = self.pipeline.receive(bytes, |frame| match frame {
            Received::Reply(ReplyReceiver::Client(client), bytes) => {
                replies.push((client, Reply { bytes: bytes.to_vec(), ..Reply::default() }));
            }
            Received::Reply(ReplyReceiver::Link, [b'-', ..]) => has_failed = true,
            _ => {}
        });
        (received.is_ok() && !has_failed).then_some(replies)
    }
}

impl ReplicaReads<'_> {
    pub(super) fn dial_primary<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let is_due = self.primary.link.is_none() && cx.now.mono >= self.primary.next_dial;
        let Some(target) = target(cx.shard).filter(|_| is_due) else { return };
        self.primary.next_dial = cx.now.mono.after(REDIAL_INTERVAL);
        let Ok(key) = cx.dial_link(target.0, PREFACE, Owner::Resp) else { return };
        let mut link = ReadLink {
            key,
            target,
            deadline: cx.now.mono.after(OPEN_TIMEOUT),
            pipeline: PrimaryLink::new(Login::default(), false),
            command: Reply::default(),
            db: DbId(0),
            protocol: Protocol::Resp2,
        };
        // This login may fail, since the primary does not check the reads of an in-sync replica.
        if !cx.shard.settings.requirepass.is_empty() {
            link.request(&[b"auth", &cx.shard.settings.requirepass], ReplyReceiver::Nobody);
        }
        self.primary.link = Some(Box::new(link));
    }

    /// Closes the replica's connection for forwarded reads if the primary has changed, or if the
    /// connection has timed out.
    pub(super) fn check_primary_link<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let is_usable = |link: &ReadLink| {
            let is_idle = link.is_open() && !link.pipeline.has_pending();
            target(cx.shard) == Some(link.target) && (is_idle || cx.now.mono < link.deadline)
        };
        if !self.primary.link.as_deref().is_some_and(is_usable) {
            self.close_primary_link(cx);
        }
    }

    fn close_primary_link<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.primary.link.take().into_iter().for_each(|link| cx.driver.close(link.key));
        self.replies.cross.iter_mut().for_each(|cross| cross.reads.link_closed());
    }

    pub(super) fn flush_primary_link<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let Some(link) = &mut self.primary.link else { return };
        link.pipeline.flush(cx.driver, link.key);
    }

    /// Handles an I/O event of the connection over which this replica forwards reads to the
    /// primary.
    #[cold]
    pub(in crate::resp_server) fn primary_link_event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        event: Event,
    ) {
        let Some(link) = &mut self.primary.link else { return };
        match event {
            Event::Connected(key) if cx.authenticate_link(key).is_some() => {
                let (_, _, is_in_sync) = link.target;
                let kind = if is_in_sync { ClientKind::ReplicaReads } else { ClientKind::Redis };
                link.pipeline.connected(kind);
            }
            Event::Sent(_, payload) => link.pipeline.sent(payload),
            Event::Received(_, buffer) => {
                link.deadline = cx.now.mono.after(REPLY_TIMEOUT);
                let Some(replies) = link.receive(cx.driver.bytes(buffer)) else {
                    return self.close_primary_link(cx);
                };
                for (client, reply) in replies {
                    let read = self
                        .replies
                        .cross
                        .as_mut()
                        .and_then(|it| it.reads.pop_relayed(client, cx.now.mono));
                    if let Some(reply_to) = read {
                        self.replies.answer_blocked(cx, client, reply_to, reply);
                    }
                }
            }
            _ => return self.close_primary_link(cx),
        }
        self.flush_primary_link(cx);
    }
}
