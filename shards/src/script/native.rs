//! Calls the functions of `cjson` and `cmsgpack` directly from Lua, without mlua's callbacks.
//!
//! Like the functions of [`super::arguments`], they return an error message, or nil followed by
//! their results.
//!
//! Unsafe because this is Lua's C interface; see [`super::stack`].
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::ptr;

use mlua::{Function, Lua, Table, ffi, lua_State};

use super::api::{bytes_at, push_bytes};
use super::arguments::Failed;
use super::engine::current;
use super::stack::{Builder, Item};
use super::steps;

/// A library function. It pushes its results, and gets an empty buffer because it must not own one.
pub(super) type Body = fn(&Call, &mut Builder, &mut Vec<u8>) -> Result<(), Failed>;

/// The arguments of one call of a [`Body`].
pub(super) struct Call {
    state: *mut lua_State,
    function: &'static str,
    len: c_int,
}

impl Call {
    /// The number of arguments.
    pub(super) fn count(&self) -> c_int {
        self.len
    }

    /// The argument at the 1-based position `number`; nil if there is none.
    pub(super) fn get(&self, number: c_int) -> Item<'_> {
        if !(1..=self.len).contains(&number) {
            return Item::Nil;
        }
        // SAFETY: the arguments stay on the stack during the call.
        unsafe { Item::at(self.state, number) }
    }

    /// Builds a `bad argument` error.
    pub(super) fn bad_argument(&self, number: c_int, reason: &str) -> Failed {
        Failed::Message(format!("bad argument #{number} to '{}' ({reason})", self.function))
    }

    fn expected(&self, number: c_int, what: &str) -> Failed {
        let got = if number > self.len { "no value" } else { self.get(number).type_name() };
        self.bad_argument(number, &format!("{what} expected, got {got}"))
    }

    /// Returns a string argument, coercing a number.
    pub(super) fn text(&self, number: c_int) -> Result<&[u8], Failed> {
        match self.get(number) {
            Item::String(text) => Ok(text),
            // SAFETY: the string replaces the number on the stack, and stays there.
            Item::Number(_) => Ok(unsafe { bytes_at(self.state, number) }.unwrap_or_default()),
            _ => Err(self.expected(number, "string")),
        }
    }

    /// Returns a number argument truncated to an integer, coercing a string. `default` replaces nil.
    pub(super) fn integer(&self, number: c_int, default: Option<i64>) -> Result<i64, Failed> {
        let value = match self.get(number) {
            Item::Nil => default,
            // SAFETY: the argument exists, and neither function changes it.
            _ => unsafe {
                (ffi::lua_isnumber(self.state, number) != 0)
                    .then(|| ffi::lua_tonumber(self.state, number) as i64)
            },
        };
        value.ok_or_else(|| self.expected(number, "number"))
    }
}

/// Adds `functions` to a library's table.
pub(super) fn register(
    lua: &Lua,
    table: &Table,
    functions: &'static [(&'static str, Body)],
) -> mlua::Result<()> {
    for entry in functions {
        // SAFETY: leaves one closure on the stack, whose upvalue `call` only reads.
        let function: Function = unsafe {
            lua.exec_raw((), |state| {
                ffi::lua_pushlightuserdata(state, ptr::from_ref(entry).cast_mut().cast());
                ffi::lua_pushcclosure(state, call, 1);
            })
        }?;
        table.raw_set(entry.0, function)?;
    }
    Ok(())
}

unsafe extern "C-unwind" fn call(state: *mut lua_State) -> c_int {
    steps::charge(steps::NATIVE_CALL);

    // SAFETY: `register` has set the upvalue, and a script is running. No other code uses the
    // exchange's buffer meanwhile, and the error is dropped before Lua can raise one.
    unsafe {
        let entry = ffi::lua_touserdata(state, ffi::lua_upvalueindex(1));
        let (function, body) = *entry.cast::<(&'static str, Body)>();
        let (len, buffer) = (ffi::lua_gettop(state), &mut (*current()).scratch);
        let mut results = Builder::new(state, len);
        results.push_nil();
        buffer.clear();
        match body(&Call { state, function, len }, &mut results, buffer) {
            Ok(()) => return ffi::lua_gettop(state) - len,
            Err(Failed::Message(reason)) => *buffer = reason.into_bytes(),
            Err(Failed::Lua(error)) => *buffer = error.to_string().into_bytes(),
        }
        ffi::lua_settop(state, 0);
        push_bytes(state, buffer);
        1
    }
}
