//! Routes each request on a multi-shard node: executes it locally, forwards it to the shard that
//! owns its key, starts a multi-shard operation, or queues it behind earlier requests.
//!
//! This module keeps a connection's requests in order. `shards::command::command_target` chooses
//! the shard.

#![forbid(unsafe_code)]

use std::sync::Arc;

use driver::{ConnKey, Driver};
use shards::command::{
    self, Admission, Args, CommandError, CommandSpec, CommandTarget, ConnStats, Flags, Flow, Group,
    OperationTap, OperationTimer, OwnedArgs, ReadTarget, RequestPolicy, Shard, command_target,
    dispatch, each_slot, home_of_one_key, learn_script, needs_whole_shard, script_context,
};
use shards::ids::{DbId, ShardId};
use shards::multi_shard::{Destination, MultiShardOp, OpStart, ScriptContext, Step};
use shards::reply_queue::Seq;
use shards::room::{self, Reservation};
use shards::session::{ReplyMode, Session};
use shards::time::Now;
use store::KeyHash;
use store::fault;
use store::lock_table::LockRequest;
use store::pace;

use super::in_flight::{CrossShard, StartedOperation, busy_error};
use super::lock_queue::{RemoteConn, WaitingCommand};
use super::pipelines::{Lookahead, Pipeline, look_ahead, may_join_group};
use super::queued::{QueuedRequest, free_queue_if_short};
use super::subscriptions::merge_subscriptions;
use crate::resp_server::RespServer;
use crate::resp_server::blocking::blocked_across::WaitAcross;
use crate::resp_server::client_budget::MIN_EVICTED_BYTES;
use crate::resp_server::conn::{Conn, Gate, Place, Reason};
use crate::resp_server::execute::batch::{Batch, BatchEntry, Fault};
use crate::resp_server::execute::node_view::{NodeView, traffic};
use crate::resp_server::execute::pause::waits_for_pause;
use crate::resp_server::input::backlog::lacks_room_for_held_input;
use crate::resp_server::input::copies::copy_bytes;
use crate::resp_server::migration::Migrations;
use crate::resp_server::replica::queue::QueuedRead;
use crate::shard::links::Mesh;
use crate::shard::message::{CommandInfo, ReplyTo};
use crate::shard::{CacheHandle, Context, RequestParts};

/// The outcome of routing a request.
pub(in crate::resp_server) enum Routed {
    /// The request was executed on this shard.
    Done(Flow),
    /// The request was forwarded to another shard, or queued for a lock. Later requests may
    /// proceed.
    Remote,
    /// The request started a multi-shard operation, which the connection waits for.
    Operation,
    /// The request must wait for earlier requests of its connection.
    Queued,
}

impl Routed {
    /// Whether this outcome lets the connection's next request proceed.
    #[inline]
    pub(in crate::resp_server) fn continues(&self) -> bool {
        matches!(self, Self::Remote | Self::Done(Flow::Done))
    }
}

/// A parsed request that borrows its arguments.
pub(in crate::resp_server) struct Request<'a> {
    pub(in crate::resp_server) spec: Option<&'static CommandSpec>,
    pub(in crate::resp_server) args: Args<'a>,
    /// Hash of the first key, if there is one.
    pub(in crate::resp_server) first: Option<KeyHash>,
}

impl Request<'_> {
    fn queued(&self) -> QueuedRequest {
        QueuedRequest::new(self.spec, self.args.to_owned(), self.first)
    }
}

/// The state needed to route one request. Meanwhile the connection is taken out of the shard's
/// connection table.
struct RequestContext<'a, D> {
    shard: &'a mut Shard,
    /// The channels to other shards; `None` on a single-shard node.
    mesh: Option<&'a mut Mesh>,
    cross: &'a mut CrossShard,
    migrations: &'a mut Migrations,
    handles: &'a [Arc<CacheHandle>],
    node: NodeView<'a, D>,
    conn: &'a mut Conn,
    now: Now,
    /// A non-cryptographic random number.
    random: u64,
}

