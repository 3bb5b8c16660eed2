//! The native part of the LuaJIT extensions: `bit`, and a random generator for each state.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;

use mlua::{Lua, Table, Variadic};

use super::{Script, source};

/// Adds the LuaJIT-compatible extensions, such as `bit`, to a new Lua state.
pub(super) fn install(lua: &Lua, script: &Script, seed: u64) -> mlua::Result<()> {
    let directory = script.file.as_deref().and_then(Path::parent).and_then(Path::to_str);
    let read_source = |lua: &Lua, path: String| match source::read(Path::new(&path)) {
        Ok(text) => Ok((Some(lua.create_string(text)?), None)),
        Err(error) => Ok((None, Some(format!("cannot open {path}: {error}")))),
    };
    let host = lua.create_table()?;
    host.set("directory", directory.filter(|name| !name.is_empty()).unwrap_or("."))?;
    host.set("architecture", std::env::consts::ARCH)?;
    host.set("prints_to_stderr", script.prints_to_stderr)?;
    host.set("read_source", lua.create_function(read_source)?)?;
    host.set("bit", bit_library(lua)?)?;
    add_random(lua, &host, seed)?;
    lua.load(include_str!("luajit.lua")).set_name("=luajit").call(host)
}

/// Replaces `math.random` with a per-state generator. Lua 5.1 uses C's `rand`, whose state and lock
/// all threads share, and whose range is 31 bits.
fn add_random(lua: &Lua, host: &Table, seed: u64) -> mlua::Result<()> {
    let rng = Rc::new(RefCell::new(fastrand::Rng::with_seed(seed)));
    let seeded = rng.clone();
    let random = move |_: &Lua, bounds: (Option<f64>, Option<f64>)| {
        let fraction = rng.borrow_mut().f64();
        Ok(match bounds {
            (None, _) => fraction,
            (Some(high), None) => (fraction * high).floor() + 1.0,
            (Some(low), Some(high)) => (fraction * (high - low + 1.0)).floor() + low,
        })
    };
    let randomseed = move |_: &Lua, seed: f64| {
        seeded.borrow_mut().seed(seed.to_bits());
        Ok(())
    };
    host.set("random", lua.create_function(random)?)?;
    host.set("randomseed", lua.create_function(randomseed)?)
}

/// A number modulo 2^32, as Lua BitOp converts its arguments.
fn to_bits(number: f64) -> i32 {
    number.round_ties_even().rem_euclid(4_294_967_296.0) as u32 as i32
}

type Unary = fn(i32) -> i32;
type Binary = fn(i32, i32) -> i32;

fn bit_library(lua: &Lua) -> mlua::Result<Table> {
    let unary: [(&str, Unary); 3] =
        [("tobit", |x| x), ("bnot", |x| !x), ("bswap", i32::swap_bytes)];
    let folds: [(&str, Binary); 3] =
        [("band", |x, y| x & y), ("bor", |x, y| x | y), ("bxor", |x, y| x ^ y)];
    let shifts: [(&str, Binary); 5] = [
        ("lshift", |x, n| x << n),
        ("rshift", |x, n| (x as u32 >> n) as i32),
        ("arshift", |x, n| x >> n),
        ("rol", |x, n| x.rotate_left(n as u32)),
        ("ror", |x, n| x.rotate_right(n as u32)),
    ];
    let bit = lua.create_table()?;
    for (name, apply) in unary {
        bit.set(name, lua.create_function(move |_, x: f64| Ok(apply(to_bits(x))))?)?;
    }
    for (name, apply) in folds {
        let fold = move |_: &Lua, (first, rest): (f64, Variadic<f64>)| {
            Ok(rest.iter().copied().map(to_bits).fold(to_bits(first), apply))
        };
        bit.set(name, lua.create_function(fold)?)?;
    }
    for (name, apply) in shifts {
        let shift = move |_: &Lua, (x, n): (f64, f64)| Ok(apply(to_bits(x), to_bits(n) & 31));
        bit.set(name, lua.create_function(shift)?)?;
    }
    let tohex = |_: &Lua, (x, digits): (f64, Option<f64>)| {
        let (x, digits) = (to_bits(x), digits.map_or(8, to_bits));
        let text = if digits < 0 { format!("{x:08X}") } else { format!("{x:08x}") };
        Ok(text[8 - digits.unsigned_abs().min(8) as usize..].to_owned())
    };
    bit.set("tohex", lua.create_function(tohex)?)?;
    Ok(bit)
}
