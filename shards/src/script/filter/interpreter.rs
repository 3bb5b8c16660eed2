//! The side of a [`super::FilterEngine`] that runs on the script's stack: its Lua state, and the
//! C functions that reach the host.
//!
//! Unsafe because this is Lua's C interface, under the rules of [`crate::script::api`].
#![allow(unsafe_code)]

use std::collections::HashMap;
use std::ffi::c_int;
use std::hash::BuildHasherDefault;
use std::ptr::NonNull;

use mlua::{Function, Lua, Table, ffi, lua_State};
use store::number;

use super::limits::{Meter, count_instructions, exceeds_memory, note_line, unwind};
use super::{CHUNK_NAME, HostFunction, addresses, libraries};
use crate::script::api::{bytes_at, command, raise};
use crate::script::block_cache::BlockCache;
use crate::script::convert::push_reply;
use crate::script::engine::{Event, current, suspend};
use crate::script::sha1::Sha;
use crate::script::state::{Sandbox, compile, message};
use crate::script::{FirstBytes, native, steps};

/// Garbage that a run may leave to the next one.
const KEPT_GARBAGE_BYTES: usize = 1 << 20;
/// Maximum compiled scripts per state. The cache is cleared when it is full.
const MAX_COMPILED: usize = 512;
const MAX_MESSAGE_BYTES: usize = 512;

unsafe extern "C" {
    /// Defined in `lua_patches.h`.
    fn corelane_lua_wanted_results(lua: *mut lua_State) -> c_int;
}

/// How far the latest run has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Progress {
    /// The script runs, has failed, or was stopped.
    #[default]
    Unfinished,
    Succeeded,
    OutOfMemory,
    OutOfSteps,
}

/// The part of an [`Exchange`](crate::script::engine::Exchange) that only the Lua filter uses.
#[derive(Default)]
pub(in crate::script) struct FilterExchange {
    /// The next script with its digest. The text is valid until the coroutine yields.
    pub(super) source: Option<(Sha, NonNull<[u8]>)>,
    /// The main thread, while a script runs on it.
    pub(super) running: Option<NonNull<lua_State>>,
    pub(super) meter: Meter,
    /// The index of the host's function that the script calls; `None` for a Redis command.
    pub(super) function: Option<usize>,
    /// Whether the script calls its command as a statement, and so cannot see the reply.
    pub(super) discards_reply: bool,
    /// The size of the arguments that have been copied for that call.
    argument_bytes: usize,
    pub(super) progress: Progress,
    /// The line of the error that has ended the script, or 0.
    pub(super) line: u32,
    pub(super) message: Vec<u8>,
}

impl FilterExchange {
    pub(in crate::script) fn reset(&mut self) {
        self.function = None;
        self.progress = Progress::Unfinished;
        self.line = 0;
        self.message.clear();
    }
}

/// Why a script could not run. The errors of a running script go to [`describe`] instead.
#[derive(Debug, thiserror::Error)]
enum StartError {
    /// Lua's message, which begins with the position.
    #[error("{0}")]
    Syntax(String),
    #[error("{}", message(.0))]
    State(mlua::Error),
}

/// A sandboxed Lua state and its compiled scripts.
struct Interpreter {
    lua: Lua,
    _blocks: BlockCache,
    /// Calls a compiled script with the limits in force.
    runner: Function,
    environment: Table,
    compiled: HashMap<Sha, Function, BuildHasherDefault<FirstBytes>>,
    /// The size of the heap after its last full collection.
    live_bytes: usize,
}

impl Interpreter {
    fn new(functions: &[HostFunction]) -> mlua::Result<Self> {
        let sandbox = Sandbox::new()?;
        let Sandbox { lua, environment, globals, internals, .. } = sandbox;

        let natives = natives(&lua, functions)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=corelane");
        prelude.call::<()>((globals, internals, natives))?;

        // SAFETY: leaves one closure on the stack, which expects a function as its argument.
        let runner = unsafe {
            lua.exec_raw((), |state| {
                ffi::lua_pushcfunction(state, describe);
                ffi::lua_pushcclosure(state, run, 1);
            })
        }?;

        lua.gc_collect()?;
        let _blocks = BlockCache::install(&lua)?;
        let live_bytes = lua.used_memory();
        Ok(Self { lua, _blocks, runner, environment, compiled: HashMap::default(), live_bytes })
    }

    /// Compiles a script, unless that has been done.
    fn load(&mut self, digest: Sha, source: &[u8]) -> Result<(), StartError> {
        if self.compiled.contains_key(&digest) {
            return Ok(());
        }

        let function = compile(&self.lua, source, CHUNK_NAME, &self.environment)
            .map_err(StartError::Syntax)?;
        if self.compiled.len() == MAX_COMPILED {
            self.compiled.clear();
        }
        self.compiled.insert(digest, function);
        Ok(())
    }

