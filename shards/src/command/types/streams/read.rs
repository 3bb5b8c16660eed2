//! XREAD and XREADGROUP.
//!
//! A blocked command runs again when its keys change. The ID `$` must keep the meaning of the first
//! attempt, so it is replaced by the stream's last ID before the command waits.

use std::ops::Range;

use base::room::{self, Need};
use store::Stream;
use store::number;
use store::pace;
use store::types::stream::{Delivery, GroupOp, StreamId};

use super::{
    Caller, Done, StreamChange, claim, no_key_or_group, parse_id, reply_entries, reply_entry,
    reply_id,
};
use crate::command::types::options::{integer_or, is, require};
use crate::command::{Args, CommandError, CommandSpec, Context, KeySpec, OwnedArgs};
use crate::reply::{LONG_BYTES, Protocol, Reply, small_work_bytes};
use crate::time::{Nanos, Now};

/// The internal command name for the first, non-blocking attempt of an XREAD whose streams are on
/// several shards. If that attempt finds nothing, it replies with the IDs that `$` resolved to, as
/// a simple string. No client can send this name.
const FIRST_ATTEMPT: &[u8] = b"xread (first attempt)";

struct Request<'a> {
    count: usize,
    /// Set if BLOCK was given. Holds the deadline, or `None` to wait forever.
    block: Option<Option<Nanos>>,
    caller: Option<Caller<'a>>,
    no_ack: bool,
    /// The idle time of CLAIM in milliseconds, after which a pending entry is delivered again.
    min_idle: Option<u64>,
    /// Argument indexes of the stream keys. The same number of IDs follows them.
    keys: Range<usize>,
}

/// The position at which XREAD or XREADGROUP starts reading one stream.
#[derive(Clone, Copy)]
enum Start {
    After(StreamId),
    /// The ID `>`: start after the group's last delivered entry.
    Undelivered,
}

fn parse_deadline(text: &[u8], now: Now) -> Result<Option<Nanos>, CommandError> {
    let ms = integer_or(text, "ERR timeout is not an integer or out of range")?;
    require(ms >= 0, "ERR timeout is negative")?;
    require(ms.checked_add(now.unix_ms().0 as i64).is_some(), "ERR timeout is out of range")?;
    let wait = (ms as u64).checked_mul(Nanos::MILLISECOND.0).filter(|ns| *ns > 0);
    Ok(wait.and_then(|ns| now.mono.0.checked_add(ns)).map(Nanos))
}

fn parse_min_idle(text: &[u8], is_group: bool) -> Result<u64, CommandError> {
    let error = "ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead.";
    require(is_group, error)?;
    let ms = integer_or(text, "ERR min-idle-time is not an integer or out of range")?;
    require(ms >= 0, "ERR min-idle-time must be a positive integer").map(|()| ms as u64)
}

impl<'a> Request<'a> {
    fn parse(spec: &CommandSpec, args: &Args<'a>, now: Now) -> Result<Self, CommandError> {
        let is_group = spec.name == "xreadgroup";
        let mut request = Self {
            count: usize::MAX,
            block: None,
            caller: None,
            no_ack: false,
            min_idle: None,
            keys: 0..0,
        };
        let mut n = 1;
        loop {
            let word = args.get(n).ok_or(CommandError::Syntax)?;
            let following = args.len() - 1 - n;
            if is(word, "block") && following > 0 {
                request.block = Some(parse_deadline(args.at(n + 1), now)?);
                n += 2;
            } else if is(word, "count") && following > 0 {
                let count = number::integer(args.at(n + 1)).ok_or(CommandError::NotInteger)?;
                request.count = if count > 0 { count as usize } else { usize::MAX };
                n += 2;
            } else if is(word, "group") && following > 1 {
                let error = "ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.";
                require(is_group, error)?;
                let (group, consumer) = (args.at(n + 1), args.at(n + 2));
                super::check_name(consumer)?;
                request.caller = Some(Caller { group, consumer, now: now.unix_ms().0 });
                n += 3;
            } else if is(word, "claim") && following > 0 {
                request.min_idle = Some(parse_min_idle(args.at(n + 1), is_group)?);
                n += 2;
            } else if is(word, "noack") {
                let error = "ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.";
                require(is_group, error)?;
                request.no_ack = true;
                n += 1;
            } else if !is(word, "streams") || following == 0 {
                return Err(CommandError::Syntax);
            } else if following.is_multiple_of(2) {
                require(
                    is_group == request.caller.is_some(),
                    "ERR Missing GROUP option for XREADGROUP",
                )?;
                return Ok(Self { keys: n + 1..n + 1 + following / 2, ..request });
            } else {
                let (name, symbol) = (spec.name, if is_group { '>' } else { '$' });
                return Err(CommandError::Other(format!(
                    "ERR Unbalanced '{name}' list of streams: for each stream key an ID or '{symbol}' \
                     must be specified."
                )));
            }
        }
    }

