//! A sandboxed Lua state with its libraries and compiled scripts.
//!
//! Unsafe because the functions that scripts call most work directly on Lua's stack
//! ([`super::api`]).
#![allow(unsafe_code)]

use std::collections::HashMap;
use std::hash::BuildHasherDefault;
use std::sync::{Arc, Weak};

use base::room::{self, Need};
use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value, ffi};

use super::arguments::{Arguments, Failed, finish};
use super::block_cache::BlockCache;
use super::engine::{DEFAULT_MEMORY_LIMIT, current};
use super::library::Registration;
use super::sha1::Sha;
use super::text::Script;
use super::{FirstBytes, api, bits, json, msgpack, packing, patterns};
use crate::command::CommandError;

/// Maximum compiled scripts per state. The cache is cleared when it is full.
const COMPILED_MAX: usize = 512;
/// Lua heap size above which a full garbage collection runs after a script.
const KEPT_BYTES: usize = 8 << 20;
/// The same while the node is short of memory.
const KEPT_IN_SHORTAGE_BYTES: usize = 2 << 20;
/// Length of code from which a state asks for room before it compiles its own copy.
const MIN_ASKING_CODE_BYTES: usize = 4 << 10;

/// A function library that a Lua state has evaluated.
struct LoadedLibrary {
    /// Dead once the library has been removed or replaced.
    source: Weak<Script>,
    /// The Lua functions by name.
    callbacks: Table,
}

/// Lua registry references that running scripts need.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Registered {
    /// The Lua registry reference of the table of globals.
    pub(super) globals: i32,
    /// The message handler that adds the source location to errors.
    pub(super) describe: i32,
}

/// A sandboxed Lua state and its cache of compiled scripts.
pub(super) struct State {
    lua: Lua,
    blocks: BlockCache,
    /// The Lua function through which scripts are run: it takes a compiled script, calls it, and
    /// encodes its result.
    runner: Function,
    /// The global environment that scripts see.
    environment: Table,
    compiled: HashMap<Sha, Function, BuildHasherDefault<FirstBytes>>,
    /// Evaluates a library, and returns its callbacks and registrations (`prelude.lua`).
    library_loader: Function,
    /// A Lua function like `pcall`, under which the called function yields periodically like a
    /// script.
    interruptible: Function,
    /// The function libraries that this Lua state has evaluated, by their SHA-1.
    libraries: HashMap<Sha, LoadedLibrary, BuildHasherDefault<FirstBytes>>,
}

/// A new Lua state with the results of `prelude.lua`.
pub(super) struct Sandbox {
    pub(super) lua: Lua,
    /// The read-only globals that scripts see.
    pub(super) environment: Table,
    /// The backing table of `environment`.
    pub(super) globals: Table,
    library_loader: Function,
    /// The helpers with which another prelude extends the sandbox.
    pub(super) internals: Table,
}

impl Sandbox {
    pub(super) fn new() -> mlua::Result<Self> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH | StdLib::OS;
        let lua = Lua::new_with(libraries, LuaOptions::new().catch_rust_panics(true))?;
        let natives = natives(&lua)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=corelane");
        let (environment, globals, library_loader, internals) = prelude.call(natives)?;
        Ok(Self { lua, environment, globals, library_loader, internals })
    }
}

impl State {
    /// Creates a state, and returns it with its registry references.
    pub(super) fn new() -> mlua::Result<(Self, Registered)> {
        let Sandbox { lua, environment, globals, library_loader, .. } = Sandbox::new()?;
        // SAFETY: a function that expects an error as its argument.
        let describe = unsafe { lua.create_c_function(api::describe) }?;
        // SAFETY: takes both from the stack, and leaves it as it was.
        let (describe, globals): (i32, i32) = unsafe {
            lua.exec_raw((globals, describe), |state| {
                for number in [(); 2].map(|()| ffi::luaL_ref(state, ffi::LUA_REGISTRYINDEX)) {
                    ffi::lua_pushinteger(state, number as ffi::lua_Integer);
                }
            })
        }?;
        // SAFETY: a function that expects another one as its argument.
        let runner = unsafe { lua.create_c_function(api::run) }?;
        lua.set_memory_limit(DEFAULT_MEMORY_LIMIT)?;
        let blocks = BlockCache::install(&lua)?;
        let compiled = HashMap::default();
        let registered = Registered { globals, describe };
        // SAFETY: a function that expects another one and its arguments.
        let interruptible = unsafe { lua.create_c_function(api::interruptible) }?;
        let libraries = HashMap::default();
        let state = Self {
            lua,
            blocks,
            runner,
            environment,
            compiled,
            library_loader,
            interruptible,
            libraries,
        };
        Ok((state, registered))
    }