    fn run(&mut self, digest: &Sha, max_memory_bytes: usize) -> Result<(), StartError> {
        let Some(function) = self.compiled.get(digest) else { return Ok(()) };

        let limited = self.lua.set_memory_limit(self.lua.used_memory() + max_memory_bytes);
        let result = limited.and_then(|_| self.runner.call::<()>(function));

        // The collector allocates when it shrinks the string table, so it runs without a limit.
        // Neither call can fail, since scripts cannot define finalizers.
        let _ = self.lua.set_memory_limit(0);
        if self.lua.used_memory() > 2 * self.live_bytes + KEPT_GARBAGE_BYTES {
            let _ = self.lua.gc_collect();
            self.live_bytes = self.lua.used_memory();
        }
        result.map_err(StartError::State)
    }
}

/// The body of the coroutine: runs scripts until it is resumed without one.
pub(super) fn serve(functions: &[HostFunction]) {
    let Ok(mut interpreter) = Interpreter::new(functions) else { return };
    loop {
        // SAFETY: this runs on the coroutine's stack, while its host is suspended. The host
        // borrows the source until the next `suspend`.
        unsafe {
            suspend(Event::Idle);
            let Some((digest, source)) = (*current()).filter.source.take() else { return };

            let result = interpreter.load(digest, source.as_ref()).and_then(|()| {
                // The time of the compiler is not the script's.
                suspend(Event::Pause);
                interpreter.run(&digest, (*current()).filter.meter.limits.max_memory_bytes)
            });
            if let Err(error) = result {
                (*current()).filter.message = error.to_string().into_bytes();
            }
        }
    }
}

/// The Rust functions that `prelude.lua` adds to the sandbox.
fn natives(lua: &Lua, functions: &[HostFunction]) -> mlua::Result<Table> {
    let natives = lua.create_table()?;

    let host = lua.create_table()?;
    for (index, function) in functions.iter().enumerate() {
        let upvalues = (index, function.parameters);
        // SAFETY: turns the two values on the stack into one closure.
        let closure: Function =
            unsafe { lua.exec_raw(upvalues, |state| ffi::lua_pushcclosure(state, call_host, 2)) }?;
        host.raw_set(function.name, closure)?;
    }
    natives.raw_set("host", host)?;

    let commands: [(&str, mlua::lua_CFunction); 2] = [("call", call), ("pcall", protected_call)];
    for (name, function) in commands {
        // SAFETY: the functions follow Lua's calling convention for C functions.
        natives.raw_set(name, unsafe { lua.create_c_function(function) }?)?;
    }

    let libraries = [
        ("hash", libraries::HASH),
        ("base64", libraries::BASE64),
        ("url", libraries::URL),
        ("ip", addresses::IP),
        ("string", libraries::STRING),
    ];
    for (name, functions) in libraries {
        let library = lua.create_table()?;
        native::register(lua, &library, functions)?;
        natives.raw_set(name, library)?;
    }
    Ok(natives)
}

/// Runs its argument as a script. The upvalue is [`describe`].
unsafe extern "C-unwind" fn run(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        if (*current()).killed.is_some() {
            return 0;
        }
        ffi::lua_pushvalue(lua, ffi::lua_upvalueindex(1));
        ffi::lua_insert(lua, 1);

        (*current()).filter.running = NonNull::new(lua);
        count_instructions(lua);
        let status = ffi::lua_pcall(lua, 0, 0, 1);
        ffi::lua_sethook(lua, None, 0, 0);
        (*current()).filter.running = None;

        if status == 0 && (*current()).killed.is_none() {
            (*current()).filter.progress = Progress::Succeeded;
        }
        0
    }
}

/// The message handler: records the line and the text of an error that the script has not caught.
unsafe extern "C-unwind" fn describe(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe {
        note_line(lua);
        if ffi::lua_type(lua, 1) == ffi::LUA_TTABLE {
            ffi::lua_pushstring(lua, c"err".as_ptr());
            ffi::lua_rawget(lua, 1);
        }

        let text = bytes_at(lua, -1).unwrap_or(b"an error without a message");
        let message = &mut (*current()).filter.message;
        message.clear();
        message.extend_from_slice(&text[..text.len().min(MAX_MESSAGE_BYTES)]);
        1
    }
}

/// Ends the script if the arguments of a call have grown beyond its memory, as many references to one
/// long string can.
unsafe fn count_argument(lua: *mut lua_State, bytes: usize) {
    // SAFETY: as above.
    unsafe {
        (*current()).filter.argument_bytes += bytes;
        steps::charge(steps::of_bytes(bytes));
        if exceeds_memory((*current()).filter.argument_bytes) {
            unwind(lua);
        }
    }
}

unsafe fn call_command(lua: *mut lua_State, raises: bool) -> c_int {
    // SAFETY: as above.
    unsafe {
        steps::charge(steps::INDIRECT_CALL);
        (*current()).filter.discards_reply = corelane_lua_wanted_results(lua) == 0;

        (*current()).filter.argument_bytes = 0;
        for index in 1..=ffi::lua_gettop(lua) {
            if ffi::lua_type(lua, index) == ffi::LUA_TSTRING {
                count_argument(lua, ffi::lua_objlen(lua, index));
            }
        }
        command(lua, raises)
    }
}