    /// Checks the stream key at argument index `n`, and resolves its ID argument into the position
    /// at which reading starts.
    fn start(&self, c: &mut Context<'_>, n: usize) -> Result<Start, CommandError> {
        let (key, id) = (c.key(n), c.args.at(n + self.keys.len()));
        let stream = c.stream(key)?.0;
        if let Some(caller) = self.caller
            && stream.and_then(|stream| caller.group_of(stream)).is_none()
        {
            return Err(no_key_or_group(
                key.bytes,
                caller.group,
                " in XREADGROUP with GROUP option",
            ));
        }
        let after = match (id, self.caller) {
            (b">", Some(_)) => return Ok(Start::Undelivered),
            (b">", None) => {
                return Err(CommandError::Text(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP \
                     <group> <consumer> option.",
                ));
            }
            (b"$" | b"+", Some(_)) => {
                let id = char::from(id[0]);
                return Err(CommandError::Other(format!(
                    "ERR The {id} ID is meaningless in the context of XREADGROUP: you want to read \
                     the history of this consumer by specifying a proper ID, or use the > ID to get \
                     new messages. The {id} ID would just return an empty result set."
                )));
            }
            (b"$", None) => stream.map(|stream| stream.counters.last_id),
            (b"+", None) => stream.and_then(|stream| stream.entries.last_id()?.previous()),
            _ => Some(parse_id(id)?),
        };
        Ok(Start::After(after.unwrap_or(StreamId::MIN)))
    }

