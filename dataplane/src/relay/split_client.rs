//! The connections of a relayed client whose reads may go to this node's replica: its own, the link
//! to the primary, and a local link to the Redis server.

use shards::replication::millis;
use shards::time::Nanos;

use super::pipe::Pipe;
use super::read_splitter::{ReadSplitter, SplitOutput, discard_front};
use super::{ACCEPTED, ClientKind, Relay, State, open_local_link};
use crate::conn::Keyed;
use crate::driver::{ConnKey, Driver, Event};
use crate::shard::{Context, Owner};

/// Requests that wait for the replica's replies above which receiving pauses.
const MAX_WAITING_BYTES: usize = 32 << 20;
/// Interval of the blank lines that keep the primary's `timeout` from closing a client which only
/// reads on the replica.
const KEEP_ALIVE_INTERVAL: Nanos = millis(500);

pub(super) struct SplitClient {
    key: ConnKey,
    primary: ConnKey,
    pub(super) replica: Option<ConnKey>,
    /// Whether the local link has delivered its [`ACCEPTED`].
    is_accepted: bool,
    splitter: ReadSplitter,
    next_keep_alive: Nanos,
    /// Whether the client's input has ended.
    has_ended: bool,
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
            is_accepted: false,
            splitter: ReadSplitter::default(),
            next_keep_alive: Nanos(0),
            has_ended: false,
        })
    }

    /// Returns `false` if the client must be closed.
    fn receive(&mut self, from: ConnKey, bytes: &[u8], out: &mut SplitOutput) -> bool {
        if from == self.primary {
            self.splitter.receive_from_primary(bytes, out);
        } else if from != self.key {
            let is_first = !std::mem::replace(&mut self.is_accepted, true);
            let replies = if is_first { bytes.strip_prefix(&[ACCEPTED]) } else { Some(bytes) };
            return replies.is_some_and(|bytes| self.splitter.receive_from_replica(bytes, out));
        } else if !self.has_ended {
            self.splitter.receive_requests(bytes);
        }
        true
    }
}

impl Relay {
    /// Handles bytes or the EOF on one of the connections of the split client `key`.
    pub(super) fn split_event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        event: Event,
    ) {
        let Some(client) = self.split_clients.get(key) else { return };
        let is_alive = match event {
            Event::Received(from, buffer) => {
                client.receive(from, cx.driver.bytes(buffer), &mut self.split_output)
            }
            Event::PeerClosed(from) => {
                client.splitter.end();
                client.has_ended |= from == key;
                from == key || !client.splitter.awaits_replica()
            }
            _ => true,
        };
        let primary = client.primary;
        if !is_alive {
            self.split_output = SplitOutput::default();
            return self.close(cx, key);
        }
        self.advance_split(cx, key, event.conn().unwrap_or(key));
        if matches!(event, Event::PeerClosed(from) if from == primary) {
            self.end_input(cx, primary);
        }
    }

    /// Passes on a split client's bytes, after some have arrived on the connection `source`.
    fn advance_split<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey, source: ConnKey) {
        let Some(mut client) = self.split_clients.take(key) else { return };
        let mut out = std::mem::take(&mut self.split_output);
        if client.splitter.is_readonly() {
            cx.request_replica_reads();
        }
        let has_ended = client.splitter.advance(cx.is_in_sync_replica(), &mut out);
        if !out.replica.is_empty() {
            client.replica = client.replica.or_else(|| self.open_replica_link(cx, key));
            if cx.now.mono >= client.next_keep_alive && out.primary.is_empty() {
                client.next_keep_alive = cx.now.mono.after(KEEP_ALIVE_INTERVAL);
                out.primary.extend_from_slice(b"\r\n");
            }
        }
        let is_stuck = client.splitter.awaits_replica() && client.replica.is_none();
        for (to, from, bytes) in [
            (Some(key), source, &mut out.client),
            (Some(client.primary), key, &mut out.primary),
            (client.replica, key, &mut out.replica),
        ] {
            if let Some(to) = to.filter(|_| !bytes.is_empty()) {
                self.pipe(to).into_iter().for_each(|pipe| pipe.queue(bytes));
                self.after_queueing(cx, to, from);
            }
            discard_front(bytes, bytes.len());
        }
        self.split_output = out;
        if client.splitter.waiting_bytes() > MAX_WAITING_BYTES {
            self.pipe(key).into_iter().for_each(|pipe| pipe.pause_until_sent(cx.driver, key));
        }
        if !has_ended {
            self.split_clients.put(client);
            if is_stuck {
                self.close(cx, key);
            }
            return;
        }
        if let Some(link) = client.replica {
            self.conns.take(link);
            cx.driver.close(link);
        }
        if client.has_ended {
            self.end_input(cx, key);
        }
    }

    fn open_replica_link<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: ConnKey,
    ) -> Option<ConnKey> {
        let (link, server_end) = open_local_link(cx, Owner::Relay, ClientKind::Redis)?;
        self.add(link, State::Piping(Pipe::to(client)), false, None);
        self.local_ends.push(server_end);
        Some(link)
    }
}
