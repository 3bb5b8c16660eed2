//! Moves the result of a script out of Lua, if the node has no room for a copy of it.
//!
//! A table of the result may occur twice, or outlive the script, so it must stay intact. The result
//! is therefore first encoded without its long strings, which go into a table of their own. Then the
//! strings are copied into their places one by one, and Lua frees those that are done.
//!
//! Unsafe because it works directly on Lua's stack, like [`super::api`]. All buffers belong to the
//! exchange, since Lua may raise an error.
#![allow(unsafe_code)]

use std::ffi::c_int;

use base::audit;
use base::room::{self, Need, STEP_BYTES};
use mlua::{ffi, lua_State};
use store::pace;

use super::api::bytes_at;
use super::convert::write_top;
use super::engine::current;
use crate::reply::{Guard, trim_line_breaks};

/// The stack index of the table of long strings. The script's message handler no longer needs it.
const STRINGS: c_int = 1;
/// Length from which a string takes more memory than its entries in the table and in the offsets.
const LONG_STRING_BYTES: usize = 64;

/// A result whose long strings are still in Lua.
#[derive(Debug, Default)]
pub(super) struct LargeResult {
    /// The encoded result without the long strings, once it is complete.
    frame: Vec<u8>,
    /// The offset in `frame` of each long string.
    offsets: Vec<usize>,
    string_bytes: usize,
}

/// Whether the running script has ended, and its result is being encoded or moved.
pub(super) fn is_returning() -> bool {
    // SAFETY: a script runs if there is an exchange, so its host is suspended.
    let Some(exchange) = (unsafe { current().as_ref() }) else { return false };

    exchange.reply.guard != Guard::Off || exchange.large_result.is_some()
}

/// Replaces the script's reply by the value on top of the stack. Returns `false` if that does not fit
/// either, as when it has one string many times.
///
/// # Safety
/// As in [`super::api`]. The stack holds only the message handler and the result.
#[cold]
pub(super) unsafe fn move_to_reply(lua: *mut lua_State) -> bool {
    // SAFETY: no reference into the exchange is held while Lua runs.
    unsafe {
        pace::free_buffer(std::mem::take(&mut (*current()).reply.bytes));
        (*current()).large_result = Some(Box::default());
        collect_garbage(lua);

        ffi::lua_createtable(lua, 0, 0);
        ffi::lua_replace(lua, STRINGS);
        (*current()).reply.begin_guard(Guard::Lenient);
        write_top(lua);
        ffi::lua_settop(lua, STRINGS);

        let is_moved = (*current()).reply.end_guard(Guard::Off).is_ok() && insert_strings(lua);
        (*current()).large_result = None;
        is_moved
    }
}

/// Encodes the string on top of the stack. A long one is only noted.
///
/// # Safety
/// As in [`super::api`], within [`move_to_reply`].
#[cold]
pub(super) unsafe fn write_string(lua: *mut lua_State) {
    // SAFETY: as above.
    unsafe {
        let text = bytes_at(lua, -1).unwrap_or_default();
        if !is_deferred(text) {
            return (*current()).reply.bulk(text);
        }

        let offset = (*current()).reply.bulk_frame(text.len());
        defer_string(lua, offset, text.len());
    }
}

/// Whether a string of the result is only noted, to be copied later.
pub(super) fn is_deferred(text: &[u8]) -> bool {
    // SAFETY: a script runs if there is an exchange, so its host is suspended.
    text.len() >= LONG_STRING_BYTES
        && unsafe { current().as_ref() }.is_some_and(|exchange| exchange.large_result.is_some())
}

/// Notes the [deferred](is_deferred) string on top of the stack as a status or an error, whose type byte is
/// `kind`.
///
/// # Safety
/// As in [`super::api`], within [`move_to_reply`].
#[cold]
pub(super) unsafe fn write_line(lua: *mut lua_State, kind: u8) {
    // SAFETY: as above.
    unsafe {
        let frame = [kind, b'\r', b'\n'];
        let reply = &mut (*current()).reply;
        if !reply.admits(frame.len()) {
            return;
        }

        let offset = reply.bytes.len() + 1;
        reply.bytes.extend_from_slice(&frame);
        defer_string(lua, offset, bytes_at(lua, -1).unwrap_or_default().len());
    }
}

