//! The `bit` library: 32-bit operations compatible with Lua BitOp (<https://bitop.luajit.org>).

#![forbid(unsafe_code)]

use mlua::{Lua, MultiValue, Table, Value};

use super::arguments::{Arguments, Failed, finish};

/// Returns an argument modulo 2^32, rounded half to even.
fn bits(arguments: &Arguments<'_>, number: usize) -> Result<u32, Failed> {
    const ROUNDS: f64 = 6_755_399_441_055_744.0; // 2^52 + 2^51: leaves the integer in the low bits
    Ok((arguments.number(number)? + ROUNDS).to_bits() as u32)
}

fn hexadecimal(arguments: &Arguments<'_>) -> Result<String, Failed> {
    let value = bits(arguments, 1)?;
    let digits = if arguments.len() < 2 { 8 } else { bits(arguments, 2)? as i32 };
    let count = digits.unsigned_abs().min(8) as usize;
    let text = if digits < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
    Ok(text[8 - count..].to_string())
}

type Operation = fn(&Arguments<'_>) -> Result<u32, Failed>;

/// Combines all arguments with `join`, from left to right.
fn fold(arguments: &Arguments<'_>, join: fn(u32, u32) -> u32) -> Result<u32, Failed> {
    let first = bits(arguments, 1)?;
    (2..=arguments.len()).try_fold(first, |sum, number| Ok(join(sum, bits(arguments, number)?)))
}

fn shift(arguments: &Arguments<'_>, by: fn(u32, u32) -> u32) -> Result<u32, Failed> {
    Ok(by(bits(arguments, 1)?, bits(arguments, 2)? & 31))
}

/// Builds the `bit` table.
pub(super) fn functions(lua: &Lua) -> mlua::Result<Table> {
    let all: [(&'static str, Operation); 11] = [
        ("tobit", |a| bits(a, 1)),
        ("bnot", |a| Ok(!bits(a, 1)?)),
        ("bswap", |a| Ok(bits(a, 1)?.swap_bytes())),
        ("band", |a| fold(a, |x, y| x & y)),
        ("bor", |a| fold(a, |x, y| x | y)),
        ("bxor", |a| fold(a, |x, y| x ^ y)),
        ("lshift", |a| shift(a, |x, n| x << n)),
        ("rshift", |a| shift(a, |x, n| x >> n)),
        ("arshift", |a| shift(a, |x, n| (x as i32 >> n) as u32)),
        ("rol", |a| shift(a, u32::rotate_left)),
        ("ror", |a| shift(a, u32::rotate_right)),
    ];
    let table = lua.create_table()?;
    for (name, run) in all {
        let function = lua.create_function(move |lua, values: MultiValue| {
            let result = run(&Arguments::new(lua, name, values));
            finish(lua, result.map(|bits| Value::Integer((bits as i32).into())))
        })?;
        table.raw_set(name, function)?;
    }
    let tohex = lua.create_function(|lua, values: MultiValue| {
        finish(lua, hexadecimal(&Arguments::new(lua, "tohex", values)))
    })?;
    table.raw_set("tohex", tohex)?;
    Ok(table)
}
