//! DUMP and RESTORE.

#![forbid(unsafe_code)]

use base::room::{self, Need};
use store::Document;
use store::KeyUsage::{Frequency, Idle};
use store::notify::EventClass;
use store::pace;
use store::rdb::{self, PayloadError, Value};
use store::{
    Bloom, Change, Collection, CountMin, End, Expiry, Hash, Key, Kind, List, NewValue, Set, Sketch,
    SortedSet,
};

use super::options::{is, require};
use crate::command::working_memory::ask;
use crate::command::{CommandError, Context};
use crate::time::UnixMs;

type Done = Result<(), CommandError>;

/// Lower bound of the limit on the memory that a RESTORE payload may take once decoded. The limit
/// is normally twice `maxmemory`.
const MIN_EXPANDED_BYTES: usize = 64 << 20;
const MAX_EXPANDED_BYTES: usize = 4 << 30;

impl From<PayloadError> for CommandError {
    fn from(error: PayloadError) -> Self {
        Self::Other(format!("ERR {error}"))
    }
}

pub(crate) fn dump(c: &mut Context<'_>) -> Done {
    let (key, db) = (c.key(1), c.session.db);
    let exists = c.shard.store.entry(db, key, c.now).is_some();
    c.count_lookup(key, exists);
    ask(2 * c.bytes_of(key))?;

    match c.shard.store.stored_entry(db, key).filter(|_| exists) {
        Some(entry) => {
            let payload = entry.dump_payload();
            c.reply.bulk(&payload);
            pace::free(payload);
        }
        None => c.reply.null(),
    }
    Ok(())
}

pub(crate) fn restore(c: &mut Context<'_>) -> Done {
    let mut replaces = false;
    let mut is_absolute = false;
    let mut usage = None;
    let mut n = 4;
    while let Some(word) = c.args.get(n) {
        let has_value = n + 1 < c.args.len();
        if is(word, "replace") {
            replaces = true;
        } else if is(word, "absttl") {
            is_absolute = true;
        } else if is(word, "idletime") && has_value && !matches!(usage, Some(Frequency(_))) {
            n += 1;
            let error = CommandError::Text("ERR Invalid IDLETIME value, must be >= 0");
            usage = Some(Idle(c.integer(n)?.try_into().map_err(|_| error)?));
        } else if is(word, "freq") && has_value && !matches!(usage, Some(Idle(_))) {
            n += 1;
            let error = CommandError::Text("ERR Invalid FREQ value, must be >= 0 and <= 255");
            usage = Some(Frequency(c.integer(n)?.try_into().map_err(|_| error)?));
        } else {
            return Err(CommandError::Syntax);
        }
        n += 1;
    }
    let (key, db, now) = (c.key(1), c.session.db, c.start_time().unix_ms());
    let is_free = replaces || c.shard.store.entry(db, key, c.now).is_none();
    require(is_free, "BUSYKEY Target key name already exists.")?;
    let ttl = c.integer(2)?;
    require(ttl >= 0, "ERR Invalid TTL value, must be >= 0")?;
    let at = ttl.checked_add(if is_absolute { 0 } else { now.0 as i64 });
    let budget = match c.shard.settings.maxmemory as usize {
        0 => MAX_EXPANDED_BYTES,
        limit => limit.saturating_mul(2).clamp(MIN_EXPANDED_BYTES, MAX_EXPANDED_BYTES),
    };

    const MAX_EXPANSION: usize = 256;

    // The decoded value is copied into the store and the journal.
    let room = room::left(Need::Work) / (1 + c.shard.copies_of_writes());
    let value =
        match rdb::parse_payload_within(c.args.at(3), budget.min(room.max(room::STEP_BYTES))) {
            // A payload that exceeds its budget counts as malformed.
            Err(PayloadError::Format)
                if room / MAX_EXPANSION < c.args.at(3).len() && room < budget =>
            {
                return Err(CommandError::NoRoom);
            }
            parsed => parsed?,
        };
    let at = UnixMs(at.ok_or(CommandError::ExpireTime("restore"))? as u64);
    if ttl > 0 && at <= now {
        c.shard.store.remove(db, key, c.now);
    } else {
        store_value(c, key, value)?;
        c.shard.store.set_expiry(db, key, (ttl > 0).then_some(at), c.now)?;

        // As in Redis, each option applies only under the policies that track it.
        let policy = c.shard.settings.policy;
        let is_tracked = match usage {
            Some(Frequency(_)) => policy.ranks_by_frequency(),
            _ => !policy.counts_uses(),
        };
        if let Some(usage) = usage.filter(|_| is_tracked) {
            c.shard.store.set_usage(db, key, usage, c.now);
        }
        c.notify(key, EventClass::Generic, "restore");
    }
    c.reply.ok();
    Ok(())
}

fn store_value(c: &mut Context<'_>, key: Key<'_>, value: Value) -> Done {
    let (db, now) = (c.session.db, c.now);
    match value {
        Value::String(bytes) if bytes.len() > store::MAX_VALUE_BYTES => Err(CommandError::TooLong),
        Value::String(bytes) => {
            c.shard.store.set(db, key, NewValue::Bytes(&bytes), Expiry::Never, now)?;
            pace::free(bytes);
            Ok(())
        }
        Value::List(items) => store_items(c, key, items, |list: &mut Change<'_, List>, item| {
            list.push(End::Right, item);
            true
        }),
        Value::Set(items) => {
            store_items(c, key, items, |set: &mut Change<'_, Set>, item| set.add(item))
        }
        Value::SortedSet(items) => {
            store_items(c, key, items, |set: &mut Change<'_, SortedSet>, (score, member)| {
                !score.is_nan() && set.set(member, *score + 0.0).is_none()
            })
        }
        Value::Hash(items) => {
            store_items(c, key, items, |hash: &mut Change<'_, Hash>, (field, value, at)| {
                at.is_some_and(|at| at <= now.unix_ms())
                    || hash.set(field, value, at.map_or(Expiry::Never, Expiry::At))
            })
        }
        Value::Json(root) if root.content_bytes() > store::json::MAX_BYTES => {
            Err(CommandError::TooLong)
        }
        Value::Json(root) => {
            c.shard.check_new_formats()?;
            Ok(c.shard.store.replace(db, key, Document::new(root), now)?)
        }
        Value::Sketch(Kind::Bloom, buffer) => {
            Ok(c.shard.store.replace::<Bloom>(db, key, Sketch(buffer), now)?)
        }
        Value::Sketch(_, buffer) => {
            Ok(c.shard.store.replace::<CountMin>(db, key, Sketch(buffer), now)?)
        }
        Value::Stream(stream) if stream.has_long_names() => Err(PayloadError::Format.into()),
        Value::Stream(stream) => Ok(c.shard.store.replace(db, key, *stream, now)?),
        Value::Item(..) | Value::Foreign(_) => Err(PayloadError::Format.into()),
    }
}

/// Builds a collection and stores it. `add` returns `false` for a duplicate or invalid item.
fn store_items<T: Collection, I>(
    c: &mut Context<'_>,
    key: Key<'_>,
    items: Vec<I>,
    add: impl Fn(&mut Change<'_, T>, &I) -> bool,
) -> Done {
    let mut is_valid = !items.is_empty();
    let value = c.build(|change| is_valid &= items.iter().all(|item| add(change, item)));
    pace::free(items);

    if !is_valid {
        return Err(PayloadError::Format.into());
    }
    Ok(c.shard.store.replace(c.session.db, key, value, c.now)?)
}
