//! Clients blocked on keys, by BLPOP and similar commands.
//!
//! A blocked command waits at the shard that owns its keys (their home shard), whichever shard
//! serves its client. Only the home decides between serving it and timing it out, so no element is
//! popped for a client that has timed out. Commands whose keys have several homes are in
//! `blocked_across`. They only hold a queue position here, and are notified (an "offer") when they
//! reach the front.

#![forbid(unsafe_code)]

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};

use driver::{ConnKey, Driver};
use shards::blocking::{
    AwaitedKey, AwaitedKeys, BlockedCommand, Interest, QueuePosition, WaitQueue, awaited_arguments,
};
use shards::command::{CommandSpec, ConnStats, Flags, Group, Shard, resume_blocked};
use shards::ids::{ClientId, DbId, SlotId};
use shards::multi_shard::{Participant, ReservationId, WaitTime};
use shards::reply::{Protocol, Reply};
use shards::reply_queue::Seq;
use shards::session::Session;
use shards::slot::slot_of;
use shards::slot_routing::SLOT_HAS_NO_PRIMARY;
use shards::time::Now;
use shards::timer_wheel::TimerId;
use store::PinnedSlots;
use store::lock_table::SlotSet;
use store::types::stream::StreamId;

use super::Blocking;
use super::guard::{self, GuardObserver};
use super::reservations::Holder;
use super::shared_reply::SharedReply;
use crate::resp_server::Message;
use crate::resp_server::conn::Place;
use crate::resp_server::cross_shard::lock_queue::RemoteConn;
use crate::resp_server::output::pubsub::number_of;
use crate::resp_server::timers::Timer;
use crate::shard::Context;
use crate::shard::message::{self, ReplyTo};

/// The reason a blocked command ends without data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitEnd {
    /// The timeout has expired, or CLIENT UNBLOCK was called without ERROR.
    TimedOut,
    /// CLIENT UNBLOCK with ERROR.
    Unblocked,
    /// The client has closed its sending side. The connection closes without a reply.
    PeerEnded,
    /// The connection has been closed.
    Gone,
    /// The connection has a planned end. It closes without a reply.
    Drained,
    /// The client is a proxy port, which is to repeat the command on the next primary.
    Handover,
}

impl WaitEnd {
    /// Whether the connection closes in place of a reply.
    pub(super) fn closes_connection(self) -> bool {
        matches!(self, Self::PeerEnded | Self::Drained)
    }

    /// The reply to the blocked command. Empty if the connection is to close instead. The
    /// error of CLIENT UNBLOCK is counted for the command `spec`.
    pub(super) fn reply(
        self,
        shard: &Shard,
        spec: &'static CommandSpec,
        protocol: Protocol,
    ) -> Reply {
        const UNBLOCKED: &[u8] = b"UNBLOCKED client unblocked via CLIENT UNBLOCK";
        let mut reply = Reply::new(protocol);
        match self {
            Self::PeerEnded | Self::Drained => {}
            Self::TimedOut | Self::Gone => reply.null_array(),
            Self::Unblocked => {
                shard.stats.count_error(UNBLOCKED);
                shard.stats.failed_calls.of(spec).add(1);
                reply.error(UNBLOCKED);
            }
            Self::Handover => reply.error(SLOT_HAS_NO_PRIMARY.as_bytes()),
        }
        reply
    }
}

pub(super) enum Waiter {
    /// A command that executes on this shard.
    Command {
        reply_to: ReplyTo,
        command: Box<BlockedCommand>,
        timer: Option<TimerId>,
        /// Set if the client is on another shard.
        guard: Option<GuardObserver>,
    },
    /// A blocking command with keys on several shards, which the client's shard runs. That shard is
    /// notified when a key may have data.
    Elsewhere {
        awaited: AwaitedKeys,
        offered: bool,
        /// Whether a key has changed since the offer to an XREAD, which then needs another one.
        has_changed: bool,
        /// Whether the first attempt of the client's multi-shard blocking command has locked its
        /// keys on this shard. Until then, no hash slot is reserved for the client when data
        /// arrives, since that attempt would deadlock on its own reservation.
        has_locked: bool,
        reservation: Option<ReservationId>,
    },
}

impl Waiter {
    fn interest(&self) -> Interest {
        match self {
            Self::Command { command, .. } => {
                Interest::of(command.spec, &command.args.as_args(), false)
            }
            Self::Elsewhere { awaited, .. } => awaited.interest.clone(),
        }
    }

