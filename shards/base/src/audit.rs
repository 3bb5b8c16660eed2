//! Finds allocations that have not asked [`room`](crate::room).
//!
//! Each shard keeps a balance: a grant raises it, and an allocation lowers it. The audit exists only in
//! builds with debug assertions, where an allocator reports to it, and is off until [`enable`].

use std::cell::Cell;
use std::sync::OnceLock;

/// The growth beyond its grants from which a thread is reported.
const TOLERANCE_BYTES: isize = 1 << 20;
/// The growth of shorter buffers counts whole, since they lie in pages that are resident anyway.
const MIN_LAZY_BYTES: usize = 128 << 10;

/// Is called with the bytes that the current thread has not asked for. It may allocate.
pub type Reporter = fn(usize);

static REPORTER: OnceLock<Reporter> = OnceLock::new();

thread_local! {
    static IS_AUDITED: Cell<bool> = const { Cell::new(false) };
    /// The bytes that the thread may still allocate. Negative if it has exceeded its grants.
    static BALANCE: Cell<isize> = const { Cell::new(0) };
    /// The size from which a long buffer has last grown, if there has been no grant since.
    static OUTGROWN: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Turns the audit on for the threads that call [`begin_turn`].
pub fn enable(reporter: Reporter) {
    let _ = REPORTER.set(reporter);
}

#[inline]
fn is_active() -> bool {
    cfg!(debug_assertions) && IS_AUDITED.get()
}

/// Forgets this thread's grants. Its next allocations are audited if `is_audited`.
#[inline]
pub fn begin_turn(is_audited: bool) {
    if cfg!(debug_assertions) && REPORTER.get().is_some() {
        IS_AUDITED.set(is_audited);
        BALANCE.set(0);
        OUTGROWN.set(None);
    }
}

/// Runs `work` whose allocations need no question, such as one that only moves memory.
#[inline]
pub fn exempt<T>(work: impl FnOnce() -> T) -> T {
    let was_audited = cfg!(debug_assertions) && IS_AUDITED.replace(false);
    let result = work();

    if was_audited {
        IS_AUDITED.set(true);
    }
    result
}

/// Notes that the node has had room for `bytes` more.
#[inline]
pub fn granted(bytes: usize) {
    if is_active() {
        BALANCE.set(BALANCE.get().max(bytes.min(isize::MAX as usize) as isize));
        OUTGROWN.set(None);
    }
}

/// Notes an allocation.
#[inline]
pub fn allocated(bytes: usize) {
    if is_active() {
        charge(bytes);
    }
}

/// Notes that an allocation has been freed.
#[inline]
pub fn freed(bytes: usize) {
    if is_active() {
        BALANCE.set(BALANCE.get().saturating_add_unsigned(bytes));
    }
}

/// Notes that a buffer's capacity has changed. The spare capacity of a long one takes no memory, so it
/// counts only once the buffer grows again.
#[inline]
pub fn resized(old_bytes: usize, new_bytes: usize) {
    if !is_active() {
        return;
    }

    if new_bytes <= old_bytes {
        freed(old_bytes - new_bytes);
    } else if old_bytes < MIN_LAZY_BYTES {
        charge(new_bytes - old_bytes);
    } else {
        let earlier = OUTGROWN.replace(Some(old_bytes));
        let filled = earlier.map_or(0, |earlier| old_bytes.saturating_sub(earlier));
        charge(filled + new_bytes.saturating_sub(2 * old_bytes));
    }
}

fn charge(bytes: usize) {
    let balance = BALANCE.get().saturating_sub_unsigned(bytes);
    BALANCE.set(balance);

    if balance >= -TOLERANCE_BYTES {
        return;
    }

    // Another thread may have asked, for an operation that runs on several shards.
    BALANCE.set(0);
    if balance.saturating_add_unsigned(crate::room::claimed_elsewhere()) < -TOLERANCE_BYTES
        && let Some(report) = REPORTER.get()
    {
        exempt(|| report(balance.unsigned_abs()));
    }
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;

    /// Far more than the claims of other tests.
    const GIB: usize = 1 << 30;

    thread_local! {
        static REPORTED: Cell<usize> = const { Cell::new(0) };
    }

    fn reported_gib(work: impl FnOnce()) -> usize {
        enable(|bytes| REPORTED.set(REPORTED.get() + bytes));
        begin_turn(true);

        work();
        REPORTED.take() / GIB
    }

    #[test]
    fn only_growth_beyond_a_grant_is_reported() {
        let within = || {
            granted(2 * GIB);
            allocated(2 * GIB);
            freed(GIB);
            allocated(GIB);
            exempt(|| allocated(GIB));
        };
        let beyond = || {
            granted(GIB);
            allocated(3 * GIB);
        };

        assert_eq!(reported_gib(within), 0);
        assert_eq!(reported_gib(beyond), 2);
    }

    #[test]
    fn a_buffer_that_doubles_must_ask_while_it_fills() {
        let fill = |asks| {
            resized(GIB, 2 * GIB);
            if asks {
                granted(0);
            }
            resized(2 * GIB, 4 * GIB);
        };

        assert_eq!(reported_gib(|| fill(true)), 0);
        assert_eq!(reported_gib(|| fill(false)), 1);
    }
}
