//! Encodes an imported key as the commands that create it, each of a bounded size.

use shards::time::UnixMs;
use store::rdb::{Entry, Value, sketch_payload, stream_commands, stream_payload};
use store::rdb::{json_payload, value_payload};
use store::{ItemMeta, KeyUsage};

use super::words::{Words, text, words};

/// Maximum items of a collection in one command.
const COMMAND_ITEMS: usize = 1_000;
/// Size in bytes after which no more items are added to a command.
const COMMAND_BYTES: usize = 1 << 20;
/// Size in bytes after which a piece of a key, or one of its commands, ends. A node keeps buffers for
/// longer commands, which would take the room of the last pieces.
pub(crate) const PIECE_BYTES: usize = 64 << 10;

/// The commands that create an imported key with its expiry. With `replace`, they first delete any
/// old value. A stream is sent entry by entry if its serialized form would exceed
/// `max_argument_bytes`.
pub fn key_commands(entry: &Entry, replace: bool, max_argument_bytes: usize) -> Vec<Words> {
    bounded_commands(entry, replace, max_argument_bytes, COMMAND_BYTES)
}

fn bounded_commands(
    entry: &Entry,
    replace: bool,
    max_argument_bytes: usize,
    command_bytes: usize,
) -> Vec<Words> {
    let key = &entry.key[..];
    let expiry = entry.expires.map(|UnixMs(at)| text(at));
    let restore = |payload| vec![b"RESTORE".to_vec(), key.to_vec(), text(0), payload];
    let mut commands = Vec::from_iter(replace.then(|| words(&[b"DEL", key])));
    match &entry.value {
        Value::String(value) | Value::Item(value, _) => {
            let mut set = words(&[b"SET", key, value]);
            set.extend(expiry.into_iter().flat_map(|at| [b"PXAT".to_vec(), at]));
            let Value::Item(_, meta) = entry.value else { return vec![set] };
            return vec![set, meta_command(key, meta)];
        }
        Value::List(items) => {
            add_items(
                &mut commands,
                &[b"RPUSH", key],
                command_bytes,
                items.iter().map(|item| [item.clone()]),
            );
        }
        Value::Set(items) => {
            add_items(
                &mut commands,
                &[b"SADD", key],
                command_bytes,
                items.iter().map(|item| [item.clone()]),
            );
        }
        Value::SortedSet(members) => {
            let items = members.iter().map(|(score, member)| [text(score), member.clone()]);
            add_items(&mut commands, &[b"ZADD", key], command_bytes, items);
        }
        Value::Hash(fields) => {
            let items = fields.iter().map(|(field, value, _)| [field.clone(), value.clone()]);
            add_items(&mut commands, &[b"HSET", key], command_bytes, items);
            for (field, _, expires) in fields {
                let Some(UnixMs(at)) = expires else { continue };
                commands.push(words(&[b"HPEXPIREAT", key, &text(at), b"FIELDS", b"1", field]));
            }
        }
        Value::Stream(stream) => {
            match Some(stream_payload(stream)).filter(|it| it.len() <= max_argument_bytes) {
                Some(payload) => commands.push(restore(payload)),
                None => commands.extend(stream_commands(key, stream)),
            }
        }
        Value::Sketch(kind, buffer) => commands.push(restore(sketch_payload(*kind, buffer))),
        Value::Json(value) => commands.push(restore(json_payload(value))),
        Value::Foreign(_) => {}
    }
    commands.extend(expiry.map(|at| words(&[b"PEXPIREAT", key, &at])));
    commands
}

/// Like [`key_commands`] with `replace`, but also divides a long string or stream.
pub(crate) fn piece_commands(entry: &Entry) -> Vec<Words> {
    let (Value::String(value) | Value::Item(value, _)) = &entry.value else {
        return bounded_commands(entry, true, PIECE_BYTES, PIECE_BYTES);
    };
    let key = &entry.key[..];
    let (first, rest) = value.split_at(value.len().min(PIECE_BYTES));

    let mut commands = vec![words(&[b"SET", key, first])];
    commands.extend(rest.chunks(PIECE_BYTES).map(|part| words(&[b"APPEND", key, part])));
    commands.extend(entry.expires.map(|UnixMs(at)| words(&[b"PEXPIREAT", key, &text(at)])));
    if let Value::Item(_, meta) = entry.value {
        commands.push(meta_command(key, meta));
    }
    commands
}

fn meta_command(key: &[u8], meta: ItemMeta) -> Words {
    let numbers = [meta.flags.into(), meta.cas, meta.state.into()].map(text);

    [&words(&[b"CL.SETMETA", key])[..], &numbers].concat()
}

/// The RESTORE that creates an imported key with its idle time or LFU counter. `None` if the key has
/// neither, or needs [`key_commands`] because of its type or size.
pub fn restore_command(entry: &Entry, replace: bool, max_argument_bytes: usize) -> Option<Words> {
    let (option, number) = match entry.usage? {
        KeyUsage::Idle(seconds) => ("IDLETIME", text(seconds.min(u32::MAX.into()))),
        KeyUsage::Frequency(counter) => ("FREQ", text(counter)),
    };

    if matches!(&entry.value, Value::String(bytes) if bytes.len() > COMMAND_BYTES) {
        return None;
    }

    let payload = value_payload(&entry.value)?;
    if payload.len() > COMMAND_BYTES.min(max_argument_bytes) {
        return None;
    }

    let expiry = text(entry.expires.map_or(0, |UnixMs(at)| at.max(1)));
    let mut command = words(&[b"RESTORE", &entry.key, &expiry, &payload, b"ABSTTL"]);
    command.extend([option.into(), number]);
    command.extend(replace.then(|| "REPLACE".into()));
    Some(command)
}

/// Appends commands that start with `head` and together carry all `items`.
fn add_items<const N: usize>(
    commands: &mut Vec<Words>,
    head: &[&[u8]],
    command_bytes: usize,
    items: impl Iterator<Item = [Vec<u8>; N]>,
) {
    let mut items = items.peekable();
    while items.peek().is_some() {
        let (mut command, mut bytes) = (words(head), 0);
        for item in items.by_ref().take(COMMAND_ITEMS) {
            bytes += item.iter().map(Vec::len).sum::<usize>();
            command.extend(item);
            if bytes >= command_bytes {
                break;
            }
        }
        commands.push(command);
    }
}
