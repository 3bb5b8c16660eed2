//! Commands on strings.

#![forbid(unsafe_code)]

use std::ops::Range;

use store::number;
use store::pace;
use store::{Expiry, Key, MAX_VALUE_BYTES, NewValue, Value, WrongKind};

use super::comparison::Comparison;
use super::expiry::{ExpiryOption, parse_expiry};
use crate::command::working_memory::{ELEMENT_BYTES, ask};
use crate::command::{CommandError, Context};

type Done = Result<(), CommandError>;

impl<'a> Context<'a> {
    /// An argument as a value to store. A large one is shared instead of copied.
    fn new_value(&self, number: usize) -> NewValue<'a> {
        match self.args.blob(number) {
            Some(blob) => NewValue::Blob(blob.clone()),
            None => NewValue::Bytes(self.args.at(number)),
        }
    }

    fn put(&mut self, key: Key<'_>, value: NewValue<'_>, expiry: Expiry) -> Done {
        Ok(self.shard.store.set(self.session.db, key, value, expiry, self.now)?)
    }

    fn exists(&mut self, key: Key<'_>) -> bool {
        self.shard.store.entry(self.session.db, key, self.now).is_some()
    }

    /// Looks a key up for reading and counts the hit or miss.
    #[inline]
    fn look_up(&mut self, key: Key<'_>) -> Result<Option<Value<'_>>, CommandError> {
        self.notify_if_missing(key);
        let touch = self.touch();
        let found = self.shard.store.get(self.session.db, key, self.now, touch)?;
        self.shard.stats.count_lookup(found.is_some());
        Ok(found)
    }

    /// Encodes the value of a key, or null. Returns whether the key exists.
    #[inline]
    pub(crate) fn reply_value(&mut self, key: Key<'_>) -> Result<bool, CommandError> {
        let touch = self.touch();
        let found = self.shard.store.get(self.session.db, key, self.now, touch)?;
        let hit = found.is_some();
        self.reply.value_or_null(found);
        self.count_lookup(key, hit);
        Ok(hit)
    }
}

pub(crate) fn get(c: &mut Context<'_>) -> Done {
    c.reply_value(c.key(1))?;
    Ok(())
}

/// The condition under which SET writes.
enum Condition<'a> {
    Always,
    Missing,
    Present,
    Value(Comparison<'a>),
}

impl Condition<'_> {
    /// Whether the condition holds for the old value. A value of another type counts as present.
    fn holds(&self, old: Result<Option<Value<'_>>, WrongKind>) -> Result<bool, CommandError> {
        Ok(match self {
            Self::Always => true,
            Self::Missing => matches!(old, Ok(None)),
            Self::Present => !matches!(old, Ok(None)),
            Self::Value(comparison) => comparison.holds(old?.map(Value::bytes))?,
        })
    }
}

/// The options of SET.
struct SetOptions<'a> {
    condition: Condition<'a>,
    expiry: Option<ExpiryOption>,
    get: bool,
}

/// Parses the options of SET from argument `n` on.
fn set_options<'a>(c: &Context<'a>, mut n: usize) -> Result<SetOptions<'a>, CommandError> {
    let mut set = SetOptions { condition: Condition::Always, expiry: None, get: false };
    while let Some(word) = c.args.get(n) {
        let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        match (&set.condition, c.args.get(n + 1), ExpiryOption::of(word)) {
            (Condition::Always | Condition::Missing, ..) if is("nx") => {
                set.condition = Condition::Missing;
            }
            (Condition::Always | Condition::Present, ..) if is("xx") => {
                set.condition = Condition::Present;
            }

            _ if is("get") => set.get = true,
            _ if is("keepttl") && ExpiryOption::Keep.may_follow(set.expiry) => {
                set.expiry = Some(ExpiryOption::Keep);
            }
            (_, Some(_), Some(kind)) if kind(n + 1).may_follow(set.expiry) => {
                set.expiry = Some(kind(n + 1));
                n += 1;
            }
            (Condition::Always, Some(operand), _) => {
                let comparison = Comparison::parse(word, operand).ok_or(CommandError::Syntax)?;
                set.condition = Condition::Value(comparison);
                n += 1;
            }
            _ => return Err(CommandError::Syntax),
        }
        n += 1;
    }
    Ok(set)
}

pub(crate) fn set(c: &mut Context<'_>) -> Done {
    if c.args.len() == 3 {
        c.put(c.key(1), c.new_value(2), Expiry::Never)?;
        c.reply.ok();
        return Ok(());
    }
    let SetOptions { condition, expiry, get } = set_options(c, 3)?;
    let expiry = match expiry {
        None => Expiry::Never,
        Some(ExpiryOption::Keep) => Expiry::Keep,
        Some(option) => Expiry::At(parse_expiry(c, option, "set", 1)?),
    };
    let key = c.key(1);
    // Where uses are counted, the write itself counts as one, so the read must not.
    let touch = c.touch() && !c.shard.settings.policy.ranks_by_frequency();
    let (db, now, mark) = (c.session.db, c.now, c.reply.mark());
    let old = c.shard.store.get(db, key, now, touch);
    let holds = condition.holds(old)?;
    if get {
        let old = old?;
        let hit = old.is_some();
        c.reply.value_or_null(old);
        c.count_lookup(key, hit);
    }
    if holds && let Err(error) = write_or_drop(c, key, 2, expiry) {
        c.reply.rewind(mark);
        return Err(error);
    }
    match (get, holds) {
        (true, _) => {}
        (false, true) => c.reply.ok(),
        (false, false) => c.reply.null(),
    }
    Ok(())
}

