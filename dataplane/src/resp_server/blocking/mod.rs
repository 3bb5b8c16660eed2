//! Blocking commands such as BLPOP and XREAD: waiting clients, and the order in which they are served.

pub(super) mod blocked;
pub(super) mod blocked_across;
pub(super) mod moved;
pub(super) mod reservations;
