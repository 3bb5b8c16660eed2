//! The checks that reject a command before it runs, and their error replies.

#![forbid(unsafe_code)]

use super::connection::{pubsub, transaction};
use super::retained_memory::{DISCARDED_WATCH, has_room_to_keep, retained_bytes};
use super::{
    Args, Availability, CommandError, CommandSpec, DISCARDED_REQUEST, Flags, Flow, NodeApi, Shard,
    server,
};
use crate::reply::Reply;
use crate::session::{ReplyMode, Session};
use crate::time::Now;

/// The flags of the commands that [`admit`] may reject for lack of memory.
const MAY_NEED_ROOM: Flags = Flags::DENYOOM.and(Flags::WRITE).and(Flags::MAY_GROW);

/// The error if arity, authentication or subscriber mode forbids the command.
pub(super) fn refusal_of(
    shard: &Shard,
    session: &Session,
    spec: &CommandSpec,
    args: &Args<'_>,
) -> Option<String> {
    if !spec.takes(args.len()) {
        shard.stats.refused_arity.add(1);
        return Some(format!("ERR wrong number of arguments for '{}' command", spec.name));
    }
    if !session.authenticated && !spec.flags.has(Flags::NO_AUTH) {
        shard.stats.refused_unauthenticated.add(1);
        return Some("NOAUTH Authentication required.".into());
    }
    pubsub::refused_to_subscriber(session, spec)
}

/// Replies with an error, and marks the client's open transaction as failed.
pub(super) fn refuse(
    shard: &mut Shard,
    session: &mut Session,
    spec: &'static CommandSpec,
    text: &str,
    reply: &mut Reply,
) {
    if spec.name == "exec" {
        let reason = text.strip_prefix("ERR ").unwrap_or(text);
        transaction::discard_transaction(shard, session);
        let text = format!("EXECABORT Transaction discarded because of: {reason}");
        shard.stats.count_error(&text);
        return reply.error(text.as_bytes());
    }
    // The proxy has told its client that the commands are queued, so they must not run one by one.
    if spec.name == "multi" && session.labels().name == crate::session::PROXY_LINK_NAME {
        session.transaction.get_or_insert_default();
    }
    if let Some(transaction) = &mut session.transaction {
        transaction.refused = true;
    }
    count_rejected(shard, spec, text);
    reply.error(text.as_bytes());
}

/// Counts a command that was rejected before execution.
pub(super) fn count_rejected(shard: &Shard, spec: &'static CommandSpec, text: &str) {
    shard.stats.count_error(text);
    shard.stats.failed_calls.of(spec).add(1);
    shard.stats.rejected_calls.of(spec).add(1);
}

/// Whether [`admit`] would accept the command. Evicts keys if it needs room.
pub fn is_admissible(shard: &mut Shard, spec: &'static CommandSpec, now: Now) -> bool {
    (shard.availability == Availability::Open || shard.availability.rejection(spec).is_none())
        && (!spec.flags.has(Flags::DENYOOM) || shard.has_room(now))
}

/// Checks that the shard may run a command now: it is not loading, the journal accepts any write,
/// and `maxmemory` allows it after evicting keys if needed. Otherwise encodes the error and returns
/// `false`.
#[inline]
pub fn admit(
    shard: &mut Shard,
    session: &mut Session,
    node: &dyn NodeApi,
    (spec, args): (&'static CommandSpec, &Args<'_>),
    now: Now,
    reply: &mut Reply,
) -> bool {
    if shard.availability != Availability::Open
        && let Some(reason) = shard.availability.rejection(spec)
    {
        reject_unadmitted(shard, session, (spec, args), reason, now, reply);
        return false;
    }
    if !spec.flags.has_any(MAY_NEED_ROOM) {
        return true;
    }

    let has_room = if spec.flags.has(Flags::DENYOOM) {
        shard.has_room_for(spec, args, now)
            || shard.has_room_to_move(spec) && shard.has_room_to_copy(spec, args)
    } else if spec.flags.has(Flags::WRITE) && !shard.has_room_to_copy(spec, args) {
        false
    } else if !spec.flags.has(Flags::MAY_GROW) || shard.memory_ceiling == 0 {
        true
    } else if spec.flags.has(Flags::KEEPS_ARGS) {
        return admit_retaining(shard, session, node, spec, args, now, reply);
    } else {
        shard.has_room_to_change(args)
    };
    if has_room {
        return true;
    }

    shard.stats.refused_out_of_memory.add(1);
    reject_unadmitted(shard, session, (spec, args), &CommandError::OutOfMemory.text(), now, reply);
    false
}

