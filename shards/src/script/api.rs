//! The Lua table `server` (alias `redis`), and the other C functions that scripts call often.
//!
//! Errors follow Valkey's (script_lua.c) and name the script and its line. For speed, these
//! functions work directly on Lua's stack.
//!
//! Unsafe because that is a C interface. Lua raises errors with `longjmp`, so no function here
//! holds a value that needs `Drop` while it calls Lua: buffers belong to the
//! [`Exchange`](super::engine::Exchange). Every function requires a running script ([`current`]).
#![allow(unsafe_code)]

use std::ffi::{CStr, c_int};

use mlua::{Lua, Table, ffi, lua_State};
use store::number;

use super::convert::{count_error, push_reply, write_top};
use super::engine::{
    Event, MIN_ASKING_BYTES, NO_MEMORY, current, lacks_room_for_copy, pause, suspend,
};
use super::{large_result, sha1, steps};
use crate::command::{OwnedArgs, lookup};
use crate::reply::{Guard, Mark, Protocol, Recipient};

/// Number of Lua instructions after which a script yields to the event loop: about 50 us.
const INSTRUCTIONS: c_int = 10_000;

/// Pushes `bytes` as a Lua string.
///
/// # Safety
/// A script must be running on `lua`, and the caller must hold nothing that needs `Drop`.
pub(super) unsafe fn push_bytes(lua: *mut lua_State, bytes: &[u8]) {
    // SAFETY: Lua copies the bytes.
    unsafe { ffi::lua_pushlstring(lua, bytes.as_ptr().cast(), bytes.len()) };
}

/// Returns the string at `index`. A number is converted in place.
///
/// # Safety
/// As for [`push_bytes`]. The string must stay on the stack for `'a`.
pub(super) unsafe fn bytes_at<'a>(lua: *mut lua_State, index: c_int) -> Option<&'a [u8]> {
    let mut len = 0;
    // SAFETY: Lua does not move or free a string while it is referenced.
    unsafe {
        let start = ffi::lua_tolstring(lua, index, &mut len);
        (!start.is_null()).then(|| std::slice::from_raw_parts(start.cast(), len))
    }
}

/// Returns the `text` of an error, or `substitute` if the node has no room for its copies in the
/// scratch buffer and in Lua or the reply.
fn text_if_room<'a>(text: &'a [u8], substitute: &'static str) -> &'a [u8] {
    if lacks_room_for_copy(2 * text.len()) { substitute.as_bytes() } else { text }
}

/// Pushes the error table `{err = text}`. Text that starts with `-` carries its own error code;
/// other text gets `ERR`.
///
/// # Safety
/// As for [`push_bytes`].
pub(super) unsafe fn push_error(lua: *mut lua_State, text: &[u8]) {
    // SAFETY: the scratch buffer belongs to the exchange.
    unsafe {
        let text = text_if_room(text, NO_MEMORY);
        let scratch = &mut (*current()).scratch;
        scratch.clear();
        match text.strip_prefix(b"-") {
            Some(coded) if coded.contains(&b' ') => scratch.extend_from_slice(coded),
            other => {
                scratch.extend_from_slice(b"ERR ");
                scratch.extend_from_slice(other.unwrap_or(text));
            }
        }
        while matches!(scratch.last(), Some(b'\r' | b'\n')) {
            scratch.pop();
        }
        ffi::lua_createtable(lua, 0, 4);
        push_bytes(lua, &(*current()).scratch);
        ffi::lua_setfield(lua, -2, c"err".as_ptr());
    }
}

pub(super) unsafe fn raise(lua: *mut lua_State, text: &str) -> c_int {
    // SAFETY: nothing here has to be dropped.
    unsafe {
        push_error(lua, text.as_bytes());
        ffi::lua_error(lua)
    }
}

