//! Converts command replies to Lua values, and a script's return value to a reply.
//!
//! Both follow Valkey's rules. Unsafe because it works directly on Lua's stack through the C API,
//! like [`super::api`].
#![allow(unsafe_code)]

use std::ffi::{CStr, c_int};

use mlua::{ffi, lua_State};
use store::number;
use store::pace;

use super::api::{bytes_at, push_bytes, push_error};
use super::engine::{MAX_COUNTED_BYTES, current};
use super::large_result;
use crate::reply::{Protocol, Reply};

/// Splits off the first CRLF-terminated line.
fn line(bytes: &[u8]) -> (&[u8], &[u8]) {
    let end = bytes.iter().position(|byte| *byte == b'\r').unwrap_or(bytes.len());
    (&bytes[..end], bytes.get(end + 2..).unwrap_or_default())
}

/// Pushes one RESP reply from our own encoder as a Lua value, and returns the remaining bytes.
///
/// # Safety
/// As in [`super::api`].
pub(super) unsafe fn push_reply(lua: *mut lua_State, bytes: &[u8]) -> &[u8] {
    // SAFETY: as above; the bytes are the exchange's, and no command runs meanwhile.
    unsafe {
        ffi::luaL_checkstack(lua, 6, c"a reply with too many levels".as_ptr());
        let Some((kind, rest)) = bytes.split_first() else {
            ffi::lua_pushnil(lua);
            return bytes;
        };
        pace::item();

        let (head, rest) = line(rest);
        let len = || number::integer(head).unwrap_or(0);
        match kind {
            b':' => ffi::lua_pushnumber(lua, len() as f64),
            b'$' | b'*' if head == b"-1" => ffi::lua_pushboolean(lua, 0),
            b'$' => {
                let (text, rest) = rest.split_at(len() as usize);
                push_bytes(lua, text);
                return &rest[2..];
            }
            b'+' => push_field(lua, c"ok", |lua| push_bytes(lua, head)),
            b'-' => {
                // The leading `-` tells `push_error` that the text has an error code.
                push_error(lua, &bytes[..head.len() + 1]);
                ffi::lua_pushboolean(lua, 1);
                ffi::lua_setfield(lua, -2, c"ignore_error_stats_update".as_ptr());
            }
            b'_' => ffi::lua_pushnil(lua),
            b'#' => ffi::lua_pushboolean(lua, c_int::from(head == b"t")),
            b',' => {
                let value = number::parse_double(head).unwrap_or(f64::NAN);
                push_field(lua, c"double", |lua| ffi::lua_pushnumber(lua, value));
            }
            b'(' => push_field(lua, c"big_number", |lua| push_bytes(lua, head)),
            b'=' => {
                let (text, rest) = rest.split_at(len() as usize);
                push_field(lua, c"verbatim_string", |lua| {
                    push_field(lua, c"string", |lua| push_bytes(lua, text.get(4..).unwrap_or(b"")));
                    push_bytes(lua, text.get(..3).unwrap_or(b"txt"));
                    ffi::lua_setfield(lua, -2, c"format".as_ptr());
                });
                return &rest[2..];
            }
            b'%' => return push_pairs(lua, rest, len(), c"map"),
            b'~' => return push_pairs(lua, rest, len(), c"set"),
            _ => return push_array(lua, rest, len()),
        }
        rest
    }
}

unsafe fn push_field(lua: *mut lua_State, name: &CStr, push: impl FnOnce(*mut lua_State)) {
    // SAFETY: as above; `push` captures nothing that needs `Drop`.
    unsafe {
        ffi::lua_createtable(lua, 0, 1);
        push(lua);
        ffi::lua_setfield(lua, -2, name.as_ptr());
    }
}

unsafe fn push_array(lua: *mut lua_State, mut rest: &[u8], len: i64) -> &[u8] {
    // SAFETY: as above.
    unsafe {
        ffi::lua_createtable(lua, len as c_int, 0);
        for index in 1..=len {
            rest = push_reply(lua, rest);
            ffi::lua_rawseti(lua, -2, index as ffi::lua_Integer);
        }
        rest
    }
}

