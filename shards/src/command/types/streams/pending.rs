//! Commands on the pending entries of a consumer group: XACK, XPENDING, XCLAIM and XAUTOCLAIM.

use store::Stream;
use store::pace;
use store::types::stream::{
    ConsumerGroup, Delivery, GroupOp, GroupPosition, StreamEntry, StreamId,
};

use super::{
    Caller, Done, StreamChange, no_key_or_group, parse_end, parse_id, parse_start, reply_entry,
    reply_id,
};
use crate::command::record_cost::RecordCost;
use crate::command::types::options::{integer_or, is, require};
use crate::command::working_memory::ask;
use crate::command::{CommandError, Context};
use crate::reply::Reply;

/// Maximum pending entries that XAUTOCLAIM examines per entry that it may claim.
const ATTEMPTS_PER_CLAIM: usize = 10;

pub(crate) fn xack(c: &mut Context<'_>) -> Done {
    let (key, group, args) = (c.key(1), c.args.at(2), c.args);
    if c.has_group(key, group)? {
        args.from(3).try_for_each(|id| parse_id(id).map(drop))?;

        let count = args.len() - 3;
        RecordCost::new(c, key).ask(count, count * group.len(), c.reply)?;
    }
    let acknowledged = c.change(key, |change: &mut StreamChange<'_>| {
        let ids = args.from(3).flat_map(parse_id);
        ids.filter(|id| change.apply_to_group(group, GroupOp::Acknowledge(*id))).count()
    })?;
    c.reply.count(acknowledged);
    Ok(())
}

/// The arguments of the extended form of XPENDING.
struct PendingQuery<'a> {
    min_idle: u64,
    first: StreamId,
    last: StreamId,
    count: usize,
    consumer: Option<&'a [u8]>,
}

impl<'a> PendingQuery<'a> {
    fn parse(c: &Context<'a>) -> Result<Self, CommandError> {
        if !(6..=9).contains(&c.args.len()) {
            return Err(CommandError::Syntax);
        }
        let (min_idle, at) = if is(c.args.at(3), "idle") { (c.integer(4)?, 5) } else { (0, 3) };
        if c.args.len() < at + 3 {
            return Err(CommandError::Syntax);
        }
        Ok(Self {
            min_idle: min_idle.max(0) as u64,
            count: c.integer(at + 2)?.max(0) as usize,
            first: parse_start(c.args.at(at))?,
            last: parse_end(c.args.at(at + 1))?,
            consumer: c.args.get(at + 3),
        })
    }

    fn reply(&self, reply: &mut Reply, group: &ConsumerGroup, now: u64) {
        let ids: Box<dyn Iterator<Item = &StreamId>> = match self.consumer {
            None => Box::new(group.pending.range(self.first..).map(|(id, _)| id)),
            Some(name) => Box::new(
                group.consumers.get(name).into_iter().flat_map(|it| it.pending.range(self.first..)),
            ),
        };
        let found: Vec<_> = ids
            .take_while(|id| **id <= self.last)
            .inspect(|_| pace::lookup())
            .map(|id| (*id, &group.pending[id]))
            .filter(|(_, entry)| now.saturating_sub(entry.delivery.at) >= self.min_idle)
            .take(self.count)
            .collect();
        reply.array(found.len());
        for (id, entry) in found {
            reply.array(4);
            reply_id(reply, id);
            reply.bulk(&entry.consumer);
            reply.integer(now.saturating_sub(entry.delivery.at) as i64);
            reply.integer(entry.delivery.count as i64);
        }
    }
}

fn reply_summary(reply: &mut Reply, group: &ConsumerGroup) {
    reply.array(4);
    reply.count(group.pending.len());
    let ends = group.pending.keys().next().zip(group.pending.keys().next_back());
    let Some((first, last)) = ends else {
        reply.null();
        reply.null();
        return reply.null_array();
    };
    reply_id(reply, *first);
    reply_id(reply, *last);
    let consumers = group.consumers.iter().filter(|(_, consumer)| !consumer.pending.is_empty());
    reply.array(consumers.clone().count());
    for (name, consumer) in consumers {
        reply.array(2);
        reply.bulk(name);
        reply.text(consumer.pending.len());
    }
}

pub(crate) fn xpending(c: &mut Context<'_>) -> Done {
    let query = (c.args.len() > 3).then(|| PendingQuery::parse(c)).transpose()?;
    let (key, name, now) = (c.key(1), c.args.at(2), c.start_time().unix_ms().0);
    let (stream, reply) = c.stream(key)?;
    let group = stream.and_then(|stream| stream.groups.get(name));
    let group = group.ok_or_else(|| no_key_or_group(key.bytes, name, ""))?;
    match query {
        Some(query) => query.reply(reply, group, now),
        None => reply_summary(reply, group),
    }
    Ok(())
}

