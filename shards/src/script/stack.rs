//! Direct access to Lua's stack, for `cjson` and `cmsgpack`.
//!
//! mlua's handles cost a reference and a protected call for each value, which tripled the time of
//! these libraries. Here one protected call surrounds the whole conversion.
//!
//! Unsafe because this is Lua's C interface. When Lua runs out of memory it does a `longjmp` back
//! to that call, which skips destructors, so callers keep their buffers outside of the closure that
//! they pass.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::marker::PhantomData;
use std::ops::ControlFlow;

use mlua::{Lua, Value, ffi, lua_State};

use super::api::{bytes_at, push_bytes};
use super::arguments::Failed;

/// Lua stack slots needed for each level of table nesting: the table, a key and a value.
const LEVEL_SLOTS: c_int = 3;

/// A value on the Lua stack.
#[derive(Clone, Copy)]
pub(super) enum Item<'a> {
    Nil,
    /// The `cjson.null` sentinel, which represents JSON null.
    Null,
    Boolean(bool),
    Number(f64),
    String(&'a [u8]),
    Table(TableRef<'a>),
    /// A value that cannot be serialized, with the name of its type.
    Other(&'static str),
}

impl Item<'_> {
    /// Reads the value at a stack index.
    ///
    /// # Safety
    ///
    /// `index` is a positive index of the stack, and the value stays there for the item's lifetime.
    unsafe fn at(state: *mut lua_State, index: c_int) -> Self {
        // SAFETY: each accessor matches the type, so none converts the value or raises an error.
        unsafe {
            match ffi::lua_type(state, index) {
                ffi::LUA_TNIL => Self::Nil,
                ffi::LUA_TBOOLEAN => Self::Boolean(ffi::lua_toboolean(state, index) != 0),
                ffi::LUA_TNUMBER => Self::Number(ffi::lua_tonumber(state, index)),
                ffi::LUA_TSTRING => Self::String(bytes_at(state, index).unwrap_or_default()),
                ffi::LUA_TTABLE => Self::Table(TableRef { state, index, lifetime: PhantomData }),
                ffi::LUA_TLIGHTUSERDATA if ffi::lua_touserdata(state, index).is_null() => {
                    Self::Null
                }
                ffi::LUA_TFUNCTION => Self::Other("function"),
                ffi::LUA_TTHREAD => Self::Other("thread"),
                _ => Self::Other("userdata"),
            }
        }
    }

    /// The value as an integer, if it is a whole number other than -0.
    pub(super) fn integer(self) -> Option<i64> {
        let Self::Number(number) = self else { return None };
        let whole = number as i64;
        (whole != i64::MAX && (whole as f64).to_bits() == number.to_bits()).then_some(whole)
    }

    /// The Lua name of the value's type.
    pub(super) fn type_name(self) -> &'static str {
        match self {
            Self::Nil => "nil",
            Self::Null => "userdata",
            Self::Boolean(_) => "boolean",
            Self::Number(_) => "number",
            Self::String(_) => "string",
            Self::Table(_) => "table",
            Self::Other(name) => name,
        }
    }
}

/// A table on the stack. Reads bypass its metatable.
#[derive(Clone, Copy)]
pub(super) struct TableRef<'a> {
    state: *mut lua_State,
    index: c_int,
    lifetime: PhantomData<&'a ()>,
}

impl TableRef<'_> {
    /// Visits the table's keys and values until `visit` breaks.
    pub(super) fn for_each(
        self,
        mut visit: impl FnMut(Item<'_>, Item<'_>) -> Result<ControlFlow<()>, Failed>,
    ) -> Result<(), Failed> {
        let state = self.state;
        let top = reserve_level(state)?;
        // SAFETY: the slots are reserved, `visit` leaves the stack as it was, and nothing changes
        // the table meanwhile.
        unsafe {
            ffi::lua_pushnil(state);
            while ffi::lua_next(state, self.index) != 0 {
                let flow = visit(Item::at(state, top + 1), Item::at(state, top + 2));
                if !matches!(flow, Ok(ControlFlow::Continue(()))) {
                    ffi::lua_settop(state, top);
                    return flow.map(drop);
                }
                ffi::lua_settop(state, top + 1);
            }
        }
        Ok(())
    }

    /// Visits the values at the indices from 1 to `len`.
    pub(super) fn for_each_element(
        self,
        len: u64,
        mut visit: impl FnMut(Item<'_>) -> Result<(), Failed>,
    ) -> Result<(), Failed> {
        let state = self.state;
        let top = reserve_level(state)?;
        (1..=len).try_for_each(|index| {
            // SAFETY: as in `for_each`.
            unsafe {
                ffi::lua_pushnumber(state, index as f64);
                ffi::lua_rawget(state, self.index);
                let visited = visit(Item::at(state, top + 1));
                ffi::lua_settop(state, top);
                visited
            }
        })
    }
}

