//! The `cmsgpack` library: MessagePack (<https://github.com/msgpack/msgpack/blob/master/spec.md>),
//! compatible with lua-cmsgpack. The `bin` and `ext` types are not supported.

#![forbid(unsafe_code)]

use std::ops::ControlFlow;

use mlua::{Lua, Table};

use super::arguments::Failed;
use super::engine::{append, is_too_large};
use super::native::{self, Body, Call};
use super::stack::{Builder, Item, TableRef};
use super::steps;

/// Maximum nesting when encoding. Deeper tables become nil.
const DEPTH_WRITTEN: u32 = 16;
/// Maximum nesting when decoding, to prevent a stack overflow.
const DEPTH_READ: u32 = 1_000;

fn head(out: &mut Vec<u8>, short: (u8, usize), codes: [u8; 2], len: usize) {
    match len {
        _ if len <= short.1 => out.push(short.0 | len as u8),
        ..=0xFFFF => {
            out.push(codes[0]);
            out.extend((len as u16).to_be_bytes());
        }
        _ => {
            out.push(codes[1]);
            out.extend((len as u32).to_be_bytes());
        }
    }
}

fn write_integer(out: &mut Vec<u8>, n: i64) {
    match n {
        -32..=127 => out.push(n as u8),
        128..=0xFF => out.extend([0xCC, n as u8]),
        -128..=-33 => out.extend([0xD0, n as u8]),
        256..=0xFFFF => {
            out.push(0xCD);
            out.extend((n as u16).to_be_bytes());
        }
        -0x8000..=-129 => {
            out.push(0xD1);
            out.extend((n as i16).to_be_bytes());
        }
        0x1_0000..=0xFFFF_FFFF => {
            out.push(0xCE);
            out.extend((n as u32).to_be_bytes());
        }
        -0x8000_0000..=-0x8001 => {
            out.push(0xD2);
            out.extend((n as i32).to_be_bytes());
        }
        _ => {
            out.push(if n < 0 { 0xD3 } else { 0xCF });
            out.extend(n.to_be_bytes());
        }
    }
}

fn write_number(out: &mut Vec<u8>, n: f64) {
    if f64::from(n as f32) == n {
        out.push(0xCA);
        out.extend((n as f32).to_be_bytes());
    } else {
        out.push(0xCB);
        out.extend(n.to_be_bytes());
    }
}

fn write(out: &mut Vec<u8>, value: Item<'_>, depth: u32) -> Result<(), Failed> {
    if is_too_large(out.len()) {
        return Err("not enough memory".into());
    }
    match value {
        Item::Boolean(yes) => out.push(if yes { 0xC3 } else { 0xC2 }),
        Item::Number(n) => match value.integer() {
            Some(n) => write_integer(out, n),
            None => write_number(out, n),
        },
        Item::String(text) => {
            match text.len() {
                32..=0xFF => out.extend([0xD9, text.len() as u8]),
                len => head(out, (0xA0, 31), [0xDA, 0xDB], len),
            }
            append(out, text)?;
        }
        Item::Table(table) if depth < DEPTH_WRITTEN => return write_table(out, table, depth + 1),
        _ => out.push(0xC0),
    }
    Ok(())
}

fn write_table(out: &mut Vec<u8>, table: TableRef<'_>, depth: u32) -> Result<(), Failed> {
    let (mut count, mut max, mut is_array) = (0_usize, 0_i64, true);
    table.for_each(|key, _| {
        count += 1;
        match key.integer() {
            Some(index @ 1..) => max = max.max(index),
            _ => is_array = false,
        }
        Ok(ControlFlow::Continue(()))
    })?;
    if is_array && max == count as i64 {
        head(out, (0x90, 15), [0xDC, 0xDD], count);
        return table.for_each_element(count as u64, |value| write(out, value, depth));
    }
    head(out, (0x80, 15), [0xDE, 0xDF], count);
    table.for_each(|key, value| {
        write(out, key, depth)?;
        write(out, value, depth).map(ControlFlow::Continue)
    })
}