impl RespServer {
    /// Routes a batched request, and queues it on the connection if it must wait. `unread` is the
    /// connection's unread input, which the request may borrow from.
    pub(in crate::resp_server) fn route<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &mut Conn,
        unread: &[u8],
        batch: &Batch,
        entry: &BatchEntry,
    ) -> Routed {
        let cx = cx.for_request();
        let source = batch.origins[entry.origin as usize].source;
        let args = batch.args(entry, batch.bytes(source, cx.driver, unread));
        let first = (entry.key != 0).then_some(entry.at);
        let request = Request { spec: entry.spec, args, first };
        if conn.is_blocked() {
            self.enqueue(conn, &request);
            return Routed::Queued;
        }
        let own = own_traffic(entry.spec, conn, cx.driver);
        let own = ConnStats { unread: unread.len(), ..own };
        let routed = self.execute_request(cx, conn, &request, own);
        if let Routed::Queued = routed {
            self.enqueue(conn, &request);
        }
        routed
    }

    #[inline]
    fn enqueue(&mut self, conn: &mut Conn, request: &Request<'_>) {
        // Other waits end so soon that few clients have a queue at once.
        let is_held =
            conn.postponed || self.budget_hold.is_active() && self.budget_hold.holds(conn);

        if is_held && lacks_room_for_held_input(conn) {
            self.enqueue_without_room(conn, request);
        } else {
            conn.queued.push_back(request.queued());
        }
    }

    /// Lets only one short request wait. A long one gets `-OOM`, and a pipeline ends its client.
    #[cold]
    fn enqueue_without_room(&mut self, conn: &mut Conn, request: &Request<'_>) {
        let is_short = copy_bytes(request.spec, &request.args) < MIN_EVICTED_BYTES;

        let entry = if conn.queued.is_empty() && is_short {
            request.queued()
        } else if conn.queued.is_empty() && !conn.session.protocol.is_memcached() {
            QueuedRequest::refused(request.spec)
        } else {
            self.overfull.push(conn.key);
            QueuedRequest::Fault(Fault::Drained(Reason::Evicted))
        };
        conn.queued.push_back(entry);
    }

    /// Executes or forwards a connection's next request. Returns `Queued` if it must wait.
    fn execute_request<D: Driver>(
        &mut self,
        cx: RequestParts<'_, D>,
        conn: &mut Conn,
        request: &Request<'_>,
        own: ConnStats,
    ) -> Routed {
        let random = self.rng.next();
        if let Some(routed) = self.rebalance.intercept(&cx, conn, request) {
            return routed;
        }
        let RequestParts { driver, shard, mesh, node: handles, now } = cx;
        let Some(cross) = &mut self.cross else { return Routed::Queued };
        conn.postponed =
            self.pause.is_some() && waits_for_pause(shard, &conn.session, request, now);
        if conn.postponed {
            return Routed::Queued;
        }
        if self.client_budget.must_read_first(conn, shard, handles) && !conn.pops.exempts(request) {
            // The next flush suspends the client, as above its output limit.
            conn.pops.waits_for_reader = true;
            conn.send.enlist(conn.key, &mut self.dirty);
            return Routed::Queued;
        }
        if self.budget_hold.is_active() && self.budget_hold.intercept(handles, conn, request) {
            return Routed::Queued;
        }

        let node = self.node.view(&self.conns, driver, own);
        let migrations = &mut self.migrations;
        RequestContext { shard, mesh, cross, migrations, handles, node, conn, now, random }
            .execute_request(request)
    }

    /// Updates whether a connection may parse further requests (its [`Gate`]) after a request was
    /// routed.
    #[inline]
    pub(in crate::resp_server) fn after_route<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &mut Conn,
        spec: Option<&'static CommandSpec>,
        routed: Routed,
    ) {
        if !routed.continues() || !conn.gate.is_open() {
            self.change_gate(cx, conn, spec, routed);
        }
    }

    fn change_gate<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &mut Conn,
        spec: Option<&'static CommandSpec>,
        routed: Routed,
    ) {
        match routed {
            Routed::Done(flow) => self.apply_flow(cx, conn, spec, flow),
            Routed::Remote => self.apply_flow(cx, conn, spec, Flow::Done),
            Routed::Operation => {
                conn.gate = Gate::MultiShard;
                if spec.is_some_and(|spec| spec.flags.has(Flags::BLOCKING)) {
                    self.blocking().join_wait_queues(cx, conn);
                }
            }
            Routed::Queued => {
                if matches!(conn.gate, Gate::Open | Gate::Barrier) {
                    conn.gate = Gate::AfterRemote;
                }
            }
        }
    }

    /// Executes a connection's queued requests until one must wait.
    #[inline(never)]
    pub(in crate::resp_server) fn run_queued<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
    ) {
        let turn_time = cx.now.mono;
        self.catch_up(cx);
        self.follow_clock(cx);

        self.execute_queued(cx, key);
        cx.now.mono = turn_time;
    }

    fn execute_queued<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        self.charge_long_replies(cx, key); // other shards may just have replied
        let alive = |conn: &Conn| conn.closing.is_none();
        let Some(mut conn) = self.conns.take_if(key, alive) else { return };
        conn.runnable = false;
        let charge_at = self.client_budget.next_charge(&conn);
        let mut looked_at = 0;
        while !conn.gate.is_busy() && conn.can_continue() {
            if cx.shard.replica.is_some() && self.group_queued_reads(cx, &mut conn) {
                break;
            }
            if looked_at == 0 {
                match look_ahead(cx.shard, cx.node, &conn, self.may_hold(cx.shard, &conn)) {
                    Lookahead::Pipeline(wanted) => {
                        let count = conn.admit_to_group(wanted, self.client_budget.limit());
                        let Some(cross) = &mut self.cross else { break };
                        let (shard, stats) = (&mut *cx.shard, &*self.stats);
                        let pipeline = Pipeline { cross, shard, node: cx.node, stats, now: cx.now };
                        if pipeline.take_queued(&mut conn, count) {
                            break;
                        }
                        looked_at = 1;
                    }
                    Lookahead::Single(count) => looked_at = count.max(1),
                }
            }
            looked_at -= 1;
            let is_merged =
                !self.may_hold(cx.shard, &conn) && merge_subscriptions(cx.shard, &mut conn);
            let Some(next) = conn.queued.pop_front() else {
                if matches!(conn.gate, Gate::AfterRemote) {
                    conn.gate = Gate::Open;
                    conn.parse_later(&mut self.waiting);
                }
                if cx.shard.memory_ceiling > 0 {
                    free_queue_if_short(&mut conn.queued);
                }
                break;
            };
            if conn.reply.bytes.capacity() == 0 {
                conn.reply.bytes = self.pool.take();
            }
            match next {
                QueuedRequest::Fault(fault) if conn.in_flight.is_empty() => conn.fail(&fault),
                QueuedRequest::Fault(fault) => {
                    conn.queued.push_front(QueuedRequest::Fault(fault));
                    break;
                }
                QueuedRequest::Long(request) => {
                    conn.queued.push_front(request.admit(conn.session.protocol));
                    continue;
                }
                QueuedRequest::Request { spec, args, first } => {
                    let request = Request { spec, args: args.as_args(), first };
                    let own = own_traffic(spec, &conn, cx.driver);
                    let mut execute =
                        || self.execute_request(cx.for_request(), &mut conn, &request, own);

                    // A merged request has asked for room, since one error could not answer all its parts.
                    let routed = if is_merged { room::unlimited(execute) } else { execute() };
                    if let Routed::Queued = routed {
                        conn.queued.push_front(QueuedRequest::new(spec, args, first));
                        break;
                    }
                    let before = std::mem::replace(&mut conn.gate, Gate::Open);
                    self.after_route(cx, &mut conn, spec, routed);
                    if conn.gate.is_open() {
                        conn.gate = before;
                    }
                }
            }

            // A blocked client is served before the next request, which could take its element.
            if (cx.shard.collect_effects()
                || conn.reply.bytes.len() >= charge_at && conn.has_long_replies()
                || cx.is_clock_stale())
                && let Some(cross) = &mut self.cross
            {
                conn.make_runnable(&mut cross.runnable);
                break;
            }
        }
        conn.send.enlist(key, &mut self.dirty);
        self.put_back(cx, conn);
        self.apply_effects(cx);
        self.charge_long_replies(cx, key);
    }
}

