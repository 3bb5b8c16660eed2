//! The connections of a relayed client whose reads may go to this node's replica: its own, the link
//! to the primary, and a local link to the Redis server.

use std::sync::atomic::Ordering;

use driver::conn::Keyed;
use driver::{ConnKey, Driver, Event, Owner};
use replication::{ShardReplica, millis};
use shards::replica_map::Acknowledge;
use shards::room::STEP_BYTES;
use shards::time::Nanos;

use super::memory::has_room_to_split;
use super::pipe::Pipe;
use super::read_splitter::{ReadSplitter, SplitOutput, discard_front};
use super::{ClientKind, Relay, State, open_local_link};
use crate::shard::Context;

/// Size of a client's buffered replies above which the primary takes over its reads. The link to the
/// primary can be paused, so that its output limits apply.
const MAX_BUFFERED_BYTES: usize = 4 << 20;
/// How long a replica can lack an acknowledged write with `acknowledge: primary`, with a margin.
const MAX_REPLICA_LAG: Nanos = millis(1_000);
/// How long a client's reads go to the primary after the replica has failed to serve one.
const RETRY_DELAY: Nanos = millis(1_000);
/// Interval of the blank lines that keep the primary's `timeout` from closing a client which only
/// reads on the replica.
const KEEP_ALIVE_INTERVAL: Nanos = millis(500);

/// Whether a client may have `bytes` of buffered replies, and still read on the replica.
fn may_buffer(bytes: usize) -> bool {
    bytes <= MAX_BUFFERED_BYTES && has_room_to_split(bytes)
}

/// A relayed client whose requests are parsed, because it has sent READONLY or still may.
pub(super) struct SplitClient {
    key: ConnKey,
    primary: ConnKey,
    replica: Option<ConnKey>,
    splitter: ReadSplitter,
    /// The time from which the replica may be used again.
    retry_at: Nanos,
    /// The time from which a lagging replica, too, has the client's own writes.
    writes_replicated_at: Nanos,
    next_keep_alive: Nanos,
    is_paused: bool,
}

impl Keyed for SplitClient {
    fn key(&self) -> ConnKey {
        self.key
    }
}

impl SplitClient {
    pub(super) fn new(key: ConnKey, primary: ConnKey) -> Box<Self> {
        Box::new(Self {
            key,
            primary,
            replica: None,
            splitter: ReadSplitter::default(),
            retry_at: Nanos(0),
            writes_replicated_at: Nanos(0),
            next_keep_alive: Nanos(0),
            is_paused: false,
        })
    }

    /// Whether `replica` is in sync, and has all writes of this client.
    fn may_read_from(&self, replica: &ShardReplica, now: Nanos) -> bool {
        let is_current = replica.upstream.acknowledge == Acknowledge::Replicas;
        replica.gate.is_in_sync.load(Ordering::Acquire)
            && (is_current || now >= self.writes_replicated_at)
    }
}

