//! Argument checks for Lua functions written in Rust, with Lua's own error messages.
//!
//! Each such function returns an error message or nil, followed by its results. The prelude
//! (`prelude.lua`) raises the error, so that it names the script's line and can be caught.

#![forbid(unsafe_code)]

use mlua::{IntoLuaMulti, Lua, LuaString, MultiValue, Value};

use super::steps;

/// Error of a Lua function written in Rust.
#[derive(Debug)]
pub(super) enum Failed {
    /// A mistake in the script, with the message for its author.
    Message(String),
    /// An error of the Lua runtime: out of memory.
    Lua(mlua::Error),
}

impl From<mlua::Error> for Failed {
    fn from(error: mlua::Error) -> Self {
        Self::Lua(error)
    }
}

impl From<&str> for Failed {
    fn from(text: &str) -> Self {
        Self::Message(text.into())
    }
}

impl From<String> for Failed {
    fn from(text: String) -> Self {
        Self::Message(text)
    }
}

/// Converts a result to the return values that `prelude.lua` expects: an error message, or nil
/// followed by the results.
pub(super) fn finish(
    lua: &Lua,
    done: Result<impl IntoLuaMulti, Failed>,
) -> mlua::Result<MultiValue> {
    match done {
        Ok(results) => {
            let mut results = results.into_lua_multi(lua)?;
            results.push_front(Value::Nil);
            Ok(results)
        }
        Err(Failed::Message(reason)) => reason.into_lua_multi(lua),
        Err(Failed::Lua(error)) => Err(error),
    }
}

/// The arguments of one call from Lua to a function written in Rust.
pub(super) struct Arguments<'a> {
    lua: &'a Lua,
    function: &'static str,
    values: Vec<Value>,
}

/// Returns the Lua name of a value's type.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Nil => "nil",
        Value::Boolean(_) => "boolean",
        Value::Integer(_) | Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Table(_) => "table",
        Value::Function(_) => "function",
        Value::Thread(_) => "thread",
        _ => "userdata",
    }
}

impl<'a> Arguments<'a> {
    pub(super) fn new(lua: &'a Lua, function: &'static str, values: MultiValue) -> Self {
        steps::charge(steps::INDIRECT_CALL + 2 * values.len());
        Self { lua, function, values: values.into_vec() }
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }

    /// Returns the Lua function's argument at the 1-based position `number`.
    pub(super) fn get(&self, number: usize) -> Value {
        self.values.get(number - 1).cloned().unwrap_or(Value::Nil)
    }

    /// Creates a Lua string.
    pub(super) fn string(&self, text: &str) -> Result<Value, Failed> {
        Ok(Value::String(self.lua.create_string(text)?))
    }

    /// Builds a `bad argument` error.
    pub(super) fn wrong(&self, number: usize, reason: &str) -> Failed {
        Failed::Message(format!("bad argument #{number} to '{}' ({reason})", self.function))
    }

    fn expected(&self, number: usize, what: &str) -> Failed {
        let got = self.values.get(number - 1).map_or("no value", type_name);
        self.wrong(number, &format!("{what} expected, got {got}"))
    }

    /// Returns a string argument, coercing a number.
    pub(super) fn text(&self, number: usize) -> Result<LuaString, Failed> {
        let value = self.get(number);
        if !matches!(value, Value::String(_) | Value::Integer(_) | Value::Number(_)) {
            return Err(self.expected(number, "string"));
        }
        self.lua.coerce_string(value)?.ok_or_else(|| self.expected(number, "string"))
    }

    /// Returns a number argument, coercing a string.
    pub(super) fn number(&self, number: usize) -> Result<f64, Failed> {
        match self.get(number) {
            Value::Integer(n) => Ok(n as f64),
            Value::Number(n) => Ok(n),
            value @ Value::String(_) => {
                self.lua.coerce_number(value)?.ok_or_else(|| self.expected(number, "number"))
            }
            _ => Err(self.expected(number, "number")),
        }
    }

    /// Returns a number argument truncated to an integer, or `none` if it is nil.
    pub(super) fn integer_or(&self, number: usize, none: i64) -> Result<i64, Failed> {
        match self.get(number) {
            Value::Nil => Ok(none),
            _ => Ok(self.number(number)? as i64),
        }
    }
}