/// Copies the Lua arguments of `redis.call` or `redis.pcall` into the buffer from which the shard
/// executes the command. Returns `false` if one is neither a string nor a number. Kills the script if
/// the node has no room for the copy.
unsafe fn take_arguments(lua: *mut lua_State) -> bool {
    // SAFETY: copying into the exchange cannot raise an error.
    unsafe {
        let call = &mut (*current()).call;
        call.clear();

        // A script can pass one string many times, so the sum of the lengths decides.
        let mut unasked_bytes = MIN_ASKING_BYTES;
        for index in 1..=ffi::lua_gettop(lua) {
            match ffi::lua_type(lua, index) {
                ffi::LUA_TNUMBER => {
                    let value = ffi::lua_tonumber(lua, index);
                    match value.is_nan() {
                        true => call.push(b"nan"),
                        false => call.push(number::double(value).as_bytes()),
                    }
                }
                ffi::LUA_TSTRING => {
                    let Some(bytes) = bytes_at(lua, index) else { return false };

                    if bytes.len() < unasked_bytes {
                        unasked_bytes -= bytes.len();
                    } else if reserve_arguments(lua, call) {
                        unasked_bytes = usize::MAX;
                    } else {
                        (*current()).killed = Some(NO_MEMORY);
                        return true;
                    }
                    call.push(bytes);
                }
                _ => return false,
            }
        }
        true
    }
}

/// Lets `call` grow for all Lua arguments. Returns `false` if the node has no room for them.
#[cold]
unsafe fn reserve_arguments(lua: *mut lua_State, call: &mut OwnedArgs) -> bool {
    /// More than the text of a number takes.
    const NUMBER_BYTES: usize = 32;

    // SAFETY: reading the length of a string cannot raise an error.
    let bytes = unsafe {
        let len = |index| match ffi::lua_type(lua, index) {
            ffi::LUA_TSTRING => ffi::lua_objlen(lua, index),
            _ => NUMBER_BYTES,
        };
        (1..=ffi::lua_gettop(lua)).map(len).sum()
    };
    if lacks_room_for_copy(bytes) {
        return false;
    }

    call.reserve_total(bytes);
    true
}

pub(super) unsafe fn command(lua: *mut lua_State, raises: bool) -> c_int {
    // SAFETY: no reference into the exchange is held across `suspend`.
    unsafe {
        let fault = if ffi::lua_gettop(lua) == 0 {
            "Please specify at least one argument for this call"
        } else if !take_arguments(lua) {
            "Command arguments must be strings or integers"
        } else {
            ffi::lua_settop(lua, 0);
            if (*current()).killed.is_none() {
                suspend(Event::Call);
            }
            if let Some(reason) = (*current()).killed {
                super::filter::note_stop();
                return raise(lua, reason);
            }
            let reply = &(*current()).reply.bytes;
            let is_error = reply.first() == Some(&b'-');
            push_reply(lua, reply);
            if is_error && raises {
                ffi::lua_error(lua);
            }
            return 1;
        };
        push_error(lua, fault.as_bytes());
        if raises { ffi::lua_error(lua) } else { 1 }
    }
}

unsafe extern "C-unwind" fn call(lua: *mut lua_State) -> c_int {
    // SAFETY: Lua calls it for a running script; the same for all below.
    unsafe { command(lua, true) }
}

unsafe extern "C-unwind" fn pcall(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe { command(lua, false) }
}

/// Returns the only argument, if it is a string.
unsafe fn only_string<'a>(lua: *mut lua_State) -> Option<&'a [u8]> {
    // SAFETY: the argument stays on the stack.
    unsafe {
        let one = ffi::lua_gettop(lua) == 1 && ffi::lua_type(lua, 1) == ffi::LUA_TSTRING;
        one.then(|| bytes_at(lua, 1)).flatten()
    }
}

unsafe extern "C-unwind" fn error_reply(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        match only_string(lua) {
            Some(text) if text.starts_with(b"-") => push_error(lua, text),
            // The first word is the error code.
            Some(text) if text.contains(&b' ') => {
                ffi::lua_createtable(lua, 0, 1);
                ffi::lua_pushvalue(lua, 1);
                ffi::lua_setfield(lua, -2, c"err".as_ptr());
            }
            Some(text) => push_error(lua, text),
            None => push_error(lua, b"wrong number or type of arguments"),
        }
        1
    }
}