/// MSETEX: like MSET, with the options of SET.
pub(crate) fn msetex(c: &mut Context<'_>) -> Done {
    let number = number::integer(c.args.at(1)).filter(|n| (1..=i64::from(i32::MAX)).contains(n));
    let number = number.map(|number| number as usize);
    let number = number.ok_or(CommandError::Text("ERR invalid numkeys value or out of range"))?;
    let end = number.checked_mul(2).and_then(|args| args.checked_add(2));
    let end = end.filter(|end| *end <= c.args.len()).ok_or(CommandError::Syntax)?;
    let SetOptions { condition, expiry, get } = set_options(c, end)?;
    if get || matches!(condition, Condition::Value(_)) {
        return Err(CommandError::Syntax);
    }
    let expiry = match expiry {
        None => Expiry::Never,
        Some(ExpiryOption::Keep) => Expiry::Keep,
        Some(option) => Expiry::At(parse_expiry(c, option, "msetex", 1)?),
    };
    let holds = (2..end).step_by(2).all(|n| match condition {
        Condition::Missing => !c.exists(c.key(n)),
        Condition::Present => c.exists(c.key(n)),
        _ => true,
    });
    if holds {
        for n in (2..end).step_by(2) {
            write_or_drop(c, c.key(n), n + 1, expiry)?;
        }
    }
    c.reply.integer(holds.into());
    Ok(())
}

/// Stores the argument at index `value` as the key's value, or removes the key if the expiry is in
/// the past.
fn write_or_drop(c: &mut Context<'_>, key: Key<'_>, value: usize, expiry: Expiry) -> Done {
    if matches!(expiry, Expiry::At(at) if at <= c.now.unix_ms()) {
        c.shard.store.remove(c.session.db, key, c.now);
        return Ok(());
    }
    c.put(key, c.new_value(value), expiry)
}

pub(crate) fn setnx(c: &mut Context<'_>) -> Done {
    let key = c.key(1);
    let free = !c.exists(key);
    if free {
        c.put(key, c.new_value(2), Expiry::Never)?;
    }
    c.reply.integer(free.into());
    Ok(())
}

fn set_with(c: &mut Context<'_>, option: ExpiryOption, name: &'static str) -> Done {
    let at = parse_expiry(c, option, name, 1)?;
    write_or_drop(c, c.key(1), 3, Expiry::At(at))?;
    c.reply.ok();
    Ok(())
}

pub(crate) fn setex(c: &mut Context<'_>) -> Done {
    set_with(c, ExpiryOption::Seconds(2), "setex")
}

pub(crate) fn psetex(c: &mut Context<'_>) -> Done {
    set_with(c, ExpiryOption::Milliseconds(2), "psetex")
}

pub(crate) fn getset(c: &mut Context<'_>) -> Done {
    let key = c.key(1);
    c.reply_value(key)?;
    c.put(key, c.new_value(2), Expiry::Never)
}

/// DELIFEQ deletes a key only if it has the given value, for example to release a lock.
pub(crate) fn delifeq(c: &mut Context<'_>) -> Done {
    let (key, db) = (c.key(1), c.session.db);
    let expected = &c.args[2];
    let held = c.shard.store.get(db, key, c.now, false)?;
    let equal = held.is_some_and(|value| pace::equal(value.bytes(), expected));
    c.reply.count(usize::from(equal && c.shard.store.remove(db, key, c.now)));
    Ok(())
}

pub(crate) fn getdel(c: &mut Context<'_>) -> Done {
    let key = c.key(1);
    let mark = c.reply.mark();

    if c.reply_value(key)? {
        c.reply.ask_for_value(mark)?;
        c.shard.store.remove(c.session.db, key, c.now);
    }
    Ok(())
}

pub(crate) fn getex(c: &mut Context<'_>) -> Done {
    let (mut expiry, mut persist, mut n) = (None, false, 2);
    while let Some(word) = c.args.get(n) {
        match (ExpiryOption::of(word), c.args.get(n + 1)) {
            _ if word.eq_ignore_ascii_case(b"persist") && expiry.is_none() => persist = true,
            (Some(kind), Some(_)) if !persist && kind(n + 1).may_follow(expiry) => {
                expiry = Some(kind(n + 1));
                n += 1;
            }
            _ => return Err(CommandError::Syntax),
        }
        n += 1;
    }
    let key = c.key(1);
    let at = expiry.map(|option| parse_expiry(c, option, "getex", 1)).transpose()?;
    if c.reply_value(key)? {
        if persist {
            c.shard.store.set_expiry(c.session.db, key, None, c.now)?;
        } else if at.is_some() {
            c.shard.store.set_expiry(c.session.db, key, at, c.now)?;
        }
    }
    Ok(())
}

