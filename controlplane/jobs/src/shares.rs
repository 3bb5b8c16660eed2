//! Keeps one queue from taking all slots, or all room for tasks.
//!
//! Each total has a spare quarter. A job may grow into it while it holds less than four times what
//! is still free there. So a hung queue with 1,024 slots leaves 205 to the next one, and 41 to a third.

const DIVISOR: usize = 4;

/// The spare part of a total.
pub(crate) const fn spare(total: usize) -> usize {
    total / DIVISOR
}

/// Whether a job that holds `held` may take more of a spare part, of which `free` is left.
pub(crate) const fn may_grow(held: usize, free: usize) -> bool {
    held < free.saturating_mul(DIVISOR)
}
