//! The `cjson` library, compatible with the Lua CJSON 2.1 that Redis ships
//! (<https://github.com/mpx/lua-cjson>).
//!
//! Options apply only to the script that sets them.

#![forbid(unsafe_code)]

mod decode;
mod encode;

use mlua::{Lua, MultiValue, Table, Value};

use super::arguments::{Arguments, Failed, finish};
use super::engine::{json_options, set_json_options};
use super::native::{self, Body, Call};

/// Hard limit on nesting, whatever a script configures, to prevent a stack overflow.
const DEPTH_MAX: u32 = 1_000;

/// Encoding of NaN and infinity, which JSON cannot represent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InvalidNumbers {
    Refused,
    Written,
    Null,
}

/// The `cjson` settings of the running script.
#[derive(Clone, Copy, Debug)]
pub(super) struct Options {
    sparse_convert: bool,
    sparse_ratio: u32,
    sparse_safe: u32,
    encode_depth: u32,
    decode_depth: u32,
    precision: u32,
    keep_buffer: bool,
    encode_invalid: InvalidNumbers,
    decode_invalid: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            sparse_convert: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            encode_depth: DEPTH_MAX,
            decode_depth: DEPTH_MAX,
            precision: 14,
            keep_buffer: true,
            encode_invalid: InvalidNumbers::Refused,
            decode_invalid: true,
        }
    }
}

/// Sets `option` from an integer argument within `range`. A nil argument leaves it unchanged.
fn whole(
    arguments: &Arguments<'_>,
    number: usize,
    range: (u32, u32),
    option: &mut u32,
) -> Result<(), Failed> {
    if arguments.get(number).is_nil() {
        return Ok(());
    }
    let value = arguments.integer_or(number, 0)?;
    let value = u32::try_from(value).ok().filter(|value| (range.0..=range.1).contains(value));
    let reason = format!("expected integer between {} and {}", range.0, range.1);
    *option = value.ok_or_else(|| arguments.wrong(1, &reason))?;
    Ok(())
}

fn switch(arguments: &Arguments<'_>, number: usize, option: &mut bool) -> Result<(), Failed> {
    match arguments.get(number) {
        Value::Nil => {}
        Value::Boolean(on) => *option = on,
        _ => match &*arguments.text(number)?.as_bytes() {
            b"on" => *option = true,
            b"off" => *option = false,
            other => {
                let other = String::from_utf8_lossy(other);
                return Err(arguments.wrong(number, &format!("invalid option '{other}'")));
            }
        },
    }
    Ok(())
}

type Set = fn(&Arguments<'_>, &mut Options) -> Result<Vec<Value>, Failed>;

const INT_MAX: u32 = i32::MAX as u32;

fn integer(value: u32) -> Vec<Value> {
    vec![Value::Integer(value.into())]
}

fn invalid_numbers(a: &Arguments<'_>, options: &mut Options) -> Result<Vec<Value>, Failed> {
    let is_null = match a.get(1) {
        Value::String(text) => text.as_bytes() == *b"null",
        _ => false,
    };
    if is_null {
        options.encode_invalid = InvalidNumbers::Null;
    } else if !a.get(1).is_nil() {
        let mut on = false;
        switch(a, 1, &mut on)?;
        let new = if on { InvalidNumbers::Written } else { InvalidNumbers::Refused };
        options.encode_invalid = new;
    }
    Ok(match options.encode_invalid {
        InvalidNumbers::Refused => vec![Value::Boolean(false)],
        InvalidNumbers::Written => vec![Value::Boolean(true)],
        InvalidNumbers::Null => vec![a.string("null")?],
    })
}

const SETTERS: [(&str, usize, Set); 7] = [
    ("encode_sparse_array", 3, |a, o| {
        switch(a, 1, &mut o.sparse_convert)?;
        whole(a, 2, (0, INT_MAX), &mut o.sparse_ratio)?;
        whole(a, 3, (0, INT_MAX), &mut o.sparse_safe)?;
        let numbers = [o.sparse_ratio, o.sparse_safe].map(|n| Value::Integer(n.into()));
        Ok([vec![Value::Boolean(o.sparse_convert)], numbers.to_vec()].concat())
    }),
    ("encode_max_depth", 1, |a, o| {
        whole(a, 1, (1, INT_MAX), &mut o.encode_depth)?;
        Ok(integer(o.encode_depth))
    }),
    ("decode_max_depth", 1, |a, o| {
        whole(a, 1, (1, INT_MAX), &mut o.decode_depth)?;
        Ok(integer(o.decode_depth))
    }),
    ("encode_number_precision", 1, |a, o| {
        whole(a, 1, (1, 14), &mut o.precision)?;
        Ok(integer(o.precision))
    }),
    ("encode_keep_buffer", 1, |a, o| {
        switch(a, 1, &mut o.keep_buffer)?;
        Ok(vec![Value::Boolean(o.keep_buffer)])
    }),
    ("encode_invalid_numbers", 1, invalid_numbers),
    ("decode_invalid_numbers", 1, |a, o| {
        switch(a, 1, &mut o.decode_invalid)?;
        Ok(vec![Value::Boolean(o.decode_invalid)])
    }),
];

fn expect_one_argument(call: &Call) -> Result<(), Failed> {
    if call.count() == 1 { Ok(()) } else { Err(call.bad_argument(1, "expected 1 argument")) }
}

static CONVERSIONS: [(&str, Body); 2] = [
    ("encode", |call, results, buffer| {
        expect_one_argument(call)?;
        encode::encode(call.get(1), json_options(), buffer)?;
        results.push_string(buffer);
        Ok(())
    }),
    ("decode", |call, results, buffer| {
        expect_one_argument(call)?;
        decode::decode(call.text(1)?, json_options(), results, buffer)
    }),
];

/// Builds the `cjson` table.
pub(super) fn functions(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    for (name, max, set) in SETTERS {
        let function = lua.create_function(move |lua, values: MultiValue| {
            let arguments = Arguments::new(lua, name, values);
            let mut new = json_options();
            let done = if arguments.len() > max {
                Err(arguments.wrong(max + 1, "found too many arguments"))
            } else {
                set(&arguments, &mut new)
            };
            set_json_options(new);
            finish(lua, done.map(MultiValue::from_vec))
        })?;
        table.raw_set(name, function)?;
    }
    native::register(lua, &table, &CONVERSIONS)?;
    Ok(table)
}