/// The options with which XCLAIM and XAUTOCLAIM transfer pending entries to the calling consumer.
struct Claim<'a> {
    caller: Caller<'a>,
    min_idle: u64,
    delivered_at: u64,
    retry_count: Option<u64>,
    force: bool,
    just_ids: bool,
}

enum Outcome {
    Claimed,
    /// The entry was pending but no longer exists, so it has left the pending list.
    Deleted,
    Skipped,
}

impl<'a> Claim<'a> {
    fn new(c: &Context<'a>, min_idle: i64) -> Self {
        let now = c.start_time().unix_ms().0;
        let caller = Caller { group: c.args.at(2), consumer: c.args.at(3), now };
        let min_idle = min_idle.max(0) as u64;
        Self {
            caller,
            min_idle,
            delivered_at: now,
            retry_count: None,
            force: false,
            just_ids: false,
        }
    }

    /// Parses the options of XCLAIM from argument `n` on, and returns LASTID.
    fn parse_options(&mut self, c: &Context<'_>, mut n: usize) -> Result<StreamId, CommandError> {
        let (now, mut last_id) = (self.caller.now, StreamId::MIN);
        let past = |at: i64| u64::try_from(at).map_or(now, |at| at.min(now));
        while let Some(word) = c.args.get(n) {
            n += 1;
            match c.args.get(n) {
                _ if is(word, "force") => self.force = true,
                _ if is(word, "justid") => self.just_ids = true,
                Some(value) if is(word, "idle") => {
                    let idle = integer_or(value, "ERR Invalid IDLE option argument for XCLAIM")?;
                    (self.delivered_at, n) = (past((now as i64).saturating_sub(idle)), n + 1);
                }
                Some(value) if is(word, "time") => {
                    let at = integer_or(value, "ERR Invalid TIME option argument for XCLAIM")?;
                    (self.delivered_at, n) = (past(at), n + 1);
                }
                Some(value) if is(word, "retrycount") => {
                    let count =
                        integer_or(value, "ERR Invalid RETRYCOUNT option argument for XCLAIM")?;
                    (self.retry_count, n) = (u64::try_from(count).ok(), n + 1);
                }
                Some(value) if is(word, "lastid") => (last_id, n) = (parse_id(value)?, n + 1),
                _ => {
                    let word = String::from_utf8_lossy(word);
                    return Err(CommandError::Other(format!(
                        "ERR Unrecognized XCLAIM option '{word}'"
                    )));
                }
            }
        }
        Ok(last_id)
    }

    fn attempt(&self, change: &mut StreamChange<'_>, id: StreamId) -> Outcome {
        let Caller { group, consumer, now } = self.caller;
        if change.stream().entries.get(id).is_none() {
            let was_pending = change.apply_to_group(group, GroupOp::Acknowledge(id));
            return if was_pending { Outcome::Deleted } else { Outcome::Skipped };
        }
        let pending = self.caller.group_of(change.stream()).and_then(|it| it.pending.get(&id));
        let deliveries = match pending.map(|entry| entry.delivery) {
            Some(last) if now.saturating_sub(last.at) >= self.min_idle => last.count,
            None if self.force => 1,
            _ => return Outcome::Skipped,
        };
        let count = self.retry_count.unwrap_or(deliveries.saturating_add((!self.just_ids).into()));
        let delivery = Delivery { at: self.delivered_at, count };
        change.apply_to_group(group, GroupOp::Assign(id, consumer, delivery));
        self.caller.check_in(change, true);
        Outcome::Claimed
    }

    fn reply_claimed(&self, reply: &mut Reply, stream: &Stream, ids: &[StreamId]) {
        if self.just_ids {
            reply_ids(reply, ids);
        } else {
            // Only entries that exist are claimed.
            reply.array(ids.len());
            for entry in ids.iter().filter_map(|id| stream.entries.get(*id)) {
                reply_entry(reply, entry);
            }
        }
    }

    /// The memory that claiming all of `ids` takes. An ID that is repeated is returned each time.
    fn bytes_for(&self, stream: &Stream, ids: &[StreamId]) -> usize {
        /// The usual length of the framing of a bulk string.
        const FRAME_BYTES: usize = 8;

        let entries = pace::each(ids).filter(|_| !self.just_ids).filter_map(|id| {
            pace::lookup();
            stream.entries.get(*id)
        });
        let strings = entries.flat_map(StreamEntry::strings);
        let reply_bytes: usize = strings.map(|string| FRAME_BYTES + string.len()).sum();

        ids.len() * self.caller.delivery_bytes() + 2 * reply_bytes
    }

