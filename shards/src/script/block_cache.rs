//! Keeps the small blocks that a Lua state frees, for its next allocations of the same size.
//!
//! Lua's collector frees thousands of blocks at once, far more than the fast path of `malloc`
//! keeps. The cache stands in front of mlua's allocator, which enforces the memory limit. Cached
//! blocks count as used there, so they are returned before an allocation fails. `lua_patches.h`
//! hides the cache from mlua.
//!
//! Unsafe because it implements `lua_Alloc`, and links free blocks through their first bytes.
#![allow(unsafe_code)]

use std::ffi::c_void;
use std::ptr;

use base::room::{self, Need, STEP_BYTES};
use mlua::{Lua, ffi, lua_State};

use super::engine::{NO_MEMORY, current, note_lack_of_room, recipient};
use super::{large_result, steps};
use crate::reply::Recipient;

/// Estimated cost of a call to the system's allocator.
const ALLOCATION_STEPS: usize = 12;
/// Size of the largest cached block: the hash part of a table with eight fields.
const MAX_BLOCK_BYTES: usize = 320;
/// Maximum total size of the cached blocks: the garbage of one collection of a small state.
const MAX_BYTES: usize = 256 << 10;
/// Added to the address of the lists in the allocator's user data; see `lua_patches.h`.
const CACHE_MARK: usize = 1;
/// The credit of a state that runs no script.
const UNLIMITED: isize = isize::MAX / 2;
/// Size from which an allocation without room fails at once.
const MIN_REFUSED_BYTES: usize = 4 << 10;
/// Size from which a block has a mapping of its own, which grows without a copy.
const MAPPED_BYTES: usize = 4 << 20;

/// The block cache of one Lua state. The state uses the cache until the cache is dropped.
pub(super) struct BlockCache {
    /// Keeps `state` open.
    _lua: Lua,
    state: *mut lua_State,
    /// Owned. A raw pointer, because Lua has a copy of it.
    lists: *mut FreeLists,
}

/// `lua_patches.h` reads the first two fields.
#[repr(C)]
struct FreeLists {
    /// mlua's allocator, from which all blocks come.
    inner: ffi::lua_Alloc,
    inner_data: *mut c_void,
    /// The first free block of each size, or null.
    heads: [*mut c_void; MAX_BLOCK_BYTES + 1],
    bytes: usize,
    /// The bytes that the running script may still allocate before it asks for room. Freed bytes are
    /// added, up to `max_credit`.
    credit: isize,
    /// Other work may take the room of freed bytes, so a script must ask for them again.
    max_credit: isize,
    /// The net growth of the running script: its credits, less the freed bytes beyond `max_credit`.
    growth: isize,
    /// The value of `growth` at the script's first write.
    growth_before_write: isize,
    trim_throttle: TrimThrottle,
}

/// Limits the heap trims of one script, since each stalls the shard and other threads' allocations.
#[derive(Default)]
struct TrimThrottle {
    /// The growth of the script from which the heap may be trimmed again.
    next_at: usize,
    /// Whether the last trim has made room.
    has_helped: bool,
}

impl TrimThrottle {
    /// Finds room for `wanted` bytes of a script that has got `granted`, in the memory of the elements
    /// that it has removed. `ask` tells whether there is room.
    fn make_room(&mut self, granted: usize, wanted: usize, ask: impl Fn(Need) -> bool) -> bool {
        // Between two trims that help, the script borrows from the unit that is kept for its completion.
        if self.has_helped && granted.saturating_add(wanted) < self.next_at && ask(Need::Completion)
        {
            return true;
        }
        if !self.has_helped && granted < self.next_at {
            return false;
        }

        room::reclaim();
        self.next_at = granted.saturating_add(room::unit() / 2);
        self.has_helped = ask(Need::Work);
        self.has_helped
    }
}

