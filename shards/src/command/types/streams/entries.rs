//! XADD, XTRIM, XDEL, XSETID, XLEN and the range commands.

use store::Stream;
use store::types::stream::{Counters, Entries, StreamId, StreamOp};

use super::deletion::References;
use super::idempotent::Producer;
use super::{
    Done, INVALID_ID, StreamChange, parse_end, parse_id, parse_start, reply_entries, reply_id,
};
use crate::command::record_cost::RecordCost;
use crate::command::types::options::{is, require};
use crate::command::{CommandError, Context};
use crate::reply::Reply;

#[derive(Clone, Copy)]
enum Threshold {
    MaxLen(usize),
    MinId(StreamId),
}

#[derive(Clone, Copy)]
struct Trim {
    threshold: Threshold,
    /// Maximum number of entries to remove when trimming is approximate (`~`), which removes only
    /// whole storage blocks of the stream. `None` for exact trimming.
    approximate_limit: Option<usize>,
    references: References,
}

impl Trim {
    /// The ID of the last stream entry that this trim removes, if it removes any.
    fn last_removed(self, entries: &Entries) -> Option<StreamId> {
        let is_excess = |removed: usize, id: StreamId| match self.threshold {
            Threshold::MaxLen(max) => entries.len() - removed >= max,
            Threshold::MinId(min) => id < min,
        };
        let (mut removed, mut last) = (0, None);
        for (len, id) in entries.blocks() {
            let is_over_limit = self.approximate_limit.is_some_and(|limit| removed + len > limit);
            if is_over_limit || !is_excess(removed + len, id) {
                break;
            }
            (removed, last) = (removed + len, Some(id));
        }
        if self.approximate_limit.is_some() {
            return last;
        }
        let Some(first) = last.unwrap_or(StreamId::MIN).next() else { return last };
        let rest = entries.range(first, StreamId::MAX).map(|entry| entry.id).zip(removed + 1..);
        rest.take_while(|(id, removed)| is_excess(*removed, *id)).last().map(|(id, _)| id).or(last)
    }

    /// Trims a stream and returns the number of removed entries.
    fn apply(self, change: &mut StreamChange<'_>) -> usize {
        let before = change.stream().entries.len();
        let Some(last) = self.last_removed(&change.stream().entries) else { return 0 };
        if self.deletes_one_by_one(change.stream()) {
            self.delete_one_by_one(change, last);
        } else {
            change.apply(StreamOp::Trim(last));
        }
        before - change.stream().entries.len()
    }

    /// Whether each entry is deleted by itself, since the DELREF or ACKED option has an effect.
    fn deletes_one_by_one(self, stream: &Stream) -> bool {
        self.references != References::Keep && !stream.groups.is_empty()
    }

    /// Asks for the room to record the trim.
    fn ask(self, cost: RecordCost, stream: &Stream, reply: &Reply) -> Done {
        if !cost.is_limited() || !self.deletes_one_by_one(stream) {
            return Ok(());
        }

        let last = self.last_removed(&stream.entries);
        let count = last.map_or(0, |last| self.deleted_ids(stream, last).count());
        self.references.ask(cost, stream, count, None, reply)
    }

    /// The entries that a trim up to the ID `last` deletes with the DELREF or ACKED option. With an
    /// exact MAXLEN, later entries are deleted in place of those that ACKED protects.
    fn deleted_ids(self, stream: &Stream, last: StreamId) -> impl Iterator<Item = StreamId> {
        let len = stream.entries.len();
        let (mut last, count) = match (self.threshold, self.approximate_limit) {
            (Threshold::MaxLen(max), None) => (StreamId::MAX, len.saturating_sub(max)),
            _ => (last, len),
        };
        let respects = self.references == References::Respect;
        if respects {
            last = stream.groups.values().map(|it| it.position.last_delivered).fold(last, Ord::min);
        }

        let ids = stream.entries.range(StreamId::MIN, last).map(|entry| entry.id);
        ids.filter(move |id| !(respects && stream.is_referenced(*id))).take(count)
    }

    /// Trims the stream up to the ID `last`, entry by entry.
    fn delete_one_by_one(self, change: &mut StreamChange<'_>, last: StreamId) {
        let counters = change.stream().counters;
        let ids = Vec::from_iter(self.deleted_ids(change.stream(), last));

        for id in &ids {
            self.references.delete(change, *id);
        }
        // Trimming leaves `max_deleted` unchanged.
        if !ids.is_empty() {
            change.apply(StreamOp::SetCounters(counters));
        }
    }
}

/// The ID argument of XADD.
#[derive(Clone, Copy)]
enum NewId {
    Auto,
    AutoSequence(u64),
    Exact(StreamId),
}

impl NewId {
    fn parse(text: &[u8]) -> Result<Self, CommandError> {
        match text.strip_suffix(b"-*") {
            _ if text == b"*" => Ok(Self::Auto),
            Some(ms) if ms.contains(&b'-') => Err(INVALID_ID),
            Some(ms) => Ok(Self::AutoSequence(parse_id(ms)?.ms)),
            None => parse_id(text).map(Self::Exact),
        }
    }