    /// Evaluates the code of a function library. Returns its callbacks by name, and its
    /// `register_function` calls.
    pub(super) fn load_library(
        &mut self,
        source: &Arc<Script>,
    ) -> Result<(Table, Vec<Registration>), String> {
        self.libraries.retain(|_, library| library.source.strong_count() > 0);

        let failed = |reason: String| format!("ERR Error registering functions: {reason}");
        let chunk = compile(&self.lua, source.code(), "@user_function", &self.environment)
            .map_err(|reason| format!("ERR Error compiling function: {reason}"))?;
        let called =
            self.interruptible.call::<(bool, Value, Option<Table>)>((&self.library_loader, chunk));
        let (callbacks, list) = match called.map_err(|error| failed(message(&error)))? {
            (true, Value::Table(callbacks), Some(list)) => (callbacks, list),
            (_, Value::Table(error), _) => {
                return Err(failed(error.raw_get("err").unwrap_or_default()));
            }
            (_, error, _) => {
                return Err(failed(format!("ERR {}", error.to_string().unwrap_or_default())));
            }
        };
        let registration = |entry: mlua::Result<Table>| {
            let (entry, bytes) = (entry?, |text: LuaString| text.as_bytes().to_vec());
            Ok(Registration {
                name: bytes(entry.raw_get("name")?),
                description: entry.raw_get::<Option<LuaString>>("description")?.map(bytes),
                flags: entry.raw_get("flags")?,
            })
        };
        let registrations: mlua::Result<_> = list.sequence_values().map(registration).collect();
        if self.libraries.len() == COMPILED_MAX {
            self.libraries.clear();
        }
        let library =
            LoadedLibrary { source: Arc::downgrade(source), callbacks: callbacks.clone() };
        self.libraries.insert(source.sha, library);
        Ok((callbacks, registrations.map_err(|error| failed(message(&error)))?))
    }

    /// Returns the Lua function that the library `source` registers under `name`.
    fn callback(&mut self, source: &Arc<Script>, name: &[u8]) -> Result<Function, String> {
        let callbacks = match self.libraries.get(&source.sha) {
            Some(library) => library.callbacks.clone(),
            None if has_room_to_compile(source) => self.load_library(source)?.0,
            None => return Err(CommandError::NO_ROOM.into()),
        };
        let callback = self.lua.create_string(name).and_then(|name| callbacks.raw_get(name));
        callback.map_err(|error| format!("ERR the function could not be run: {}", message(&error)))
    }

    /// Returns the compiled function of a script, or the error reply.
    fn function(&mut self, script: &Script) -> Result<Function, String> {
        if let Some(source) = &script.library {
            return self.callback(source, &script.text);
        }
        if let Some(function) = self.compiled.get(&script.sha) {
            return Ok(function.clone());
        }
        if !has_room_to_compile(script) {
            return Err(CommandError::NO_ROOM.into());
        }

        self.load(script)
    }

    /// Compiles and caches a script without asking for room, or returns the error reply.
    pub(super) fn load(&mut self, script: &Script) -> Result<Function, String> {
        let function = compile(&self.lua, script.code(), "@user_script", &self.environment)
            .map_err(|reason| format!("ERR Error compiling script (new function): {reason}"))?;
        if self.compiled.len() == COMPILED_MAX {
            self.compiled.clear();
        }
        self.compiled.insert(script.sha, function.clone());
        Ok(function)
    }

    /// Runs a script, which reads its arguments from the current `Exchange` and leaves its reply
    /// there.
    pub(super) fn run(&mut self, script: &Script, max_memory: usize) -> Result<(), String> {
        let function = self.function(script)?;
        let call = || self.blocks.metered(|| self.runner.call::<()>(function));
        let done = self.lua.set_memory_limit(max_memory).and_then(|_| call());
        done.map_err(|error| format!("ERR the script could not be run: {}", message(&error)))
    }

    /// Restores the memory limit after Lua code has run. Returns whether the heap was large, and
    /// has therefore been collected.
    pub(super) fn clean_up(&mut self) -> bool {
        let used = self.lua.used_memory();
        let is_large = used > KEPT_BYTES || used > KEPT_IN_SHORTAGE_BYTES && base::room::is_short();
        if is_large {
            // The collector allocates when it shrinks the string table, so it runs without a limit.
            // Finalizers cannot fail it either, because scripts cannot define them.
            let _ = self.lua.set_memory_limit(0).and_then(|_| self.lua.gc_collect());
        }
        // Cannot fail: the state has had a limit since it was created.
        let _ = self.lua.set_memory_limit(DEFAULT_MEMORY_LIMIT);
        is_large
    }
}

/// The estimated memory that it takes to analyze, compile and keep `code`.
pub(crate) fn compiled_bytes(code: &[u8]) -> usize {
    const TEXT_COPIES: usize = 4;
    /// The tokens, instructions and closures of dense code far exceed its text.
    const PUNCTUATION_BYTES: usize = 128;

    TEXT_COPIES * code.len() + PUNCTUATION_BYTES * count_punctuation(code)
}

