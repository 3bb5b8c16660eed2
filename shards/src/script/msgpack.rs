//! The library `cmsgpack`: MessagePack (<https://github.com/msgpack/msgpack/blob/master/spec.md>), as
//! lua-cmsgpack writes and reads it. Binary strings and extensions are not among what it knows.

#![forbid(unsafe_code)]

use mlua::{Lua, MultiValue, Table, Value};

use super::arguments::{Arguments, Failed, finish};
use super::engine::MAX_RESULT_BYTES;

/// Tables within tables that are written; deeper ones are null.
const DEPTH_WRITTEN: u32 = 16;
/// Arrays and maps within each other that are read: the stack has an end.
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

fn write(out: &mut Vec<u8>, value: &Value, depth: u32) -> Result<(), Failed> {
    if out.len() > MAX_RESULT_BYTES {
        return Err("not enough memory".into());
    }
    match value {
        Value::Boolean(yes) => out.push(if *yes { 0xC3 } else { 0xC2 }),
        Value::Integer(n) => write_integer(out, *n),
        Value::Number(n) => write_number(out, *n),
        Value::String(text) => {
            let text = text.as_bytes();
            match text.len() {
                32..=0xFF => out.extend([0xD9, text.len() as u8]),
                len => head(out, (0xA0, 31), [0xDA, 0xDB], len),
            }
            out.extend_from_slice(&text);
        }
        Value::Table(table) if depth < DEPTH_WRITTEN => return write_table(out, table, depth + 1),
        _ => out.push(0xC0),
    }
    Ok(())
}

fn write_table(out: &mut Vec<u8>, table: &Table, depth: u32) -> Result<(), Failed> {
    let (mut count, mut max, mut is_array) = (0_usize, 0_i64, true);
    for pair in table.pairs::<Value, Value>() {
        count += 1;
        match pair?.0 {
            Value::Integer(index) if index > 0 => max = max.max(index),
            _ => is_array = false,
        }
    }
    if is_array && max == count as i64 {
        head(out, (0x90, 15), [0xDC, 0xDD], count);
        for index in 1..=max {
            write(out, &table.raw_get(index)?, depth)?;
        }
        return Ok(());
    }
    head(out, (0x80, 15), [0xDE, 0xDF], count);
    for pair in table.pairs::<Value, Value>() {
        let (key, value) = pair?;
        write(out, &key, depth)?;
        write(out, &value, depth)?;
    }
    Ok(())
}

