//! Commands on the bits of strings. Bit 0 is the most significant bit of the first byte.

#![forbid(unsafe_code)]

use std::ops::Range;

use base::room;
use store::notify::EventClass;
use store::number;
use store::pace;
use store::simd;
use store::{Expiry, Key, NewValue, Value};

use super::options::{is, require};
use super::strings::longest_value;
use crate::command::{CommandError, Context};

type Done = Result<(), CommandError>;

pub(super) const BAD_OFFSET: CommandError =
    CommandError::Text("ERR bit offset is not an integer or out of range");

/// The padding of a string that needs no check of the memory beyond that of any write.
const UNCHECKED_GROWTH_BYTES: usize = 1 << 20;

impl Context<'_> {
    /// The bytes of a key's string, if the key exists.
    pub(super) fn string_bytes(&mut self, key: Key<'_>) -> Result<Option<&[u8]>, CommandError> {
        self.notify_if_missing(key);
        let touch = self.touch();
        let shard = &mut *self.shard;
        let found = shard.store.get(self.session.db, key, self.now, touch)?;
        shard.stats.count_lookup(found.is_some());
        Ok(found.map(Value::bytes))
    }

    /// Fails if padding a string to `len` bytes lacks room, or would by itself exceed `maxmemory`.
    /// Growth of up to 1 MiB is subject only to the usual `maxmemory` check, which scripts and
    /// transactions may bypass.
    pub(super) fn check_growth(&mut self, key: Key<'_>, len: usize) -> Done {
        let limit = self.shard.settings.maxmemory;
        let is_above_limit = limit > 0 && len as u64 > limit;
        if len < room::STEP_BYTES || !is_above_limit && self.shard.memory_ceiling == 0 {
            return self.ask_to_patch(key, 0);
        }

        let found = self.shard.store.get(self.session.db, key, self.now, false)?;
        let growth = len.saturating_sub(found.map_or(0, |value| value.bytes().len()));
        if growth > UNCHECKED_GROWTH_BYTES && is_above_limit {
            self.shard.stats.refused_out_of_memory.add(1);
            return Err(CommandError::OutOfMemory);
        }
        self.ask_to_patch(key, growth)
    }

    /// Checks that a bit offset is within the maximum string length.
    pub(super) fn bit_offset(&self, offset: Option<i64>) -> Result<usize, CommandError> {
        let offset = offset.and_then(|offset| usize::try_from(offset).ok());
        offset.filter(|offset| offset / 8 < longest_value(self)).ok_or(BAD_OFFSET)
    }
}

/// The bit at an offset; 0 beyond the end.
pub(super) fn bit_at(bytes: &[u8], offset: usize) -> bool {
    bytes.get(offset / 8).is_some_and(|byte| byte & (0x80 >> (offset % 8)) != 0)
}

pub(crate) fn getbit(c: &mut Context<'_>) -> Done {
    let offset = c.bit_offset(number::integer(c.args.at(2)))?;
    let bit = bit_at(c.string_bytes(c.key(1))?.unwrap_or_default(), offset);
    c.reply.integer(bit.into());
    Ok(())
}

pub(crate) fn setbit(c: &mut Context<'_>) -> Done {
    let (key, offset) = (c.key(1), c.bit_offset(number::integer(c.args.at(2)))?);
    require(matches!(c.args.at(3), b"0" | b"1"), "ERR bit is not an integer or out of range")?;
    c.check_growth(key, offset / 8 + 1)?;
    let stored = c.string_bytes(key)?.and_then(|bytes| bytes.get(offset / 8).copied());
    let (old, mask) = (stored.unwrap_or(0), 0x80 >> (offset % 8));
    let new = if c.args.at(3) == b"1" { old | mask } else { old & !mask };
    if stored != Some(new) {
        c.shard.store.write_at(c.session.db, key, offset / 8, &[new], c.now)?;
        c.notify(key, EventClass::String, "setbit");
    }
    c.reply.integer((old & mask != 0).into());
    Ok(())
}

/// The optional `start [end [BYTE | BIT]]` of BITCOUNT and BITPOS.
struct Span {
    start: i64,
    end: Option<i64>,
    unit_bits: usize,
}

impl Span {
    fn parse(c: &Context<'_>, at: usize) -> Result<Self, CommandError> {
        if c.args.len() > at + 3 {
            return Err(CommandError::Syntax);
        }
        let optional = |n| c.args.get(n).map(|_| c.integer(n)).transpose();
        let (start, end) = (optional(at)?.unwrap_or(0), optional(at + 1)?);
        let unit_bits = match c.args.get(at + 2) {
            Some(unit) if is(unit, "bit") => 1,
            Some(unit) if !is(unit, "byte") => return Err(CommandError::Syntax),
            _ => 8,
        };
        Ok(Self { start, end, unit_bits })
    }

    /// The selected bits of a string of `len` bytes.
    fn bits(&self, len: usize) -> Range<usize> {
        let units = len * 8 / self.unit_bits;
        let index = |n: i64| (if n < 0 { n + units as i64 } else { n }).max(0) as usize;
        let end = units.min(index(self.end.unwrap_or(-1)) + 1);
        index(self.start).min(end) * self.unit_bits..end * self.unit_bits
    }
}

/// Splits bits into those before the first whole byte, the whole bytes, and the remaining bits.
fn split_bits(bits: Range<usize>) -> (Range<usize>, Range<usize>, Range<usize>) {
    let first = bits.start.next_multiple_of(8).min(bits.end);
    let last = (bits.end / 8 * 8).max(first);
    (bits.start..first, first / 8..last / 8, last..bits.end)
}