struct Reader<'a> {
    rest: &'a [u8],
    depth: u32,
}

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], Failed> {
        let (taken, rest) = self.rest.split_at_checked(len).ok_or("Missing bytes in input.")?;
        self.rest = rest;
        Ok(taken)
    }

    fn bytes<const N: usize>(&mut self) -> Result<[u8; N], Failed> {
        Ok(self.take(N)?.try_into().map_err(|_| "Missing bytes in input.")?)
    }

    fn len<const N: usize>(&mut self) -> Result<usize, Failed> {
        Ok(self.bytes::<N>()?.iter().fold(0, |len, byte| len << 8 | usize::from(*byte)))
    }

    fn number(&mut self, code: u8) -> Result<f64, Failed> {
        Ok(match code {
            0x00..=0x7F | 0xE0..=0xFF => (code as i8).into(),
            0xCA => f32::from_be_bytes(self.bytes()?).into(),
            0xCB => f64::from_be_bytes(self.bytes()?),
            0xCC => u8::from_be_bytes(self.bytes()?).into(),
            0xCD => u16::from_be_bytes(self.bytes()?).into(),
            0xCE => u32::from_be_bytes(self.bytes()?).into(),
            0xCF => u64::from_be_bytes(self.bytes()?) as f64,
            0xD0 => i8::from_be_bytes(self.bytes()?).into(),
            0xD1 => i16::from_be_bytes(self.bytes()?).into(),
            0xD2 => i32::from_be_bytes(self.bytes()?).into(),
            0xD3 => i64::from_be_bytes(self.bytes()?) as f64,
            _ => return Err("Bad data format in input.".into()),
        })
    }

    /// Decodes the next MessagePack value and pushes it onto the Lua stack.
    fn value(&mut self, stack: &mut Builder) -> Result<(), Failed> {
        let [code] = self.bytes()?;
        let len = match code {
            0x80..=0x9F => usize::from(code & 15),
            0xA0..=0xBF => usize::from(code & 31),
            0xD9 => self.len::<1>()?,
            0xDA | 0xDC | 0xDE => self.len::<2>()?,
            0xDB | 0xDD | 0xDF => self.len::<4>()?,
            _ => 0,
        };
        match code {
            0x80..=0x8F | 0xDE | 0xDF => self.map(stack, len)?,
            0x90..=0x9F | 0xDC | 0xDD => self.array(stack, len)?,
            0xA0..=0xBF | 0xD9..=0xDB => stack.push_string(self.take(len)?),
            0xC0 => stack.push_nil(),
            0xC2 | 0xC3 => stack.push_boolean(code == 0xC3),
            _ => stack.push_number(self.number(code)?),
        }
        Ok(())
    }

    fn descend(&mut self, stack: &mut Builder) -> Result<(), Failed> {
        self.depth += 1;
        if self.depth > DEPTH_READ {
            return Err("Too many nested structures in input.".into());
        }
        stack.push_table()
    }

    fn array(&mut self, stack: &mut Builder, len: usize) -> Result<(), Failed> {
        self.descend(stack)?;
        for index in (1..).take(len) {
            self.value(stack)?;
            stack.set_element(index)?;
        }
        self.depth -= 1;
        Ok(())
    }

    fn map(&mut self, stack: &mut Builder, len: usize) -> Result<(), Failed> {
        self.descend(stack)?;
        for _ in 0..len {
            self.value(stack)?;
            self.value(stack)?;
            stack.set_field()?;
        }
        self.depth -= 1;
        Ok(())
    }
}

/// Decodes up to `limit` values from `offset`. With a limit, the first result is the next offset,
/// or -1 at the end.
fn unpack(
    call: &Call,
    results: &mut Builder,
    limit: Option<i64>,
    offset: i64,
) -> Result<(), Failed> {
    let text = call.text(1)?;
    let len = text.len();
    if offset < 0 || limit.is_some_and(|limit| limit < 0) {
        return Err(format!(
            "Invalid request to unpack with offset of {offset} and limit of {len}."
        )
        .into());
    }
    let rest = text.get(offset as usize..);
    let rest =
        rest.ok_or_else(|| format!("Start offset {offset} greater than input length {len}."))?;
    let mut reader = Reader { rest, depth: 0 };
    let mut count = 0;
    // As in lua-cmsgpack, a zero limit with a zero offset decodes everything.
    let all = limit.is_none_or(|limit| limit == 0 && offset == 0);
    while !reader.rest.is_empty() && (all || i64::from(count) < limit.unwrap_or(0)) {
        if count > 7_000 {
            let reason = "too many return values at once; use unpack_one or unpack_limit instead.";
            return Err(format!("stack overflow ({reason})").into());
        }
        steps::spend(steps::VALUE)?;
        reader.value(results)?;
        results.reserve()?;
        count += 1;
    }
    if !all {
        let next = if reader.rest.is_empty() { -1.0 } else { (len - reader.rest.len()) as f64 };
        results.push_number(next);
        results.move_below(count);
    }
    Ok(())
}

static FUNCTIONS: [(&str, Body); 4] = [
    ("pack", |call, results, out| {
        if call.count() == 0 {
            return Err(call.bad_argument(0, "MessagePack pack needs input."));
        }
        (1..=call.count()).try_for_each(|number| write(out, call.get(number), 0))?;
        results.push_string(out);
        Ok(())
    }),
    ("unpack", |call, results, _| unpack(call, results, None, 0)),
    ("unpack_one", |call, results, _| unpack(call, results, Some(1), call.integer(2, Some(0))?)),
    ("unpack_limit", |call, results, _| {
        unpack(call, results, Some(call.integer(2, None)?), call.integer(3, Some(0))?)
    }),
];

/// Builds the `cmsgpack` table.
pub(super) fn functions(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    native::register(lua, &table, &FUNCTIONS)?;
    Ok(table)
}
