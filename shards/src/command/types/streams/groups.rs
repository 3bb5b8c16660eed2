//! The subcommands of XGROUP.

use store::Stream;
use store::types::stream::{Activity, GroupOp, GroupPosition, StreamId};

use super::{Done, StreamChange, no_group, parse_bound, parse_id, subcommand_syntax};
use crate::command::types::options::{is, require};
use crate::command::{CommandError, Context};

const NO_STREAM: CommandError = CommandError::Text(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use \
     the MKSTREAM option to create an empty stream automatically.",
);

/// Parses the options of CREATE and SETID: whether MKSTREAM is given, and ENTRIESREAD.
fn parse_options(c: &Context<'_>, is_create: bool) -> Result<(bool, Option<u64>), CommandError> {
    let (mut creates_stream, mut entries_read, mut n) = (false, None, 5);
    while let Some(word) = c.args.get(n) {
        if is_create && is(word, "mkstream") {
            creates_stream = true;
        } else if is(word, "entriesread") && n + 1 < c.args.len() {
            n += 1;
            let count = c.integer(n)?;
            require(count >= -1, "ERR value for ENTRIESREAD must be positive or -1")?;
            entries_read = u64::try_from(count).ok();
        } else {
            return Err(subcommand_syntax(c));
        }
        n += 1;
    }
    Ok((creates_stream, entries_read))
}

/// Looks up the stream of an XGROUP subcommand, and fails if the named consumer group does not
/// exist.
fn stream_with_group<'a>(c: &'a mut Context<'_>) -> Result<&'a Stream, CommandError> {
    let (key, group) = (c.key(2), c.args.at(3));
    let stream = c.stream(key)?.0.ok_or(NO_STREAM)?;
    if stream.groups.contains_key(group) { Ok(stream) } else { Err(no_group(key.bytes, group)) }
}

/// The number of pending entries of the subcommand's consumer, if the consumer exists.
fn pending_of_consumer(c: &mut Context<'_>) -> Result<Option<usize>, CommandError> {
    let (group, consumer) = (c.args.at(3), c.args.at(4));
    let group = stream_with_group(c)?.groups.get(group);
    Ok(group.and_then(|group| group.consumers.get(consumer)).map(|it| it.pending.len()))
}

fn apply(c: &mut Context<'_>, op: GroupOp<'_>, event: &'static str) -> Result<bool, CommandError> {
    let (key, group) = (c.key(2), c.args.at(3));
    let applied =
        c.change(key, |change: &mut StreamChange<'_>| change.apply_to_group(group, op))?;
    if applied {
        c.notify_stream(key, event);
    }
    if applied && matches!(op, GroupOp::Destroy | GroupOp::SetPosition(_)) {
        // Blocked readers of the group now get an error, or older entries.
        c.shard.store.watches.make_ready((c.session.db, key.at.short()));
    }
    Ok(applied)
}

pub(crate) fn create(c: &mut Context<'_>) -> Done {
    super::check_name(c.args.at(3))?;
    let (creates_stream, entries_read) = parse_options(c, true)?;
    let (group, id) = (c.args.at(3), c.args.at(4));
    let stream = c.stream(c.key(2))?.0;
    if stream.is_none() && !creates_stream {
        return Err(NO_STREAM);
    }
    let last_id = stream.map_or(StreamId::MIN, |stream| stream.counters.last_id);
    let last_delivered = if id == b"$" { last_id } else { parse_id(id)? };
    let is_new = stream.is_none_or(|stream| !stream.groups.contains_key(group));
    require(is_new, "BUSYGROUP Consumer Group name already exists")?;
    apply(
        c,
        GroupOp::SetPosition(GroupPosition { last_delivered, entries_read }),
        "xgroup-create",
    )?;
    c.reply.ok();
    Ok(())
}

pub(crate) fn setid(c: &mut Context<'_>) -> Done {
    let (_, entries_read) = parse_options(c, false)?;
    let (id, last_id) = (c.args.at(4), stream_with_group(c)?.counters.last_id);
    let last_delivered = if id == b"$" { last_id } else { parse_bound(id, 0)? };
    apply(c, GroupOp::SetPosition(GroupPosition { last_delivered, entries_read }), "xgroup-setid")?;
    c.reply.ok();
    Ok(())
}

pub(crate) fn destroy(c: &mut Context<'_>) -> Done {
    c.stream(c.key(2))?.0.ok_or(NO_STREAM)?;
    let destroyed = apply(c, GroupOp::Destroy, "xgroup-destroy")?;
    c.reply.integer(destroyed.into());
    Ok(())
}

pub(crate) fn create_consumer(c: &mut Context<'_>) -> Done {
    super::check_name(c.args.at(4))?;
    let is_new = pending_of_consumer(c)?.is_none();
    if is_new {
        let activity = Activity { seen_at: c.start_time().unix_ms().0, active_at: None };
        apply(c, GroupOp::SetConsumer(c.args.at(4), activity), "xgroup-createconsumer")?;
    }
    c.reply.integer(is_new.into());
    Ok(())
}

pub(crate) fn delete_consumer(c: &mut Context<'_>) -> Done {
    let pending = pending_of_consumer(c)?;
    apply(c, GroupOp::RemoveConsumer(c.args.at(4)), "xgroup-delconsumer")?;
    c.reply.count(pending.unwrap_or(0));
    Ok(())
}
