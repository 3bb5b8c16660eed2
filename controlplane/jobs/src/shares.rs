//! Keeps one queue from taking all slots, or all room for tasks.
//!
//! Each total has a spare quarter. A job may grow into it while it holds less than four times what
//! is still free there. So a hung queue with 1,024 slots leaves 205 to the next one, and 41 to a third.

const DIVISOR: usize = 4;
const RESERVED_DIVISOR: usize = 16;
const MAX_RESERVED: usize = 16;

/// The spare part of a total.
pub(crate) const fn spare(total: usize) -> usize {
    total / DIVISOR
}

/// The further spare slots for runs that are no tasks, of which several hung queues could otherwise
/// take the last one. They are at most a sixteenth of the slots that tasks hold.
pub(crate) fn reserved(held_by_tasks: usize) -> usize {
    MAX_RESERVED.min(held_by_tasks / RESERVED_DIVISOR)
}

/// Whether a job that holds `held` may take more of a spare part, of which `free` is left.
pub(crate) const fn may_grow(held: usize, free: usize) -> bool {
    held < free.saturating_mul(DIVISOR)
}
