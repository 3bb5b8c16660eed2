//! Turns pipelined requests for several shards into one operation of a group.
//!
//! A request waits for the connection's requests on other shards (`InFlight`). A pipeline for several
//! shards would thus cost a round trip for each request. This module adds such requests to a
//! `shards::multi_shard::Group`, either from the current batch or from a connection's queue.

#![forbid(unsafe_code)]

use std::sync::Arc;

use driver::Driver;
use driver::telemetry::LoopStats;
use shards::command::{
    Admission, Args, CommandSpec, CommandTarget, Flags, Group, RequestPolicy, Shard, admission,
    command_target, home_of_one_key, is_admissible, is_one_step_script, needs_reservation, resolve,
};
use shards::multi_shard::{self, Destination};
use shards::session::{ServerMode, Session};
use shards::time::Now;
use store::fault;

use super::in_flight::CrossShard;
use super::queued::QueuedRequest;
use super::route::{Request, is_write, note_command, takes_no_reply};
use crate::resp_server::RespServer;
use crate::resp_server::conn::{Conn, Gate};
use crate::resp_server::execute::batch::{BATCH_MAX, Batch, BatchEntry};
use crate::shard::{CacheHandle, Context};

/// A shorter run of requests for one shard at the end of a full batch joins a group, since its pipeline
/// probably continues on other shards.
const MAX_CUT_TAIL: usize = 16;

/// How to execute the first requests in a connection's queue.
pub(in crate::resp_server) enum Lookahead {
    /// Execute up to this many requests together, with [`Pipeline::take_queued`].
    Pipeline(usize),
    /// Execute at least this many requests individually.
    Single(usize),
}

/// Whether a client's commands over several shards, and its transactions, may join a group.
#[inline]
pub(super) fn may_join_group(shard: &Shard, session: &Session) -> bool {
    shard.partition.key_shards() > 1
        && session.mode == ServerMode::Standalone
        && shard.replica.is_none()
        && !shard.taps.is_active()
}

/// Whether a pipeline may begin with a read. During a long script it does not, since a part gets BUSY
/// as a whole.
#[inline]
fn may_lead_with_read(shard: &Shard, node: &[Arc<CacheHandle>], spec: &CommandSpec) -> bool {
    shard.partition.key_shards() > 1
        && spec.flags.has(Flags::READONLY)
        && !node[0].long_scripts.any()
}

/// Whether the first request is for another shard, and a later request for a different shard would
/// have to wait for it. `entries` is the rest of `batch`.
#[inline]
fn starts_with_remote_request(
    shard: &Shard,
    node: &[Arc<CacheHandle>],
    batch: &Batch,
    entries: &[BatchEntry],
) -> bool {
    let [entry, behind @ ..] = entries else { return false };
    let home = entry.home(shard.partition);
    let may_lead = |spec: &CommandSpec| is_write(spec) || may_lead_with_read(shard, node, spec);
    if home == shard.id || !entry.spec.is_some_and(may_lead) {
        return false;
    }

    // Behind a forwarded request, the rest of the pipeline would be parsed and copied to the queue.
    let continues_in_next_batch = batch.is_cut
        && shard.partition.key_shards() > 1
        && behind.len() < MAX_CUT_TAIL
        && behind.last().is_none_or(|last| last.origin == entry.origin);
    let together = |next: &&BatchEntry| next.origin == entry.origin && next.key != 0;

    continues_in_next_batch
        || behind.iter().take_while(together).any(|next| home != next.home(shard.partition))
}