unsafe extern "C-unwind" fn status_reply(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        if only_string(lua).is_none() {
            push_error(lua, b"wrong number or type of arguments");
            return 1;
        }
        ffi::lua_createtable(lua, 0, 1);
        ffi::lua_pushvalue(lua, 1);
        ffi::lua_setfield(lua, -2, c"ok".as_ptr());
        1
    }
}

unsafe extern "C-unwind" fn sha1hex(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        if ffi::lua_gettop(lua) != 1 {
            return raise(lua, "wrong number of arguments");
        }
        let text = bytes_at(lua, 1).unwrap_or_default();
        steps::charge(steps::NATIVE_CALL + steps::of_bytes(text.len()));

        let digest = sha1::hex(&sha1::digest(text));
        push_bytes(lua, &digest);
        1
    }
}

/// Longest line that a script may write into the log.
const LOG_BYTES: usize = 1_024;
/// Maximum number of log lines that a script may write in one time slice.
const LOG_LINES: usize = 100;

unsafe extern "C-unwind" fn log(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        let count = ffi::lua_gettop(lua);
        if count < 2 {
            return raise(lua, "server.log() requires two arguments or more.");
        }
        if ffi::lua_isnumber(lua, 1) == 0 {
            return raise(lua, "First argument must be a number (log level).");
        }
        let level = ffi::lua_tonumber(lua, 1);
        if !(0.0..=3.0).contains(&level) {
            return raise(lua, "Invalid log level.");
        }
        let log = &mut (*current()).log;
        if log.len() < LOG_LINES {
            log.push((level as u8, Vec::new()));
            for index in 2..=count {
                let part = bytes_at(lua, index).unwrap_or_default();
                let Some((_, line)) = (*current()).log.last_mut() else { break };
                if index > 2 && !part.is_empty() {
                    line.push(b' ');
                }
                let room = LOG_BYTES.saturating_sub(line.len());
                line.extend_from_slice(&part[..part.len().min(room)]);
            }
        }
        0
    }
}

unsafe extern "C-unwind" fn setresp(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        if ffi::lua_gettop(lua) != 1 {
            return raise(lua, "server.setresp() requires one argument.");
        }
        (*current()).protocol = match ffi::lua_tonumber(lua, 1) as i64 {
            2 => Protocol::Resp2,
            3 => Protocol::Resp3,
            _ => return raise(lua, "RESP version must be 2 or 3."),
        };
        0
    }
}

/// `redis.set_repl`: validates and ignores the flags, because every change is journaled and
/// replicated.
unsafe extern "C-unwind" fn set_repl(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        if ffi::lua_gettop(lua) != 1 {
            return raise(lua, "server.set_repl() requires one argument.");
        }
        if ffi::lua_tonumber(lua, 1) as i64 & !3 != 0 {
            let reason =
                "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.";
            return raise(lua, reason);
        }
        0
    }
}

/// Implements `redis.acl_check_cmd`: returns to Lua whether the script's ACL user may run a
/// command.
unsafe extern "C-unwind" fn acl_check_cmd(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        if ffi::lua_gettop(lua) == 0 {
            return raise(lua, "Please specify at least one argument for this call");
        }
        if bytes_at(lua, 1).and_then(lookup).is_none() {
            return raise(lua, "Invalid command passed to server.acl_check_cmd()");
        }
        if !take_arguments(lua) {
            return raise(lua, "Command arguments must be strings or integers");
        }
        if let Some(reason) = (*current()).killed {
            return raise(lua, reason);
        }
        suspend(Event::Check);
        ffi::lua_pushboolean(lua, c_int::from((*current()).is_allowed));
        1
    }
}