pub(crate) fn bitcount(c: &mut Context<'_>) -> Done {
    let span = Span::parse(c, 2)?;
    let bytes = c.string_bytes(c.key(1))?.unwrap_or_default();
    let is_inverted = span.start < 0 && span.end.is_some_and(|end| end < span.start);
    let (head, whole, tail) = split_bits(if is_inverted { 0..0 } else { span.bits(bytes.len()) });
    let count = pace::pieces(&bytes[whole]).map(simd::count_ones).sum::<usize>()
        + head.chain(tail).filter(|offset| bit_at(bytes, *offset)).count();
    c.reply.count(count);
    Ok(())
}

pub(crate) fn bitpos(c: &mut Context<'_>) -> Done {
    let bit = c.integer(2)?;
    require(matches!(bit, 0 | 1), "ERR The bit argument must be 1 or 0.")?;
    let (span, wanted) = (Span::parse(c, 3)?, bit == 1);
    let Some(bytes) = c.string_bytes(c.key(1))? else {
        c.reply.integer(-bit);
        return Ok(());
    };
    let bits = span.bits(bytes.len());
    let (head, whole, _) = split_bits(bits.clone());
    let other = if wanted { 0 } else { 0xFF };
    let words = pace::pieces(&bytes[whole]).flat_map(|piece| piece.as_chunks::<8>().0);
    let skipped = 64 * words.take_while(|word| **word == [other; 8]).count();
    let rest = head.end + skipped..bits.end;
    let found = head.chain(rest).find(|offset| bit_at(bytes, *offset) == wanted);
    // Without an end, the string counts as followed by zeroes.
    let beyond = (!wanted && span.end.is_none() && !bits.is_empty()).then_some(bits.end);
    c.reply.integer(found.or(beyond).map_or(-1, |offset| offset as i64));
    Ok(())
}

pub(crate) fn bitop(c: &mut Context<'_>) -> Done {
    fn combine(result: &mut [u8], source: &[u8], operation: impl Fn(u8, u8) -> u8) {
        let (shared, rest) = result.split_at_mut(source.len());
        for (piece, source) in shared.chunks_mut(pace::PIECE_BYTES).zip(pace::pieces(source)) {
            piece.iter_mut().zip(source).for_each(|(byte, other)| *byte = operation(*byte, *other));
        }
        for piece in rest.chunks_mut(pace::PIECE_BYTES) {
            pace::bytes(piece.len());
            piece.iter_mut().for_each(|byte| *byte = operation(*byte, 0));
        }
    }
    let operations = ["and", "or", "xor", "not", "diff", "diff1", "andor", "one"];
    let operation = operations.into_iter().find(|name| is(c.args.at(1), name));
    let operation = operation.ok_or(CommandError::Syntax)?;
    // These operations compare the first source with the union of the others.
    let has_subject = matches!(operation, "diff" | "diff1" | "andor");
    if has_subject && c.args.len() < 5 {
        let name = operation.to_uppercase();
        let error = format!("ERR BITOP {name} must be called with at least two source keys.");
        return Err(CommandError::Other(error));
    }
    let error = "ERR BITOP NOT must be called with a single source key.";
    require(operation != "not" || c.args.len() == 4, error)?;

    let longest = (3..c.args.len()).map(|n| c.bytes_of(c.key(n))).max().unwrap_or(0);
    c.ask_to_store(longest, longest * (1 + usize::from(operation == "one")))?;

    // For ONE, `seen` is the union of the earlier sources.
    let (mut result, mut seen) = (Vec::<u8>::new(), Vec::<u8>::new());
    for n in (3 + usize::from(has_subject)..c.args.len()).chain(has_subject.then_some(3)) {
        let source = c.string_bytes(c.key(n))?.unwrap_or_default();
        let len = result.len().max(source.len());
        pace::resize(&mut result, len, 0);
        match operation {
            "not" => combine(&mut result, source, |_, byte| !byte),
            "and" if n > 3 => combine(&mut result, source, |a, b| a & b),
            "xor" => combine(&mut result, source, |a, b| a ^ b),
            "diff" if n == 3 => combine(&mut result, source, |others, first| first & !others),
            "diff1" if n == 3 => combine(&mut result, source, |others, first| others & !first),
            "andor" if n == 3 => combine(&mut result, source, |others, first| others & first),
            "one" => {
                pace::resize(&mut seen, len, 0);
                let targets =
                    result.chunks_mut(pace::PIECE_BYTES).zip(seen.chunks_mut(pace::PIECE_BYTES));
                for ((once, seen), source) in targets.zip(pace::pieces(source)) {
                    for ((once, seen), byte) in once.iter_mut().zip(seen).zip(source) {
                        (*once, *seen) = (*once & !byte | byte & !*seen, *seen | byte);
                    }
                }
            }
            _ => combine(&mut result, source, |a, b| a | b),
        }
    }
    let (key, db) = (c.key(2), c.session.db);
    if result.is_empty() {
        c.shard.store.remove(db, key, c.now);
    } else {
        c.shard.store.set(db, key, NewValue::Bytes(&result), Expiry::Never, c.now)?;
        c.notify(key, EventClass::String, "set");
    }
    c.reply.count(result.len());

    pace::free(result);
    pace::free(seen);
    Ok(())
}
