//! BITFIELD and BITFIELD_RO: integers of any width at any bit offset of a string.

#![forbid(unsafe_code)]

use store::Value;
use store::notify::EventClass;
use store::number;
use store::pace;

use super::bitmaps::bit_at;
use super::options::{is, require};
use crate::command::{CommandError, Context, Flags};

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy)]
enum Action {
    Get,
    Set(i64, Overflow),
    Increment(i64, Overflow),
}

/// A BITFIELD field: an integer of some width at a bit offset of a string.
#[derive(Clone, Copy)]
struct Field {
    offset: usize,
    width: usize,
    is_signed: bool,
}

impl Field {
    fn parse(c: &Context<'_>, kind: &[u8], offset: &[u8]) -> Result<Self, CommandError> {
        let (is_signed, width) = match kind {
            [b'i', width @ ..] => (true, number::integer(width).filter(|n| (1..=64).contains(n))),
            [b'u', width @ ..] => (false, number::integer(width).filter(|n| (1..64).contains(n))),
            _ => (false, None),
        };
        let width = width.ok_or(CommandError::Text(
            "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
        ))?;
        let offset = match offset.strip_prefix(b"#") {
            Some(index) => number::integer(index).and_then(|index| index.checked_mul(width)),
            None => number::integer(offset),
        };
        Ok(Self { offset: c.bit_offset(offset)?, width: width as usize, is_signed })
    }

    /// The minimum length in bytes of a string that contains the whole bit field.
    fn end(self) -> usize {
        (self.offset + self.width).div_ceil(8)
    }

    fn min(self) -> i128 {
        if self.is_signed { -(1 << (self.width - 1)) } else { 0 }
    }

    fn wrap(self, value: i128) -> i128 {
        (value - self.min()).rem_euclid(1 << self.width) + self.min()
    }

    /// Applies the overflow policy to `value`. Returns the value to store, or `None` if the write
    /// fails.
    fn fit(self, value: i128, overflow: Overflow) -> Option<i128> {
        match overflow {
            Overflow::Wrap => Some(self.wrap(value)),
            Overflow::Saturate => Some(value.clamp(self.min(), self.min() + (1 << self.width) - 1)),
            Overflow::Fail => (self.wrap(value) == value).then_some(value),
        }
    }

    fn read(self, bytes: &[u8]) -> i128 {
        let bits = (self.offset..self.offset + self.width).map(|offset| bit_at(bytes, offset));
        self.wrap(bits.fold(0, |value, bit| value << 1 | i128::from(bit)))
    }

    /// Returns a copy of the string's bytes from the bit field's first byte on, with `value`
    /// written into the field.
    fn patched(self, bytes: &[u8], value: i128) -> [u8; 16] {
        let byte = |n| bytes.get(self.offset / 8 + n).copied().unwrap_or(0);
        let window = u128::from_be_bytes(std::array::from_fn(byte));
        let shift = 128 - self.offset % 8 - self.width;
        let mask = ((1_u128 << self.width) - 1) << shift;
        (window & !mask | (value as u128) << shift & mask).to_be_bytes()
    }
}

fn parse(c: &Context<'_>) -> Result<Vec<(Field, Action)>, CommandError> {
    let (mut actions, mut overflow, mut n) = (Vec::new(), Overflow::Wrap, 2);
    while let Some(word) = c.args.get(n) {
        let following = c.args.len() - 1 - n;
        let field = || Field::parse(c, c.args.at(n + 1), c.args.at(n + 2));
        if is(word, "overflow") && following >= 1 {
            overflow = match c.args.at(n + 1) {
                mode if is(mode, "wrap") => Overflow::Wrap,
                mode if is(mode, "sat") => Overflow::Saturate,
                mode if is(mode, "fail") => Overflow::Fail,
                _ => return Err(CommandError::Text("ERR Invalid OVERFLOW type specified")),
            };
            n += 2;
        } else if is(word, "get") && following >= 2 {
            actions.push((field()?, Action::Get));
            n += 3;
        } else if (is(word, "set") || is(word, "incrby")) && following >= 3 {
            let action = if is(word, "set") { Action::Set } else { Action::Increment };
            actions.push((field()?, action(c.integer(n + 3)?, overflow)));
            n += 4;
        } else {
            return Err(CommandError::Syntax);
        }
    }
    Ok(actions)
}

/// BITFIELD and BITFIELD_RO.
pub(crate) fn bitfield(c: &mut Context<'_>) -> Result<(), CommandError> {
    let (actions, key, db) = (parse(c)?, c.key(1), c.session.db);
    let writes = actions.iter().filter(|(_, action)| !matches!(action, Action::Get));
    let needed = writes.map(|(field, _)| field.end()).max().unwrap_or(0);
    let error = "ERR BITFIELD_RO only supports the GET subcommand";
    require(needed == 0 || c.spec.flags.has(Flags::WRITE), error)?;
    if needed > store::MAX_VALUE_BYTES {
        return Err(super::bitmaps::BAD_OFFSET);
    }
    if needed > 0 {
        c.check_growth(key, needed)?;
    }

    let mut has_changed = needed > c.string_bytes(key)?.unwrap_or_default().len();
    if has_changed {
        c.shard.store.write_at(db, key, needed - 1, &[0], c.now)?;
    }
    c.reply.array(actions.len());
    for (field, action) in actions {
        pace::lookup();
        let bytes = c.shard.store.get(db, key, c.now, false)?.map_or(&[][..], Value::bytes);
        let old = field.read(bytes);
        let new = match action {
            Action::Get => Some(old),
            Action::Set(value, overflow) if field.is_signed => field.fit(value.into(), overflow),
            Action::Set(value, overflow) => field.fit((value as u64).into(), overflow),
            Action::Increment(by, overflow) => field.fit(old + i128::from(by), overflow),
        };
        let Some(new) = new else {
            c.reply.null();
            continue;
        };
        if new != old {
            let (patch, start) = (field.patched(bytes, new), field.offset / 8);
            c.shard.store.write_at(db, key, start, &patch[..field.end() - start], c.now)?;
            has_changed = true;
        }
        c.reply.integer(if matches!(action, Action::Set(..)) { old } else { new } as i64);
    }
    if has_changed {
        c.notify(key, EventClass::String, "setbit");
    }
    Ok(())
}