    /// Runs the claim logic `work` of XCLAIM or XAUTOCLAIM on the stream, after creating the
    /// claiming consumer if necessary.
    fn run(
        &self,
        c: &mut Context<'_>,
        work: impl FnOnce(&mut StreamChange<'_>, &mut Reply),
    ) -> Done {
        let is_new = c.change_and_reply(c.key(1), |change: &mut StreamChange<'_>, reply| {
            let is_new = self.caller.check_in(change, false);
            work(change, reply);
            is_new
        })?;
        if is_new {
            c.notify_stream(c.key(1), "xgroup-createconsumer");
        }
        Ok(())
    }
}

fn reply_ids(reply: &mut Reply, ids: &[StreamId]) {
    reply.array(ids.len());
    ids.iter().for_each(|id| reply_id(reply, *id));
}

fn require_group(c: &mut Context<'_>) -> Done {
    let (key, group) = (c.key(1), c.args.at(2));
    if c.has_group(key, group)? { Ok(()) } else { Err(no_key_or_group(key.bytes, group, "")) }
}

pub(crate) fn xclaim(c: &mut Context<'_>) -> Done {
    super::check_name(c.args.at(3))?;
    require_group(c)?;
    let min_idle = integer_or(c.args.at(4), "ERR Invalid min-idle-time argument for XCLAIM")?;
    let mut claim = Claim::new(c, min_idle);
    let mut ids: Vec<_> = c.args.from(5).map_while(|id| parse_id(id).ok()).collect();
    let last_delivered = claim.parse_options(c, 5 + ids.len())?;

    // A single entry always fits, so that a queue can be drained.
    if ids.len() > 1
        && let Some(view) = c.shard.store.peek::<Stream>(c.session.db, c.key(1), c.now)
    {
        ask(claim.bytes_for(view.stream(), &ids))?;
    }

    claim.run(c, |change, reply| {
        let position = claim.caller.group_of(change.stream()).map(|group| group.position);
        if let Some(position) = position.filter(|it| it.last_delivered < last_delivered) {
            let position = GroupPosition { last_delivered, ..position };
            change.apply_to_group(claim.caller.group, GroupOp::SetPosition(position));
        }
        ids.retain(|id| matches!(claim.attempt(change, *id), Outcome::Claimed));
        claim.reply_claimed(reply, change.stream(), &ids);
    })
}

pub(crate) fn xautoclaim(c: &mut Context<'_>) -> Done {
    super::check_name(c.args.at(3))?;
    const BAD_COUNT: &str = "ERR COUNT must be > 0";
    let min_idle = integer_or(c.args.at(4), "ERR Invalid min-idle-time argument for XAUTOCLAIM")?;
    let (mut claim, start) = (Claim::new(c, min_idle), parse_start(c.args.at(5))?);
    let (mut count, mut n) = (100, 6);
    while let Some(word) = c.args.get(n) {
        if is(word, "count") && n + 1 < c.args.len() {
            n += 1;
            let given = integer_or(c.args.at(n), BAD_COUNT)?;
            require((1..=i64::MAX / 16).contains(&given), BAD_COUNT)?;
            count = given as usize;
        } else if is(word, "justid") {
            claim.just_ids = true;
        } else {
            return Err(CommandError::Syntax);
        }
        n += 1;
    }
    require_group(c)?;
    claim.run(c, |change, reply| {
        let pending_from = |stream: &Stream, id: StreamId| {
            claim.caller.group_of(stream)?.pending.range(id..).next().map(|(id, _)| *id)
        };
        let (mut claimed, mut deleted) = (Vec::new(), Vec::new());
        let mut cursor = pending_from(change.stream(), start);

        let stream = change.stream();
        let pending =
            claim.caller.group_of(stream).into_iter().flat_map(|it| it.pending.range(start..));
        let count = claim
            .caller
            .deliverable_ids(stream, pending.map(|(id, _)| *id).take(count))
            .clamp(1, count);

        for _ in 0..count * ATTEMPTS_PER_CLAIM {
            let Some(id) = cursor.filter(|_| claimed.len() + deleted.len() < count) else { break };
            match claim.attempt(change, id) {
                Outcome::Claimed => claimed.push(id),
                Outcome::Deleted => deleted.push(id),
                Outcome::Skipped => {}
            }
            cursor = id.next().and_then(|next| pending_from(change.stream(), next));
        }
        reply.array(3);
        reply_id(reply, cursor.unwrap_or(StreamId::MIN));
        claim.reply_claimed(reply, change.stream(), &claimed);
        reply_ids(reply, &deleted);
    })
}
