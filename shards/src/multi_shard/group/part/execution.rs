//! Runs the requests of a part on its shard, and collects their replies.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use base::room::Reservation;
use store::journal::Position;
use store::{Blob, EntryHint, Key, SendBlob};

use super::super::replica::ReplicaResults;
use super::super::reply_buffer::ReplyWriter;
use super::super::reply_limit::{ClientRun, ReplyLimit};
use super::super::request_buffer::{Head, Request, Requester, Requests, SpanDecoder};
use super::{Atomicity, Part};
use crate::command::{
    Args, CommandError, CommandSpec, Flags, NodeApi, Shard, WriteBarrier, dispatch, execute_read,
    read_piece, run_piece,
};
use crate::ids::{ClientId, ShardId};
use crate::multi_shard::ToThread;
use crate::multi_shard::isolation::WaitTime;
use crate::multi_shard::participant::Stopwatch;
use crate::reply::Reply;
use crate::session::Session;
use crate::time::Now;

/// Number of requests whose keys are prefetched together.
const CHUNK: usize = 32;
/// Estimated time to execute a request.
const REQUEST_NS: u64 = 100;

impl Part {
    pub(super) fn execute(
        &mut self,
        shard: &mut Shard,
        session: &mut Session,
        node: &mut dyn NodeApi,
        packer: &mut ToThread<'_>,
        now: Now,
    ) {
        let _transaction = base::quota::Transaction::begin();
        let mut waits = WaitTimes::of(self, now);
        let mut writer = self.replies.writer();
        let mut spans = SpanDecoder::new(&mut self.many_spans);
        let mut hints = [EntryHint::default(); CHUNK];
        let mut stopwatch = Stopwatch::default();
        let mut blobs = Vec::new();
        let mut run = ClientRun::new(0, false, 0, &writer);
        let mut next_check = ReplyLimit::first_check(shard);
        let mut barrier = WriteBarrier::default();
        let mut runner = Runner { shard, session, node, now };
        let has_long_arguments = !self.long_arguments.is_empty();

        let mut requests = self.requests.iter();
        for n in 0..self.requests.len() {
            if n % CHUNK == 0 {
                prefetch_keys(requests.clone(), runner.shard, &mut hints);
            }
            let Some(request) = requests.next() else { break };
            let head = request.head;
            let spec = head.spec();

            if writer.out.bytes.len() >= next_check {
                let all = self.requests.iter();
                next_check = self.reply_limit.enforce(runner.shard, run, all, n, &mut writer);
            }
            if let Some(requester) = request.new_requester() {
                run = ClientRun::new(requester.connection, requester.no_evict, n, &writer);
                runner.impersonate(self.op.shard, requester, &mut writer);
                barrier.reset();
            }

            writer.begin_reply();
            if let Some(position) = self.replica_position
                && !can_read_at(runner.shard, &request, position, now)
            {
                self.replica_results.get_or_insert_default().decline(n);
                writer.end_reply();
                continue;
            }

            // The requests of a pipeline are timed one by one.
            stopwatch.turn_to(head.is_piece().then_some(spec), runner.shard, runner.node);
            let reply = &mut writer.out;
            if let Some(at) = head.key().filter(|_| head.is_mget_key()) {
                let key = Key { bytes: request.bytes, at, hint: hints[n % CHUNK] };
                read_piece(runner.shard, runner.session, key, now, reply);
                writer.end_reply();
                continue;
            }

            runner.shard.waited = waits.before(head, runner.node, now);
            if has_long_arguments {
                adopt_long_arguments(&mut self.long_arguments, n, packer, &mut blobs);
            }
            let mut args = Args::new(request.bytes, spans.decode(&request), &blobs);
            if let Some(at) = head.key() {
                args = args.with_key(spec.keys.first as u32, at, hints[n % CHUNK]);
            }

            if head.is_piece() {
                runner.run_piece(&self.reservation, &mut barrier, spec, &args, reply);
            } else if self.replica_position.is_some() {
                runner.read_on_replica(&mut self.replica_results, n, spec, &args, reply);
            } else {
                runner.run_command(spec, &args, reply);
            }
            writer.end_reply();
        }

        shard.waited = WaitTime::default();
        stopwatch.turn_to(None, shard, node);

        if writer.out.bytes.len() >= next_check {
            let executed = self.requests.len();
            self.reply_limit.enforce(shard, run, self.requests.iter(), executed, &mut writer);
        }
        if !self.reply_limit.evicted.is_empty() {
            writer.out.bytes.shrink_to_fit();
        }
        self.replies.finish(writer, packer);
    }
}

/// How long the requests of a part have waited since the time of its entry.
struct WaitTimes {
    of_command: WaitTime,
    /// The pieces of a transaction must set the same deadlines on all shards.
    of_piece: WaitTime,
    /// Whether a slow request has run since `of_command` was measured.
    is_stale: bool,
}

impl WaitTimes {
    #[inline(always)]
    fn of(part: &Part, now: Now) -> Self {
        let waited = WaitTime::between(now.wall_us, part.started_us);
        let is_start_shared = part.parts == 1 || part.atomicity == Atomicity::Locked;
        let of_piece = if is_start_shared { waited } else { WaitTime::default() };

        Self { of_command: waited, of_piece, is_stale: false }
    }