/// Whether a script may be part of a pipeline. A group does not rewrite redirects.
fn may_pipeline_script(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> bool {
    may_join_group(shard, session) && !shard.is_sharded() && is_one_step_script(shard, spec, args)
}

/// Where a request runs, if it may be part of a pipeline. A write of a key with blocked clients
/// runs alone, so that its home serves them before the next one.
#[inline]
fn destination(
    shard: &Shard,
    node: &[Arc<CacheHandle>],
    session: &Session,
    spec: &'static CommandSpec,
    request: &Request<'_>,
) -> Option<Destination> {
    one_step_destination(shard, session, spec, request)
        .filter(|_| !(may_change(spec) && node[0].awaited_keys.matches(shard, spec, &request.args)))
}

/// Where a request runs, if it is admitted and needs a single step.
fn one_step_destination(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    request: &Request<'_>,
) -> Option<Destination> {
    let may_wait_for_limit = spec.group == Group::Limits
        && request.args.len() > 1
        && shard.limiter.is_managed(request.args.at(1));
    let is_admitted = admission(shard, session, spec, &request.args) == Admission::Serve;
    if !is_admitted || may_wait_for_limit {
        return None;
    }

    let first = request.first.map(|at| at.slot);
    let args = request.args.len();
    if !spec.flags.has(Flags::BLOCKING)
        && let Some(home) = home_of_one_key(shard, session, spec, args, first)
    {
        return Some(Destination::Home(home));
    }

    let alone = spec.flags.has(Flags::BLOCKING)
        || match resolve(spec, &request.args).request_policy {
            RequestPolicy::Watch | RequestPolicy::Exec => true,
            RequestPolicy::Script => !may_pipeline_script(shard, session, spec, &request.args),
            _ => false,
        };
    match command_target(shard, session, spec, &request.args, first) {
        CommandTarget::Shard(home) if !alone => Some(Destination::Home(home)),
        CommandTarget::MultiShard if may_join_group(shard, session) => {
            Destination::each_key(spec, &request.args)
                .filter(|_| !needs_reservation(shard, &request.args))
        }
        _ => None,
    }
}

pub(in crate::resp_server) fn queued(request: &QueuedRequest) -> Option<Request<'_>> {
    let QueuedRequest::Request { spec, args, first } = request else { return None };
    Some(Request { spec: *spec, args: args.as_args(), first: *first })
}

/// Decides whether a connection's queued requests execute as one pipeline or individually. During
/// CLIENT PAUSE they run individually.
pub(in crate::resp_server) fn look_ahead(
    shard: &Shard,
    node: &[Arc<CacheHandle>],
    conn: &Conn,
    paused: bool,
) -> Lookahead {
    if paused || !conn.in_flight.is_empty() {
        return Lookahead::Single(1);
    }

    let mut first = None;
    let mut is_mixed = false;
    let mut count = 0;
    let mut barrier = TtlBarrier::default();
    for request in conn.queued.iter().take(BATCH_MAX).map_while(queued) {
        let Some(spec) = request.spec.filter(|spec| barrier.admits(spec, request.args.len()))
        else {
            break;
        };
        let Some(to) = destination(shard, node, &conn.session, spec, &request) else { break };
        if let (0, Destination::Home(home)) = (count, to)
            && (home == shard.id || !(spec.may_write() || may_lead_with_read(shard, node, spec)))
        {
            return Lookahead::Single(1);
        }
        is_mixed |= *first.get_or_insert(to) != to || count > 0 && to == Destination::EachKey;
        count += 1;
    }

    match is_mixed && !fault::is_active("no_pipelines") {
        true => Lookahead::Pipeline(count),
        false => Lookahead::Single(count),
    }
}

/// The state with which requests of one connection become a pipeline.
pub(in crate::resp_server) struct Pipeline<'a> {
    pub(in crate::resp_server) cross: &'a mut CrossShard,
    pub(in crate::resp_server) shard: &'a mut Shard,
    pub(in crate::resp_server) node: &'a [Arc<CacheHandle>],
    pub(in crate::resp_server) stats: &'a LoopStats,
    pub(in crate::resp_server) now: Now,
}

