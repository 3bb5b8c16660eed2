//! One Lua state with the `wrk` table and the user's script loaded.
//!
//! Uses `unsafe` to enable C modules, and to hand a state to its load thread.

#![allow(unsafe_code)]

use std::net::ToSocketAddrs;
use std::time::{SystemTime, UNIX_EPOCH};

use mlua::{Function, IntoLuaMulti, Lua, LuaString, ObjectLike, Table, UserDataRef, Value};

use super::thread::Address;
use super::{Script, ScriptError, luajit, source};
use crate::target::{self, Target};

/// A Lua state that has run the top level of the script.
#[derive(Debug)]
pub(crate) struct Interpreter {
    globals: Table,
    wrk: Table,
    /// Names of the callbacks, interned once. Each call looks its function up again, because
    /// scripts replace their callbacks while they run.
    request_name: LuaString,
    response_name: LuaString,
    lua: Lua,
}

// SAFETY: a Lua state has no thread affinity; mlua's types are `!Send` only because their reference
// counts are not atomic. All handles to this state are fields of this struct or are stored inside
// the state. Callers drop the handles that they get from its methods before they release the
// interpreter, and values are copied between states, never shared.
unsafe impl Send for Interpreter {}

impl Interpreter {
    pub(super) fn load(script: &Script, target: &Target, seed: u64) -> Result<Self, ScriptError> {
        // SAFETY: the script is the user's own program. It may load C modules, as under wrk.
        let lua = unsafe { Lua::unsafe_new() };
        luajit::install(&lua, script, seed)?;
        let wrk = wrk_table(&lua, script, target)?;
        lua.load(include_str!("wrk.lua")).set_name("=wrk").call::<()>(&wrk)?;
        let interpreter = Self {
            globals: lua.globals(),
            wrk,
            request_name: lua.create_string("request")?,
            response_name: lua.create_string("response")?,
            lua,
        };
        if let Some(path) = &script.file {
            let text = source::read(path)
                .map_err(|source| ScriptError::Read { path: path.clone(), source })?;
            let chunk = interpreter.lua.load(&text[..]).set_name(format!("@{}", path.display()));
            let has_goto = text.windows(5).any(|word| word == b"goto ");
            chunk.exec().map_err(|error| match error {
                mlua::Error::SyntaxError { .. } if has_goto => ScriptError::Goto(error),
                error => ScriptError::Lua(error),
            })?;
        }
        Ok(interpreter)
    }

    pub(super) fn lua(&self) -> &Lua {
        &self.lua
    }

    pub(super) fn wrk(&self) -> &Table {
        &self.wrk
    }

    /// Calls the script's `init`, and then finalizes the default request.
    pub(super) fn init(&self, args: &[String]) -> Result<(), ScriptError> {
        let args = self.lua.create_table_from(args.iter().map(String::as_str).enumerate())?;
        self.wrk.call_function::<()>("set_default_host", ())?;
        self.call_if_defined("init", args)?;
        Ok(self.wrk.call_function("freeze_request", ())?)
    }

    /// Calls a global Lua function, if the script has defined it. Used before and after the load
    /// runs.
    pub(super) fn call_if_defined(
        &self,
        name: &str,
        args: impl IntoLuaMulti,
    ) -> Result<(), ScriptError> {
        let Value::Function(function) = self.globals.raw_get(name)? else { return Ok(()) };
        let result = function.call::<()>(args);
        self.flush_output()?;
        result.map_err(|source| ScriptError::Call { function: describe(name, &function), source })
    }

    pub(super) fn flush_output(&self) -> Result<(), ScriptError> {
        Ok(self.wrk.call_function("flush_output", ())?)
    }

    fn callback(&self, name: &LuaString) -> Option<Function> {
        match self.globals.raw_get(name) {
            Ok(Value::Function(function)) => Some(function),
            _ => None,
        }
    }

    /// Whether the script defines `request`. Otherwise all requests are the same.
    pub(crate) fn has_request(&self) -> bool {
        self.callback(&self.request_name).is_some()
    }