/// Reserves Lua stack slots for one more level of table nesting, and returns the index of the top
/// of the stack.
fn reserve_level(state: *mut lua_State) -> Result<c_int, Failed> {
    // SAFETY: all states in this module come from `exec_raw`, and are used only within it.
    match unsafe { (ffi::lua_checkstack(state, LEVEL_SLOTS), ffi::lua_gettop(state)) } {
        (0, _) => Err("stack overflow".into()),
        (_, top) => Ok(top),
    }
}

/// Pushes a Lua value on the stack, and passes it to `visit` as an [`Item`].
pub(super) fn read(
    lua: &Lua,
    value: &Value,
    visit: impl FnOnce(Item<'_>) -> Result<(), Failed>,
) -> Result<(), Failed> {
    let mut result = Ok(());
    // SAFETY: the value is the only argument of the protected call, and stays until it ends.
    unsafe { lua.exec_raw::<()>(value, |state| result = visit(Item::at(state, 1)))? };
    result
}

/// Runs `fill`, which must push exactly one value onto the Lua stack, and returns that value.
pub(super) fn build(
    lua: &Lua,
    fill: impl FnOnce(&mut Builder) -> Result<(), Failed>,
) -> Result<Value, Failed> {
    let mut result = Ok(());
    // SAFETY: the builder exists only during the protected call, and keeps within the stack.
    let value = unsafe {
        lua.exec_raw::<Value>((), |state| {
            result = fill(&mut Builder { state, len: 0, capacity: LEVEL_SLOTS });
            ffi::lua_settop(state, 1);
        })?
    };
    result.map(|()| value)
}

/// Creates values on the Lua stack. Panics on misuse.
pub(super) struct Builder {
    state: *mut lua_State,
    len: c_int,
    /// Number of Lua stack slots that are known to be allocated. Lua guarantees 20 to each C
    /// function.
    capacity: c_int,
}

impl Builder {
    fn claim_slot(&mut self) -> *mut lua_State {
        assert!(self.len < self.capacity, "each table has reserved its slots");
        self.len += 1;
        self.state
    }

    pub(super) fn push_nil(&mut self) {
        // SAFETY: the slot exists; the same in the methods below.
        unsafe { ffi::lua_pushnil(self.claim_slot()) };
    }

    pub(super) fn push_null(&mut self) {
        // SAFETY: as above.
        unsafe { ffi::lua_pushlightuserdata(self.claim_slot(), std::ptr::null_mut()) };
    }

    pub(super) fn push_boolean(&mut self, value: bool) {
        // SAFETY: as above.
        unsafe { ffi::lua_pushboolean(self.claim_slot(), value.into()) };
    }

    pub(super) fn push_number(&mut self, value: f64) {
        // SAFETY: as above.
        unsafe { ffi::lua_pushnumber(self.claim_slot(), value) };
    }

    pub(super) fn push_string(&mut self, value: &[u8]) {
        // SAFETY: as above.
        unsafe { push_bytes(self.claim_slot(), value) };
    }

    pub(super) fn push_table(&mut self) -> Result<(), Failed> {
        self.capacity = self.capacity.max(reserve_level(self.state)? + LEVEL_SLOTS);
        // SAFETY: as above.
        unsafe { ffi::lua_createtable(self.claim_slot(), 0, 0) };
        Ok(())
    }

    /// Pops a value and the key below it, and stores them in the table below both.
    pub(super) fn set_field(&mut self) -> Result<(), Failed> {
        self.expect_table(2);
        // SAFETY: there are a table, a key and a value. Keys that would raise an error are refused.
        unsafe {
            match Item::at(self.state, self.len - 1) {
                Item::Nil => return Err("table index is nil".into()),
                Item::Number(key) if key.is_nan() => return Err("table index is NaN".into()),
                _ => ffi::lua_rawset(self.state, -3),
            }
        }
        self.len -= 2;
        Ok(())
    }

    /// Pops a value, and stores it at an index of the table below it.
    pub(super) fn set_element(&mut self, index: c_int) {
        self.expect_table(1);
        // SAFETY: there are a table and a value.
        unsafe { ffi::lua_rawseti(self.state, -2, index.into()) };
        self.len -= 1;
    }

    fn expect_table(&self, values_above: c_int) {
        let index = self.len - values_above;
        // SAFETY: the index is within the stack.
        assert!(index > 0 && unsafe { ffi::lua_type(self.state, index) } == ffi::LUA_TTABLE);
    }
}