impl Pipeline<'_> {
    /// Starts a pipeline with up to `count` of a connection's queued requests. Returns `false` if
    /// the first one has to run alone.
    pub(in crate::resp_server) fn take_queued(self, conn: &mut Conn, count: usize) -> bool {
        let requests = |from| conn.queued.range(from..count).map_while(queued);
        let writes = requests(0).any(|request| request.spec.is_some_and(may_change));
        let taken = self.take(&mut conn.session, requests, writes);
        if taken > 0 {
            conn.queued.drain(..taken);
            conn.gate = Gate::MultiShard;
        }
        taken > 0
    }

    /// Adds the leading requests to a group as one operation, and returns their number. `requests_from`
    /// yields them from an index on.
    fn take<'r, I: Iterator<Item = Request<'r>>>(
        self,
        session: &mut Session,
        requests_from: impl Fn(usize) -> I,
        writes: bool,
    ) -> usize {
        let Self { cross, shard, node, stats, now } = self;
        let takes_simple = multi_shard::Group::takes_simple_requests(shard, session)
            && (!writes || node[0].awaited_keys.is_empty());

        let mut cross = Some(cross);
        let mut group: Option<&mut multi_shard::Group> = None;
        let mut taken = 0;
        while let Some(request) = requests_from(taken).next() {
            let Some(spec) = request.spec else { break };
            let Some(to) = destination(shard, node, session, spec, &request) else { break };
            // The homes do not admit the pieces of a command, and short commands reserve no room.
            let needs_admission = || {
                shard.memory_ceiling > 0 && group.as_ref().is_some_and(|it| it.has_long_requests())
            };
            if to == Destination::EachKey && (needs_admission() || !is_admissible(shard, spec, now))
            {
                break;
            }
            if let Some(cross) = cross.take() {
                group = Some(cross.begin_operation((shard, node), session, writes, now));
            }
            let Some(group) = &mut group else { break };
            note_command(shard, session, spec, &request.args, now);
            let is_silent = takes_no_reply(session);
            group.push((shard, session), to, (spec, &request.args), request.first, is_silent);
            taken += 1;

            if takes_simple {
                let with_key = |it: Request<'r>| Some((it.spec?, it.args, it.first?));
                taken +=
                    group.push_simple(shard, session, requests_from(taken).map_while(with_key));
            }
        }
        if taken > 0 && writes {
            stats.runs.add(1);
            stats.run_requests.add(taken as u64);
        }
        taken
    }
}

/// Whether a request must not run on one shard while another one refuses its pipeline.
fn may_change(spec: &'static CommandSpec) -> bool {
    !spec.flags.has(Flags::READONLY)
}

/// Ends a group before a command that may set a TTL, if a command that may take long precedes it. Both
/// would run at once on their shards, and the TTL could end before its reply is sent.
///
/// Quick commands do not end a group, although their shard may be busy: that would cost a pipeline of
/// SETEX a round trip for each request.
#[derive(Default)]
struct TtlBarrier {
    has_slow_command: bool,
}

impl TtlBarrier {
    /// Whether the next request, which has `words` including its name, may join the group.
    #[inline]
    fn admits(&mut self, spec: &CommandSpec, words: usize) -> bool {
        // Only brief scripts join a group.
        if spec.flags.has(Flags::SETS_TTL) || spec.request_policy == RequestPolicy::Script {
            return !self.has_slow_command || spec.name == "set" && words == 3;
        }

        self.has_slow_command |= spec.flags.has(Flags::TIMED);
        true
    }
}

/// Whether a request is a command like MGET whose keys have several homes.
fn is_split(shard: &Shard, session: &Session, spec: &'static CommandSpec, args: &Args<'_>) -> bool {
    Destination::each_key(spec, args).is_some()
        && command_target(shard, session, spec, args, None) == CommandTarget::MultiShard
}

impl RespServer {
    /// Whether the connection's requests may be held back by CLIENT PAUSE, the budget or a rebalance,
    /// so that they must run individually instead of as a multi-shard pipeline.
    pub(in crate::resp_server) fn may_hold(&self, shard: &Shard, conn: &Conn) -> bool {
        self.pause.is_some()
            || self.budget_hold.is_active()
            || self.client_budget.may_wait_for_reader(conn)
            || self.is_rebalancing()
            || shard.replica.is_some()
            || shard.lacks_port_slots(&conn.session)
    }