    /// Whether the script defines `response`. Otherwise bodies need not be kept.
    pub(crate) fn has_response(&self) -> bool {
        self.callback(&self.response_name).is_some()
    }

    /// Appends the result of `request()`, or the default request.
    pub(crate) fn request(&self, out: &mut Vec<u8>) -> Result<(), ScriptError> {
        let function = match self.callback(&self.request_name) {
            Some(function) => function,
            None => self.wrk.get("request")?,
        };
        match function.call(()) {
            Ok(Value::String(request)) => {
                out.extend_from_slice(&request.as_bytes());
                Ok(())
            }
            Ok(other) => Err(ScriptError::NotString {
                function: self.request_origin(),
                found: other.type_name(),
            }),
            Err(source) => Err(ScriptError::Call { function: self.request_origin(), source }),
        }
    }

    /// Describes the Lua function that generates the requests, for error messages.
    pub(crate) fn request_origin(&self) -> String {
        self.callback(&self.request_name)
            .map_or_else(|| "wrk.format()".into(), |function| describe("request", &function))
    }

    /// Calls `response(status, headers, body)`.
    pub(crate) fn response(
        &self,
        status: u16,
        headers: &[httparse::Header<'_>],
        body: &[u8],
    ) -> Result<(), ScriptError> {
        let Some(function) = self.callback(&self.response_name) else { return Ok(()) };
        let table = self.lua.create_table_with_capacity(0, headers.len())?;
        for header in headers {
            table.raw_set(header.name, self.lua.create_string(header.value)?)?;
        }
        function.call((status, table, self.lua.create_string(body)?)).map_err(|source| {
            ScriptError::Call { function: describe("response", &function), source }
        })
    }
}

/// Names a function with its file and line, which a traceback loses after a tail call.
fn describe(name: &str, function: &Function) -> String {
    let info = function.info();
    match info.short_src.zip(info.line_defined) {
        Some((file, line)) => format!("{name}() at {file}:{line}"),
        None => format!("{name}()"),
    }
}

/// Builds the Lua `wrk` table: the fields that come from the command line, and the natively
/// implemented functions.
fn wrk_table(lua: &Lua, script: &Script, target: &Target) -> mlua::Result<Table> {
    let (wrk, headers, request) = (lua.create_table()?, lua.create_table()?, &script.request);
    for (name, value) in request.headers.iter().filter_map(|header| header.split_once(':')) {
        let name = if name.eq_ignore_ascii_case("host") { "Host" } else { name };
        headers.set(name, value.trim())?;
    }
    wrk.set("scheme", if target.is_tls { "https" } else { "http" })?;
    wrk.set("host", target.host())?;
    wrk.set("port", target.explicit_port())?;
    wrk.set("method", request.method.as_str())?;
    wrk.set("path", request.path.as_str())?;
    wrk.set("headers", headers)?;
    if !request.body.is_empty() {
        wrk.set("body", lua.create_string(&request.body)?)?;
    }
    let connect = |_: &Lua, address: UserDataRef<Address>| Ok(target::probe(address.0).is_ok());
    let time_us = |_: &Lua, (): ()| {
        Ok(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as f64)
    };
    wrk.set("lookup", lua.create_function(lookup)?)?;
    wrk.set("connect", lua.create_function(connect)?)?;
    wrk.set("time_us", lua.create_function(time_us)?)?;
    Ok(wrk)
}

/// Implements `wrk.lookup(host, service)`, which resolves a host to its addresses.
fn lookup(_: &Lua, (host, service): (String, String)) -> mlua::Result<Vec<Address>> {
    let failed = |reason: &dyn std::fmt::Display| {
        mlua::Error::runtime(format!("cannot resolve {host}:{service}: {reason}"))
    };
    let port: u16 = match service.as_str() {
        "http" => 80,
        "https" => 443,
        number => number.parse().map_err(|_| failed(&"expected a port, http or https"))?,
    };
    let addresses = (host.as_str(), port).to_socket_addrs().map_err(|error| failed(&error))?;
    Ok(addresses.map(Address).collect())
}