impl Relay {
    /// Passes an event of the connection `from` to its split client, if it has one. Returns whether
    /// the event was consumed.
    pub(super) fn split_event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        from: ConnKey,
        event: &Event,
    ) -> bool {
        let other =
            self.pipe(from).filter(|_| !matches!(event, Event::Sent(..))).map(|it| it.other);
        let Some(mut client) = other.and_then(|other| {
            self.split_clients.take(from).or_else(|| self.split_clients.take(other))
        }) else {
            return false;
        };
        let (is_replica, mut out) =
            (client.replica == Some(from), std::mem::take(&mut self.split_output));
        let bytes = match event {
            Event::Received(_, buffer) => Some(cx.driver.bytes(*buffer)),
            _ => None,
        };
        let is_consumed = is_replica || from == client.key && bytes.is_some();
        let mut is_closed = false;
        match bytes {
            Some(bytes) if from == client.key => client.splitter.receive_requests(bytes),
            Some(bytes) if !is_replica => {
                if client.splitter.awaits_write() {
                    client.writes_replicated_at = cx.now.mono.after(MAX_REPLICA_LAG);
                }
                client.splitter.observe_primary(bytes);
            }
            Some(bytes) if client.splitter.receive_from_replica(bytes, &mut out).is_ok() => {}
            _ if is_replica => self.abandon_replica(cx, &mut client),
            _ => is_closed = true,
        }
        if is_consumed {
            self.advance_split(cx, &mut client, &mut out);
        }
        self.split_output = out;
        if is_closed || client.splitter.has_ended() {
            self.end_split(cx, &mut client);
        } else {
            if client.splitter.is_readonly() {
                cx.request_replica_reads();
            }
            self.split_clients.put(client);
        }
        is_consumed
    }

    /// Passes on the requests and replies of a split client.
    fn advance_split<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut SplitClient,
        out: &mut SplitOutput,
    ) {
        self.queue(client.key, &out.client);
        let unsent = self.pipe(client.key).map_or(0, |pipe| pipe.unsent());
        if client.splitter.partial_reply_bytes().is_some_and(|it| !may_buffer(unsent + it)) {
            self.abandon_replica(cx, client);
        }
        let may_use_replica = cx.now.mono >= client.retry_at
            && may_buffer(unsent)
            && cx.shard.replica.as_deref().is_some_and(|it| client.may_read_from(it, cx.now.mono));
        client.splitter.advance(may_use_replica, out);
        if !out.replica.is_empty() {
            client.replica = client.replica.or_else(|| self.open_replica_link(cx, client.key));
            if let Some(link) = client.replica {
                self.queue(link, &out.replica);
                if cx.now.mono >= client.next_keep_alive {
                    client.next_keep_alive = cx.now.mono.after(KEEP_ALIVE_INTERVAL);
                    out.primary.extend_from_slice(b"\r\n");
                }
            } else {
                self.abandon_replica(cx, client);
                client.splitter.advance(false, out);
            }
        }
        self.queue(client.primary, &out.primary);
        for buffer in [&mut out.client, &mut out.primary, &mut out.replica] {
            discard_front(buffer, buffer.len());
        }
        self.limit_requests(cx, client, client.splitter.is_full());
    }

    /// Pauses a split client while its splitter `is_full`, or its link to the primary is.
    fn limit_requests<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut SplitClient,
        is_full: bool,
    ) {
        let is_link_full = self.pipe(client.primary).is_some_and(|it| it.limit_input(cx.driver));
        let was_paused = std::mem::replace(&mut client.is_paused, is_full);
        if is_full {
            // Even if it was paused: a send to the primary may have resumed the client.
            cx.driver.pause(client.key);
        } else if was_paused && !is_link_full {
            cx.driver.resume(client.key);
        }
    }

    fn open_replica_link<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: ConnKey,
    ) -> Option<ConnKey> {
        // The replies in a socket pair count as the node's memory.
        if !has_room_to_split(STEP_BYTES) {
            return None;
        }

        let (link, server_end) = open_local_link(cx, Owner::Relay, ClientKind::Redis)?;
        self.add(link, State::Piping(Pipe::to(client)), false, None);
        self.local_ends.push(server_end);
        Some(link)
    }

    fn abandon_replica<D: Driver>(&mut self, cx: &mut Context<'_, D>, client: &mut SplitClient) {
        self.close_replica_link(cx, client);
        client.splitter.abandon_replica();
        client.retry_at = cx.now.mono.after(RETRY_DELAY);
    }

    pub(super) fn close_replica_link<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut SplitClient,
    ) {
        if let Some(link) = client.replica.take().and_then(|link| self.conns.take(link)) {
            cx.driver.close(link.key);
        }
    }

    /// Gives the primary a client's pending requests. The client must have been taken out of
    /// `split_clients`, so that its further bytes are passed on unparsed.
    pub(super) fn end_split<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut SplitClient,
    ) {
        self.close_replica_link(cx, client);
        self.queue(client.primary, client.splitter.finish());
        self.limit_requests(cx, client, false);

        if let Some(pipe) = self.pipe(client.key) {
            pipe.is_subscriber = client.splitter.is_subscriber();
        }
    }
}
