//! Direct access to Lua's stack, for `cjson` and `cmsgpack`.
//!
//! mlua's handles cost a reference and a protected call for each value, which tripled the time of
//! these libraries. Their functions are plain C functions instead ([`super::native`]).
//!
//! Unsafe because this is Lua's C interface. When Lua runs out of memory it does a `longjmp`, which
//! skips destructors, so callers must not own anything that needs `Drop`.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::marker::PhantomData;
use std::ops::ControlFlow;

use mlua::{ffi, lua_State};

use super::api::{bytes_at, push_bytes};
use super::arguments::Failed;
use super::steps;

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
    pub(super) unsafe fn at(state: *mut lua_State, index: c_int) -> Self {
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
                steps::spend(steps::VALUE)?;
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
            steps::spend(steps::VALUE)?;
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
    // SAFETY: all states in this module are those of a running C function.
    match unsafe { (ffi::lua_checkstack(state, LEVEL_SLOTS), ffi::lua_gettop(state)) } {
        (0, _) => Err("stack overflow".into()),
        (_, top) => Ok(top),
    }
}

/// Creates values on the Lua stack. Panics on misuse.
pub(super) struct Builder {
    state: *mut lua_State,
    /// Number of the function's arguments, which the builder must leave in place.
    base: c_int,
    len: c_int,
    /// Number of Lua stack slots that are known to be allocated. Lua guarantees 20 to each C
    /// function.
    capacity: c_int,
}

impl Builder {
    /// Starts building above the `len` arguments of a C function.
    ///
    /// # Safety
    ///
    /// The function runs on `state` for the builder's lifetime, and only the builder changes its
    /// stack.
    pub(super) unsafe fn new(state: *mut lua_State, len: c_int) -> Self {
        Self { state, base: len, len, capacity: len + LEVEL_SLOTS }
    }

    /// Reserves stack slots for one more value, or for one more table with a key and a value.
    pub(super) fn reserve(&mut self) -> Result<(), Failed> {
        self.capacity = self.capacity.max(reserve_level(self.state)? + LEVEL_SLOTS);
        Ok(())
    }

    /// Moves the top value below the `count` values that were pushed before it.
    pub(super) fn move_below(&mut self, count: c_int) {
        assert!((0..self.len - self.base).contains(&count), "there are that many values");
        // SAFETY: the index is within the stack.
        unsafe { ffi::lua_insert(self.state, self.len - count) };
    }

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
        self.reserve()?;
        // SAFETY: as above.
        unsafe { ffi::lua_createtable(self.claim_slot(), 0, 0) };
        Ok(())
    }

    /// Pops a value and the key below it, and stores them in the table below both.
    pub(super) fn set_field(&mut self) -> Result<(), Failed> {
        steps::spend(2 * steps::VALUE)?;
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
    pub(super) fn set_element(&mut self, index: c_int) -> Result<(), Failed> {
        steps::spend(steps::VALUE)?;
        self.expect_table(1);
        // SAFETY: there are a table and a value.
        unsafe { ffi::lua_rawseti(self.state, -2, index.into()) };
        self.len -= 1;
        Ok(())
    }

    fn expect_table(&self, values_above: c_int) {
        let index = self.len - values_above;
        // SAFETY: the index is within the stack.
        let is_table = || unsafe { ffi::lua_type(self.state, index) } == ffi::LUA_TTABLE;
        assert!(index > self.base && is_table());
    }
}
