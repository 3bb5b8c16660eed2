//! The subcommands of XINFO.

use store::Stream;
use store::types::stream::{ConsumerGroup, Delivery, StreamId};

use super::{Done, no_group, reply_entries, reply_entry, reply_id, subcommand_syntax};
use crate::command::types::options::is;
use crate::command::{CommandError, Context};
use crate::reply::Reply;

/// Number of stream entries, and of pending entries, that `XINFO STREAM FULL` lists when COUNT is
/// not given.
const DEFAULT_COUNT: usize = 10;

/// Encodes the key of a map entry, and returns the reply for its value.
fn field<'a>(reply: &'a mut Reply, name: &str) -> &'a mut Reply {
    reply.bulk(name.as_bytes());
    reply
}

fn reply_position(reply: &mut Reply, stream: &Stream, group: &ConsumerGroup) {
    reply_id(field(reply, "last-delivered-id"), group.position.last_delivered);
    let read = group.position.entries_read.map(|read| read as i64);
    for (name, value) in [("entries-read", read), ("lag", stream.lag(group.position))] {
        match value {
            Some(value) => field(reply, name).integer(value),
            None => field(reply, name).null(),
        }
    }
}

pub(crate) fn consumers(c: &mut Context<'_>) -> Done {
    let (key, name, now) = (c.key(2), c.args.at(3), c.start_time().unix_ms().0);
    let (stream, reply) = c.stream(key)?;
    let group = stream.ok_or(CommandError::NoSuchKey)?.groups.get(name);
    let group = group.ok_or_else(|| no_group(key.bytes, name))?;
    let since = |at: u64| now.saturating_sub(at) as i64;
    reply.array(group.consumers.len());
    for (name, consumer) in &group.consumers {
        reply.map(4);
        field(reply, "name").bulk(name);
        field(reply, "pending").count(consumer.pending.len());
        field(reply, "idle").integer(since(consumer.activity.seen_at));
        field(reply, "inactive").integer(consumer.activity.active_at.map_or(-1, since));
    }
    Ok(())
}

pub(crate) fn groups(c: &mut Context<'_>) -> Done {
    let (stream, reply) = c.stream(c.key(2))?;
    let stream = stream.ok_or(CommandError::NoSuchKey)?;
    reply.array(stream.groups.len());
    for (name, group) in &stream.groups {
        reply.map(6);
        field(reply, "name").bulk(name);
        field(reply, "consumers").count(group.consumers.len());
        field(reply, "pending").count(group.pending.len());
        reply_position(reply, stream, group);
    }
    Ok(())
}

/// Parses `[FULL [COUNT count]]` into the number of items to list, if FULL is given.
fn parse_full(c: &Context<'_>) -> Result<Option<usize>, CommandError> {
    match c.args.len() {
        3 => Ok(None),
        4 if is(c.args.at(3), "full") => Ok(Some(DEFAULT_COUNT)),
        6 if is(c.args.at(3), "full") && is(c.args.at(4), "count") => {
            Ok(Some(match c.integer(5)? {
                0 => usize::MAX,
                count => usize::try_from(count).unwrap_or(DEFAULT_COUNT),
            }))
        }
        _ => Err(subcommand_syntax(c)),
    }
}

pub(crate) fn stream(c: &mut Context<'_>) -> Done {
    let full = parse_full(c);
    let (stream, reply) = c.stream(c.key(2))?;
    let (stream, full) = (stream.ok_or(CommandError::NoSuchKey)?, full?);
    let entries = &stream.entries;
    reply.map(if full.is_some() { 9 } else { 10 });
    field(reply, "length").count(entries.len());
    field(reply, "radix-tree-keys").count(entries.blocks().len());
    field(reply, "radix-tree-nodes").count(entries.blocks().len() + 1);
    reply_id(field(reply, "last-generated-id"), stream.counters.last_id);
    reply_id(field(reply, "max-deleted-entry-id"), stream.counters.max_deleted);
    field(reply, "entries-added").integer(stream.counters.entries_added as i64);
    reply_id(field(reply, "recorded-first-entry-id"), stream.first_id());
    if let Some(count) = full {
        reply_entries(
            field(reply, "entries"),
            entries.range(StreamId::MIN, StreamId::MAX).take(count),
        );
        field(reply, "groups").array(stream.groups.len());
        for (name, group) in &stream.groups {
            reply.map(7);
            field(reply, "name").bulk(name);
            reply_position(reply, stream, group);
            reply_deliveries(reply, group, count);
        }
        return Ok(());
    }
    field(reply, "groups").count(stream.groups.len());
    let last = entries.last_id().and_then(|id| entries.get(id));
    for (name, entry) in [("first-entry", entries.first()), ("last-entry", last)] {
        match entry {
            Some(entry) => reply_entry(field(reply, name), entry),
            None => field(reply, name).null(),
        }
    }
    Ok(())
}

/// Encodes the pending entries and consumers of a group for `XINFO STREAM FULL`.
fn reply_deliveries(reply: &mut Reply, group: &ConsumerGroup, count: usize) {
    let reply_delivery = |reply: &mut Reply, delivery: Delivery| {
        reply.integer(delivery.at as i64);
        reply.integer(delivery.count as i64);
    };
    field(reply, "pel-count").count(group.pending.len());
    field(reply, "pending").array(group.pending.len().min(count));
    for (id, entry) in group.pending.iter().take(count) {
        reply.array(4);
        reply_id(reply, *id);
        reply.bulk(&entry.consumer);
        reply_delivery(reply, entry.delivery);
    }
    field(reply, "consumers").array(group.consumers.len());
    for (name, consumer) in &group.consumers {
        reply.map(5);
        field(reply, "name").bulk(name);
        field(reply, "seen-time").integer(consumer.activity.seen_at as i64);
        field(reply, "active-time").integer(consumer.activity.active_at.map_or(-1, |at| at as i64));
        field(reply, "pel-count").count(consumer.pending.len());
        field(reply, "pending").array(consumer.pending.len().min(count));
        for id in consumer.pending.iter().take(count) {
            reply.array(3);
            reply_id(reply, *id);
            reply_delivery(reply, group.pending[id].delivery);
        }
    }
}