unsafe extern "C-unwind" fn call(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe { call_command(lua, true) }
}

unsafe extern "C-unwind" fn protected_call(lua: *mut lua_State) -> c_int {
    // SAFETY: as above.
    unsafe { call_command(lua, false) }
}

/// Whether the value at `index` is nil or `false`, which `redis.call` returns for a missing key.
unsafe fn is_absent(lua: *mut lua_State, index: c_int) -> bool {
    // SAFETY: as above.
    unsafe { ffi::lua_toboolean(lua, index) == 0 }
}

/// Copies the string or number at `index` for the host.
unsafe fn copy_argument(lua: *mut lua_State, index: c_int) {
    // SAFETY: as above.
    unsafe {
        // Lua's own conversion keeps only 14 digits.
        if ffi::lua_type(lua, index) == ffi::LUA_TNUMBER {
            let value = ffi::lua_tonumber(lua, index);
            if value.fract() == 0.0 {
                let text = number::double(value);
                count_argument(lua, text.as_bytes().len() + size_of::<usize>());
                (*current()).call.push(text.as_bytes());
                return;
            }
        }

        let Some(bytes) = bytes_at(lua, index) else {
            raise(lua, "arguments must be strings or numbers");
            return;
        };
        count_argument(lua, bytes.len() + size_of::<usize>());
        (*current()).call.push(bytes);
    }
}

/// Copies the table on top of the stack as names and values. A list of values repeats its name.
unsafe fn copy_pairs(lua: *mut lua_State) {
    // SAFETY: as above. Only a string is copied as a name, so `lua_next` finds its key unchanged.
    unsafe {
        let table = ffi::lua_gettop(lua);
        let name = table + 1;
        let value = table + 2;

        ffi::lua_pushnil(lua);
        while ffi::lua_next(lua, table) != 0 {
            if ffi::lua_type(lua, name) != ffi::LUA_TSTRING {
                raise(lua, "the keys of the table must be names");
            }
            if ffi::lua_type(lua, value) == ffi::LUA_TTABLE {
                for position in 1..=ffi::lua_objlen(lua, value) {
                    ffi::lua_rawgeti(lua, value, position as ffi::lua_Integer);
                    copy_argument(lua, name);
                    copy_argument(lua, -1);
                    ffi::lua_settop(lua, value);
                }
            } else if !is_absent(lua, value) {
                copy_argument(lua, name);
                copy_argument(lua, value);
            }
            ffi::lua_settop(lua, name);
        }
    }
}

/// Copies the arguments of a host function. Trailing absent values are dropped. The last argument
/// may be a table, before which an absent value stands for an empty string.
unsafe fn copy_arguments(lua: *mut lua_State) {
    // SAFETY: as above.
    unsafe {
        (*current()).call.clear();
        (*current()).filter.argument_bytes = 0;

        while ffi::lua_gettop(lua) > 0 && is_absent(lua, -1) {
            ffi::lua_pop(lua, 1);
        }
        let count = ffi::lua_gettop(lua);
        let has_table = count > 0 && ffi::lua_type(lua, count) == ffi::LUA_TTABLE;

        for index in 1..=count - c_int::from(has_table) {
            if has_table && is_absent(lua, index) {
                (*current()).call.push(b"");
            } else {
                copy_argument(lua, index);
            }
        }
        if has_table {
            copy_pairs(lua);
        }
    }
}

/// Calls a function of the host. The upvalues are its index and its number of parameters.
unsafe extern "C-unwind" fn call_host(lua: *mut lua_State) -> c_int {
    // SAFETY: as above; no reference into the exchange is held across `suspend`.
    unsafe {
        steps::charge(steps::INDIRECT_CALL);

        // `text:gsub(...)` as the last argument also passes its number of matches.
        let parameters = ffi::lua_tointeger(lua, ffi::lua_upvalueindex(2)) as c_int;
        let has_one_more = parameters > 0 && ffi::lua_gettop(lua) == parameters + 1;
        if has_one_more && ffi::lua_type(lua, -1) == ffi::LUA_TNUMBER {
            ffi::lua_pop(lua, 1);
        }

        copy_arguments(lua);
        ffi::lua_settop(lua, 0);

        if (*current()).killed.is_none() {
            let index = ffi::lua_tointeger(lua, ffi::lua_upvalueindex(1));
            (*current()).filter.function = Some(index as usize);
            suspend(Event::Call);
        }
        if (*current()).killed.is_some() {
            return unwind(lua);
        }

        let reply = &(*current()).reply.bytes;
        push_reply(lua, reply);
        match reply.first() {
            Some(b'-') => ffi::lua_error(lua),
            Some(b'%') => {
                // The host has parsed and sorted each entry.
                steps::charge(reply.len());
                ffi::lua_getfield(lua, -1, c"map".as_ptr());
            }
            _ => {}
        }
        1
    }
}