    fn resolve(self, last: StreamId, now: u64) -> Result<StreamId, CommandError> {
        let next = last.next().ok_or(CommandError::Text(
            "ERR The stream has exhausted the last possible ID, unable to add more items",
        ))?;
        let id = match self {
            Self::Auto => next.max(StreamId { ms: now, seq: 0 }),
            Self::AutoSequence(ms) if ms == next.ms => next,
            Self::AutoSequence(ms) => StreamId { ms, seq: 0 },
            Self::Exact(id) => id,
        };
        let error =
            "ERR The ID specified in XADD is equal or smaller than the target stream top item";
        require(id > last, error).map(|()| id)
    }
}

/// The options of XADD and XTRIM.
struct Options {
    trim: Option<Trim>,
    /// Whether a missing stream is created; false with NOMKSTREAM.
    creates: bool,
    id: NewId,
    producer: Option<Producer>,
    /// The argument index of the first field of XADD's new entry.
    fields: usize,
}

fn parse_options(c: &Context<'_>, is_add: bool) -> Result<Options, CommandError> {
    let mut options = Options {
        trim: None,
        creates: true,
        id: NewId::Auto,
        producer: None,
        fields: c.args.len(),
    };
    let mut references = None;
    let (mut threshold, mut is_approximate, mut limit, mut n) = (None, false, None, 2);
    while let Some(word) = c.args.get(n) {
        let following = c.args.len() - 1 - n;
        if (is(word, "maxlen") || is(word, "minid")) && following > 0 {
            let error =
                "ERR syntax error, MAXLEN and MINID options at the same time are not compatible";
            require(threshold.is_none(), error)?;
            let operator = (following > 1).then_some(c.args.at(n + 1));
            is_approximate = matches!(operator, Some(b"~"));
            n += 1 + usize::from(matches!(operator, Some(b"~" | b"=")));
            threshold = Some(if is(word, "maxlen") {
                let max = c.integer(n)?;
                require(max >= 0, "ERR The MAXLEN argument must be >= 0.")?;
                Threshold::MaxLen(max as usize)
            } else {
                Threshold::MinId(parse_id(c.args.at(n))?)
            });
        } else if is(word, "limit") && following > 0 {
            n += 1;
            let count = c.integer(n)?;
            require(count >= 0, "ERR The LIMIT argument must be >= 0.")?;
            limit = Some(count as usize);
        } else if let (None, Some(option)) = (references, References::parse(word)) {
            references = Some(option);
        } else if !is_add {
            return Err(CommandError::Syntax);
        } else if is(word, "nomkstream") {
            options.creates = false;
        } else if let Some((producer, values)) = Producer::parse(c.args, n)? {
            let error = "ERR syntax error, IDMP/IDMPAUTO specified multiple times";
            require(options.producer.replace(producer).is_none(), error)?;
            n += values;
        } else {
            (options.id, options.fields) = (NewId::parse(word)?, n + 1);
            break;
        }
        n += 1;
    }
    let error = "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy";
    require(threshold.is_some() || limit.unwrap_or(0) == 0, error)?;
    let error = "ERR syntax error, XTRIM must be called with a trimming strategy";
    require(is_add || threshold.is_some(), error)?;
    let error = "ERR syntax error, LIMIT cannot be used without the special ~ option";
    require(is_approximate || limit.is_none(), error)?;
    let approximate_limit = is_approximate.then(|| trim_limit(c, limit));
    let references = references.unwrap_or_default();
    options.trim = threshold.map(|threshold| Trim { threshold, approximate_limit, references });
    Ok(options)
}

/// Maximum entries that an approximate trim removes, given the value of LIMIT.
fn trim_limit(c: &Context<'_>, limit: Option<usize>) -> usize {
    match (limit, c.shard.settings.packing.stream_node_entries) {
        (Some(0), _) => usize::MAX,
        (Some(limit), _) => limit,
        (None, 0) => 10_000,
        (None, block_entries) => 100 * block_entries.min(10_000) as usize,
    }
}

pub(crate) fn xadd(c: &mut Context<'_>) -> Done {
    let Options { trim, creates, id, producer, fields } = parse_options(c, true)?;
    let (key, args, now) = (c.key(1), c.args, c.start_time().unix_ms().0);
    if fields == args.len() || !(args.len() - fields).is_multiple_of(2) {
        return Err(c.wrong_number());
    }
    let is_zero = matches!(id, NewId::Exact(StreamId::MIN));
    require(!is_zero, "ERR The ID specified in XADD must be greater than 0-0")?;
    if !creates && c.stream(key)?.0.is_none() {
        c.reply.null();
        return Ok(());
    }
    let message = producer.map(|producer| producer.message_key(args, fields));
    if let Some(message) = message {
        let error = "ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs";
        require(matches!(id, NewId::Auto), error)?;
        c.shard.check_new_formats()?;
        let stream = c.stream(key)?.0;
        if let Some(id) = stream.and_then(|it| it.idempotency.as_ref()?.find(message, now)) {
            reply_id(c.reply, id);
            return Ok(());
        }
    }
    let cost = RecordCost::new(c, key);
    let (id, trimmed) = c.change_and_reply(key, |change: &mut StreamChange<'_>, reply| {
        let id = id.resolve(change.stream().counters.last_id, now)?;
        trim.map_or(Ok(()), |trim| trim.ask(cost, change.stream(), reply))?;

        change.append(id, (fields..args.len()).map(|n| args.at(n)));
        if let Some(message) = message {
            change.apply(StreamOp::Remember(id, message));
        }
        Ok::<_, CommandError>((id, trim.map_or(0, |trim| trim.apply(change))))
    })??;
    reply_id(c.reply, id);
    c.notify_stream(key, "xadd");
    if trimmed > 0 {
        c.notify_stream(key, "xtrim");
    }
    Ok(())
}