/// Converts a RESP3 map or set to a table on the Lua stack. The members of a set become table keys.
unsafe fn push_pairs<'a>(
    lua: *mut lua_State,
    mut rest: &'a [u8],
    len: i64,
    name: &CStr,
) -> &'a [u8] {
    // SAFETY: as above.
    unsafe {
        ffi::lua_createtable(lua, 0, 1);
        ffi::lua_createtable(lua, 0, len as c_int);
        for _ in 0..len {
            rest = push_reply(lua, rest);
            if name == c"map" {
                rest = push_reply(lua, rest);
            } else {
                ffi::lua_pushboolean(lua, 1);
            }
            ffi::lua_rawset(lua, -3);
        }
        ffi::lua_setfield(lua, -2, name.as_ptr());
        rest
    }
}

/// Truncates to an integer. Out-of-range values become `i64::MIN`, like a C cast on x86.
fn whole(value: f64) -> i64 {
    const LIMIT: f64 = 9_223_372_036_854_775_808.0;
    if value.abs() < LIMIT { value as i64 } else { i64::MIN }
}

fn null(reply: &mut Reply) {
    reply.null();
}

/// Encodes a one-line reply with the type byte `kind`, replacing CR and LF with spaces.
fn put_line(reply: &mut Reply, kind: u8, text: &[u8]) {
    if !reply.admits(text.len()) {
        return;
    }

    reply.bytes.push(kind);
    let clean = text.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte });
    reply.bytes.extend(clean);
    reply.bytes.extend_from_slice(b"\r\n");
}

fn put_verbatim(reply: &mut Reply, format: &[u8], text: &[u8]) {
    if reply.protocol == Protocol::Resp2 {
        return reply.bulk(text);
    }
    if !reply.admits(text.len()) {
        return;
    }

    reply.bytes.extend_from_slice(format!("={}\r\n", text.len() + 4).as_bytes());
    let format = format.iter().copied().chain(std::iter::repeat(b' ')).take(3);
    reply.bytes.extend(format);
    reply.bytes.push(b':');
    reply.bytes.extend_from_slice(text);
    reply.bytes.extend_from_slice(b"\r\n");
}

/// Maximum nesting depth of tables in a reply.
const LEVELS: c_int = 2_000;

/// Pops the top value and encodes it as the script's reply.
#[inline]
unsafe fn write_value(lua: *mut lua_State) {
    // SAFETY: as above.
    unsafe {
        write_top(lua);
        ffi::lua_pop(lua, 1);
    }
}

/// Encodes the top value as the script's reply, and leaves it on the stack.
///
/// # Safety
/// As in [`super::api`].
pub(super) unsafe fn write_top(lua: *mut lua_State) {
    // SAFETY: as above.
    unsafe {
        let exchange = current();
        let reply = &mut (*exchange).reply;
        if ffi::lua_gettop(lua) > LEVELS || ffi::lua_checkstack(lua, 6) == 0 {
            return put_line(reply, b'-', b"ERR reached lua stack limit");
        }
        match ffi::lua_type(lua, -1) {
            ffi::LUA_TSTRING if (*exchange).large_result.is_some() => {
                large_result::write_string(lua)
            }
            ffi::LUA_TSTRING => reply.bulk(bytes_at(lua, -1).unwrap_or_default()),
            ffi::LUA_TNUMBER => reply.integer(whole(ffi::lua_tonumber(lua, -1))),
            ffi::LUA_TBOOLEAN => {
                let yes = ffi::lua_toboolean(lua, -1) != 0;
                match ((*exchange).protocol, reply.protocol) {
                    (Protocol::Resp2, _) if yes => reply.integer(1),
                    (Protocol::Resp2, _) => null(reply),
                    (_, Protocol::Resp2) => reply.integer(yes.into()),
                    _ => put_line(reply, b'#', if yes { b"t" } else { b"f" }),
                }
            }
            ffi::LUA_TTABLE => write_table(lua),
            _ => null(reply),
        }
    }
}

/// Whether the table on top of the Lua stack has a field `name` of the type `kind`. If so, pushes
/// that field. Bypasses metamethods.
unsafe fn has_field(lua: *mut lua_State, name: &CStr, kind: c_int) -> bool {
    // SAFETY: as above.
    unsafe {
        push_bytes(lua, name.to_bytes());
        ffi::lua_rawget(lua, -2);
        let has = ffi::lua_type(lua, -1) == kind;
        if !has {
            ffi::lua_pop(lua, 1);
        }
        has
    }
}

