//! The protocols of a shard's Redis clients, and the dispatch of events and messages to them.
//!
//! A new one needs a field here, a variant of [`Owner`], [`Service`] and [`Message`], and an arm in
//! each `match`. Their work may be paused at any command. The proxies are behind [`ShardHost`].

#![forbid(unsafe_code)]

use std::io;
use std::sync::Arc;

use driver::peer::IncomingLink;
use driver::telemetry::Stages;
use driver::{Driver, Event, RecvBuffer, Socket, Wait};
use driver::{Listener, Owner, Service};
use replication::SlotPlan;
use shards::command::NodeInfo;
use shards::ids::{ClientId, ShardId, SlotId};
use shards::multi_shard::SendReply;
use shards::quota;
use shards::reply_queue::EncodedReply;
use shards::settings::Settings;
use shards::time::{Nanos, Now};
use store::{Blob, BlobSource, ExportId};

use super::host::{DecidedThrottle, Handover, ShardHost};
use super::links::Parcel;
use super::message::{AcceptedConn, CommandBatch, ReplyEnd, ReplyTo};
use super::{CacheHandle, Context, DrainScope, Outstanding, RemoteReply};
use crate::publish::Publisher;
use crate::relay::{self, Relay};
use crate::resp_proxy::{FilterClient, RespProxy};
use crate::resp_server::{self, RespServer};

/// Estimated time of an event without commands, such as a completed send whose buffer is freed.
const EVENT_NS: u64 = 400;
/// Estimated time of an event of the relay or the Redis proxy.
const FORWARDING_NS: u64 = 1_000;
/// Maximum number of commands from other shards that a shard accepts per event loop iteration:
/// about a millisecond of work. On a node with many shards, more can be pending.
const REMOTE_COMMANDS_PER_TURN: u64 = 4_096;

/// A message between shards, other than a forwarded command.
#[derive(Debug)]
pub enum Message {
    /// An accepted Redis connection that the receiving shard is to serve.
    Connection(AcceptedConn),
    /// A reply that was not ready when its command batch returned to the sender.
    DeferredReply(ReplyTo, SendReply),
    /// The sending shard has finished reading a large value that it had borrowed, so the owner may
    /// release it.
    ReleaseBlob(ExportId),
    /// A message between the Redis servers of two shards.
    Resp(resp_server::Message),
}

impl Message {
    /// Whether the message is from one Redis server to another.
    pub(super) fn is_for_redis(&self) -> bool {
        matches!(self, Self::Resp(_) | Self::DeferredReply(..))
    }

    /// Whether the message is a step of a group of one-step operations.
    pub(super) fn is_for_group(&self) -> bool {
        matches!(self, Self::Resp(resp_server::Message::Group(_)))
    }
}

/// Setup that the cache passes to all protocols.
pub(super) struct SharedSetup<'a> {
    pub(super) handle: &'a CacheHandle,
    /// The handles of all shards of the node, indexed by shard ID.
    pub(super) node: &'a [Arc<CacheHandle>],
    /// The ID of this shard, in a node with several.
    pub(super) shard: Option<ShardId>,
    pub(super) settings: Publisher<Settings>,
    pub(super) node_info: NodeInfo,
    /// Allocates large values for the shard's store.
    pub(super) blobs: BlobSource,
    /// The node's file descriptor budget for connections of all protocols.
    pub(super) descriptors: u64,
    pub(super) seed: u64,
}

/// The protocols of one shard's Redis clients.
pub(super) struct Protocols {
    resp: RespServer,
    /// The relay that forwards Redis clients to the primary node. It is created once a Redis client
    /// cannot be served by this node, or arrives through another node.
    relay: Option<Box<Relay>>,
    /// The Redis proxy (`--resp-proxy`) for clients without Redis Cluster support. It is created
    /// when its first client connects, and also on the first shard of a sharded cache.
    resp_proxy: Option<Box<RespProxy>>,
    /// The Redis client of the HTTP proxy's Lua filters.
    pub(super) filter_client: Box<FilterClient>,
    /// When the shard last executed or forwarded a cache command.
    pub(super) last_command: Nanos,
}