    fn is_group_reader(&self) -> bool {
        matches!(self, Self::Command { command, .. } if command.spec.name == "xreadgroup")
    }

    /// The awaited keys, each with the ID after which an XREAD reads it.
    fn keys(&self) -> Vec<(&[u8], StreamId)> {
        match self {
            Self::Command { command, .. } => {
                awaited_arguments(command.spec, command.args.as_args()).collect()
            }
            Self::Elsewhere { awaited, .. } => {
                awaited.keys.iter().map(|(name, after)| (&**name, *after)).collect()
            }
        }
    }

    /// Whether the slots of all the waiter's keys on this shard may be used now.
    fn may_use_slots(&self, home: &Participant, pins: &PinnedSlots, holder: Holder) -> bool {
        match self {
            Self::Command { command, .. } => {
                let args = command.args.as_args();
                let slots = || command.spec.keys.of(&args).map(|n| slot_of(args.at(n)));
                may_use(home, pins, slots, holder)
            }
            Self::Elsewhere { awaited, .. } => {
                may_use(home, pins, || awaited.names().map(slot_of), holder)
            }
        }
    }
}

/// How the search for clients to serve continues after one waiter of a key.
enum Search {
    /// The next client of the line has its turn.
    NextInLine,
    /// The key has nothing for this line now.
    SkipLine,
    /// The later multi-shard readers of a consumer group await the outcome of an offer.
    SkipGroup,
    /// All later waiters await the outcome of an offer.
    Stop,
    /// An operation has locked a slot that the waiter needs.
    Locked,
}

/// The clients that are blocked on keys of this shard.
pub(in crate::resp_server) struct BlockedClients {
    pub(super) queue: WaitQueue<(RemoteConn, Waiter)>,
    numbers: HashMap<RemoteConn, u64>,
    /// Stand-in session in which blocked commands are retried.
    pub(in crate::resp_server) session: Session,
    /// Queued requests to unblock a client. They are applied after all earlier commands have run.
    ends: Vec<(RemoteConn, Seq, WaitEnd)>,
    /// The commands of `ends` by client. No element is popped for them meanwhile.
    ending: HashMap<RemoteConn, Seq>,
    /// Local clients whose commands have just moved to their keys' new shards.
    pub(super) placed: Vec<ConnKey>,
}

impl BlockedClients {
    pub(in crate::resp_server) fn new(now: Now) -> Self {
        Self {
            queue: WaitQueue::default(),
            numbers: HashMap::new(),
            session: Session::remote(now),
            ends: Vec::new(),
            ending: HashMap::new(),
            placed: Vec::new(),
        }
    }

    pub(in crate::resp_server) fn len(&self) -> usize {
        self.queue.len() + self.ends.len()
    }

    /// Whether any request to unblock a client is still queued.
    pub(in crate::resp_server) fn has_ended(&self) -> bool {
        !self.ends.is_empty()
    }

    /// Records that a multi-shard command of `client` has its hash slot locks on this shard.
    pub(in crate::resp_server) fn note_lock(&mut self, client: RemoteConn) {
        let waiter = self.numbers.get(&client).and_then(|number| self.queue.get_mut(*number));
        if let Some((_, Waiter::Elsewhere { has_locked, .. })) = waiter {
            *has_locked = true;
        }
    }

    /// Records a change of a key of the waiter `number`, which has an offer.
    fn note_change(&mut self, number: u64) {
        if let Some((_, Waiter::Elsewhere { has_changed, .. })) = self.queue.get_mut(number) {
            *has_changed = true;
        }
    }

    /// Queues a request to unblock `client`.
    pub(in crate::resp_server) fn ended(&mut self, client: RemoteConn, seq: Seq, end: WaitEnd) {
        // A drain repeats its request in each turn.
        let is_planned = matches!(end, WaitEnd::Drained | WaitEnd::Handover);
        if is_planned && self.ending.get(&client) == Some(&seq) {
            return;
        }

        self.ends.push((client, seq, end));
        self.ending.insert(client, seq);
    }

    /// Whether the client of the command `seq` has closed its connection before that command could run.
    pub(in crate::resp_server) fn is_gone(&self, client: RemoteConn, seq: Seq) -> bool {
        let has_ended = |end| self.ends.contains(&(client, seq, end));

        self.ending.contains_key(&client)
            && (has_ended(WaitEnd::Gone) || has_ended(WaitEnd::PeerEnded))
    }