/// Builds the table that scripts see as `server` and `redis`.
pub(super) fn functions(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let all: [(&str, mlua::lua_CFunction); 9] = [
        ("call", call),
        ("pcall", pcall),
        ("error_reply", error_reply),
        ("status_reply", status_reply),
        ("sha1hex", sha1hex),
        ("log", log),
        ("setresp", setresp),
        ("set_repl", set_repl),
        ("acl_check_cmd", acl_check_cmd),
    ];
    for (name, function) in all {
        // SAFETY: the functions follow Lua's calling convention for C functions.
        table.raw_set(name, unsafe { lua.create_c_function(function) }?)?;
    }
    let numbers = [
        ("LOG_DEBUG", 0),
        ("LOG_VERBOSE", 1),
        ("LOG_NOTICE", 2),
        ("LOG_WARNING", 3),
        ("REPL_NONE", 0),
        ("REPL_AOF", 1),
        ("REPL_SLAVE", 2),
        ("REPL_REPLICA", 2),
        ("REPL_ALL", 3),
        ("REDIS_VERSION_NUM", 0x0007_0400),
    ];
    for (name, number) in numbers {
        table.raw_set(name, number)?;
    }
    table.raw_set("REDIS_VERSION", crate::command::REDIS_VERSION)?;
    Ok(table)
}

/// `string.gsub`. Delegates to its second upvalue if the replacement is a function or a table.
unsafe extern "C-unwind" fn gsub(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        let kind = ffi::lua_type(lua, 3);
        if kind != ffi::LUA_TFUNCTION && kind != ffi::LUA_TTABLE {
            return call_checked(lua);
        }
        ffi::luaL_checklstring(lua, 1, std::ptr::null_mut());
        ffi::luaL_checklstring(lua, 2, std::ptr::null_mut());
        let count = ffi::lua_gettop(lua);
        ffi::lua_pushvalue(lua, ffi::lua_upvalueindex(2));
        ffi::lua_insert(lua, 1);
        ffi::lua_call(lua, count, ffi::LUA_MULTRET);
        ffi::lua_gettop(lua)
    }
}

unsafe extern "C-unwind" fn replacing(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        ffi::lua_settop(lua, 2);
        ffi::lua_pushcclosure(lua, gsub, 2);
        1
    }
}

/// `tonumber` with a fast path for integers, on which `strtod` is ten times slower.
///
/// Bases other than ten go to Lua's own function, the upvalue. Its arguments are checked here, so
/// that errors name `tonumber`.
unsafe extern "C-unwind" fn to_number(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        let base = ffi::luaL_optinteger(lua, 2, 10) as c_int;
        if base == 10 {
            ffi::luaL_checkany(lua, 1);
            let is_text = ffi::lua_type(lua, 1) == ffi::LUA_TSTRING;
            let text = if is_text { bytes_at(lua, 1) } else { None };
            match text.and_then(number::integer) {
                Some(value) => ffi::lua_pushnumber(lua, value as f64),
                None if ffi::lua_isnumber(lua, 1) != 0 => {
                    ffi::lua_pushnumber(lua, ffi::lua_tonumber(lua, 1));
                }
                None => ffi::lua_pushnil(lua),
            }
            return 1;
        }
        let mut len = 0;
        ffi::luaL_checklstring(lua, 1, &mut len);
        steps::charge(steps::of_bytes(len));
        if !(2..=36).contains(&base) {
            return ffi::luaL_argerror(lua, 2, c"base out of range".as_ptr());
        }
        ffi::lua_settop(lua, 2);
        ffi::lua_pushvalue(lua, ffi::lua_upvalueindex(1));
        ffi::lua_insert(lua, 1);
        ffi::lua_call(lua, 2, 1);
        1
    }
}

unsafe extern "C-unwind" fn converting(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        ffi::lua_settop(lua, 1);
        ffi::lua_pushcclosure(lua, to_number, 1);
        1
    }
}

/// Calls a Lua function written in Rust, which returns an error message or nil before its results.
/// Raises the error, or returns the results.
unsafe extern "C-unwind" fn call_checked(lua: *mut lua_State) -> c_int {
    // SAFETY: as above; the function is its first upvalue.
    unsafe {
        let count = ffi::lua_gettop(lua);
        ffi::lua_pushvalue(lua, ffi::lua_upvalueindex(1));
        ffi::lua_insert(lua, 1);
        ffi::lua_call(lua, count, ffi::LUA_MULTRET);
        if ffi::lua_type(lua, 1) != ffi::LUA_TNIL {
            ffi::luaL_where(lua, 1);
            ffi::lua_pushvalue(lua, 1);
            ffi::lua_concat(lua, 2);
            ffi::lua_error(lua);
        }
        ffi::lua_gettop(lua) - 1
    }
}