impl BlockCache {
    /// Puts a cache in front of the allocator of `lua`, on which no function may be running.
    pub(super) fn install(lua: &Lua) -> mlua::Result<Self> {
        let (mut state, mut inner_data) = (ptr::null_mut(), ptr::null_mut());
        // SAFETY: the closure leaves the stack alone, and sees the main thread.
        unsafe { lua.exec_raw::<()>((), |main| state = main) }?;
        // SAFETY: the state is open.
        let inner = unsafe { ffi::lua_getallocf(state, &mut inner_data) };
        let heads = [ptr::null_mut(); MAX_BLOCK_BYTES + 1];
        let lists = FreeLists {
            inner,
            inner_data,
            heads,
            bytes: 0,
            credit: UNLIMITED,
            max_credit: UNLIMITED,
            growth: 0,
            growth_before_write: 0,
            trim_throttle: TrimThrottle::default(),
        };
        let lists = Box::into_raw(Box::new(lists));
        // SAFETY: the lists outlive their use, and either allocator can free the other's blocks.
        unsafe { ffi::lua_setallocf(state, allocate, lists.byte_add(CACHE_MARK).cast()) };
        Ok(Self { _lua: lua.clone(), state, lists })
    }

    /// Runs a script, whose allocations ask for room.
    pub(super) fn metered<T>(&self, script: impl FnOnce() -> T) -> T {
        let set_credit = |credit| {
            // SAFETY: only this thread uses the lists, and no allocation is in progress.
            unsafe {
                (*self.lists).credit = credit;
                (*self.lists).max_credit = credit;
                (*self.lists).growth = 0;
                (*self.lists).growth_before_write = 0;
                (*self.lists).trim_throttle = TrimThrottle::default();
            }
        };

        set_credit(STEP_BYTES as isize);
        let result = script();
        set_credit(UNLIMITED);
        result
    }
}

impl Drop for BlockCache {
    fn drop(&mut self) {
        // SAFETY: the state is open, and stops using the lists, which come from a box.
        unsafe {
            let mut lists = Box::from_raw(self.lists);
            ffi::lua_setallocf(self.state, lists.inner, lists.inner_data);
            lists.release_all();
        }
    }
}

impl FreeLists {
    /// Asks for room for a block that grows by `bytes` from `old_bytes`, and has used up the credit. A
    /// script that has written, and added little, always gets it.
    #[cold]
    fn renew_credit(&mut self, old_bytes: usize, bytes: usize) -> bool {
        let wanted = self.credit.unsigned_abs().saturating_add(STEP_BYTES);
        let growth = self.growth.saturating_add_unsigned(wanted);
        let growth_since_write = growth.saturating_sub(self.growth_before_write);

        // A block that is moved exists twice for a moment.
        let moved = if old_bytes < MAPPED_BYTES { old_bytes } else { 0 };
        let asked = wanted.saturating_add(moved);

        let recipient = recipient();
        let ask = if bytes > STEP_BYTES { room::raise_claim } else { room::has };
        let need = if large_result::is_returning() { Need::Completion } else { Need::Work };
        let mut has_room = ask(need, asked)
            || recipient.admits_small_work(positive(growth), wanted)
            || recipient.may_complete(positive(growth_since_write), wanted);

        // The elements that the script has removed may still occupy the heap.
        if !has_room && recipient == Recipient::WritingScript {
            has_room = self.trim_throttle.make_room(positive(self.growth), wanted, |mark| {
                ask(if need == Need::Completion { need } else { mark }, asked)
            });
        }

        if !has_room {
            note_lack_of_room();
            if bytes >= MIN_REFUSED_BYTES {
                self.credit += bytes as isize;
                return false;
            }
            // mlua relies on small allocations of its own, so the script ends at its next pause.
            // SAFETY: only a running script has a limited credit, and its host is suspended.
            if let Some(exchange) = unsafe { current().as_mut() } {
                exchange.killed = Some(NO_MEMORY);
            }
        }

        if recipient != Recipient::WritingScript {
            self.growth_before_write = growth;
        }
        self.growth = growth;
        self.credit = STEP_BYTES as isize;
        true
    }

    /// Returns all cached blocks to mlua's allocator.
    #[cold]
    fn release_all(&mut self) {
        let (inner, data) = (self.inner, self.inner_data);
        for (size, head) in self.heads.iter_mut().enumerate() {
            while !head.is_null() {
                steps::yield_in_core(ALLOCATION_STEPS);

                // SAFETY: a listed block has `size` bytes from `inner`, and begins with its link.
                unsafe {
                    let next = head.cast::<*mut c_void>().read();
                    inner(data, std::mem::replace(head, next), size, 0);
                }
            }
        }
        self.bytes = 0;
    }
}