    /// Appends the stream key at argument index `n` and its entries to the reply of XREAD or
    /// XREADGROUP. Returns `false` if that stream has nothing to return.
    fn read(&self, c: &mut Context<'_>, n: usize, start: Start) -> Result<bool, CommandError> {
        let (key, mark) = (c.key(n), c.reply.mark());
        if c.reply.protocol == Protocol::Resp2 {
            c.reply.array(2);
        }
        c.reply.bulk(key.bytes);
        let found = match (self.caller, start) {
            (Some(caller), _) => {
                let (is_new, found) =
                    c.change_and_reply(key, |change: &mut StreamChange<'_>, reply| {
                        let is_new = caller.check_in(change, false);
                        (
                            is_new,
                            match start {
                                Start::Undelivered => self.deliver(change, caller, reply),
                                Start::After(id) => self.redeliver(change, caller, id, reply),
                            },
                        )
                    })?;
                if is_new {
                    c.notify_stream(key, "xgroup-createconsumer");
                }
                found
            }
            (None, Start::After(id)) => {
                let stream = c.shard.store.peek::<Stream>(c.session.db, key, c.now);
                let entries = stream.map(|view| &view.stream().entries);
                let entries = entries.filter(|entries| entries.last_id() > Some(id)).zip(id.next());
                if let Some((entries, first)) = entries {
                    reply_entries(c.reply, entries.range(first, StreamId::MAX).take(self.count));
                }
                entries.is_some()
            }
            (None, Start::Undelivered) => false,
        };
        if !found {
            c.reply.rewind(mark);
        }
        Ok(found)
    }

    /// Replies to XREADGROUP with the pending entries that its CLAIM option takes over, followed by
    /// entries that the group has not read yet. Returns `false` if there are none.
    fn deliver(
        &self,
        change: &mut StreamChange<'_>,
        caller: Caller<'_>,
        reply: &mut Reply,
    ) -> bool {
        let stream = change.stream();
        let Some(mut position) = caller.group_of(stream).map(|it| it.position) else {
            return false;
        };
        let idle = self.min_idle.map(|min| claim::idle_entries(stream, caller, min, self.count));
        let mut idle = idle.unwrap_or_default();
        idle.truncate(caller.deliverable_ids(stream, idle.iter().map(|it| it.0)));

        let first = position.last_delivered.next();
        let count = first.map_or(0, |_| self.count - idle.len());
        let entries =
            stream.entries.range(first.unwrap_or(StreamId::MAX), StreamId::MAX).take(count);
        let entries = entries.clone().take(caller.deliverable(entries.map(|entry| entry.bytes())));
        let ids: Vec<StreamId> = entries.clone().map(|entry| entry.id).collect();
        if ids.is_empty() && idle.is_empty() {
            return false;
        }
        reply.array(idle.len() + ids.len());
        for (entry, delivery) in
            idle.iter().filter_map(|it| Some((stream.entries.get(it.0)?, it.1)))
        {
            claim::reply_claimed(
                reply,
                entry,
                caller.now.saturating_sub(delivery.at),
                delivery.count,
            );
        }
        for entry in entries {
            position = stream.advance(position, entry.id);
            match self.min_idle {
                Some(_) => claim::reply_claimed(reply, entry, 0, 0),
                None => reply_entry(reply, entry),
            }
        }
        if !ids.is_empty() {
            change.apply_to_group(caller.group, GroupOp::SetPosition(position));
        }
        let claimed = idle.iter().map(|(id, delivery)| (*id, delivery.count.saturating_add(1)));
        for (id, count) in claimed.chain(ids.into_iter().filter(|_| !self.no_ack).map(|id| (id, 1)))
        {
            let delivery = Delivery { at: caller.now, count };
            change.apply_to_group(caller.group, GroupOp::Assign(id, caller.consumer, delivery));
        }
        if !self.no_ack || !idle.is_empty() {
            caller.check_in(change, true);
        }
        true
    }

    /// Replies with the consumer's own pending entries, for XREADGROUP with an explicit ID. The
    /// stream appears in the reply even if there are none, unless [`xread`] stops for lack of room.
    fn redeliver(
        &self,
        change: &mut StreamChange<'_>,
        caller: Caller<'_>,
        after: StreamId,
        reply: &mut Reply,
    ) -> bool {
        let Some(group) = caller.group_of(change.stream()) else { return false };
        let consumer = group.consumers.get(caller.consumer);
        let ids = consumer.into_iter().flat_map(|it| it.pending.range(after..));
        let ids = ids.inspect(|_| pace::lookup());
        let ids = ids.filter(|id| **id > after).take(self.count);
        let mut pending: Vec<_> = ids.map(|id| (*id, group.pending[id].delivery.count)).collect();
        pending.truncate(caller.deliverable_ids(change.stream(), pending.iter().map(|it| it.0)));

        reply.array(pending.len());
        for (id, count) in pending {
            if let Some(entry) = change.stream().entries.get(id) {
                reply_entry(reply, entry);
                let delivery = Delivery { at: caller.now, count: count.saturating_add(1) };
                change.apply_to_group(caller.group, GroupOp::Assign(id, caller.consumer, delivery));
            } else {
                reply.array(2);
                reply_id(reply, id);
                reply.null_array();
            }
        }
        true
    }
}

/// Whether a reply of `bytes` is long, and longer than the room that is left.
fn exceeds_room(bytes: usize) -> bool {
    bytes >= LONG_BYTES && bytes > small_work_bytes() && !room::has(Need::Work, bytes)
}