/// Calls a Lua builtin that writes to its first argument without metamethods. Raises an error
/// instead if that argument is a read-only table.
unsafe extern "C-unwind" fn call_guarded(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        let count = ffi::lua_gettop(lua);
        if count > 0 && ffi::lua_getmetatable(lua, 1) != 0 {
            push_bytes(lua, b"__metatable");
            ffi::lua_rawget(lua, -2);
            if ffi::lua_type(lua, -1) != ffi::LUA_TNIL {
                return raise(lua, "Attempt to modify a readonly table");
            }
            ffi::lua_settop(lua, count);
        }
        ffi::lua_pushvalue(lua, ffi::lua_upvalueindex(1));
        ffi::lua_insert(lua, 1);
        ffi::lua_call(lua, count, ffi::LUA_MULTRET);
        ffi::lua_gettop(lua)
    }
}

unsafe extern "C-unwind" fn checked(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        ffi::lua_settop(lua, 1);
        ffi::lua_pushcclosure(lua, call_checked, 1);
        1
    }
}

unsafe extern "C-unwind" fn guarded(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        ffi::lua_settop(lua, 1);
        ffi::lua_pushcclosure(lua, call_guarded, 1);
        1
    }
}

/// The sandbox's `pcall`: like Lua's, except that when a Redis command fails, it returns the error
/// message instead of the error table.
unsafe extern "C-unwind" fn protected_call(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        ffi::luaL_checkany(lua, 1);
        let failed = ffi::lua_pcall(lua, ffi::lua_gettop(lua) - 1, ffi::LUA_MULTRET, 0) != 0;
        // The results may have filled the stack.
        if ffi::lua_checkstack(lua, 3) == 0 {
            ffi::lua_settop(lua, 0);
            ffi::lua_pushboolean(lua, 0);
            push_bytes(lua, b"stack overflow");
            return 2;
        }
        if failed && ffi::lua_type(lua, -1) == ffi::LUA_TTABLE {
            push_bytes(lua, b"err");
            ffi::lua_rawget(lua, -2);
            if ffi::lua_isstring(lua, -1) != 0 {
                ffi::lua_replace(lua, -2);
            } else {
                ffi::lua_pop(lua, 1);
            }
        }
        ffi::lua_pushboolean(lua, c_int::from(!failed));
        ffi::lua_insert(lua, 1);
        ffi::lua_gettop(lua)
    }
}

/// Replaces Lua's `unpack`, whose 32-bit count overflows (CVE-2025-46817).
unsafe extern "C-unwind" fn unpack(lua: *mut lua_State) -> c_int {
    const MAX_UNPACKED: i64 = 7_999;
    // SAFETY: as above.
    unsafe {
        ffi::luaL_checktype(lua, 1, ffi::LUA_TTABLE);
        let from = ffi::luaL_optinteger(lua, 2, 1) as i64;
        let len = ffi::lua_objlen(lua, 1) as ffi::lua_Integer;
        let to = ffi::luaL_optinteger(lua, 3, len) as i64;
        if from > to {
            return 0;
        }
        let count = to.saturating_sub(from).saturating_add(1);
        if count > MAX_UNPACKED || ffi::lua_checkstack(lua, count as c_int) == 0 {
            ffi::luaL_where(lua, 1);
            push_bytes(lua, b"too many results to unpack");
            ffi::lua_concat(lua, 2);
            ffi::lua_error(lua);
        }
        steps::charge(count as usize);
        for index in from..=to {
            ffi::lua_rawgeti(lua, 1, index as ffi::lua_Integer);
        }
        count as c_int
    }
}