    /// Makes the leading `entries` one pipeline if that saves round trips between shards, and
    /// returns how many it took. `unread` is the connection's buffered input.
    pub(in crate::resp_server) fn pipeline_received<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &mut Conn,
        unread: &[u8],
        batch: &Batch,
        entries: &[BatchEntry],
    ) -> usize {
        let [first @ BatchEntry { spec: Some(spec), .. }, behind @ ..] = entries else { return 0 };
        let next = behind.first();
        let is_pipelined = next.map_or(batch.is_cut, |next| next.origin == first.origin);
        if !is_pipelined || !conn.in_flight.is_empty() || conn.is_blocked() {
            return 0;
        }

        let is_script = |spec: &CommandSpec| spec.request_policy == RequestPolicy::Script;
        let next_spec = next.and_then(|next| next.spec);
        if first.key == 0
            && !(is_script(spec) && spec.may_write() && next_spec.is_some_and(is_script))
        {
            return 0;
        }

        let bytes = batch.bytes(batch.origins[first.origin as usize].source, cx.driver, unread);
        let saves_round_trips = first.key == 0
            || starts_with_remote_request(cx.shard, cx.node, batch, entries)
            || !spec.keys.is_single()
                && is_split(cx.shard, &conn.session, spec, &batch.args(first, bytes));
        if !saves_round_trips || self.may_hold(cx.shard, conn) || fault::is_active("no_pipelines") {
            return 0;
        }

        // MULTI queues the requests here. Counting the rest for each of them would take quadratic time.
        if conn.session.transaction.is_some() {
            return 0;
        }

        let mut barrier = TtlBarrier::default();
        let is_together = |entry: &&BatchEntry| {
            entry.origin == first.origin
                && entry.fault == 0
                && entry.spec.is_some_and(|spec| barrier.admits(spec, entry.spans as usize))
        };
        let wanted = entries.iter().take_while(is_together).count();
        let together = &entries[..conn.admit_to_group(wanted, self.client_budget.limit())];
        let writes = together.iter().any(|entry| entry.spec.is_some_and(may_change));
        let requests = |from: usize| {
            together[from..].iter().map(move |entry| Request {
                spec: entry.spec,
                args: batch.args(entry, bytes),
                first: (entry.key != 0).then_some(entry.at),
            })
        };

        let Some(cross) = &mut self.cross else { return 0 };
        let pipeline =
            Pipeline { cross, shard: cx.shard, node: cx.node, stats: &self.stats, now: cx.now };
        let taken = pipeline.take(&mut conn.session, requests, writes);
        if taken > 0 {
            conn.gate = Gate::MultiShard;
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use shards::command::lookup;

    use super::*;

    #[test]
    fn no_ttl_is_set_beside_an_earlier_slow_command() {
        for (pipeline, together) in [
            ("LCS a b; SET lock v NX PX 1000", 1),
            ("LRANGE a 0 -1; GET b; PEXPIRE lock 1000", 2),
            ("DUMP a; EVAL script 1 lock", 1),
            ("SINTER a b; SET c v; DEL d; GET e", 4),
            ("GET a; SETEX b 1 v; SET c v EX 1; SORT d", 4),
            ("RESTORE a 1 v; RESTORE b 1 v; EVAL script 1 c; EVAL script 1 d", 4),
        ] {
            let mut barrier = TtlBarrier::default();
            let admits = |request: &&str| {
                let words: Vec<_> = request.split(' ').collect();
                barrier.admits(lookup(words[0].as_bytes()).unwrap(), words.len())
            };

            assert_eq!(pipeline.split("; ").take_while(admits).count(), together, "{pipeline}");
        }
    }
}