    /// The wait of the request that runs next.
    #[inline(always)]
    fn before(&mut self, head: Head, node: &dyn NodeApi, now: Now) -> WaitTime {
        if self.is_stale && !head.is_piece() {
            self.of_command = WaitTime::between(now.wall_us, node.wall_clock_us());
            self.is_stale = false;
        }
        self.is_stale |= head.spec().flags.has(Flags::TIMED);

        if head.is_piece() { self.of_piece } else { self.of_command }
    }
}

/// Runs single requests on behalf of their clients.
struct Runner<'a> {
    shard: &'a mut Shard,
    session: &'a mut Session,
    node: &'a mut dyn NodeApi,
    now: Now,
}

impl Runner<'_> {
    /// Makes `requester`, a client of the shard `origin`, the sender of the next requests.
    #[inline(always)]
    fn impersonate(&mut self, origin: ShardId, requester: Requester, writer: &mut ReplyWriter) {
        let Requester { connection, db, protocol, no_touch, mode, .. } = requester;

        self.session.impersonate(ClientId(0), protocol, db, no_touch);
        self.session.mode = mode;
        self.session.stands_for = Some((origin, connection));
        writer.out.protocol = protocol;
    }

    /// Runs a command of a transaction, or one key's share of a command on several shards.
    #[inline(always)]
    fn run_piece(
        &mut self,
        reservation: &Reservation,
        barrier: &mut WriteBarrier,
        spec: &'static CommandSpec,
        args: &Args<'_>,
        reply: &mut Reply,
    ) {
        let mark = reply.mark();

        // One key's share has no name. Refusing it would tear its command.
        if barrier.refuses(&self.shard.scripts, spec, args) && !args.at(0).is_empty() {
            reply.error(CommandError::NO_ROOM.as_bytes());
        } else {
            self.shard.claim_reserved(reservation, spec, args);
            run_piece(self.shard, self.session, self.node, spec, args, self.now, reply);
        }
        barrier.note(&self.shard.scripts, spec, args, reply, mark);
    }

    /// Runs the read at `index`, and holds its slow log entries back, since it may be repeated.
    #[inline(always)]
    fn read_on_replica(
        &mut self,
        results: &mut Option<Box<ReplicaResults>>,
        index: usize,
        spec: &'static CommandSpec,
        args: &Args<'_>,
        reply: &mut Reply,
    ) {
        let earlier_entries = self.shard.effects.slow.len();
        execute_read(self.shard, self.session, self.node, (spec, args), self.now, reply);

        while self.shard.effects.slow.len() > earlier_entries {
            let entry = self.shard.effects.slow.remove(earlier_entries);
            results.get_or_insert_default().hold_log_entry(index, entry);
        }
    }

    /// Runs a command of a pipeline. One with keys is never incremental, and never closes the
    /// connection.
    #[inline(always)]
    fn run_command(&mut self, spec: &'static CommandSpec, args: &Args<'_>, reply: &mut Reply) {
        dispatch(self.shard, self.session, self.node, Some(spec), args, self.now, reply);

        if self.shard.effects.blocked.take().is_some() {
            // Only CL.THROTTLE gets here, if its limit has changed since it was routed.
            reply.error(b"TRYAGAIN The rate limit has just been changed");
        }
    }
}

/// Prefetches the first keys of the next [`CHUNK`] `requests`.
#[inline(never)]
fn prefetch_keys(requests: Requests<'_>, shard: &Shard, hints: &mut [EntryHint; CHUNK]) {
    let store = &shard.store;
    let mut keys = [None; CHUNK];
    let mut count = 0;

    for (key, Request { head, .. }) in keys.iter_mut().zip(requests) {
        if let Some(at) = head.key() {
            store.prefetch_head(head.db(), at);
            *key = Some((head.db(), at));
        }
        count += 1;
    }

    base::spend(count as u64 * REQUEST_NS);

    let keys = &keys[..count];
    keys.iter().flatten().for_each(|(db, at)| store.prefetch_line(*db, *at));
    for (key, hint) in keys.iter().zip(hints) {
        *hint = key.map_or(EntryHint::default(), |(db, at)| store.prefetch_entry(db, at));
    }
}

/// Whether a replica can read the only key of `request`, and that has not changed since `position`.
#[inline(always)] // a call would make the loop write each request to the stack
fn can_read_at(shard: &Shard, request: &Request<'_>, position: Position, now: Now) -> bool {
    let head = request.head;
    let index = if head.is_mget_key() { 0 } else { head.spec().keys.first as usize };

    head.key().is_some_and(|at| {
        let key = Key { bytes: request.argument(index), at, hint: EntryHint::default() };
        shard.can_read_at(head.db(), key, position, now)
    })
}

/// Replaces `blobs` with the large arguments of `request`, which are the first of `long_arguments`.
#[inline(never)]
fn adopt_long_arguments(
    long_arguments: &mut VecDeque<(u32, u32, SendBlob)>,
    request: usize,
    packer: &ToThread<'_>,
    blobs: &mut Vec<(u32, Blob)>,
) {
    blobs.clear();

    while long_arguments.front().is_some_and(|(owner, ..)| *owner as usize == request) {
        let long = long_arguments.pop_front();
        blobs.extend(long.map(|(_, index, blob)| (index, packer.blobs.adopt(blob))));
    }
}