/// Adds the C helper functions that the sandbox setup script (`prelude.lua`) uses to `natives`.
pub(super) fn add_helpers(lua: &Lua, natives: &Table) -> mlua::Result<()> {
    let all: [(&str, mlua::lua_CFunction); 6] = [
        ("checked", checked),
        ("converting", converting),
        ("guarded", guarded),
        ("pcall", protected_call),
        ("replacing", replacing),
        ("unpack", unpack),
    ];
    for (name, function) in all {
        // SAFETY: as above; none of them needs a running script until it raises an error.
        natives.raw_set(name, unsafe { lua.create_c_function(function) }?)?;
    }
    Ok(())
}

/// Instruction count hook: pauses the script, and raises an error if it was killed.
unsafe extern "C-unwind" fn on_count(lua: *mut lua_State, _: *mut ffi::lua_Debug) {
    if let Err(reason) = pause() {
        // SAFETY: as above.
        unsafe {
            // Fire at every instruction from now on, so that `pcall` cannot swallow the kill.
            ffi::lua_sethook(lua, Some(on_count), ffi::LUA_MASKCOUNT, 1);
            raise(lua, reason);
        }
    }
}

/// Pushes the script's arguments `from..to` as a Lua array.
unsafe fn push_list(lua: *mut lua_State, from: usize, to: usize) {
    // SAFETY: the arguments stay where they are while the script runs.
    unsafe {
        ffi::lua_createtable(lua, (to - from) as c_int, 0);
        let args = (*current()).args.as_args();
        for n in from..to {
            push_bytes(lua, args.at(n));
            ffi::lua_rawseti(lua, -2, (n - from + 1) as ffi::lua_Integer);
        }
    }
}

/// Runs its Lua argument as a script, and encodes the result into the reply buffer that the shard
/// reads.
pub(super) unsafe extern "C-unwind" fn run(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        let (keys, all) = ((*current()).keys, (*current()).args.as_args().len());
        let registered = (*current()).registered;
        ffi::lua_rawgeti(lua, ffi::LUA_REGISTRYINDEX, registered.globals as ffi::lua_Integer);
        // A function gets both lists as parameters, and must not see those of an earlier script.
        let is_function = (*current()).script.as_ref().is_some_and(|it| it.library.is_some());
        for (name, from, to) in [(c"KEYS", 0, keys), (c"ARGV", keys, all)] {
            if is_function {
                ffi::lua_pushnil(lua)
            } else {
                push_list(lua, from, to)
            }
            ffi::lua_setfield(lua, 2, name.as_ptr());
        }
        ffi::lua_settop(lua, 1);
        ffi::lua_rawgeti(lua, ffi::LUA_REGISTRYINDEX, registered.describe as ffi::lua_Integer);
        ffi::lua_insert(lua, 1);
        if is_function {
            push_list(lua, 0, keys);
            push_list(lua, keys, all);
        }
        ffi::lua_sethook(lua, Some(on_count), ffi::LUA_MASKCOUNT, INSTRUCTIONS);
        let failed = ffi::lua_pcall(lua, if is_function { 2 } else { 0 }, 1, 1) != 0;
        ffi::lua_sethook(lua, None, 0, 0);
        (*current()).reply.clear();
        (*current()).reply.protocol = (*current()).client_protocol;
        (*current()).reply.begin_guard(Guard::Lenient);

        let counted_errors = (*current()).errors.len();
        if failed {
            write_error(lua)
        } else {
            write_top(lua)
        }
        if (*current()).reply.end_guard(Guard::Off).is_ok() && (*current()).reply.may_keep_result()
        {
            return 0;
        }

        // The result may be the only copy of what the script has removed.
        (*current()).errors.truncate(counted_errors);
        let has_written = (*current()).reply.recipient == Recipient::WritingScript;
        if failed || !has_written || !large_result::move_to_reply(lua) {
            // The error is not `-OOM`, since the script may have written.
            let error = "ERR not enough memory for the script's result";
            (*current()).reply.replace_by_error(Mark::START, error);
            (*current()).has_lacked_room = true;
        }
        0
    }
}