fn uses_keys(spec: &CommandSpec) -> bool {
    spec.flags.has(Flags::READONLY)
        || spec.flags.has(Flags::WRITE)
        || spec.request_policy == RequestPolicy::Script
}

fn own_traffic<D: Driver>(
    spec: Option<&'static CommandSpec>,
    conn: &Conn,
    driver: &D,
) -> ConnStats {
    // Only these commands read the connection's statistics.
    let checks = spec.is_some_and(|spec| matches!(spec.group, Group::Server | Group::Connection));
    if checks { traffic(conn, driver) } else { ConnStats::default() }
}

impl<D: Driver> RequestContext<'_, D> {
    fn execute_request(&mut self, request: &Request<'_>) -> Routed {
        let Some(spec) = request.spec else { return self.here(request) };
        if self.shard.replica.is_some()
            && let Some(to) =
                command::read_target(self.shard, &self.conn.session, spec, &request.args)
        {
            return self.read_on_replica(to, spec, request);
        }
        if self.shard.routing.is_some() || self.shard.replica.is_some() {
            if self.shard.routing.as_ref().is_some_and(|routing| !routing.held.is_empty()) {
                learn_script(self.shard, spec, &request.args); // its text says which keys it may use
            }
            match command::admission(self.shard, &self.conn.session, spec, &request.args) {
                Admission::Serve => {}
                Admission::Redirect if self.conn.in_flight.is_empty() => return self.here(request),
                Admission::Redirect => return Routed::Queued,
                Admission::Hold => {
                    self.conn.postponed = true;
                    return Routed::Queued;
                }
            }
        }
        let me = self.shard.id;
        let first = request.first.map(|at| at.slot);
        let session = &self.conn.session;
        let target = match home_of_one_key(self.shard, session, spec, request.args.len(), first) {
            Some(home) => CommandTarget::Shard(home),
            None => {
                learn_script(self.shard, spec, &request.args);
                if spec.request_policy == RequestPolicy::Exec {
                    // A queued script may have left the cache, and its text decides the locks.
                    for (spec, args) in session.transaction.iter().flat_map(|it| &it.queue) {
                        pace::item();
                        learn_script(self.shard, spec, &args.as_args());
                    }
                }
                command_target(self.shard, &self.conn.session, spec, &request.args, first)
            }
        };
        if target == CommandTarget::Shard(me)
            && self.runs_long_script(spec, &request.args)
            && !self.announce_script()
        {
            self.conn.make_runnable(&mut self.cross.runnable);
            return Routed::Queued;
        }
        match target {
            // A keyless command runs after all earlier requests have completed.
            CommandTarget::Local if !self.conn.in_flight.is_empty() => Routed::Queued,
            CommandTarget::Local if self.is_behind_busy_function() && spec.name == "ping" => {
                self.refuse_busy(spec, &request.args)
            }
            CommandTarget::Local => self.here(request),
            CommandTarget::Shard(home) if !self.conn.in_flight.may_send(home) => Routed::Queued,
            CommandTarget::Shard(home) if home != me => self.send(home, spec, request),
            CommandTarget::Shard(_) if self.cross.home.is_idle() => self.here(request),
            CommandTarget::Shard(_) => self.here_unless_locked(spec, request),
            CommandTarget::MultiShard if !self.conn.in_flight.is_empty() => Routed::Queued,
            CommandTarget::MultiShard if self.is_behind_busy_function() && uses_keys(spec) => {
                self.refuse_busy(spec, &request.args)
            }
            CommandTarget::MultiShard => self.begin(spec, &request.args),
        }
    }

    /// Whether a request is a script that is not brief, or the EXEC of a transaction with one.
    #[inline]
    fn runs_long_script(&self, spec: &'static CommandSpec, args: &Args<'_>) -> bool {
        let is_long = |spec: &'static CommandSpec, args: &Args<'_>| {
            spec.request_policy == RequestPolicy::Script
                && !command::is_one_step_script(self.shard, spec, args)
        };
        let mut queue = self.conn.session.transaction.iter().flat_map(|it| &it.queue);
        match spec.request_policy {
            RequestPolicy::Exec => queue.any(|(spec, args)| is_long(spec, &args.as_args())),
            _ => is_long(spec, args),
        }
    }

    /// Announces a script in the log. Returns `false` if the shard must catch up before it starts.
    fn announce_script(&mut self) -> bool {
        self.shard.partition.key_shards() == 1
            || self.mesh.as_mut().is_none_or(|mesh| mesh.log.claim_for_script(self.now.mono))
    }

    /// Executes, forwards or queues a read on a replica that has joined no group. It waits for the
    /// client's reads at other shards, which could otherwise see a later write.
    fn read_on_replica(
        &mut self,
        target: ReadTarget,
        spec: &'static CommandSpec,
        request: &Request<'_>,
    ) -> Routed {
        let me = self.shard.id;
        let is_relayed = target == ReadTarget::Primary;
        let home = if let ReadTarget::Shard(home) = target { home } else { me };
        if !self.conn.in_flight.may_send(home) {
            return Routed::Queued;
        } else if home != me {
            return self.send(home, spec, request);
        }
        let silent = self.takes_no_reply(spec, &request.args);
        let Self { shard, node, conn, cross, now, .. } = self;
        let (spec, args) = (command::resolve(spec, &request.args), &request.args);
        let client = RemoteConn { shard: me, conn: conn.key };
        let may_run = !is_relayed && !silent && !cross.reads.has(client);
        if may_run && shard.can_read_now(conn.session.db, spec, args, *now) {
            let out = conn.order.buffer(&mut conn.reply);
            command::execute_read(shard, &mut conn.session, node, (spec, args), *now, out);
            return Routed::Done(Flow::Done);
        }
        let reply_to = ReplyTo { conn: conn.key, seq: conn.order.reserve(), silent };
        conn.in_flight.sent(me);
        conn.in_flight.deferred();
        let mut read = QueuedRead::new(shard, &conn.session, (spec, args), reply_to, *now);
        read.transaction = conn.session.transaction.take();
        cross.reads.push(client, read);
        Routed::Remote
    }

    /// Whether a Redis function (FCALL) that has exceeded `busy-reply-threshold` holds all keys, so
    /// that the request can get a BUSY error immediately.
    fn is_behind_busy_function(&self) -> bool {
        let session = &self.conn.session;
        self.cross.busy.iter().any(|script| script.is_function && script.slots == LockRequest::All)
            && session.authenticated
            && session.transaction.is_none()
            && session.replies == ReplyMode::On
    }

    fn here(&mut self, request: &Request<'_>) -> Routed {
        let Self { shard, node, conn, now, .. } = self;
        let out = conn.order.buffer(&mut conn.reply);
        let (session, spec) = (&mut conn.session, request.spec);
        Routed::Done(dispatch(shard, session, node, spec, &request.args, *now, out))
    }

    /// Executes a command on this shard while some hash slots are locked, or queues it if it needs
    /// one of them.
    fn here_unless_locked(&mut self, spec: &'static CommandSpec, request: &Request<'_>) -> Routed {
        let whole = needs_whole_shard(self.shard, &self.conn.session, spec, &request.args);
        let client = RemoteConn { shard: self.shard.id, conn: self.conn.key };
        let overtakes = self.conn.in_flight.has_deferred() && self.cross.lock_queue.has(client);
        let (mut held, home) = (false, &self.cross.home);
        each_slot(&self.conn.session, spec, &request.args, &mut |slot| {
            held |= home.must_wait(spec, slot)
        });
        if !whole && !overtakes && !held {
            return self.here(request);
        }
        // Whole-shard commands, and those that need the session, run as operations.
        if whole && !self.cross.busy.is_empty() {
            return self.refuse_busy(spec, &request.args);
        }
        let has_caller = spec.request_policy == RequestPolicy::Script
            && command::caller_of(self.shard, &self.conn.session).is_some();
        if whole || has_caller || matches!(spec.name, "exec" | "watch") {
            // An operation's reply is appended directly, so all earlier requests must be complete.
            let first = !overtakes && self.conn.in_flight.is_empty();
            return if first { self.begin(spec, &request.args) } else { Routed::Queued };
        }
        let mut busy = false;
        each_slot(&self.conn.session, spec, &request.args, &mut |slot| {
            busy |= self.cross.is_busy_with(slot)
        });
        if busy {
            return self.refuse_busy(spec, &request.args);
        }
        let silent = self.takes_no_reply(spec, &request.args);
        let reply_to = ReplyTo { conn: self.conn.key, seq: self.conn.order.reserve(), silent };
        self.gate_if_blocking(self.shard.id, spec, request.args, reply_to.seq);
        self.conn.in_flight.sent(self.shard.id);
        self.conn.in_flight.deferred();
        let waiting = WaitingCommand::new(reply_to, &self.conn.session, spec, &request.args);
        self.cross.wait(client, waiting, self.now);
        Routed::Remote
    }

    /// Replies BUSY, because a script has held the needed slots for too long.
    fn refuse_busy(&mut self, spec: &'static CommandSpec, args: &Args<'_>) -> Routed {
        if spec.request_policy == RequestPolicy::Exec {
            command::discard_transaction(self.shard, &mut self.conn.session);
        }
        let error = busy_error(&self.cross.busy);
        self.conn.order.buffer(&mut self.conn.reply).error(error.as_bytes());
        self.shard.stats.count_error(error);
        self.shard.stats.refused_busy.add(1);
        self.shard.tap_rejected((spec, args), self.conn.session.peer, error.as_bytes(), self.now);
        Routed::Done(Flow::Done)
    }

    /// Forwards a request to the shard that owns its key.
    fn send(&mut self, home: ShardId, spec: &'static CommandSpec, request: &Request<'_>) -> Routed {
        if self.conn.is_consumer() && !self.fits_pipeline_window() {
            return Routed::Queued;
        }

        let is_replica_read = self.shard.replica.is_some()
            && command::home_of_read(
                self.shard,
                command::resolve(spec, &request.args),
                &request.args,
            )
            .is_some();
        let Some(open) = self.mesh.as_mut().and_then(|mesh| mesh.open(home)) else {
            if fault::is_active("drops_when_full") {
                return Routed::Done(Flow::Done);
            }
            if !std::mem::replace(&mut self.conn.needs_credit, true) {
                self.cross.needs_credit.push(self.conn.key);
            }
            return Routed::Queued;
        };
        let session = &mut self.conn.session;
        let silent = takes_no_reply(session);
        note_command(self.shard, session, spec, &request.args, self.now);
        let head = CommandInfo {
            spec,
            at: request.first,
            db: session.db,
            protocol: session.protocol,
            no_touch: session.no_touch,
            no_evict: session.no_evict,
            is_replica_read,
        };
        let reply_to = ReplyTo { conn: self.conn.key, seq: self.conn.order.reserve(), silent };
        self.conn.in_flight.sent(home);
        open.push(head, &request.args, reply_to);
        self.cross.forwarded += 1;

        if spec.flags.has(Flags::BLOCKING) {
            open.guard_last(self.conn.begin_remote_wait(self.node.driver, self.now.mono));
            self.gate_if_blocking(home, spec, request.args, reply_to.seq);
        }
        Routed::Remote
    }

    #[inline(never)]
    fn fits_pipeline_window(&mut self) -> bool {
        let configured = self.shard.settings.client_memory_limit();
        let limit = self.handles[0].memory_pressure.client_limit(configured);

        self.conn.admit_to_forward(limit as usize)
    }

    /// Suspends the connection's parsing after a blocking command, until the reply arrives.
    fn gate_if_blocking(
        &mut self,
        home: ShardId,
        spec: &'static CommandSpec,
        args: Args<'_>,
        seq: Seq,
    ) {
        if spec.flags.has(Flags::BLOCKING) && self.shard.replica.is_none() {
            self.conn.block(Place::Home(home, seq), args);
        }
    }

    fn takes_no_reply(&mut self, spec: &'static CommandSpec, args: &Args<'_>) -> bool {
        note_command(self.shard, &mut self.conn.session, spec, args, self.now);
        takes_no_reply(&mut self.conn.session) && !command::is_confirmed(spec)
    }

    /// Adds an admitted command or transaction to a group. Returns `false` if it has several steps.
    fn join_group(
        &mut self,
        spec: &'static CommandSpec,
        args: &Args<'_>,
        is_silent: bool,
        reservation: &mut Reservation,
    ) -> bool {
        let Self { shard, cross, handles, conn, now, .. } = self;
        let (shard, session) = (&**shard, &mut conn.session);
        if !may_join_group(shard, session) {
            return false;
        }
        if let Some(to) = Destination::each_key(spec, args) {
            let group = cross.begin_operation((shard, handles), session, spec.may_write(), *now);
            group.reservation.merge(std::mem::take(reservation));
            group.push((shard, session), to, (spec, args), None, is_silent);
            if spec.may_write() && handles[0].awaited_keys.matches(shard, spec, args) {
                group.seal();
            }
            return true;
        }
        let has_one_step = |(spec, args): &(&'static CommandSpec, OwnedArgs)| {
            let (args, spec) = (args.as_args(), command::resolve(spec, &args.as_args()));
            Destination::in_transaction(shard.partition, spec, &args).is_some()
        };
        let is_unwatched_exec =
            spec.request_policy == RequestPolicy::Exec && session.watched.is_empty();
        let Some(transaction) = session.transaction.take_if(|it| {
            is_unwatched_exec
                && it.denied.is_empty()
                && !it.queue.is_empty()
                && pace::each(&it.queue).all(has_one_step)
                && !shards::multi_shard::needs_shared_barrier(shard, &it.queue)
        }) else {
            return false;
        };
        let writes = transaction.queue.iter().any(|(spec, _)| !spec.flags.has(Flags::READONLY));
        let group = cross.begin_operation((shard, handles), session, writes, *now);
        group.reservation.merge(std::mem::take(reservation));
        group.push_transaction((shard, session), spec, &transaction, is_silent);

        let awaited = &handles[0].awaited_keys;
        let is_awaited = |(spec, args): &(&'static CommandSpec, OwnedArgs)| {
            awaited.matches(shard, spec, &args.as_args())
        };
        if writes && pace::each(&transaction.queue).any(is_awaited) {
            group.seal();
        }

        pace::free(transaction.queue);
        true
    }

    /// Begins an operation over several shards.
    fn begin(&mut self, spec: &'static CommandSpec, args: &Args<'_>) -> Routed {
        let caller = command::caller_of(self.shard, &self.conn.session);
        let silent = self.takes_no_reply(spec, args);
        if !self.admit_command(spec, args, silent) {
            return Routed::Done(Flow::Done);
        }

        let is_exec = spec.name == "exec";
        if is_exec && self.shard.has_hooks {
            command::recheck_transaction(self.shard, &mut self.conn.session, &self.node, self.now);
        }
        let mut refused =
            is_exec.then(|| command::refuse_exec(self.shard, &self.conn.session, self.now));

        let mut reservation = Reservation::default();
        if !matches!(refused, Some(Some(_))) {
            match command::reserve_for_operation(self.shard, &self.conn.session, spec, args) {
                Ok(reserved) => reservation = reserved,
                Err(error) if is_exec => refused = Some(Some(error)),
                Err(error) => return self.refuse_operation(spec, &error, silent),
            }
        }
        if !matches!(refused, Some(Some(_)))
            && self.join_group(spec, args, silent, &mut reservation)
        {
            return Routed::Operation;
        }
        let has_long_script = is_exec && self.runs_long_script(spec, args);
        let runs_scripts = is_exec || spec.request_policy == RequestPolicy::Script;
        let tap = OperationTap::start(self.shard, &self.conn.session, (spec, args), self.now);
        let start = OpStart {
            id: self.cross.next_op(),
            partition: self.shard.partition,
            databases: command::databases(self.shard, &self.conn.session),
            random: self.random,
            port: self.shard.cluster_port(&self.conn.session),
            journaled: self.shard.store.recorder.is_some(),
            scripts: runs_scripts.then(|| ScriptContext {
                caller: caller.as_ref(),
                tapped_calls: tap.as_deref().map(OperationTap::script_calls),
                ..script_context(self.shard, self.now)
            }),
            reservation: Some(&reservation),
        };
        let number = start.id.number;
        let timer = OperationTimer::start(&self.conn.session, spec, args, self.now);
        let may_wait = spec.flags.has(Flags::BLOCKING);
        let deadline = may_wait.then(|| command::waits_until(spec, args, self.now)).flatten();
        let (operation, step, mut specs) = if let Some(refused) = refused {
            let (operation, step) = MultiShardOp::from_exec(start, &mut self.conn.session, refused);
            (operation, step, vec![spec])
        } else {
            let rewritten = deadline.and_then(|_| command::first_attempt(spec, args));
            let args = rewritten.as_ref().map_or(*args, |rewritten| rewritten.as_args());
            let (operation, step) =
                MultiShardOp::from_command(start, &mut self.conn.session, spec, &args);
            (operation, step, Vec::new())
        };
        if operation.has_script() || has_long_script {
            self.announce_script(); // its locks follow the announcement in the log
        }
        specs.extend(operation.commands());
        let watches = specs.iter().any(|spec| spec.name == "watch");
        let keys = spec.keys.positions(args.len()).take_while(|_| watches);
        let db = self.conn.session.db;
        let watch: Vec<(DbId, Box<[u8]>)> = keys.map(|n| (db, args.at(n).into())).collect();
        let client = self.conn.session.id;
        if let Some(until) = deadline {
            let mut wait = WaitAcross::new(spec, args.to_owned(), db, until, silent);
            wait.has_room = command::has_room_to_block(self.shard, args);
            self.cross.waits.insert(self.conn.key, wait);
        }
        if runs_scripts || watches {
            self.conn.mobility.bind_to_key_shard();
        }
        if runs_scripts {
            self.cross.scripts.push((number, self.now.mono));
        }
        let conn = self.conn.key;
        let started =
            StartedOperation { operation, client, conn, silent, specs, watch, timer, tap };
        self.queue_first_step(number, started, step);
        Routed::Operation
    }

    #[cold]
    fn refuse_operation(
        &mut self,
        spec: &CommandSpec,
        error: &CommandError,
        is_silent: bool,
    ) -> Routed {
        let text = error.text();

        self.conn.session.note_refusal(spec);
        self.shard.stats.count_error(&text);
        if !is_silent {
            self.conn.reply.error(text.as_bytes());
        }
        Routed::Done(Flow::Done)
    }

    /// Checks whether the shard may run a command now. If not, the client gets the error.
    fn admit_command(&mut self, spec: &'static CommandSpec, args: &Args<'_>, silent: bool) -> bool {
        let (mark, called) = (self.conn.reply.mark(), command::resolve(spec, args));
        let (session, reply) = (&mut self.conn.session, &mut self.conn.reply);
        let is_admitted =
            command::admit(self.shard, session, &self.node, (called, args), self.now, reply);
        if !is_admitted && silent {
            self.conn.reply.rewind(mark);
        }
        is_admitted
    }

    /// Registers an operation, and queues its first step unless connections have to move first.
    fn queue_first_step(&mut self, number: u64, started: StartedOperation, step: Step) {
        let step = match self.shard.moves_connections() {
            false => Some(step),
            true => self.migrations.admit_operation(
                &self.handles[0].placement,
                &started.operation,
                step,
            ),
        };
        self.cross.operations.insert(number, Box::new(started));
        self.cross.steps.extend(step.map(|step| (number, step)));
    }
}

/// Records a command for CLIENT LIST, MONITOR and client tracking when it is not executed through
/// this shard's normal command dispatch, as when it is forwarded.
pub(in crate::resp_server) fn note_command(
    shard: &mut Shard,
    session: &mut Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    now: Now,
) {
    if shard.has_hooks {
        command::observe_routed(shard, session, spec, args, now);
    }
    session.last_command = Some(command::resolve(spec, args));
    session.commands += 1;
}

/// Whether a command must be ordered like a write. PUBLISH counts, since a subscriber may read what
/// was written before it.
#[inline]
pub(in crate::resp_server) fn is_write(spec: &CommandSpec) -> bool {
    spec.may_write() || spec.flags.has(Flags::PUBSUB)
}

/// Whether CLIENT REPLY suppresses the next reply. Consumes a pending SKIP.
pub(in crate::resp_server) fn takes_no_reply(session: &mut Session) -> bool {
    match session.replies {
        ReplyMode::On => false,
        ReplyMode::Off => true,
        ReplyMode::SkipNext | ReplyMode::Skip => {
            session.replies = ReplyMode::On;
            true
        }
    }
}