struct Reader<'a> {
    lua: &'a Lua,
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

    fn text(&mut self, len: usize) -> Result<Value, Failed> {
        let text = self.take(len)?;
        Ok(Value::String(self.lua.create_string(text)?))
    }

    fn value(&mut self) -> Result<Value, Failed> {
        let [code] = self.bytes()?;
        Ok(match code {
            0x00..=0x7F => Value::Integer(code.into()),
            0xE0..=0xFF => Value::Integer((code as i8).into()),
            0x80..=0x8F => return self.map((code & 15).into()),
            0x90..=0x9F => return self.array((code & 15).into()),
            0xA0..=0xBF => return self.text((code & 31).into()),
            0xC0 => Value::Nil,
            0xC2 => Value::Boolean(false),
            0xC3 => Value::Boolean(true),
            0xCA => Value::Number(f32::from_be_bytes(self.bytes()?).into()),
            0xCB => Value::Number(f64::from_be_bytes(self.bytes()?)),
            0xCC => Value::Integer(self.bytes::<1>()?[0].into()),
            0xCD => Value::Integer(u16::from_be_bytes(self.bytes()?).into()),
            0xCE => Value::Integer(u32::from_be_bytes(self.bytes()?).into()),
            0xCF => Value::Number(u64::from_be_bytes(self.bytes()?) as f64),
            0xD0 => Value::Integer(i8::from_be_bytes(self.bytes()?).into()),
            0xD1 => Value::Integer(i16::from_be_bytes(self.bytes()?).into()),
            0xD2 => Value::Integer(i32::from_be_bytes(self.bytes()?).into()),
            0xD3 => Value::Integer(i64::from_be_bytes(self.bytes()?)),
            0xD9 => {
                let len = self.len::<1>()?;
                return self.text(len);
            }
            0xDA => {
                let len = self.len::<2>()?;
                return self.text(len);
            }
            0xDB => {
                let len = self.len::<4>()?;
                return self.text(len);
            }
            0xDC => {
                let len = self.len::<2>()?;
                return self.array(len);
            }
            0xDD => {
                let len = self.len::<4>()?;
                return self.array(len);
            }
            0xDE => {
                let len = self.len::<2>()?;
                return self.map(len);
            }
            0xDF => {
                let len = self.len::<4>()?;
                return self.map(len);
            }
            _ => return Err("Bad data format in input.".into()),
        })
    }

    fn descend(&mut self) -> Result<Table, Failed> {
        self.depth += 1;
        if self.depth > DEPTH_READ {
            return Err("Too many nested structures in input.".into());
        }
        Ok(self.lua.create_table()?)
    }

    fn array(&mut self, len: usize) -> Result<Value, Failed> {
        let table = self.descend()?;
        for index in 1..=len {
            let value = self.value()?;
            table.raw_set(index, value)?;
        }
        self.depth -= 1;
        Ok(Value::Table(table))
    }

    fn map(&mut self, len: usize) -> Result<Value, Failed> {
        let table = self.descend()?;
        for _ in 0..len {
            let (key, value) = (self.value()?, self.value()?);
            match key {
                Value::Nil => return Err("table index is nil".into()),
                Value::Number(key) if key.is_nan() => return Err("table index is NaN".into()),
                key => table.raw_set(key, value)?,
            }
        }
        self.depth -= 1;
        Ok(Value::Table(table))
    }
}

/// At most so many values from a place on, and with a limit where the next begins (-1: nowhere).
fn unpack(
    lua: &Lua,
    arguments: &Arguments<'_>,
    limit: Option<i64>,
    offset: i64,
) -> Result<MultiValue, Failed> {
    let text = arguments.text(1)?;
    let text = text.as_bytes();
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
    let mut reader = Reader { lua, rest, depth: 0 };
    let mut found = Vec::new();
    // Neither a limit nor a place is all of it, as in the original.
    let all = limit.is_none_or(|limit| limit == 0 && offset == 0);
    while !reader.rest.is_empty() && (all || (found.len() as i64) < limit.unwrap_or(0)) {
        if found.len() > 7_000 {
            let why = "too many return values at once; use unpack_one or unpack_limit instead.";
            return Err(format!("stack overflow ({why})").into());
        }
        found.push(reader.value()?);
    }
    if !all {
        let next = if reader.rest.is_empty() { -1 } else { (len - reader.rest.len()) as i64 };
        found.insert(0, Value::Integer(next));
    }
    Ok(MultiValue::from_vec(found))
}

/// The library's functions.
pub(super) fn functions(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let pack = lua.create_function(|lua, values: MultiValue| {
        let mut out = Vec::new();
        if values.is_empty() {
            let why = "bad argument #0 to 'pack' (MessagePack pack needs input.)";
            return finish(lua, Err::<(), _>(Failed::from(why)));
        }
        let written = values.iter().try_for_each(|value| write(&mut out, value, 0));
        finish(lua, written.and_then(|()| Ok(lua.create_string(out)?)))
    })?;
    table.raw_set("pack", pack)?;
    type Run = fn(&Lua, &Arguments<'_>) -> Result<MultiValue, Failed>;
    let all: [(&'static str, Run); 3] = [
        ("unpack", |lua, a| unpack(lua, a, None, 0)),
        ("unpack_one", |lua, a| unpack(lua, a, Some(1), a.integer_or(2, 0)?)),
        ("unpack_limit", |lua, a| unpack(lua, a, Some(a.number(2)? as i64), a.integer_or(3, 0)?)),
    ];
    for (name, run) in all {
        let function = lua.create_function(move |lua, values: MultiValue| {
            finish(lua, run(lua, &Arguments::new(lua, name, values)))
        })?;
        table.raw_set(name, function)?;
    }
    Ok(table)
}
