//! Decides whether a client's command is executed, queued, redirected or rejected.

#![forbid(unsafe_code)]

use super::connection::{pubsub, transaction};
use super::execution::{execute, execute_observed};
use super::rejection::{refusal_of, refuse, refuse_unknown, unknown_subcommand};
use super::{
    Args, CommandSpec, Flags, Flow, NodeApi, Shard, access, lookup, memcached, redirect, sharded,
};
use crate::reply::Reply;
use crate::session::{ReplyMode, ServerMode, Session};
use crate::time::Now;

/// Executes one command and encodes its reply.
///
/// `spec` is what [`lookup`] found for the first argument.
#[inline(always)]
pub fn dispatch(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    spec: Option<&'static CommandSpec>,
    args: &Args<'_>,
    now: Now,
    reply: &mut Reply,
) -> Flow {
    session.commands += 1;
    let Some(spec) = spec else {
        return refuse_unknown(shard, session, args, reply);
    };
    session.last_command = Some(spec);
    if session.is_plain()
        && !shard.has_hooks
        && shard.replica.is_none()
        && !spec.flags.has(Flags::CONTAINER)
        && spec.takes(args.len())
        && (session.mode == ServerMode::Standalone || redirect::serves(shard, spec, args))
        && shard
            .routing
            .as_ref()
            .is_none_or(|it| sharded::is_plainly_served(it, session, spec, args))
    {
        return execute(shard, session, node, spec, args, now, reply, false);
    }
    dispatch_slow(shard, session, node, spec, args, now, reply)
}

/// The slow path of [`dispatch`]: subcommands, rejections, redirects, transactions and suppressed
/// replies.
#[inline(never)]
fn dispatch_slow(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    mut spec: &'static CommandSpec,
    args: &Args<'_>,
    now: Now,
    reply: &mut Reply,
) -> Flow {
    let mark = reply.mark();
    if session.replies == ReplyMode::SkipNext {
        session.replies = ReplyMode::Skip;
    }
    let mut rejection = None;
    if spec.flags.has(Flags::CONTAINER) && args.len() > 1 {
        match lookup::subcommand(spec, args.at(1)) {
            Some(sub) => spec = sub,
            None => rejection = Some(unknown_subcommand(spec, args.at(1))),
        }
        session.last_command = Some(spec);
    }
    let rejection = rejection.or_else(|| refusal_of(shard, session, spec, args));
    let has_hooks = shard.has_hooks && !session.is_remote;
    let rejection = match rejection {
        None if has_hooks => access::rejection(shard, session, node, (spec, args), now),
        rejection => rejection,
    };
    let redirect = redirect::redirect_for(shard, session, spec, args);
    let flow = match (rejection, redirect) {
        (Some(text), _) => {
            refuse(shard, session, spec, &text, reply);
            shard.tap_rejected((spec, args), session.peer, text.as_bytes(), now);
            memcached::flow_after_rejection(session.protocol, args)
        }
        (None, Some(redirect)) => {
            redirect::reply_redirect(shard, session, node, spec, redirect, reply);
            if let Some(error) = reply.error_since(mark) {
                shard.tap_rejected((spec, args), session.peer, error, now);
            }
            memcached::flow_after_rejection(session.protocol, args)
        }
        _ if session.transaction.is_some() && !spec.flags.has(Flags::IMMEDIATE) => {
            transaction::queue(shard, session, node, spec, args, now, reply);
            Flow::Done
        }
        _ if has_hooks => execute_observed(shard, session, node, (spec, args), now, reply, false),
        _ => execute(shard, session, node, spec, args, now, reply, false),
    };
    match session.replies {
        ReplyMode::On | ReplyMode::SkipNext => return flow,
        ReplyMode::Off => {}
        ReplyMode::Skip => session.replies = ReplyMode::On,
    }
    if pubsub::is_confirmed(spec) && session.transaction.is_none() && !reply.is_error_since(mark) {
        return flow;
    }
    reply.rewind(mark);
    match flow {
        Flow::Pending(op) => Flow::Pending(op.silenced()),
        flow => flow,
    }
}