pub(crate) fn xtrim(c: &mut Context<'_>) -> Done {
    let (key, trim) = (c.key(1), parse_options(c, false)?.trim);
    let cost = RecordCost::new(c, key);

    let trimmed = c.change_and_reply(key, |change: &mut StreamChange<'_>, reply| {
        let Some(trim) = trim else { return Ok(0) };
        trim.ask(cost, change.stream(), reply).map(|()| trim.apply(change))
    })??;
    c.reply.count(trimmed);
    if trimmed > 0 {
        c.notify_stream(key, "xtrim");
    }
    Ok(())
}

pub(crate) fn xdel(c: &mut Context<'_>) -> Done {
    let (key, args) = (c.key(1), c.args);
    if c.stream(key)?.0.is_some() {
        args.from(2).try_for_each(|id| parse_id(id).map(drop))?;
    }
    let deleted = c.change(key, |change: &mut StreamChange<'_>| {
        args.from(2).flat_map(parse_id).filter(|id| change.apply(StreamOp::Delete(*id))).count()
    })?;
    c.reply.count(deleted);
    if deleted > 0 {
        c.notify_stream(key, "xdel");
    }
    Ok(())
}

pub(crate) fn xsetid(c: &mut Context<'_>) -> Done {
    let (key, last_id) = (c.key(1), parse_id(c.args.at(2))?);
    let (mut added, mut deleted) = (None, StreamId::MIN);
    for n in (3..c.args.len()).step_by(2) {
        let value = c.args.get(n + 1).ok_or(CommandError::Syntax)?;
        if is(c.args.at(n), "entriesadded") {
            let count = c.integer(n + 1)?;
            require(count >= 0, "ERR entries_added must be positive")?;
            added = Some(count as u64);
        } else if is(c.args.at(n), "maxdeletedid") {
            deleted = parse_id(value)?;
            let error =
                "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id";
            require(last_id >= deleted, error)?;
        } else {
            return Err(CommandError::Syntax);
        }
    }
    let stream = c.stream(key)?.0.ok_or(CommandError::NoSuchKey)?;
    let old = stream.counters;
    let error = "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id";
    require(last_id >= old.max_deleted, error)?;
    let error = "ERR The ID specified in XSETID is smaller than the target stream top item";
    require(stream.entries.last_id().is_none_or(|top| last_id >= top), error)?;
    let error =
        "ERR The entries_added specified in XSETID is smaller than the target stream length";
    require(added.is_none_or(|added| added >= stream.entries.len() as u64), error)?;
    let max_deleted = if deleted == StreamId::MIN { old.max_deleted } else { deleted };
    let counters =
        Counters { last_id, max_deleted, entries_added: added.unwrap_or(old.entries_added) };
    c.change(key, |change: &mut StreamChange<'_>| change.apply(StreamOp::SetCounters(counters)))?;
    c.reply.ok();
    c.notify_stream(key, "xsetid");
    Ok(())
}

pub(crate) fn xlen(c: &mut Context<'_>) -> Done {
    let (stream, reply) = c.stream(c.key(1))?;
    reply.count(stream.map_or(0, |stream| stream.entries.len()));
    Ok(())
}

fn range(c: &mut Context<'_>, is_reversed: bool) -> Done {
    let (first, last) = if is_reversed { (3, 2) } else { (2, 3) };
    let (first, last) = (parse_start(c.args.at(first))?, parse_end(c.args.at(last))?);
    let mut count = usize::MAX;
    for n in (4..c.args.len()).step_by(2) {
        if !is(c.args.at(n), "count") || n + 1 == c.args.len() {
            return Err(CommandError::Syntax);
        }
        count = c.integer(n + 1)?.max(0) as usize;
    }
    match c.stream(c.key(1))? {
        (None, reply) => reply.array(0),
        (_, reply) if count == 0 => reply.null_array(),
        (Some(stream), reply) if is_reversed => {
            reply_entries(reply, stream.entries.range_reversed(first, last).take(count));
        }
        (Some(stream), reply) => {
            reply_entries(reply, stream.entries.range(first, last).take(count))
        }
    }
    Ok(())
}

pub(crate) fn xrange(c: &mut Context<'_>) -> Done {
    range(c, false)
}

pub(crate) fn xrevrange(c: &mut Context<'_>) -> Done {
    range(c, true)
}
