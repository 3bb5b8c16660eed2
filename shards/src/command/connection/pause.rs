//! CLIENT PAUSE and UNPAUSE: decides which commands wait for the end of a pause.
//!
//! [`store::pause`] propagates a pause to all shards, and the server holds the waiting commands.

#![forbid(unsafe_code)]

use store::number;
use store::pause::Pause;

use super::pubsub::may_run_subscribed;
use crate::command::policy::RequestPolicy;
use crate::command::scripting::script_of;
use crate::command::{Args, CommandError, CommandSpec, Context, Flags, Flow, Shard, resolve};
use crate::session::Session;
use crate::time::{Nanos, Now};

type Done = Result<(), CommandError>;

/// Whether a command may write or publish, so that `CLIENT PAUSE WRITE` delays it.
fn may_change(shard: &Shard, spec: &CommandSpec, args: &Args<'_>) -> bool {
    match spec.name {
        "publish" | "spublish" => true,
        _ if spec.request_policy == RequestPolicy::Script => {
            let script = script_of(&shard.scripts, spec, args);
            let harmless = script.is_some_and(|script| script.flags.no_writes);
            !harmless && !spec.flags.has(Flags::READONLY)
        }
        _ => spec.flags.has(Flags::WRITE),
    }
}

/// Whether a command must wait for the end of a pause. Invalid commands fail at once instead.
pub fn is_postponed(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    now: Now,
) -> bool {
    let Some(pause) = shard.pause.at(now) else { return false };
    let spec = resolve(spec, args);
    if !session.authenticated || !spec.takes(args.len()) || !may_run_subscribed(session, spec) {
        return false;
    }
    let mut queue = session.transaction.iter().flat_map(|transaction| &transaction.queue);
    !pause.writes_only
        || may_change(shard, spec, args)
        || spec.request_policy == RequestPolicy::Exec
            && queue.any(|(spec, args)| may_change(shard, spec, &args.as_args()))
}

pub(crate) fn pause(c: &mut Context<'_>) -> Done {
    let writes_only = match c.args.get(3).map(<[u8]>::to_ascii_lowercase).as_deref() {
        None | Some(b"all") => false,
        Some(b"write") => true,
        _ => return Err(CommandError::Text("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    let ms = match number::integer(c.args.at(2)) {
        None => return Err(CommandError::Text("ERR timeout is not an integer or out of range")),
        Some(..0) => return Err(CommandError::Text("ERR timeout is negative")),
        Some(ms) => ms as u64,
    };
    if ms > i64::MAX as u64 - c.now.unix_ms().0 {
        return Err(CommandError::Text("ERR timeout is out of range"));
    }
    let until = c.now.mono.after(Nanos(ms.saturating_mul(1_000_000)));
    c.shard.pause.begin(Pause { until, writes_only }, c.now);
    c.flow = Flow::Paused;
    c.reply.ok();
    Ok(())
}

pub(crate) fn unpause(c: &mut Context<'_>) -> Done {
    c.shard.pause.end();
    c.flow = Flow::Paused;
    c.reply.ok();
    Ok(())
}