/// A script that collects the garbage of earlier ones has a negative growth.
fn positive(growth: isize) -> usize {
    growth.max(0).unsigned_abs()
}

#[inline]
fn is_cacheable(size: usize) -> bool {
    (size_of::<*mut c_void>()..=MAX_BLOCK_BYTES).contains(&size)
}

/// Allocates, resizes or frees a block of `old` bytes, so that it has `new` bytes.
unsafe extern "C" fn allocate(
    lists: *mut c_void,
    block: *mut c_void,
    old: usize,
    new: usize,
) -> *mut c_void {
    // SAFETY: only this state's thread uses the lists. Lua passes the true size of a block, which
    // is 0 for null, and blocks are aligned for a pointer.
    unsafe {
        let lists = &mut *lists.byte_sub(CACHE_MARK).cast::<FreeLists>();
        if new == 0 && is_cacheable(old) && lists.bytes < MAX_BYTES && !block.is_null() {
            block.cast::<*mut c_void>().write(std::mem::replace(&mut lists.heads[old], block));
            lists.bytes += old;
            return ptr::null_mut();
        }
        if block.is_null() && is_cacheable(new) {
            let first = lists.heads[new];
            if !first.is_null() {
                lists.heads[new] = first.cast::<*mut c_void>().read();
                lists.bytes -= new;
                return first;
            }
        }
        allocate_uncached(lists, block, old, new)
    }
}

/// [`allocate`] for a block that the lists cannot serve. It has the same ABI, for a tail call.
#[inline(never)]
unsafe extern "C" fn allocate_uncached(
    lists: &mut FreeLists,
    block: *mut c_void,
    old: usize,
    new: usize,
) -> *mut c_void {
    if block.is_null() && is_cacheable(new) && lists.bytes >= MAX_BYTES {
        lists.release_all(); // the cache is full of sizes that are no longer in demand
    }
    // For the collector, which frees any number of blocks at once.
    steps::yield_in_core(ALLOCATION_STEPS);

    lists.credit = lists.credit.wrapping_add(old.wrapping_sub(new) as isize);
    // One comparison finds a credit that is negative or too large.
    if lists.credit as usize > lists.max_credit as usize {
        if lists.credit > 0 {
            lists.growth -= lists.credit - lists.max_credit;
            lists.credit = lists.max_credit;
        } else if new > old && !lists.renew_credit(old, new - old) {
            return ptr::null_mut();
        }
    }

    // SAFETY: all blocks come from `inner`, and Lua passes their true sizes.
    unsafe {
        let (inner, data) = (lists.inner, lists.inner_data);
        let mut resized = inner(data, block, old, new);
        if resized.is_null() && new > 0 && lists.bytes > 0 {
            lists.release_all();
            resized = inner(data, block, old, new);
        }
        if resized.is_null() && new > 0 {
            super::filter::exceeds_memory(usize::MAX);
        }
        resized
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trim_that_has_not_helped_is_not_repeated() {
        let mut trim_throttle = TrimThrottle::default();
        assert!(!trim_throttle.make_room(0, STEP_BYTES, |_| false));

        assert!(!trim_throttle.make_room(STEP_BYTES, STEP_BYTES, |_| true));
        assert!(trim_throttle.make_room(room::unit() / 2, STEP_BYTES, |_| true));
    }

    #[test]
    fn cached_blocks_do_not_count_against_the_memory_limit() {
        let lua = Lua::new();
        let cache = BlockCache::install(&lua).unwrap();
        let garbage = "local t = {} for n = 1, 9000 do t = {t} end t = nil collectgarbage()";
        lua.load(garbage).exec().unwrap();
        // SAFETY: no Lua code is running.
        assert!(unsafe { (*cache.lists).bytes } > MAX_BYTES / 2);
        lua.set_memory_limit(lua.used_memory()).unwrap();
        assert!(lua.create_string(vec![0; MAX_BYTES / 4]).is_ok());
        assert!(lua.create_string(vec![1; 2 * MAX_BYTES]).is_err());
    }
}