/// Counts the punctuation of Lua code, without that inside its strings and comments.
fn count_punctuation(mut code: &[u8]) -> usize {
    fn after<'a>(text: &'a [u8], end: &[u8]) -> &'a [u8] {
        memchr::memmem::find(text, end).map_or(&[], |at| &text[at + end.len()..])
    }

    fn after_string(mut text: &[u8], quote: u8) -> &[u8] {
        loop {
            text = match text {
                [b'\\', _, rest @ ..] => rest,
                [byte, rest @ ..] if *byte != quote => rest,
                _ => return text.get(1..).unwrap_or_default(),
            };
        }
    }

    let mut count = 0;
    while let [first, rest @ ..] = code {
        count += usize::from(first.is_ascii_punctuation());
        code = match code {
            [b'"' | b'\'', ..] => after_string(rest, *first),
            [b'[', b'[', ..] | [b'-', b'-', b'[', b'[', ..] => after(rest, b"]]"),
            [b'-', b'-', ..] => after(rest, b"\n"),
            _ => rest,
        };
    }
    count
}

/// Whether one more Lua state may compile a known script or library.
#[cold]
fn has_room_to_compile(source: &Script) -> bool {
    source.text.len() < MIN_ASKING_CODE_BYTES
        || room::with_reserve(|| room::has(Need::Work, compiled_bytes(&source.text)))
}

/// Extracts the message of a Lua error.
pub(super) fn message(error: &mlua::Error) -> String {
    match error {
        mlua::Error::SyntaxError { message, .. } | mlua::Error::RuntimeError(message) => {
            message.clone()
        }
        mlua::Error::MemoryError(_) => "not enough memory".into(),
        other => other.to_string().lines().next().unwrap_or_default().into(),
    }
}

/// Compiles source text; bytecode is rejected. The garbage collector is stopped meanwhile, because
/// Lua 5.1 may free the chunk name while parsing (CVE-2025-49844).
pub(super) fn compile(
    lua: &Lua,
    code: &[u8],
    name: &str,
    environment: &Table,
) -> Result<Function, String> {
    lua.gc_stop();
    let chunk = lua.load(code).set_name(name).set_mode(ChunkMode::Text);
    let function = chunk.set_environment(environment.clone()).into_function();
    lua.gc_restart();
    function.map_err(|error| message(&error))
}

/// Returns the next number in `[0, 1)`, from the portable generator of POSIX `lrand48`.
fn random() -> f64 {
    const RAND_MAX: u64 = (1 << 31) - 1;
    let exchange = current();
    if exchange.is_null() {
        return 0.0;
    }
    // SAFETY: a script is running, and its host is suspended.
    let state = unsafe { &mut (*exchange).random };
    *state = (state.wrapping_mul(0x5_DEEC_E66D) + 0xB) & ((1 << 48) - 1);
    ((*state >> 17) % RAND_MAX) as f64 / RAND_MAX as f64
}

/// Implements `math.random`.
fn random_number(arguments: &Arguments<'_>) -> Result<Value, Failed> {
    let (low, high, last) = match arguments.len() {
        0 => return Ok(Value::Number(random())),
        1 => (1, arguments.number(1)? as i32, 1),
        2 => (arguments.number(1)? as i32, arguments.number(2)? as i32, 2),
        _ => return Err("wrong number of arguments".into()),
    };
    if low > high {
        return Err(arguments.wrong(last, "interval is empty"));
    }
    let span = f64::from(high) - f64::from(low) + 1.0;
    Ok(Value::Number((random() * span).floor() + f64::from(low)))
}

fn seed(arguments: &Arguments<'_>) -> Result<(), Failed> {
    let seed = arguments.number(1)? as i64 as u32;
    let exchange = current();
    if !exchange.is_null() {
        // SAFETY: as above.
        unsafe { (*exchange).random = u64::from(seed) << 16 | 0x330E };
    }
    Ok(())
}

/// Builds the table of Rust functions that is passed to the sandbox setup script, `prelude.lua`.
fn natives(lua: &Lua) -> mlua::Result<Table> {
    let natives = lua.create_table()?;
    let (patterns, match_from) = patterns::functions(lua)?;
    natives.raw_set("patterns", patterns)?;
    natives.raw_set("match_from", match_from)?;
    natives.raw_set("cjson", json::functions(lua)?)?;
    natives.raw_set("cmsgpack", msgpack::functions(lua)?)?;
    natives.raw_set("struct", packing::functions(lua)?)?;
    natives.raw_set("bit", bits::functions(lua)?)?;
    natives.raw_set("null", Value::NULL)?;
    natives.raw_set("server", api::functions(lua)?)?;
    api::add_helpers(lua, &natives)?;
    super::preemption::add_wrappers(lua, &natives)?;
    let random = lua.create_function(|lua, values: MultiValue| {
        finish(lua, random_number(&Arguments::new(lua, "random", values)))
    })?;
    natives.raw_set("random", random)?;
    let seed = lua.create_function(|lua, values: MultiValue| {
        finish(lua, seed(&Arguments::new(lua, "randomseed", values)))
    })?;
    natives.raw_set("randomseed", seed)?;
    let load = lua.create_function(|lua, text: mlua::LuaString| {
        // The prelude sets the chunk's environment.
        match compile(lua, &text.as_bytes(), "@user_script", &lua.globals()) {
            Ok(function) => Ok((Value::Function(function), Value::Nil)),
            Err(reason) => Ok((Value::Nil, Value::String(lua.create_string(reason)?))),
        }
    })?;
    natives.raw_set("load", load)?;
    Ok(natives)
}
