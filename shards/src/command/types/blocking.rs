//! Blocking pops and moves on lists and sorted sets.
//!
//! This module parses timeouts and encodes replies. Within EXEC the commands do not block. The
//! shard that owns the key queues the waiters and retries their commands ([`crate::blocking`]).

#![forbid(unsafe_code)]

use store::number;
use store::{Change, End, Kind, List, SortedSet, View};

use super::lists::{count_at, end_at, move_element, pop_first};
use super::sorted_sets::{self, which_end};
use crate::blocking::BlockedCommand;
use crate::command::record_cost::RecordCost;
use crate::command::spec::Group;
use crate::command::{
    Args, CommandError, CommandSpec, Context, Flags, Flow, NodeApi, Shard, events,
};
use crate::reply::Reply;
use crate::session::{ReplyMode, Session};
use crate::slow_log::{SlowCommand, TruncatedArgs};
use crate::time::{Nanos, Now};

type Done = Result<(), CommandError>;

/// Estimated time to serve a blocked client, including its removal from the queue.
const WAKE_UP_NS: u64 = 5_000;

/// Parses a timeout in seconds, rounded up to a millisecond, into a deadline; `None` means no
/// timeout.
fn until(text: &[u8], now: Now) -> Result<Option<Nanos>, CommandError> {
    const MAX_MS: f64 = i64::MAX as f64;
    let hexadecimal = || {
        let digits = text.strip_prefix(b"0x").or(text.strip_prefix(b"0X"))?;
        Some(u128::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()? as f64)
    };
    let seconds = number::parse_double(text)
        .or_else(hexadecimal)
        .ok_or(CommandError::Text("ERR timeout is not a float or out of range"))?;
    let ms = (seconds * 1_000.0).ceil();
    if ms >= MAX_MS - now.unix_ms().0 as f64 {
        return Err(CommandError::Text("ERR timeout is out of range"));
    }
    if seconds < 0.0 {
        return Err(CommandError::Text("ERR timeout is negative"));
    }
    let after = (ms as u64).checked_mul(Nanos::MILLISECOND.0);
    Ok(after.filter(|ns| *ns > 0).and_then(|ns| now.mono.0.checked_add(ns)).map(Nanos))
}

/// The index of a blocking command's timeout argument.
fn timeout_at(spec: &CommandSpec, args: &Args<'_>) -> usize {
    if spec.keys.counted > 0 { 1 } else { args.len() - 1 }
}

/// The deadline of a blocking command, if it has one. The outer `None` means that the call does not
/// block: it has no BLOCK option, or its handler will reject the timeout.
pub fn waits_until(spec: &'static CommandSpec, args: &Args<'_>, now: Now) -> Option<Option<Nanos>> {
    if spec.group == Group::Stream {
        return super::streams::read::deadline(spec, args, now);
    }
    until(args.at(timeout_at(spec, args)), now).ok()
}

/// The value type that a blocking command waits for.
pub fn awaited_kind(spec: &CommandSpec) -> Kind {
    match spec.group {
        Group::SortedSet => Kind::SortedSet,
        Group::String => Kind::String,
        Group::Stream => Kind::Stream,
        _ => Kind::List,
    }
}

/// Argument indexes of the keys that a blocking command waits for. BLMOVE and its variants wait
/// only for the source key.
pub fn awaited_keys(spec: &'static CommandSpec, args: &Args<'_>) -> impl Iterator<Item = usize> {
    let moves = spec.flags.has(Flags::MOVES);
    spec.keys.of(args).take(if moves { 1 } else { usize::MAX })
}

impl Context<'_> {
    fn timeout(&self) -> Result<Option<Nanos>, CommandError> {
        until(self.args.at(timeout_at(self.spec, self.args)), self.now)
    }

    /// Blocks the command until the deadline `until`. Within EXEC, where commands cannot block,
    /// writes a null reply with `null` instead.
    pub(crate) fn wait_or(&mut self, until: Option<Nanos>, null: fn(&mut Reply)) {
        if self.in_exec {
            return null(self.reply);
        }
        if !self.resumed && !crate::command::has_room_to_block(self.shard, self.args) {
            self.shard.stats.failed_calls.of(self.spec).add(1);
            return self.shard.refuse_for_memory(self.reply);
        }

        self.flow = Flow::Blocked;
        if self.resumed {
            return; // still registered as a waiter
        }
        let Session { db, protocol, no_touch, mode, replies, .. } = *self.session;
        self.shard.effects.blocked = Some(Box::new(BlockedCommand {
            spec: self.spec,
            args: self.args.to_owned(),
            db,
            protocol,
            no_touch,
            mode,
            until,
            silent: replies != ReplyMode::On,
            spent: Nanos(0),
            script: None,
        }));
    }
}