/// Records an error for `INFO errorstats`, unless the failed command has already counted it.
///
/// # Safety
/// As in [`super::api`]; `table` is the stack index of the error table.
pub(super) unsafe fn count_error(lua: *mut lua_State, table: c_int, text: &[u8]) {
    // SAFETY: as above.
    unsafe {
        ffi::lua_pushvalue(lua, table);
        if !has_field(lua, c"ignore_error_stats_update", ffi::LUA_TBOOLEAN) {
            (*current()).errors.push(text[..text.len().min(MAX_COUNTED_BYTES)].to_vec());
        }
    }
}

/// Encodes the table on top of the stack, and leaves it there.
unsafe fn write_table(lua: *mut lua_State) {
    // SAFETY: as above.
    unsafe {
        let table = ffi::lua_gettop(lua);
        let reply = &mut (*current()).reply;
        if has_field(lua, c"err", ffi::LUA_TSTRING) {
            let text = bytes_at(lua, -1).unwrap_or_default();
            if large_result::is_deferred(text) {
                large_result::write_line(lua, b'-');
                count_error(lua, table, text);
            } else if reply.admits(text.len()) {
                reply.error(text);
                count_error(lua, table, text);
            }
        } else if has_field(lua, c"ok", ffi::LUA_TSTRING) {
            let text = bytes_at(lua, -1).unwrap_or_default();
            if large_result::is_deferred(text) {
                large_result::write_line(lua, b'+');
            } else {
                put_line(reply, b'+', text);
            }
        } else if has_field(lua, c"double", ffi::LUA_TNUMBER) {
            match ffi::lua_tonumber(lua, -1) {
                value if value.is_nan() && reply.protocol == Protocol::Resp2 => reply.bulk(b"nan"),
                value if value.is_nan() => put_line(reply, b',', b"nan"),
                value => reply.double(value),
            }
        } else if has_field(lua, c"big_number", ffi::LUA_TSTRING) {
            let text = bytes_at(lua, -1).unwrap_or_default();
            match reply.protocol {
                Protocol::Resp3 => put_line(reply, b'(', text),
                _ => reply.bulk(text),
            }
        } else if has_field(lua, c"verbatim_string", ffi::LUA_TTABLE)
            && has_field(lua, c"format", ffi::LUA_TSTRING)
            && {
                ffi::lua_insert(lua, -2); // move the table back to the top
                has_field(lua, c"string", ffi::LUA_TSTRING)
            }
        {
            let (format, text) = (bytes_at(lua, -3), bytes_at(lua, -1));
            put_verbatim(reply, format.unwrap_or_default(), text.unwrap_or_default());
        } else {
            ffi::lua_settop(lua, table);
            if has_field(lua, c"map", ffi::LUA_TTABLE) {
                write_pairs(lua, true);
            } else if has_field(lua, c"set", ffi::LUA_TTABLE) {
                write_pairs(lua, false);
            } else {
                write_array(lua);
            }
        }
        ffi::lua_settop(lua, table);
    }
}

/// Encodes the table on top of the Lua stack as a RESP map or, without `with_values`, its keys as a
/// set.
unsafe fn write_pairs(lua: *mut lua_State, with_values: bool) {
    // SAFETY: as above.
    unsafe {
        let mut count = 0;
        ffi::lua_pushnil(lua);
        while ffi::lua_next(lua, -2) != 0 {
            pace::item();
            ffi::lua_pop(lua, 1);
            count += 1;
        }
        let reply = &mut (*current()).reply;
        if with_values {
            reply.map(count)
        } else {
            reply.set(count)
        }
        ffi::lua_pushnil(lua);
        while ffi::lua_next(lua, -2) != 0 {
            ffi::lua_pushvalue(lua, -2);
            write_value(lua);
            if with_values { write_value(lua) } else { ffi::lua_pop(lua, 1) }
        }
    }
}

/// Encodes the table on top of the Lua stack as a RESP array, up to its first nil.
unsafe fn write_array(lua: *mut lua_State) {
    // SAFETY: as above.
    unsafe {
        let mut len = 0;
        loop {
            pace::item();
            let kind = ffi::lua_rawgeti(lua, -1, len + 1);
            ffi::lua_pop(lua, 1);
            if kind == ffi::LUA_TNIL {
                break;
            }
            len += 1;
        }
        (*current()).reply.array(len as usize);
        for index in 1..=len {
            ffi::lua_rawgeti(lua, -1, index);
            write_value(lua);
        }
    }
}