    /// Whether a client has left or was unblocked, although its command is still in the queue.
    fn has_stopped_waiting(&self, client: RemoteConn, waiter: &Waiter) -> bool {
        let Waiter::Command { reply_to, guard, .. } = waiter else { return false };

        self.ending.get(&client) == Some(&reply_to.seq)
            || guard.as_ref().is_some_and(GuardObserver::has_stopped)
    }
}

impl Blocking<'_> {
    pub(super) fn enqueue_command<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RemoteConn,
        reply_to: ReplyTo,
        command: Box<BlockedCommand>,
        guard: Option<GuardObserver>,
        number: u64,
    ) {
        let until = command.until;
        let timer = until.map(|at| self.wheel.insert(at.0, Timer::Blocked(client)));

        let db = command.db;
        self.enqueue(cx, client, number, db, Waiter::Command { reply_to, command, timer, guard });
    }

    /// Adds a blocking command whose keys span several shards to the wait queues of the keys that
    /// this shard owns. `number` is its earlier queue position, if it was already waiting before
    /// keys were rebalanced between shards.
    pub(in crate::resp_server) fn await_keys<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RemoteConn,
        awaited: AwaitedKeys,
        number: Option<u64>,
    ) {
        let db = awaited.db;
        let waiter = Waiter::Elsewhere {
            awaited,
            offered: false,
            has_changed: false,
            has_locked: number.is_some(),
            reservation: None,
        };
        let number = number.unwrap_or_else(|| self.blocked.queue.ticket(cx.shard.id, cx.now.mono));
        self.enqueue(cx, client, number, db, waiter);
    }

    fn enqueue<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RemoteConn,
        number: u64,
        db: DbId,
        waiter: Waiter,
    ) {
        let interest = waiter.interest();
        let depends_on_time = interest.depends_on_time();
        let is_group_reader = waiter.is_group_reader();

        let hasher = *cx.shard.hasher();
        let new_keys = self.blocked.queue.insert(number, db, (client, waiter), interest, |entry| {
            entry.1.keys().into_iter().map(|(name, after)| (hasher.key(name), after)).collect()
        });
        if cx.mesh.is_some() {
            new_keys.into_iter().for_each(|key| cx.node[0].awaited_keys.insert(key));
        }

        for key in self.blocked.queue.keys_of(number) {
            cx.shard.store.watches.expect(key);
            if depends_on_time {
                // The first retry finds out when an entry can be claimed.
                cx.shard.store.watches.retry_at(key, cx.now.mono);
            }
            if is_group_reader {
                cx.shard.store.watches.add_group_reader(key);
            }
        }
        let before = self.blocked.numbers.insert(client, number);
        debug_assert!(before.is_none(), "a client waits for one command at a time");
    }

    /// Removes a client from the wait queue. If it was notified of data, the next waiter is
    /// notified instead.
    pub(super) fn dequeue<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RemoteConn,
    ) -> Option<Waiter> {
        let number = self.blocked.numbers.remove(&client)?;
        let keys: Vec<_> = self.blocked.queue.keys_of(number).collect();
        let ((_, waiter), unwanted) = self.blocked.queue.remove(number)?;
        if cx.mesh.is_some() {
            unwanted.iter().for_each(|key| cx.node[0].awaited_keys.remove(*key));
        }

        let watches = &mut cx.shard.store.watches;
        unwanted.iter().for_each(|key| watches.stop_expecting(*key));
        if waiter.is_group_reader() {
            keys.iter().for_each(|key| watches.remove_group_reader(*key));
        }
        match waiter {
            Waiter::Command { timer: Some(timer), .. } => {
                self.wheel.cancel(timer);
            }
            Waiter::Elsewhere { offered: true, reservation, ref awaited, .. } => {
                self.replies
                    .cross
                    .iter_mut()
                    .for_each(|cross| cross.ended_reservations.extend(reservation));
                // XREAD consumes nothing, so nobody has waited for its outcome.
                if awaited.interest != Interest::Entries {
                    keys.into_iter().for_each(|key| watches.make_ready(key));
                }
            }
            _ => {}
        }
        Some(waiter)
    }

    /// Serves the clients that are blocked on keys that have changed. Hash slots locked by the
    /// multi-shard operation `holder` count as unlocked.
    pub(in crate::resp_server) fn serve_blocked<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        holder: Holder,
    ) {
        let mut locked = Vec::new();
        while cx.shard.collect_effects()
            && let Some(key) = cx.shard.effects.ready.pop_first()
        {
            if !self.serve_key(cx, key, holder) {
                locked.push(key);
            }
        }
        // These keys are retried when their locks are released.
        locked.into_iter().for_each(|key| cx.shard.store.watches.make_ready(key));
    }

    /// Serves the clients blocked on `key` in arrival order, until the key is empty. Returns `false`
    /// if a multi-shard operation has locked a hash slot that one of them needs.
    fn serve_key<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: AwaitedKey,
        holder: Holder,
    ) -> bool {
        let by_arrival = |position: &QueuePosition| Reverse((position.number, position.clone()));
        let mut fronts: BinaryHeap<_> = self.blocked.queue.fronts(key).map(by_arrival).collect();
        let mut shared = SharedReply::default();

        while let Some(Reverse((_, position))) = fronts.pop() {
            match self.serve_waiter(cx, &position, holder, &mut shared) {
                Search::NextInLine => {
                    fronts.extend(self.blocked.queue.behind(&position).map(by_arrival));
                }
                Search::SkipLine => {}
                Search::SkipGroup => {
                    fronts.retain(|Reverse((_, it))| !it.interest.yields_to(&position.interest));
                }
                Search::Stop => break,
                Search::Locked => return false,
            }
        }
        true
    }

    /// Retries or notifies the client at `position`, if the key has data for it.
    fn serve_waiter<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        position: &QueuePosition,
        holder: Holder,
        shared: &mut SharedReply,
    ) -> Search {
        let QueuePosition { key, ref interest, after, number } = *position;
        let Some((client, waiter)) = self.blocked.queue.get(number) else {
            return Search::NextInLine;
        };
        let client = *client;
        if self.blocked.has_stopped_waiting(client, waiter) {
            return Search::NextInLine;
        }

        let after_offer = match interest {
            Interest::Entries => Search::NextInLine,
            Interest::Group(_) => Search::SkipGroup,
            Interest::Value(_) => Search::Stop,
        };
        let holder = match (waiter, holder) {
            (Waiter::Elsewhere { offered: true, .. }, _) => {
                self.blocked.note_change(number);
                return after_offer;
            }
            (Waiter::Command { .. }, Holder::Keeping(_)) => Holder::None,
            _ => holder,
        };

        // The holder may have lent the stream to another shard, so that its entries are unknown.
        let may_be_lent = *interest == Interest::Entries && matches!(holder, Holder::Keeping(_));
        let now = cx.now;
        let is_ready = |shard: &mut Shard, name: &[u8], after| {
            may_be_lent || shard.satisfies(interest, key.0, name, after, now)
        };

        // The changed key is checked first, since the waiter may have thousands of others.
        let home = self.replies.cross.as_ref().map(|it| &it.home).filter(|home| !home.is_idle());
        let name = self.blocked.queue.name_of(key);
        if let Some(name) = name {
            let slot = || std::iter::once(slot_of(name));
            if home.is_some_and(|home| !may_use(home, &cx.shard.store.pins, slot, holder)) {
                return Search::Locked;
            }
            if !is_ready(cx.shard, name, after) {
                return Search::SkipLine;
            }
        }

        if home.is_some_and(|home| !waiter.may_use_slots(home, &cx.shard.store.pins, holder)) {
            return Search::Locked;
        }
        if name.is_none()
            && !waiter.keys().into_iter().any(|(name, after)| is_ready(cx.shard, name, after))
        {
            return Search::NextInLine;
        }

        if let Waiter::Command { .. } = waiter {
            self.run_again(cx, client, number, shared);
            return Search::NextInLine;
        }
        self.offer(cx, client, number);
        after_offer
    }

    fn run_again<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RemoteConn,
        number: u64,
        shared: &mut SharedReply,
    ) {
        let BlockedClients { queue, session, .. } = &mut *self.blocked;
        let Some((_, Waiter::Command { reply_to, command, guard, .. })) = queue.get(number) else {
            return;
        };
        if command.spec.flags.has(Flags::WRITE) && has_hung_up(cx, client, guard.as_ref()) {
            return; // its shard is about to end the wait
        }

        session.impersonate(ClientId(0), command.protocol, command.db, command.no_touch);
        session.mode = command.mode;
        session.stands_for = Some((client.shard, number_of(client.conn)));
        let (to, mut reply) = (*reply_to, Reply::new(command.protocol));
        let mut node = self.node.view(self.replies.conns, &*cx.driver, ConnStats::default());

        // The command that has woken the client may have been long.
        if cx.is_clock_stale() {
            cx.shard.waited = cx.wait_time();
        }
        let has_reply = resume_blocked(cx.shard, session, &mut node, command, cx.now, &mut reply);
        cx.shard.waited = WaitTime::default();

        if has_reply {
            if command.spec.group == Group::Stream && queue.len() > 1 {
                shared.share(&mut reply, self.blobs);
            }
            self.dequeue(cx, client);
            self.replies.answer_blocked(cx, client, to, reply);
        }
    }

    /// Notifies a client that is blocked on keys of several shards that a key here has data.
    /// Reserves its hash slots until it has retried its command, so that no later command takes or
    /// deletes the data first.
    fn offer<D: Driver>(&mut self, cx: &mut Context<'_, D>, client: RemoteConn, number: u64) {
        if let Some((_, Waiter::Elsewhere { awaited, offered, has_locked, reservation, .. })) =
            self.blocked.queue.get_mut(number)
        {
            *offered = true;
            if *has_locked && let Some(cross) = &mut self.replies.cross {
                let slots = SlotSet::new(awaited.names().map(slot_of).collect());
                *reservation = slots.map(|slots| cross.home.reserve(slots));
                cx.node[usize::from(cx.shard.id.0)].reservations.publish(&cross.home);
            }
        }
        self.send_offer(cx, client);
    }

    /// Makes the shard of `client` run its blocked command again.
    fn send_offer<D: Driver>(&mut self, cx: &mut Context<'_, D>, client: RemoteConn) {
        if client.shard == cx.shard.id {
            if let Some(cross) = &mut self.replies.cross {
                cross.offers.push_back(client.conn);
            }
        } else if let Some(mesh) = &mut cx.mesh {
            let offer = Message::OfferKeys(client.conn);
            mesh.post(client.shard, message::Message::Resp(offer));
        }
    }

    /// Serves the next blocked clients, after a client that is blocked on several shards was
    /// notified of data but found none.
    pub(in crate::resp_server) fn offer_declined<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RemoteConn,
    ) {
        let Some(&number) = self.blocked.numbers.get(&client) else { return };
        let Some((_, Waiter::Elsewhere { awaited, offered, has_changed, reservation, .. })) =
            self.blocked.queue.get_mut(number)
        else {
            return;
        };
        self.replies
            .cross
            .iter_mut()
            .for_each(|cross| cross.ended_reservations.extend(reservation.take()));

        let has_changed = std::mem::take(has_changed);
        if !std::mem::take(offered) {
            return;
        }

        if awaited.interest != Interest::Entries {
            for key in self.blocked.queue.keys_of(number) {
                cx.shard.store.watches.make_ready(key);
            }
        } else if has_changed {
            // Any entry seems new for `$`, so a search of all readers would never end.
            self.offer(cx, client, number);
        }
    }

    /// Removes a client that is blocked on keys of several shards from this shard's wait queues.
    pub(in crate::resp_server) fn cancel_await<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RemoteConn,
    ) {
        let waiter = self.dequeue(cx, client);
        debug_assert!(
            !matches!(waiter, Some(Waiter::Command { .. })),
            "only multi-shard waiters are cancelled"
        );
    }

    /// Ends the wait of a command that is blocked on this shard. Returns `false` if there is none.
    pub(in crate::resp_server) fn end_wait<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RemoteConn,
        end: WaitEnd,
    ) -> bool {
        let waiter = self.blocked.numbers.get(&client).and_then(|n| self.blocked.queue.get(*n));
        let Some((_, Waiter::Command { reply_to, command, .. })) = waiter else { return false };
        let (to, reply) = (*reply_to, end.reply(cx.shard, command.spec, command.protocol));
        self.dequeue(cx, client);
        if end != WaitEnd::Gone {
            self.replies.answer_blocked(cx, client, to, reply);
        }
        true
    }

    /// Redirects the blocked clients whose keys are in hash slots that this node no longer serves.
    pub(in crate::resp_server) fn redirect_blocked<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let mut waiting: Vec<(u64, RemoteConn)> =
            self.blocked.numbers.iter().map(|(client, n)| (*n, *client)).collect();
        waiting.sort_unstable_by_key(|(number, _)| *number);
        for (number, client) in waiting {
            store::pace::lookup();
            if let Some((_, Waiter::Command { reply_to, command, .. })) =
                self.blocked.queue.get(number)
                && let Some(reply) = cx.shard.redirect_blocked(
                    &self.blocked.session,
                    command.spec,
                    &command.args.as_args(),
                )
            {
                let to = *reply_to;
                self.dequeue(cx, client);
                self.replies.answer_blocked(cx, client, to, reply);
            }
        }
    }

    /// Applies the queued requests to unblock clients. A request stays queued if the client's
    /// command still waits for a lock.
    #[inline(never)]
    pub(in crate::resp_server) fn end_waits<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.blocked.ending.clear();
        for (client, seq, end) in std::mem::take(&mut self.blocked.ends) {
            store::pace::lookup();
            let number = self.blocked.numbers.get(&client);
            let waiter = number.and_then(|number| self.blocked.queue.get(*number));
            let waits = matches!(
                waiter,
                Some((_, Waiter::Command { reply_to, .. })) if reply_to.seq == seq
            );
            let parked =
                self.replies.cross.as_ref().is_some_and(|cross| cross.lock_queue.has(client));
            if waits {
                self.end_wait(cx, client, end);
            } else if parked {
                self.blocked.ended(client, seq, end); // the command has not run yet
            }
        }
    }

    /// Unblocks a local client, whichever shard it waits on. Does nothing if it is not blocked.
    pub(in crate::resp_server) fn unblock<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        place: Option<Place>,
        end: WaitEnd,
    ) {
        let client = RemoteConn { shard: cx.shard.id, conn: key };
        match place {
            Some(Place::Home(home, seq)) if home == cx.shard.id => {
                // Deferred, since the command may still be waiting for a lock.
                self.blocked.ended(client, seq, end);
            }
            Some(Place::Home(home, seq)) => {
                if let Some(conn) = self.replies.conns.get(key)
                    && let Some(guard) = &conn.wait_guard
                {
                    guard.stop();
                    if end == WaitEnd::PeerEnded {
                        guard.note_eof();
                    }
                    if conn.has_failed {
                        conn.wait_guard = None; // a reset is no half-close
                    }
                }
                if let Some(mesh) = &mut cx.mesh {
                    let message = Message::EndWait(key, seq, end);
                    mesh.post(home, message::Message::Resp(message));
                }
            }
            Some(Place::Across) | None => self.unblock_across(cx, key, end),
        }
    }
}

