//! The part of their claims that long commands have yet to allocate.
//!
//! A claim counts twice once its memory is allocated, so connections, which a refusal would end, ignore
//! it. They must still leave the rest to a command that runs for a second. That rest is the claim, less
//! the pages that the command's thread has touched since its first pause.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

/// The sum of the unused bytes of all threads.
static UNUSED: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static OWN: Cell<Option<Progress>> = const { Cell::new(None) };
}

/// How far a command had used its claim at its last pause.
#[derive(Clone, Copy, Debug)]
struct Progress {
    claimed: usize,
    unused: usize,
    /// What the thread had touched when the command went on.
    touched: usize,
}

/// Runs `work` in a pause of a command that has `claimed` bytes. `touched` returns the size of all pages
/// that this thread has touched for the first time.
pub(crate) fn pause<T>(claimed: usize, touched: impl Fn() -> usize, work: impl FnOnce() -> T) -> T {
    let before = OWN.take();
    let unused = match before {
        Some(before) if claimed <= before.claimed => {
            before.unused.saturating_sub(touched().saturating_sub(before.touched))
        }
        // A larger claim is for a step that has yet to begin.
        _ => claimed,
    };

    UNUSED.fetch_add(unused, SeqCst);
    UNUSED.fetch_sub(before.map_or(0, |before| before.unused), SeqCst);

    let result = work();

    OWN.set(Some(Progress { claimed, unused, touched: touched() }));
    result
}

/// Forgets this thread's claim.
pub(crate) fn end() {
    if let Some(progress) = OWN.take() {
        UNUSED.fetch_sub(progress.unused, SeqCst);
    }
}

/// The unused bytes of other threads, and of the command that this thread has paused.
pub(crate) fn elsewhere() -> usize {
    UNUSED.load(SeqCst).saturating_sub(OWN.get().map_or(0, |progress| progress.unused))
}
