//! Calls the handler of a command, and counts, times and reports the call.

#![forbid(unsafe_code)]

use store::stats::is_timed;

use super::{
    Args, CommandError, CommandSpec, Context, Flags, Flow, NodeApi, RequestPolicy, Shard, admit,
    events, observers, timing, working_memory,
};
use crate::reply::{Mark, Reply};
use crate::session::Session;
use crate::time::{Nanos, Now};

/// Number of arguments above which a command's duration is always measured instead of sampled,
/// since it may take long.
const MANY_ARGS: usize = 64;
/// Estimated time of a short command.
pub(super) const COMMAND_NS: u64 = 300;
/// A shorter reply is never refused, so that a small script ends.
pub(super) const MIN_ASKING_REPLY_BYTES: usize = 4 << 10;

/// Executes a command that has passed the arity, authentication and ACL checks.
#[inline(never)]
#[expect(clippy::too_many_arguments, reason = "the parts of a Context, which it makes")]
pub(super) fn execute(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    now: Now,
    reply: &mut Reply,
    in_exec: bool,
) -> Flow {
    base::spend(COMMAND_NS);

    // Within EXEC, the transaction was admitted as a whole and nothing is evicted.
    if !in_exec && !admit(shard, session, node, (spec, args), now, reply) {
        return Flow::Done;
    }
    shard.stats.commands.add(1);
    let calls = shard.stats.calls.of(spec);
    calls.add(1);
    let timed = is_timed(calls.get())
        || spec.flags.has(Flags::TIMED)
        || args.len() > MANY_ARGS
        || shard.times_next_call()
        || shard.is_tapped(spec, args);
    let began = if timed { node.monotonic() } else { Nanos(0) };
    let flow = Flow::Done;
    let (resumed, counted) = (false, true);
    let mut context =
        Context { shard, session, node, spec, args, now, reply, flow, in_exec, resumed, counted };
    let mark = context.reply.mark();
    let done = if timed { timing::call_named(&mut context) } else { (spec.handler)(&mut context) };
    if let Err(error) = done
        && let Err(error) = working_memory::retry_if_nested(&mut context, mark, error)
    {
        let text = error.text();
        context.reply.replace_by_error(mark, &text);
        context.shard.stats.count_error(&text);
        if error == CommandError::NoRoom {
            context.shard.count_lack_of_room(spec);
        }
        context.shard.stats.failed_calls.of(spec).add(1);
    }
    let encoded = context.reply.len_since(mark);
    if encoded >= context.shard.long_reply_bytes {
        end_long_reply(&mut context, mark);
    }
    if timed {
        timing::note_call(&mut context, began, mark);
    }
    if context.shard.store.has_changes() {
        events::notify(context.shard, Some((context.session, spec, args)));
    }
    context.flow
}

/// Asks for the room of a reply that begins at `mark`, and logs a large one.
#[inline(never)]
fn end_long_reply(c: &mut Context<'_>, mark: Mark) {
    if matches!(c.flow, Flow::Pending(_) | Flow::Blocked) {
        return;
    }
    working_memory::limit_read(c, mark);

    let encoded = c.reply.len_since(mark);
    if encoded >= c.shard.large[1] {
        timing::note_reply(c, encoded);
    }
}

/// Runs a command of this shard's own client, and reports it to MONITOR clients and to client-side
/// cache tracking.
pub(super) fn execute_observed(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    (spec, args): (&'static CommandSpec, &Args<'_>),
    now: Now,
    reply: &mut Reply,
    in_exec: bool,
) -> Flow {
    // A script is shown before its commands, and EXEC after its commands.
    let is_script = spec.request_policy == RequestPolicy::Script;
    if is_script {
        observers::show(shard, session, spec, args, now);
    }
    let flow = execute(shard, session, node, spec, args, now, reply, in_exec);
    if !is_script {
        observers::show(shard, session, spec, args, now);
    }
    observers::track_reads(shard, session, spec, args);
    if !in_exec {
        observers::end_command(shard, session, spec);
    }
    flow
}