/// XREAD and XREADGROUP.
pub(crate) fn xread(c: &mut Context<'_>) -> Done {
    let request = Request::parse(c.spec, c.args, c.start_time())?;
    let starts =
        request.keys.clone().map(|n| request.start(c, n)).collect::<Result<Vec<_>, _>>()?;

    // A single entry never asks for room, but those that are never acknowledged add up.
    let adds_pending = !request.no_ack && starts.iter().any(|it| matches!(it, Start::Undelivered));
    if adds_pending && c.shard.is_exhausted() {
        return Err(CommandError::NoRoom);
    }

    let (mark, mut found) = (c.reply.mark(), 0);
    for (n, start) in request.keys.clone().zip(&starts) {
        // A stream delivers one entry even without room, so stop before the reply grows further.
        if request.caller.is_some() && exceeds_room(c.reply.copied_since(mark)) {
            break;
        }
        found += usize::from(request.read(c, n, *start)?);
    }
    if found > 0 {
        c.reply.insert_at(mark, |reply| match reply.protocol {
            Protocol::Resp3 => reply.map(found),
            _ => reply.array(found),
        });
        return Ok(());
    }
    let Some(deadline) = request.block else {
        c.reply.null_array();
        return Ok(());
    };
    let ids = starts.iter().map(|start| match start {
        Start::After(id) => id.to_string(),
        Start::Undelivered => ">".into(),
    });
    if c.args.at(0) == FIRST_ATTEMPT {
        c.reply.simple(&ids.collect::<Vec<_>>().join(" "));
        return Ok(());
    }
    c.wait_or(deadline, Reply::null_array);
    if !c.in_exec
        && !c.resumed
        && let Some(blocked) = &mut c.shard.effects.blocked
    {
        blocked.args = with_ids(c.args, request.keys.end, ids);
    }
    Ok(())
}

/// Copies the arguments of an XREAD, with the stream IDs from argument index `first_id` on replaced
/// by `ids`.
fn with_ids(args: &Args<'_>, first_id: usize, ids: impl Iterator<Item: AsRef<[u8]>>) -> OwnedArgs {
    let mut copy = args.pick(&(0..first_id).collect::<Vec<_>>());
    ids.for_each(|id| copy.push(id.as_ref()));
    copy
}

/// The deadline of a valid XREAD or XREADGROUP with BLOCK; `Some(None)` waits forever. `None` if
/// the call does not block.
pub(crate) fn deadline(spec: &CommandSpec, args: &Args<'_>, now: Now) -> Option<Option<Nanos>> {
    Request::parse(spec, args, now).ok()?.block
}

/// For an XREAD on several shards, returns the arguments of an initial non-blocking attempt that
/// also resolves the ID `$`; `None` for other commands. The attempt's reply must be passed to
/// [`resolve_first_attempt`].
pub fn first_attempt(spec: &CommandSpec, args: &Args<'_>) -> Option<OwnedArgs> {
    (spec.name == "xread").then(|| {
        let mut copy = OwnedArgs::of(&[FIRST_ATTEMPT]);
        args.from(1).for_each(|arg| copy.push(arg));
        copy
    })
}

/// Handles the reply of the first attempt of a multi-shard XREAD. If it found nothing, replaces `$`
/// in `args` with the resolved IDs, and makes `reply` null.
pub fn resolve_first_attempt(spec: &CommandSpec, args: &mut OwnedArgs, reply: &mut Reply) {
    if spec.name == "xread"
        && let Some(ids) = reply.bytes.strip_prefix(b"+")
        && let Some(last_key) = KeySpec::STREAMS.of(&args.as_args()).last()
    {
        let ids = ids.trim_ascii_end().split(|byte| *byte == b' ');
        *args = with_ids(&args.as_args(), last_key + 1, ids);
        reply.clear();
        reply.null_array();
    }
}
