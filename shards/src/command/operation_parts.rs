//! Runs the parts of a multi-shard operation, and counts the operation on its client's shard.

#![forbid(unsafe_code)]

use base::room;
use store::notify::EventClass;
use store::{Key, pace};

use super::connection::transaction;
use super::{
    Args, COMMAND_NS, CommandError, CommandSpec, Context, Flags, Flow, MIN_ASKING_REPLY_BYTES,
    NodeApi, RequestPolicy, Shard, events, timing, working_memory,
};
use crate::multi_shard::{Started, SubReply};
use crate::reply::{Recipient, Reply};
use crate::session::Session;
use crate::time::Now;

/// How a command runs as one part of a multi-shard operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartOptions {
    /// Whether the command must neither block nor yield, because other shards are locked.
    pub(crate) uninterrupted: bool,
    pub(crate) recipient: Recipient,
}

/// Runs a command as one part of a multi-shard operation. The shard where the operation began has
/// already counted it and done the memory and admission checks.
pub(crate) fn run_sub_command(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    options: PartOptions,
    now: Now,
) -> Started {
    base::spend(COMMAND_NS);

    let mut reply = Reply::new(session.protocol);
    reply.recipient = options.recipient;

    let mut context = Context {
        shard,
        session,
        node,
        spec,
        args,
        now,
        reply: &mut reply,
        flow: Flow::Done,
        in_exec: options.uninterrupted,
        resumed: false,
        counted: false,
    };
    let mark = context.reply.mark();
    let mut done = timing::call_part(&mut context)
        .or_else(|error| working_memory::retry_if_nested(&mut context, mark, error));
    let flow = context.flow;

    // The replies of an operation's parts add up.
    let len = reply.bytes.len();
    let has_room = || {
        room::take(len)
            || options.uninterrupted && room::with_reserve(|| room::take(len))
            || options.recipient.may_complete(len, len)
    };
    if len >= MIN_ASKING_REPLY_BYTES && spec.flags.has(Flags::READONLY) && !has_room() {
        done = Err(CommandError::NoRoom);
    }
    if shard.store.has_changes() {
        events::notify(shard, Some((session, spec, args)));
    }
    if let Err(error) = done {
        if error == CommandError::NoRoom {
            shard.count_lack_of_room(spec);
        }
        reply = Reply::new(session.protocol);
        reply.error(error.text().as_bytes());
    }
    match flow {
        Flow::Done | Flow::Paused => Started::Done(SubReply::Reply(reply)),
        Flow::Close => Started::Done(SubReply::Closing(reply)),
        Flow::Pending(op) => Started::Incremental(op, reply),
        Flow::Blocked | Flow::Export(_) => {
            debug_assert!(false, "a sub-command never blocks");
            Started::Done(SubReply::Reply(reply))
        }
    }
}

/// Runs one shard's share of a one-step command or transaction. The client's shard has admitted it,
/// and counts it.
#[inline]
pub(crate) fn run_piece(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    now: Now,
    reply: &mut Reply,
) {
    run_local(shard, session, node, spec, args, now, reply);
    if shard.store.has_changes() {
        events::notify(shard, Some((session, spec, args)));
    }
}

/// Replies with the value of one key of an MGET over several shards, which the client's shard has
/// admitted and counts.
#[inline]
pub(crate) fn read_piece(
    shard: &mut Shard,
    session: &Session,
    key: Key<'_>,
    now: Now,
    reply: &mut Reply,
) {
    pace::lookup();

    let Ok(found) = shard.store.get(session.db, key, now, !session.no_touch) else {
        return reply.null();
    };
    let is_hit = found.is_some();
    let mark = reply.mark();
    reply.value_or_null(found);
    working_memory::limit_piece(reply, mark);
    shard.stats.count_lookup(is_hit);
    if !is_hit {
        if shard.settings.notify.has(EventClass::KeyMiss) {
            events::notify_missing(shard, session.db, key);
        }
        shard.notify_changes(); // the key may have expired
    }
}

/// Runs a keyless command of a multi-shard operation on the client's shard. Returns whether to
/// close the connection.
pub fn run_local(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    now: Now,
    reply: &mut Reply,
) -> bool {
    base::spend(COMMAND_NS);

    let (flow, in_exec, resumed, counted) = (Flow::Done, true, false, false);
    let mut context =
        Context { shard, session, node, spec, args, now, reply, flow, in_exec, resumed, counted };
    let mark = context.reply.mark();
    let done = if spec.flags.has(Flags::TIMED) {
        working_memory::call_guarded(&mut context)
    } else {
        (spec.handler)(&mut context)
    };

    match done.or_else(|error| working_memory::retry_if_nested(&mut context, mark, error)) {
        Ok(()) => working_memory::limit_queued_reply(spec, context.reply, mark),
        Err(error) => context.reply.replace_by_error(mark, &error.text()),
    }
    matches!(context.flow, Flow::Close)
}

/// The EXECABORT error if the shard is unavailable or out of memory for the queued commands.
pub fn refuse_exec(shard: &mut Shard, session: &Session, now: Now) -> Option<CommandError> {
    let queue = session.transaction.iter().flat_map(|transaction| &transaction.queue);
    let has_room = |shard: &mut Shard| {
        transaction::reserve(shard, session.transaction.as_deref(), now).is_some()
    };
    transaction::rejection(shard, queue.map(|(spec, _)| *spec), has_room)
}

/// Counts the error of a command in a transaction over several shards.
pub fn count_error_in_transaction(shard: &Shard, spec: &'static CommandSpec, error: &[u8]) {
    // A script that has run has counted its own error.
    if spec.request_policy != RequestPolicy::Script || error.starts_with(b"NOSCRIPT") {
        shard.stats.count_error(error);
    }
    shard.stats.failed_calls.of(spec).add(1);
}

/// Adds a completed multi-shard operation to the command statistics.
pub fn count_operation(shard: &Shard, specs: &[&'static CommandSpec], reply: &Reply) {
    let stats = &shard.stats;
    stats.commands.add(specs.len() as u64);
    pace::each(specs).for_each(|&spec| stats.count_call_elsewhere(spec));
    shard.count_calls_of_scripts();
    let by_scripts = shard.count_errors_of_scripts();
    if let (Some(text), &[spec]) = (reply.bytes.strip_prefix(b"-"), specs) {
        // A script's own error reply has been counted already.
        if spec.request_policy != RequestPolicy::Script || by_scripts == 0 {
            stats.count_error(text);
        }
        stats.failed_calls.of(spec).add(1);
    }
}