pub(crate) fn mget(c: &mut Context<'_>) -> Done {
    /// Expected size of one value in a reply with many values, such as MGET's. Reserving this much
    /// per value avoids reallocating the reply buffer.
    const TYPICAL_BYTES: usize = 80;
    // Short values do not ask one by one.
    ask(c.args.len() * ELEMENT_BYTES)?;

    c.reply.bytes.reserve(TYPICAL_BYTES * (c.args.len() - 1).min(1024));
    c.reply.array(c.args.len() - 1);
    c.for_each_key(1, |c, _, key| {
        if c.reply_value(key).is_err() {
            c.reply.null();
        }
        Ok(())
    })
}

fn check_pairs(c: &Context<'_>) -> Done {
    if c.args.len().is_multiple_of(2) {
        let name = c.spec.name;
        let text = format!("ERR wrong number of arguments for '{name}' command");
        return Err(CommandError::Other(text));
    }
    Ok(())
}

pub(crate) fn mset(c: &mut Context<'_>) -> Done {
    check_pairs(c)?;
    c.for_each_key(2, |c, n, key| c.put(key, c.new_value(n + 1), Expiry::Never))?;
    c.reply.ok();
    Ok(())
}

pub(crate) fn msetnx(c: &mut Context<'_>) -> Done {
    check_pairs(c)?;
    let taken = (1..c.args.len()).step_by(2).any(|n| c.exists(c.key(n)));
    if !taken {
        for n in (1..c.args.len()).step_by(2) {
            c.put(c.key(n), c.new_value(n + 1), Expiry::Never)?;
        }
    }
    c.reply.integer((!taken).into());
    Ok(())
}

pub(crate) fn strlen(c: &mut Context<'_>) -> Done {
    let len = c.look_up(c.key(1))?.map_or(0, |value| value.bytes().len());
    c.reply.count(len);
    Ok(())
}

/// The maximum length that a string may grow to: `proto-max-bulk-len`.
pub(super) fn longest_value(c: &Context<'_>) -> usize {
    MAX_VALUE_BYTES.min(c.shard.settings.proto_max_bulk_len as usize)
}

pub(crate) fn append(c: &mut Context<'_>) -> Done {
    let (key, tail) = (c.key(1), c.args.at(2));
    let (db, now, touch) = (c.session.db, c.now, c.touch());
    let len = c.shard.store.get(db, key, now, touch)?.map(|value| value.bytes().len());
    if len.unwrap_or(0) + tail.len() > longest_value(c) {
        return Err(CommandError::TooLong);
    }
    let len = match len {
        None => {
            c.put(key, c.new_value(2), Expiry::Never)?;
            tail.len()
        }
        Some(len) => {
            c.ask_to_patch(key, 0)?;
            c.shard.store.write_at(db, key, len, tail, now)?
        }
    };
    c.reply.count(len);
    Ok(())
}

pub(crate) fn setrange(c: &mut Context<'_>) -> Done {
    let offset = c.integer(2)?;
    let (key, part) = (c.key(1), c.args.at(3));
    let Ok(offset) = usize::try_from(offset) else {
        return Err(CommandError::Text("ERR offset is out of range"));
    };
    if part.is_empty() {
        let found = c.shard.store.get(c.session.db, key, c.now, false)?;
        c.reply.count(found.map_or(0, |value| value.bytes().len()));
        return Ok(());
    }
    let found = c.shard.store.get(c.session.db, key, c.now, false)?;
    let old_len = found.map_or(0, |value| value.bytes().len());
    if offset.saturating_add(part.len()) > longest_value(c) {
        return Err(CommandError::TooLong);
    }

    // As in Redis, the padding may pass `maxmemory`. It must fit into the node's memory.
    c.ask_to_patch(key, offset.saturating_sub(old_len))?;

    let len = c.shard.store.write_at(c.session.db, key, offset, part, c.now)?;
    c.reply.count(len);
    Ok(())
}

pub(crate) fn getrange(c: &mut Context<'_>) -> Done {
    let (from, to) = (c.integer(2)?, c.integer(3)?);
    let key = c.key(1);
    let touch = c.touch();
    let found = c.shard.store.get(c.session.db, key, c.now, touch)?;
    match found {
        Some(value) => c.reply.part(value, range(value.bytes().len(), from, to)),
        None => c.reply.bulk(b""),
    }
    let hit = found.is_some();
    c.count_lookup(key, hit);
    Ok(())
}

/// Resolves the inclusive offsets `from` and `to` in `len` bytes. Negative ones count from the end.
fn range(len: usize, from: i64, to: i64) -> Range<usize> {
    let len = len as i64;
    if from < 0 && to < 0 && from > to {
        return 0..0;
    }
    let from = if from < 0 { (len.saturating_add(from)).max(0) } else { from };
    let to = if to < 0 { (len.saturating_add(to)).max(0) } else { to.min(len - 1) };
    if from > to || len == 0 {
        return 0..0;
    }
    from as usize..to as usize + 1
}