impl Protocols {
    /// Creates all protocols, without connections.
    pub(super) fn new(shared: SharedSetup<'_>, now: Now) -> Self {
        let resp = resp_server::Setup {
            node_info: shared.node_info,
            settings: shared.settings,
            stats: shared.handle.loop_stats.clone(),
            clock: shared.handle.clock.clone(),
            new_addresses: shared.node[0].new_addresses.clone(),
            blobs: shared.blobs,
            shards: shared.node.iter().map(|shard| shard.shard_stats.clone()).collect(),
            shard: shared.shard,
            descriptors: shared.descriptors,
            seed: shared.seed,
        };
        Self {
            resp: RespServer::new(resp, now),
            relay: None,
            resp_proxy: None,
            filter_client: Box::new(FilterClient::new()),
            last_command: Nanos(0),
        }
    }

    /// Applies new settings, before the next command runs.
    pub(super) fn follow_settings<D: Driver>(&mut self, cx: &Context<'_, D>) {
        self.resp.start_client_budget(cx);
    }

    /// Dispatches an event to the connection's protocol. The most common kinds skip the general
    /// dispatch, and the call of the destructor if they own nothing.
    #[inline(always)]
    pub(super) fn event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        event: Event,
    ) -> io::Result<()> {
        let is_for_server =
            |conn| cx.departures.is_empty() && cx.registry.owner(conn) == Some(Owner::Resp);

        match event {
            Event::Received(conn, buffer) if is_for_server(conn) => {
                const { assert!(!std::mem::needs_drop::<RecvBuffer>()) };
                std::mem::forget(event);
                return self.resp.received(cx, conn, buffer);
            }
            Event::Sent(conn, payload) if is_for_server(conn) => {
                self.resp.send_completed(cx, conn, payload);
                quota::spend(EVENT_NS);
            }
            Event::Woken => std::mem::forget(event),
            event => return self.dispatch(cx, event),
        }
        Ok(())
    }

    #[inline(never)]
    fn dispatch<D: Driver>(&mut self, cx: &mut Context<'_, D>, event: Event) -> io::Result<()> {
        quota::spend(EVENT_NS);
        if cx.departures.concern(&event) {
            cx.continue_departure(event);
            return Ok(());
        }
        let Some(conn) = event.conn() else { return Ok(()) };

        match cx.registry.owner(conn) {
            Some(Owner::Resp) => self.resp.event(cx, event),
            Some(Owner::Relay) => {
                quota::spend(FORWARDING_NS);
                self.last_command = cx.now.mono;
                if let Some(client) = self.relay(cx.now).event(cx, conn, event) {
                    self.resp.adopt_relayed(cx, client);
                }
                Ok(())
            }
            Some(Owner::RespProxy) if self.filter_client.owns(conn) => {
                self.filter_client.event(cx, conn, event);
                Ok(())
            }
            Some(Owner::RespProxy) => {
                quota::spend(FORWARDING_NS);
                self.last_command = cx.now.mono;
                self.resp_proxy(cx.now).event(cx, conn, event);
                Ok(())
            }
            Some(Owner::Drain) => {
                cx.draining_socket_event(conn, &event);
                Ok(())
            }
            Some(Owner::Http | Owner::Tcp) | None => Ok(()),
        }
    }

    /// Admits a new client and assigns its ID, or rejects it. Runs on the accepting shard, which
    /// may not be the serving one.
    pub(super) fn admit<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        listener: Listener,
        socket: Socket,
        draining: bool,
    ) -> Option<(Socket, ClientId)> {
        self.resp.admit_client(cx, socket, listener, draining)
    }

    /// Rejects a new client for which the node lacks a descriptor.
    #[cold]
    pub(super) fn refuse<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        listener: Listener,
        socket: Socket,
    ) {
        cx.loop_stats().accepted_connections.add(1);
        self.resp.refuse_client(socket, listener);
    }

    /// Passes an admitted client to its protocol on this shard.
    pub(super) fn adopt<D: Driver>(&mut self, cx: &mut Context<'_, D>, conn: AcceptedConn) {
        let service = conn.listener.service;
        let is_proxied = service == Service::RespProxy;

        if !is_proxied && cx.serves_clients(service == Service::Direct) {
            self.resp.open(cx, conn);
        } else if !resp_server::admits_forwarded_client(cx) {
            self.resp.refuse_admitted(cx, conn);
        } else if is_proxied {
            self.resp_proxy(cx.now).adopt(cx, conn);
        } else {
            self.relay(cx.now).adopt(cx, conn);
        }
    }

    /// Passes a connection from another node to its protocol. Closes it if its kind or version is
    /// unsupported.
    pub(super) fn incoming_link<D: Driver>(&mut self, cx: &mut Context<'_, D>, link: IncomingLink) {
        match link.preface {
            relay::PREFACE
            | relay::MEMCACHED_PREFACE
            | relay::DEFINITIONS_PREFACE
            | relay::FILTERS_PREFACE => self.relay(cx.now).accept(cx, link),
            preface => tracing::debug!(?preface, "closed a data link of an unknown kind"),
        }
    }

    /// Notifies the protocols that the cluster's members may have changed.
    pub(super) fn members_changed<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.resp.close_dead_relays(cx);
    }

    fn relay(&mut self, now: Now) -> &mut Relay {
        self.relay.get_or_insert_with(|| Box::new(Relay::new(now)))
    }

    fn resp_proxy(&mut self, now: Now) -> &mut RespProxy {
        self.resp_proxy.get_or_insert_with(|| Box::new(RespProxy::new(now)))
    }

    /// Reports the clients that lack a reply. Call this just before [`Self::reroute`] closes them.
    pub(super) fn report_unanswered<D: Driver>(&self, cx: &Context<'_, D>) {
        self.resp.report_unanswered(cx);
    }

    /// Handles a change of the node that serves Redis clients. Closes this node's own clients unless
    /// `keeps_clients` is set. If the change `is_planned`, the former primary has drained its clients.
    pub(super) fn reroute<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        keeps_clients: bool,
        is_planned: bool,
    ) {
        if !keeps_clients {
            self.resp.close_all(cx);
        }
        self.relay(cx.now).reroute(cx, is_planned);
    }

    /// Notifies the Redis server that the hash slots which this shard serves, or for which it
    /// delays commands, may have changed.
    pub(super) fn routing_changed<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.resp.routing_changed(cx);
        if cx.shard.id == ShardId(0) && cx.shard.is_sharded() {
            self.resp_proxy(cx.now); // its links carry definitions to the other primaries
        }
    }

    /// Takes the next step in applying a change of the hash slots that this node serves. Returns
    /// `true` once the shard has applied it.
    pub(super) fn follow_slot_plan<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        generation: u64,
        plan: SlotPlan,
    ) -> bool {
        self.resp.follow_slot_plan(cx, generation, plan)
    }

    /// Admits this shard's parts of all entries that are in the operation log now.
    pub(super) fn catch_up<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.resp.catch_up(cx);
    }

    /// Receives batches of commands and replies from other shards, up to a limit per event loop
    /// iteration. Without the limit, senders could extend one iteration forever.
    #[inline]
    pub(super) fn receive<D: Driver>(&mut self, cx: &mut Context<'_, D>) -> io::Result<()> {
        self.resp.catch_up(cx);
        if cx.mesh.as_ref().is_some_and(|mesh| mesh.may_have_input()) {
            self.receive_parcels(cx)?;
        }
        self.resp.advance(cx);
        Ok(())
    }

    #[inline(never)]
    fn receive_parcels<D: Driver>(&mut self, cx: &mut Context<'_, D>) -> io::Result<()> {
        let (requests, mut queued) = (self.resp.requests(), 0);
        while queued + (self.resp.requests() - requests) < REMOTE_COMMANDS_PER_TURN
            && let Some((from, parcel)) = cx.mesh.as_mut().and_then(|mesh| mesh.receive())
        {
            let mut batch = match parcel {
                Parcel::Batch(batch) => batch,
                Parcel::ReturnedPart(part) => {
                    self.resp.part_returned(cx, part);
                    self.resp.flush_if_due(cx)?;
                    continue;
                }
            };

            for message in batch.messages.drain(..) {
                self.message(cx, from, message);
            }
            self.resp.flush_if_due(cx)?;
            if batch.owner == cx.shard.id {
                self.complete_batch(cx, from, batch);
            } else {
                queued += batch.headers.len() as u64;
                self.resp.queue_remote(cx, from, batch)?;
            }
        }
        Ok(())
    }

    fn message<D: Driver>(&mut self, cx: &mut Context<'_, D>, from: ShardId, message: Message) {
        let Some(mesh) = &mut cx.mesh else { return };
        match message {
            Message::Connection(conn) => self.adopt(cx, conn),
            Message::ReleaseBlob(id) => mesh.release(id),
            Message::DeferredReply(to, reply) => {
                let mut reply = mesh.unpacker().reply(reply);
                let part = EncodedReply { bytes: &mut reply.bytes, blobs: reply.blobs };
                self.resp.reply(to, RemoteReply::Late(part));
            }
            Message::Resp(message) => self.resp.message(cx, from, message),
        }
    }

    /// Delivers the replies in a command batch that another shard has executed and sent back, and
    /// recycles the batch.
    fn complete_batch<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        home: ShardId,
        mut batch: Box<CommandBatch>,
    ) {
        let Some(releases) = cx.mesh.as_ref().map(|mesh| mesh.releases()) else { return };
        let mut lent = std::mem::take(&mut batch.lent).into_iter().peekable();
        let mut start = 0;
        for (to, ReplyEnd { end, late }) in batch.reply_to.iter().zip(&batch.ends) {
            let mut blobs = Vec::new();
            while let Some((at, lent)) = lent.next_if(|(at, _)| at <= end) {
                blobs.push((at - start, Blob::imported(lent, &releases)));
            }
            let reply = if *late {
                RemoteReply::Deferred
            } else {
                RemoteReply::Ready(EncodedReply { bytes: &mut batch.replies[start..*end], blobs })
            };
            self.resp.reply(*to, reply);
            start = *end;
        }
        if let Some(mesh) = &mut cx.mesh {
            mesh.recycle(home, batch);
        }
        self.resp.batch_returned();
    }

    /// Takes over what the host has left for the Redis server and the filters' client.
    pub(super) fn take_over<D: Driver>(&mut self, cx: &mut Context<'_, D>, handover: Handover) {
        for DecidedThrottle { id, bucket, outcome } in handover.throttles {
            self.resp.throttle_decided(cx, id, &bucket, &outcome);
        }
        if handover.script_delay > Nanos(0) {
            self.filter_client.postpone(handover.script_delay);
        }
    }

    /// Does the event loop iteration's work, after all events have been delivered.
    #[inline]
    pub(super) fn work<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        host: &impl ShardHost,
    ) -> io::Result<()> {
        if self.has_only_server() { self.resp.work(cx) } else { self.work_on_all(cx, host) }
    }

    /// Whether the Redis server is the only protocol in use.
    #[inline(always)]
    fn has_only_server(&self) -> bool {
        self.relay.is_none() && self.resp_proxy.is_none() && !self.filter_client.is_active()
    }

    #[inline(never)]
    fn work_on_all<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        host: &impl ShardHost,
    ) -> io::Result<()> {
        if self.filter_client.is_active() {
            self.run_script_groups(cx, host)?;
            host.run_deferred(cx.now);
        }
        if let Some(relay) = &mut self.relay {
            while let Some(conn) = relay.next_local(cx) {
                self.resp.open(cx, conn);
            }
            relay.work(cx);
            relay.local_ends.drain(..).for_each(|link| self.resp.adopt_local_link(cx, link));
        }
        if let Some(proxy) = &mut self.resp_proxy {
            proxy.work(cx, self.resp.client_budget());
            while let Some(link) = proxy.next_local_link() {
                self.resp.adopt_local_link(cx, link);
            }
        }

        if !self.filter_client.is_active() {
            return self.resp.work(cx);
        }
        // The scripts continue in the same event loop iteration.
        if self.run_filter_commands(cx, host)? {
            host.run_http(cx.now);
        }
        Ok(())
    }

    /// Begins new requests in small groups, each of which gets the replies to its Lua filters' commands
    /// before the next one begins. This ends when replies have to wait, or when the Redis server has
    /// long work, of which each call would run another step.
    #[inline(never)]
    fn run_script_groups<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        host: &impl ShardHost,
    ) -> io::Result<()> {
        while host.begin_script_group(cx.now) && self.run_filter_commands(cx, host)? {
            host.resume_requests(cx.now);

            if self.resp.wait(cx.now) == Wait::Poll {
                break;
            }
        }
        Ok(())
    }

    /// Runs the Redis server with the commands of Lua filters. Returns whether a script can continue.
    fn run_filter_commands<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        host: &impl ShardHost,
    ) -> io::Result<bool> {
        // Scripts also call commands in the pauses of this turn.
        let is_late = cx.has_time_passed();
        if is_late {
            cx.refresh_wall_clock();
        }
        self.filter_client.send(cx, &mut self.resp)?;
        if is_late {
            self.resp.catch_up(cx);
        }

        self.resp.work(cx)?;
        self.filter_client.receive(cx, &mut self.resp);

        Ok(host.end_commands(std::iter::from_fn(|| self.filter_client.next_waiter())))
    }

    /// How long the protocols allow the shard to sleep.
    #[inline]
    pub(super) fn wait(&self, now: Now) -> Wait {
        let resp = self.resp.wait(now);
        if self.has_only_server() { resp } else { self.limit_wait(resp, now) }
    }

    /// Shortens the Redis server's wait for the other protocols.
    fn limit_wait(&self, resp: Wait, now: Now) -> Wait {
        let resp = self.relay.as_ref().map_or(resp, |relay| relay.wait(resp, now));
        let resp = self.resp_proxy.as_ref().map_or(resp, |proxy| proxy.wait(resp, now));
        match self.filter_client.is_active() {
            true if self.resp.has_socketless_events() => Wait::Poll,
            true => self.filter_client.wait(resp, now),
            false => resp,
        }
    }

    /// Ends the clients of all Redis and memcached ports after their commands in `scope`. Call this in
    /// each turn, until none is left.
    pub(super) fn drain_redis_clients<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        scope: DrainScope,
    ) {
        self.resp.drain(cx);
        self.resp.drain_all(scope);
        self.relay.iter_mut().for_each(|relay| relay.drain(cx, scope));
        self.resp_proxy.iter_mut().for_each(|proxy| proxy.drain(cx, scope));
    }

    /// Ends the clients of all Redis and memcached ports without waiting for their commands.
    pub(super) fn abort_redis_clients<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let proxied = self.resp_proxy.as_mut().map_or(0, |proxy| proxy.abort_clients(cx));
        let relayed = self.relay.as_mut().map_or(0, |relay| relay.abort_clients(cx));
        if proxied + relayed > 0 {
            tracing::warn!(
                proxied,
                relayed,
                "closed Redis clients whose last commands may have taken effect without a reply"
            );
        }

        self.report_unanswered(cx);
        self.reroute(cx, false, false);
    }

    /// Advances the shard to the current phase of the node's key rebalance, which changes the
    /// number of shards that own keys. Runs at the start of an event loop iteration.
    #[inline]
    pub(super) fn follow_rebalance<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.resp.follow_rebalance(cx);
    }

    /// Whether the shard is taking part in a key rebalance, during which its keys must not change.
    #[inline]
    pub(super) fn is_rebalancing(&self) -> bool {
        self.resp.is_rebalancing()
    }

    /// Reports this shard's progress in redistributing keys among the shards. Must be called before
    /// the messages to other shards are flushed.
    #[inline]
    pub(super) fn report_rebalance<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.resp.report_rebalance(cx);
    }

    /// The time up to which keys may expire, if it is not the current one.
    #[inline]
    pub(super) fn expiry_limit_us(&self) -> Option<u64> {
        self.resp.expiry_limit_us()
    }

    /// Requests the lock of a hash slot that a snapshot needs to read next.
    pub(super) fn wait_for_slot(&mut self, slot: SlotId) {
        self.resp.wait_for_slot(slot);
    }

    /// Returns `true` if a command holds a slot. The deferred batches of a standby are then applied
    /// once all slots are free.
    pub(super) fn wait_for_all_slots(&mut self) -> bool {
        self.resp.wait_for_all_slots()
    }

    /// Updates the gauges at the end of an event loop iteration.
    #[inline]
    pub(super) fn end_turn(&mut self, started: Nanos, ended: Nanos) {
        // The commands of Lua filters belong to proxied requests, which may be gathered.
        if self.resp.requests() > self.filter_client.take_local_commands() {
            self.last_command = started;
        }
        self.resp.end_turn(started, ended);
    }

    /// Adds the protocols' latency histograms to the merged histograms in `form`.
    pub(super) fn measure(&self, form: &mut Stages) {
        form.add(self.resp.stages());
    }

    pub(super) fn runs_script(&self) -> bool {
        self.resp.runs_script()
    }

    /// When the oldest script began that the Redis server is running.
    pub(super) fn oldest_script(&self) -> Option<Nanos> {
        self.resp.oldest_script()
    }

    /// Counts the Redis server's unfinished work.
    pub(super) fn outstanding(&self) -> Outstanding {
        self.resp.outstanding()
    }
}
