//! Wrappers for the functions of Lua in which a script could run on without its instruction hook, so
//! that it would neither pause nor obey SCRIPT KILL.
//!
//! Unsafe because this is Lua's C interface, under the rules of [`super::api`].
#![allow(unsafe_code)]

use std::ffi::c_int;

use mlua::{Lua, Table, ffi, lua_State};

use super::api::raise;
use super::engine::{current, pause};

/// Length of the result that `string.rep` builds in about one time slice.
const REPEATED_BYTES_PER_SLICE: usize = 32 << 10;
/// Maximum number of time slices that one `string.rep` counts for.
const MAX_SLICES_PER_REPETITION: usize = 16;

/// Adds `xpcall`, `new_coroutine` and `repeating` to `natives`. The last two wrap a function of Lua.
pub(super) fn add_wrappers(lua: &Lua, natives: &Table) -> mlua::Result<()> {
    let all: [(&str, mlua::lua_CFunction); 3] =
        [("xpcall", xpcall), ("new_coroutine", wrap_new_coroutine), ("repeating", wrap_repeat)];

    for (name, function) in all {
        // SAFETY: the functions follow Lua's calling convention for C functions.
        natives.raw_set(name, unsafe { lua.create_c_function(function) }?)?;
    }
    Ok(())
}

/// Calls the first upvalue with all arguments, and returns its first result.
unsafe fn call_wrapped(lua: *mut lua_State) -> c_int {
    // SAFETY: a script runs on `lua`, and nothing here needs `Drop`; the same in all functions below.
    unsafe {
        let count = ffi::lua_gettop(lua);
        ffi::lua_pushvalue(lua, ffi::lua_upvalueindex(1));
        ffi::lua_insert(lua, 1);
        ffi::lua_call(lua, count, 1);
        1
    }
}

/// Ends the time slice, and raises an error if the script was killed.
unsafe fn end_slice(lua: *mut lua_State) {
    if let Err(reason) = pause() {
        // SAFETY: as above.
        unsafe { raise(lua, reason) };
    }
}

/// `xpcall`, whose handler does not run for a killed script. The hook raises that error, and Lua
/// would call the handler with hooks disabled.
unsafe extern "C-unwind" fn xpcall(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        ffi::luaL_checkany(lua, 2);
        ffi::lua_settop(lua, 2);
        if ffi::lua_type(lua, 2) == ffi::LUA_TFUNCTION {
            ffi::lua_pushcclosure(lua, call_handler, 1);
        }
        ffi::lua_insert(lua, 1);

        let status = ffi::lua_pcall(lua, 0, ffi::LUA_MULTRET, 1);
        ffi::lua_pushboolean(lua, c_int::from(status == 0));
        ffi::lua_replace(lua, 1);
        ffi::lua_gettop(lua)
    }
}

unsafe extern "C-unwind" fn call_handler(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe { if (*current()).killed.is_some() { 1 } else { call_wrapped(lua) } }
}

/// `coroutine.create` or `coroutine.wrap`. Each coroutine counts its instructions from zero, so a
/// tree of short ones would never reach the hook.
unsafe extern "C-unwind" fn new_coroutine(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        // Checked here, so that the error names the function.
        if ffi::lua_type(lua, 1) != ffi::LUA_TFUNCTION || ffi::lua_iscfunction(lua, 1) != 0 {
            return ffi::luaL_argerror(lua, 1, c"Lua function expected".as_ptr());
        }

        end_slice(lua);
        call_wrapped(lua)
    }
}

unsafe extern "C-unwind" fn wrap_new_coroutine(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe { ffi::lua_pushcclosure(lua, new_coroutine, 1) };
    1
}

/// `string.rep`, which counts as one instruction. Lua's own even repeats an empty string.
unsafe extern "C-unwind" fn repeat(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        let mut len = 0;
        ffi::luaL_checklstring(lua, 1, &mut len);
        let count = usize::try_from(ffi::luaL_checkinteger(lua, 2) as c_int).unwrap_or(0);

        if len == 0 {
            ffi::lua_settop(lua, 1);
            return 1;
        }

        // A turn has several slices, so a long result must count for all that it takes.
        let slices = len.saturating_mul(count) / REPEATED_BYTES_PER_SLICE;
        for _ in 0..slices.min(MAX_SLICES_PER_REPETITION) {
            end_slice(lua);
        }
        call_wrapped(lua)
    }
}

unsafe extern "C-unwind" fn wrap_repeat(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe { ffi::lua_pushcclosure(lua, repeat, 1) };
    1
}
