//! Commands on streams, and the parsing and reply helpers that they share.

#![forbid(unsafe_code)]

mod claim;
pub(crate) mod deletion;
pub(crate) mod entries;
pub(crate) mod groups;
pub(crate) mod idempotent;
pub(crate) mod info;
pub(crate) mod pending;
pub(crate) mod read;

use base::room::{self, Need};
use store::notify::EventClass;
use store::types::stream::{Activity, ConsumerGroup, GroupOp, StreamEntry, StreamId};
use store::{Change, Key, Stream};

use crate::command::{CommandError, Context};
use crate::reply::Reply;

type Done = Result<(), CommandError>;
type StreamChange<'a> = Change<'a, Stream>;

/// The memory of a delivery in the group, the journal and the reply.
const DELIVERY_BYTES: usize = 512;

const INVALID_ID: CommandError =
    CommandError::Text("ERR Invalid stream ID specified as stream command argument");

/// Parses the ID of an entry.
fn parse_id(text: &[u8]) -> Result<StreamId, CommandError> {
    StreamId::parse(text, 0).ok_or(INVALID_ID)
}

/// Parses an ID that may also be `-` or `+`.
fn parse_bound(text: &[u8], default_seq: u64) -> Result<StreamId, CommandError> {
    match text {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        _ => StreamId::parse(text, default_seq).ok_or(INVALID_ID),
    }
}

/// Parses the start ID of a stream range. A leading `(` makes it exclusive.
fn parse_start(text: &[u8]) -> Result<StreamId, CommandError> {
    let Some(id) = text.strip_prefix(b"(") else { return parse_bound(text, 0) };
    parse_id(id)?.next().ok_or(CommandError::Text("ERR invalid start ID for the interval"))
}

/// Parses the end ID of a stream range. A leading `(` makes it exclusive.
fn parse_end(text: &[u8]) -> Result<StreamId, CommandError> {
    let Some(id) = text.strip_prefix(b"(") else { return parse_bound(text, u64::MAX) };
    let id = StreamId::parse(id, u64::MAX).ok_or(INVALID_ID)?;
    id.previous().ok_or(CommandError::Text("ERR invalid end ID for the interval"))
}

/// Checks the length of a group or consumer name that the command may create.
fn check_name(name: &[u8]) -> Result<(), CommandError> {
    let error = "ERR The names of groups and consumers are limited to 1024 bytes";
    super::options::require(name.len() <= store::types::stream::MAX_NAME_BYTES, error)
}

fn reply_id(reply: &mut Reply, id: StreamId) {
    reply.bulk(id.format(&mut [0; 41]));
}

fn reply_entry(reply: &mut Reply, entry: StreamEntry<'_>) {
    reply.array(2);
    reply_id(reply, entry.id);
    reply.array(entry.strings().count());
    entry.strings().for_each(|string| reply.bulk(string));
}

fn reply_entries<'a>(reply: &mut Reply, entries: impl Iterator<Item = StreamEntry<'a>> + Clone) {
    reply.array(entries.clone().count());
    entries.for_each(|entry| reply_entry(reply, entry));
}

fn no_key_or_group(key: &[u8], group: &[u8], suffix: &str) -> CommandError {
    let (key, group) = (String::from_utf8_lossy(key), String::from_utf8_lossy(group));
    CommandError::Other(format!("NOGROUP No such key '{key}' or consumer group '{group}'{suffix}"))
}

fn no_group(key: &[u8], group: &[u8]) -> CommandError {
    let (key, group) = (String::from_utf8_lossy(key), String::from_utf8_lossy(group));
    CommandError::Other(format!("NOGROUP No such consumer group '{group}' for key name '{key}'"))
}

/// The error for a stream subcommand with invalid options.
fn subcommand_syntax(c: &Context<'_>) -> CommandError {
    let name = String::from_utf8_lossy(c.args.at(1));
    let parent = c.spec.parent().unwrap_or_default().to_uppercase();
    CommandError::Other(format!(
        "ERR unknown subcommand or wrong number of arguments for '{name}'. Try {parent} HELP."
    ))
}

/// The stream consumer that issues the current command.
#[derive(Clone, Copy)]
struct Caller<'a> {
    group: &'a [u8],
    consumer: &'a [u8],
    now: u64,
}

impl Caller<'_> {
    /// The memory of one delivery. Its record has both names, in the journal and twice for replicas.
    fn delivery_bytes(self) -> usize {
        DELIVERY_BYTES + 3 * (self.group.len() + self.consumer.len())
    }

    /// How many entries of these `lengths` the node has room to deliver to the consumer. The first always
    /// fits, so that a queue can be drained.
    fn deliverable(self, lengths: impl Iterator<Item = usize>) -> usize {
        let left = room::left(Need::Work).max(room::STEP_BYTES);
        if left as u64 > room::AMPLE_BYTES / 2 {
            return usize::MAX;
        }

        let mut bytes = 0;
        let fits = |(index, len): &(usize, usize)| {
            bytes += self.delivery_bytes() + 2 * len;
            *index == 0 || bytes < left
        };
        lengths.enumerate().take_while(fits).count()
    }

    /// Like [`Self::deliverable`], for pending entries, which may have been deleted.
    fn deliverable_ids(self, stream: &Stream, ids: impl Iterator<Item = StreamId>) -> usize {
        self.deliverable(ids.map(|id| stream.entries.get(id).map_or(0, StreamEntry::bytes)))
    }

    fn group_of(self, stream: &Stream) -> Option<&ConsumerGroup> {
        stream.groups.get(self.group)
    }

    /// Updates the consumer's seen time and, if `is_active`, its active time. Returns whether the
    /// consumer is new.
    fn check_in(self, change: &mut StreamChange<'_>, is_active: bool) -> bool {
        let known = self.group_of(change.stream()).and_then(|it| it.consumers.get(self.consumer));
        let before = known.map(|consumer| consumer.activity);
        let active_at = if is_active { Some(self.now) } else { before.and_then(|it| it.active_at) };
        let activity = Activity { seen_at: self.now, active_at };
        if before != Some(activity) {
            change.apply_to_group(self.group, GroupOp::SetConsumer(self.consumer, activity));
        }
        before.is_none()
    }
}

impl Context<'_> {
    /// The key's stream, if it exists, together with the reply buffer.
    fn stream(&mut self, key: Key<'_>) -> Result<(Option<&Stream>, &mut Reply), CommandError> {
        let (view, reply) = self.read::<Stream>(key)?;
        Ok((view.map(|view| view.stream()), reply))
    }

    /// Whether a key has a stream with this consumer group.
    fn has_group(&mut self, key: Key<'_>, group: &[u8]) -> Result<bool, CommandError> {
        Ok(self.stream(key)?.0.is_some_and(|stream| stream.groups.contains_key(group)))
    }

    fn notify_stream(&mut self, key: Key<'_>, event: &'static str) {
        self.notify(key, EventClass::Stream, event);
    }
}