/// Retries a blocked command. Returns `false` if it must keep waiting.
pub fn resume_blocked(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    blocked: &BlockedCommand,
    now: Now,
    reply: &mut Reply,
) -> bool {
    base::spend(WAKE_UP_NS);

    let (spec, args) = (blocked.spec, &blocked.args.as_args());
    let mut context = Context {
        shard,
        session,
        node,
        spec,
        args,
        now,
        reply,
        flow: Flow::Done,
        in_exec: false,
        resumed: true,
        counted: true,
    };
    let (began, mark) = (context.node.monotonic(), context.reply.mark());
    let done = crate::command::working_memory::call_guarded(&mut context);
    let flow = context.flow;
    let took = Nanos(context.node.monotonic().since(began).0 + blocked.spent.0);
    if shard.store.has_changes() {
        events::notify(shard, Some((session, spec, args)));
    }
    if let Err(error) = done {
        let text = error.text();
        reply.replace_by_error(mark, &text);
        shard.stats.count_error(&text);
        shard.stats.failed_calls.of(spec).add(1);
    }
    let done = !matches!(flow, Flow::Blocked);
    if done {
        shard.end_call(spec, took, (reply, mark), now, || {
            SlowCommand::new(session, TruncatedArgs::of(spec, args), took, now.unix_seconds())
        });
    }
    done
}

fn pop(c: &mut Context<'_>, end: End) -> Done {
    let until = c.timeout()?;
    for n in 1..c.args.len() - 1 {
        if c.read::<List>(c.key(n))?.0.is_none() {
            continue;
        }
        c.reply.array(2);
        c.reply.bulk(c.args.at(n));
        return c.change_and_reply(c.key(n), |list: &mut Change<'_, List>, reply| {
            if let Some(element) = list.view().end(end) {
                reply.ask_for_element(element.len())?;
                reply.bulk(&element);
            }
            list.pop(end);
            Ok(())
        })?;
    }
    c.wait_or(until, Reply::null_array);
    Ok(())
}

pub(crate) fn blpop(c: &mut Context<'_>) -> Done {
    pop(c, End::Left)
}

pub(crate) fn brpop(c: &mut Context<'_>) -> Done {
    pop(c, End::Right)
}

pub(crate) fn blmove(c: &mut Context<'_>) -> Done {
    let ends = (end_at(c, 3)?, end_at(c, 4)?);
    let until = c.timeout()?;
    if !move_element(c, (1, 2), ends)? {
        c.wait_or(until, Reply::null);
    }
    Ok(())
}

pub(crate) fn brpoplpush(c: &mut Context<'_>) -> Done {
    let until = c.timeout()?;
    if !move_element(c, (1, 2), (End::Right, End::Left))? {
        c.wait_or(until, Reply::null);
    }
    Ok(())
}

const NO_KEYS: CommandError = CommandError::Text("ERR numkeys should be greater than 0");

pub(crate) fn blmpop(c: &mut Context<'_>) -> Done {
    let until = c.timeout()?;
    let keys = c.counted_keys(2, NO_KEYS, CommandError::Syntax)?;
    let (end, count) = (end_at(c, keys.end)?, count_at(c, keys.end + 1)?);
    if !pop_first(c, keys, end, count)? {
        c.wait_or(until, Reply::null_array);
    }
    Ok(())
}

fn pop_member(c: &mut Context<'_>, highest: bool) -> Done {
    let until = c.timeout()?;
    for n in 1..c.args.len() - 1 {
        if c.read::<SortedSet>(c.key(n))?.0.is_none() {
            continue;
        }
        c.reply.array(3);
        c.reply.bulk(c.args.at(n));

        let key = c.key(n);
        let cost = RecordCost::new(c, key);
        return c.change_and_reply(key, |set: &mut Change<'_, SortedSet>, reply| {
            let rank = if highest { View::<SortedSet>::len(set.view()) - 1 } else { 0 };
            reply.guarded(|reply| {
                set.view().walk(rank..rank + 1, highest, |member, score| {
                    reply.bulk(member);
                    reply.double(score);
                    true
                });
            })?;

            sorted_sets::ask_to_remove(cost, set.view(), rank..rank + 1, reply)?;
            set.remove_ranks(rank..rank + 1);
            Ok(())
        })?;
    }
    c.wait_or(until, Reply::null_array);
    Ok(())
}

pub(crate) fn bzpopmin(c: &mut Context<'_>) -> Done {
    pop_member(c, false)
}

pub(crate) fn bzpopmax(c: &mut Context<'_>) -> Done {
    pop_member(c, true)
}

pub(crate) fn bzmpop(c: &mut Context<'_>) -> Done {
    let until = c.timeout()?;
    let keys = c.counted_keys(2, NO_KEYS, CommandError::Syntax)?;
    let (highest, count) = (which_end(c, keys.end)?, count_at(c, keys.end + 1)?);
    if !sorted_sets::pop_first(c, keys, highest, count)? {
        c.wait_or(until, Reply::null_array);
    }
    Ok(())
}