/// Notes that the string on top of the stack, which has `len` bytes, belongs at `offset` of the frame.
unsafe fn defer_string(lua: *mut lua_State, offset: usize, len: usize) {
    // SAFETY: as above.
    unsafe {
        let exchange = &mut *current();
        let reply = &mut exchange.reply;
        let Some(result) = &mut exchange.large_result else { return };

        let must_grow = result.offsets.len() == result.offsets.capacity();
        if must_grow && !room::has(Need::Completion, 2 * size_of_val(&result.offsets[..])) {
            reply.guard = Guard::Cut;
        }
        if reply.guard == Guard::Cut {
            return;
        }

        result.offsets.push(offset);
        result.string_bytes += len;

        let index = result.offsets.len() as ffi::lua_Integer;
        ffi::lua_pushvalue(lua, -1);
        ffi::lua_rawseti(lua, STRINGS, index);
    }
}

/// Builds the reply from the frame, which is now in its place, and the long strings.
unsafe fn insert_strings(lua: *mut lua_State) -> bool {
    // SAFETY: as above. The allocator only reads whether there is a large result.
    unsafe {
        let Some(result) = (*current()).large_result.as_deref_mut() else { return false };
        result.frame = std::mem::take(&mut (*current()).reply.bytes);
        let result: *const LargeResult = result;

        let lua_bytes = (ffi::lua_gc(lua, ffi::LUA_GCCOUNT, 0) as usize) << 10;
        if (*result).string_bytes > lua_bytes.saturating_add(room::left(Need::Completion)) {
            return false;
        }

        // The buffer takes memory only as it is filled, and must not be copied to grow.
        let len = (*result).frame.len() + (*result).string_bytes;
        if audit::exempt(|| (*current()).reply.bytes.try_reserve_exact(len)).is_err() {
            return false;
        }

        let mut budget = CopyBudget::default();
        let mut copied = 0;
        for (index, &offset) in (1..).zip(&(*result).offsets) {
            pace::item();
            ffi::lua_rawgeti(lua, STRINGS, index);
            let text = bytes_at(lua, -1).unwrap_or_default();
            if !budget.take(lua, offset - copied + text.len()) {
                return false;
            }

            pace::extend(&mut (*current()).reply.bytes, &(&(*result).frame)[copied..offset]);
            append_string(&mut (*current()).reply.bytes, text);
            copied = offset;

            ffi::lua_pop(lua, 1);
            ffi::lua_pushnil(lua);
            ffi::lua_rawseti(lua, STRINGS, index);
        }

        let rest = &(&(*result).frame)[copied..];
        let has_room = budget.take(lua, rest.len());
        if has_room {
            pace::extend(&mut (*current()).reply.bytes, rest);
        }
        has_room
    }
}

/// Appends a deferred string to `reply`, which ends with the header of a bulk string, or with the type byte
/// of a status or an error. Those lose their line breaks, as in an ordinary result.
fn append_string(reply: &mut Vec<u8>, text: &[u8]) {
    let is_line_break = |byte: &u8| matches!(byte, b'\r' | b'\n');
    let line = match reply.last() {
        Some(b'+') => text,
        Some(b'-') => trim_line_breaks(text),
        _ => return pace::extend(reply, text),
    };

    for piece in pace::pieces(line) {
        reply.extend(piece.iter().map(|byte| if is_line_break(byte) { b' ' } else { *byte }));
    }
}

/// Gets the room for the reply as it is filled, by freeing the strings that it already has.
#[derive(Default)]
struct CopyBudget {
    /// The bytes that may be copied without a question.
    credit: usize,
    /// The bytes that have been copied since the last collection.
    garbage: usize,
}

impl CopyBudget {
    /// Whether `bytes` more may be copied.
    unsafe fn take(&mut self, lua: *mut lua_State, bytes: usize) -> bool {
        if self.credit < bytes {
            let wanted = bytes + STEP_BYTES;

            // A collection visits all strings, so it waits until it frees a good part of a unit.
            let need = if self.garbage < room::unit() / 2 { Need::Completion } else { Need::Work };
            if !room::has(need, wanted) {
                // SAFETY: as above.
                unsafe { collect_garbage(lua) };
                self.garbage = 0;
            }

            if !room::claim(Need::Completion, wanted) {
                return false;
            }
            self.credit = wanted;
        }

        self.credit -= bytes;
        self.garbage += bytes;
        true
    }
}

unsafe fn collect_garbage(lua: *mut lua_State) {
    // SAFETY: as above.
    unsafe { ffi::lua_gc(lua, ffi::LUA_GCCOLLECT, 0) };
    room::reclaim();
}