/// Whether a blocked client has hung up, although its shard has not seen that yet.
fn has_hung_up<D: Driver>(
    cx: &Context<'_, D>,
    client: RemoteConn,
    observer: Option<&GuardObserver>,
) -> bool {
    if let Some(observer) = observer {
        return observer.has_hung_up(&*cx.driver);
    }

    // Only a push from another shard can overtake the events of this shard's sockets.
    let has_remote_pushes =
        cx.shard.partition.key_shards() > 1 || cx.node[0].placement.connection_shards() > 1;
    has_remote_pushes
        && client.shard == cx.shard.id
        && guard::local_client_has_hung_up(&*cx.driver, client.conn)
}

/// Whether a blocked client may use `slots`: no running script or other operation has them, and it
/// overtakes no request from the log.
fn may_use<I: Iterator<Item = SlotId>>(
    home: &Participant,
    pins: &PinnedSlots,
    slots: impl Fn() -> I,
    holder: Holder,
) -> bool {
    let (op, has_pinned) = match holder {
        Holder::None => (None, false),
        Holder::Ending(op) => (Some(op), false),
        Holder::Keeping(op) => (Some(op), true),
    };
    let is_own = |slot| op.is_some_and(|op| home.holds(op, slot));
    // A script that has begun under the lock of `holder` has pinned its slots.
    let is_used = |slot| {
        home.is_locked_by_other(slot, op) || pins.contains(slot) && !(has_pinned && is_own(slot))
    };
    // An early offer changes nothing, so it has no place in the order.
    let keeps_order =
        || has_pinned || slots().all(is_own) || slots().all(|slot| home.is_uncontended(slot, op));
    !slots().any(is_used) && (!home.is_ordered() || keeps_order())
}
