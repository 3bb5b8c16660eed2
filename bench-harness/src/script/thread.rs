//! The `thread` and address objects of scripts.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mlua::{Lua, MetaMethod, UserData, UserDataFields, UserDataMethods, UserDataRef, Value};

use super::Interpreter;

/// Deepest nesting of tables that `get` and `set` copy. The limit also ends cycles.
const MAX_TABLE_DEPTH: usize = 64;

/// An element of the result of `wrk.lookup`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Address(pub(super) SocketAddr);

impl UserData for Address {
    fn add_methods<M: UserDataMethods<Self>>(methods: &mut M) {
        methods.add_meta_method(MetaMethod::ToString, |_, Self(address), ()| {
            Ok(format!("{}:{}", address.ip(), address.port()))
        });
    }
}

/// The settings of a load thread that its script can change.
#[derive(Debug)]
pub(super) struct ThreadSettings {
    address: Mutex<SocketAddr>,
    is_stopped: AtomicBool,
}

impl ThreadSettings {
    pub(super) fn new(address: SocketAddr) -> Self {
        Self { address: Mutex::new(address), is_stopped: AtomicBool::new(false) }
    }
}

/// One load thread's instance of the Lua script: its interpreter, and the thread settings that the
/// script can change.
#[derive(Clone, Debug)]
pub(crate) struct ScriptThread {
    pub(super) control: Arc<ThreadSettings>,
    pub(super) interpreter: Arc<Mutex<Interpreter>>,
}

impl ScriptThread {
    /// Locks the Lua interpreter. The load thread holds the lock for the whole run.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Interpreter> {
        lock(&self.interpreter)
    }

    /// The address for new connections (`thread.addr`).
    pub(crate) fn address(&self) -> SocketAddr {
        *lock(&self.control.address)
    }

    /// Whether the script has called `thread:stop()`.
    pub(crate) fn is_stopped(&self) -> bool {
        self.control.is_stopped.load(Ordering::Relaxed)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The Lua `thread` object of wrk's scripting API.
pub(super) struct ThreadHandle {
    control: Arc<ThreadSettings>,
    /// The load thread's Lua interpreter; `None` if this handle is stored inside that interpreter.
    interpreter: Option<Arc<Mutex<Interpreter>>>,
}

impl ThreadHandle {
    /// Creates the handle that a script sees as `wrk.thread`.
    pub(super) fn for_own_script(thread: &ScriptThread) -> Self {
        Self { control: thread.control.clone(), interpreter: None }
    }

    /// Creates the handle that is passed to the script's `setup`.
    pub(super) fn for_setup(thread: &ScriptThread) -> Self {
        Self { control: thread.control.clone(), interpreter: Some(thread.interpreter.clone()) }
    }

    fn with_state<T>(&self, caller: &Lua, action: impl FnOnce(&Lua) -> T) -> T {
        match &self.interpreter {
            Some(interpreter) => action(lock(interpreter).lua()),
            None => action(caller),
        }
    }
}

impl UserData for ThreadHandle {
    fn add_fields<F: UserDataFields<Self>>(fields: &mut F) {
        fields.add_field_method_get("addr", |_, this| Ok(Address(*lock(&this.control.address))));
        fields.add_field_method_set("addr", |_, this, address: UserDataRef<Address>| {
            *lock(&this.control.address) = address.0;
            Ok(())
        });
    }

    fn add_methods<M: UserDataMethods<Self>>(methods: &mut M) {
        methods.add_method("get", |caller, this, name: String| {
            this.with_state(caller, |state| copy(&state.globals().get(name)?, caller, 0))
        });
        methods.add_method("set", |caller, this, (name, value): (String, Value)| {
            this.with_state(caller, |state| state.globals().set(name, copy(&value, state, 0)?))
        });
        methods.add_method("stop", |_, this, ()| {
            this.control.is_stopped.store(true, Ordering::Relaxed);
            Ok(())
        });
    }
}

/// Copies a value into another Lua state.
fn copy(value: &Value, to: &Lua, depth: usize) -> mlua::Result<Value> {
    match value {
        Value::Nil | Value::Boolean(_) | Value::Integer(_) | Value::Number(_) => Ok(value.clone()),
        Value::String(text) => to.create_string(&*text.as_bytes()).map(Value::String),
        Value::UserData(data) if data.is::<Address>() => to.pack(*data.borrow::<Address>()?),
        Value::Table(table) if depth < MAX_TABLE_DEPTH => {
            let result = to.create_table()?;
            for pair in table.pairs::<Value, Value>() {
                let (key, value) = pair?;
                result.raw_set(copy(&key, to, depth + 1)?, copy(&value, to, depth + 1)?)?;
            }
            Ok(Value::Table(result))
        }
        Value::Table(_) => Err(mlua::Error::runtime(format!(
            "cannot copy a table between threads that is cyclic or deeper than {MAX_TABLE_DEPTH}"
        ))),
        other => {
            let kind = other.type_name();
            Err(mlua::Error::runtime(format!("cannot copy a {kind} between threads")))
        }
    }
}