/// Like [`admit`], for a command with [`Flags::KEEPS_ARGS`] on a node whose memory is limited.
#[inline(never)]
fn admit_retaining(
    shard: &mut Shard,
    session: &mut Session,
    node: &dyn NodeApi,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    now: Now,
    reply: &mut Reply,
) -> bool {
    if has_room_to_keep(shard, session, spec, retained_bytes(shard, node, spec, args)) {
        return true;
    }

    session.note_refusal(spec);
    shard.stats.refused_client_memory.add(1);
    reject_unadmitted(shard, session, (spec, args), CommandError::NO_ROOM, now, reply);
    false
}

#[cold]
fn reject_unadmitted(
    shard: &mut Shard,
    session: &Session,
    (spec, args): (&'static CommandSpec, &Args<'_>),
    text: &str,
    now: Now,
    reply: &mut Reply,
) {
    count_rejected(shard, spec, text);
    reply.error(text.as_bytes());
    shard.tap_rejected((spec, args), session.peer, text.as_bytes(), now);
}

pub(super) fn refuse_unknown(
    shard: &mut Shard,
    session: &mut Session,
    args: &Args<'_>,
    reply: &mut Reply,
) -> Flow {
    /// Maximum bytes of a command's arguments that an error message quotes, as in Valkey.
    const MAX_DISPLAYED: usize = 128;
    if let Some(transaction) = &mut session.transaction {
        transaction.refused = true;
    }
    session.has_refused_watch |= args.at(0) == DISCARDED_WATCH;
    let is_discarded = matches!(args.at(0), DISCARDED_REQUEST | DISCARDED_WATCH);
    shard.stats.refused_unknown.add((!is_discarded).into());
    let mut text = b"ERR ".to_vec();
    if is_discarded {
        shard.stats.refused_client_memory.add(1);
        text = CommandError::NO_ROOM.into();
    } else if session.authenticated && args.at(0).eq_ignore_ascii_case(b"psync") {
        text = server::export::NO_PSYNC.to_vec();
    } else if session.authenticated {
        let name = args.at(0);
        text.extend_from_slice(b"unknown command '");
        text.extend_from_slice(&name[..name.len().min(MAX_DISPLAYED)]);
        text.extend_from_slice(b"', with args beginning with: ");
        let mut displayed = 0;
        for arg in args.from(1) {
            if displayed >= MAX_DISPLAYED {
                break;
            }
            let part = &arg[..arg.len().min(MAX_DISPLAYED - displayed)];
            // Valkey's message cuts an argument at the first NUL.
            let part = part.split(|byte| *byte == 0).next().unwrap_or(part);
            text.push(b'\'');
            text.extend_from_slice(part);
            text.extend_from_slice(b"' ");
            displayed += part.len() + 3;
        }
    } else {
        text = b"NOAUTH Authentication required.".to_vec();
    }
    shard.stats.count_error(&text);
    match session.replies {
        ReplyMode::On => reply.error(&text),
        ReplyMode::SkipNext => session.replies = ReplyMode::On,
        ReplyMode::Off | ReplyMode::Skip => {}
    }
    Flow::Done
}

/// The error text for an unknown subcommand.
pub(crate) fn unknown_subcommand(spec: &CommandSpec, name: &[u8]) -> String {
    format!(
        "ERR unknown subcommand '{}'. Try {} HELP.",
        String::from_utf8_lossy(&name[..name.len().min(128)]),
        spec.name.to_uppercase(),
    )
}