/// Calls a Lua function like `pcall`, expecting two results. The function yields periodically, as a
/// script does.
pub(super) unsafe extern "C-unwind" fn interruptible(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        ffi::lua_sethook(lua, Some(on_count), ffi::LUA_MASKCOUNT, INSTRUCTIONS);
        let failed = ffi::lua_pcall(lua, ffi::lua_gettop(lua) - 1, 2, 0) != 0;
        ffi::lua_sethook(lua, None, 0, 0);
        ffi::lua_pushboolean(lua, c_int::from(!failed));
        ffi::lua_insert(lua, 1);
        ffi::lua_gettop(lua)
    }
}

/// Message handler that adds the script's source name and line to an error.
pub(super) unsafe extern "C-unwind" fn describe(lua: *mut lua_State) -> c_int {
    /// Stack levels to search for the script's frame, past those of library functions.
    const LEVELS: c_int = 16;
    // SAFETY: as above; `lua_getinfo` fills the zeroed record.
    unsafe {
        if ffi::lua_type(lua, 1) != ffi::LUA_TTABLE {
            let text = match ffi::lua_type(lua, 1) {
                ffi::LUA_TNIL => &b"nil"[..],
                ffi::LUA_TBOOLEAN if ffi::lua_toboolean(lua, 1) != 0 => b"true",
                ffi::LUA_TBOOLEAN => b"false",
                _ => text_if_room(bytes_at(lua, 1).unwrap_or(b"execution failure"), NO_MEMORY),
            };
            let scratch = &mut (*current()).scratch;
            scratch.clear();
            scratch.extend_from_slice(b"ERR ");
            scratch.extend_from_slice(text);
            ffi::lua_createtable(lua, 0, 4);
            push_bytes(lua, &(*current()).scratch);
            ffi::lua_setfield(lua, -2, c"err".as_ptr());
            ffi::lua_replace(lua, 1);
        }
        let mut about: ffi::lua_Debug = std::mem::zeroed();
        for level in 1..LEVELS {
            if ffi::lua_getstack(lua, level, &mut about) == 0 {
                break;
            }
            ffi::lua_getinfo(lua, c"Sl".as_ptr(), &mut about);
            if !about.source.is_null()
                && [c"@user_script", c"@user_function"].contains(&CStr::from_ptr(about.source))
            {
                ffi::lua_pushstring(lua, about.source);
                ffi::lua_setfield(lua, 1, c"source".as_ptr());
                ffi::lua_pushinteger(lua, about.currentline as ffi::lua_Integer);
                ffi::lua_setfield(lua, 1, c"line".as_ptr());
                break;
            }
        }
        ffi::lua_settop(lua, 1);
        1
    }
}

/// Encodes the error on top of the stack as the script's reply.
unsafe fn write_error(lua: *mut lua_State) {
    // SAFETY: as above.
    unsafe {
        (*current()).scratch.clear();
        if ffi::lua_type(lua, -1) == ffi::LUA_TTABLE {
            let error = ffi::lua_gettop(lua);
            for (field, before) in [(c"err", ""), (c"source", " script: on "), (c"line", ":")] {
                ffi::lua_getfield(lua, error, field.as_ptr());
                let text = match bytes_at(lua, -1) {
                    Some(text) => text_if_room(text, "ERR not enough memory"),
                    None if field == c"err" => b"ERR unknown error",
                    None => break,
                };
                let scratch = &mut (*current()).scratch;
                scratch.extend_from_slice(before.as_bytes());
                scratch.extend_from_slice(text);
                if field == c"line" {
                    scratch.push(b'.');
                }
            }
            count_error(lua, error, &(*current()).scratch);
        } else {
            let text = bytes_at(lua, -1).unwrap_or(b"execution failure");
            let scratch = &mut (*current()).scratch;
            scratch.extend_from_slice(b"ERR Error running script: ");
            scratch.extend_from_slice(text);
            (*current()).errors.push(scratch.clone());
        }
        let exchange = &mut *current();
        exchange.reply.error(&exchange.scratch);
    }
}
