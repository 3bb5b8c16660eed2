//! Claims the room for the copies that the steps of a snapshot make.
//!
//! A step that waits for room takes it as soon as it fits, so it leaves the node exactly at its mark.
//! Other threads need some room meanwhile without asking, and the mark is therefore high at first.

#![forbid(unsafe_code)]

use base::room::{self, Need};

/// Length up to which a copy needs no question.
pub(super) const MAX_UNASKED_BYTES: usize = if cfg!(test) { 16 << 10 } else { 128 << 10 };
/// Length up to which the node's reserve has room for a copy.
const SHORT_BYTES: usize = if cfg!(test) { 16 << 10 } else { 1 << 20 };

/// How much of the node's room the copies of a snapshot may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyClaims {
    /// They never ask.
    Unlimited,
    /// They leave the reserve to the rest of the node.
    AboveReserve,
    /// They may take a part of the reserve, since the snapshot would otherwise fail.
    IntoReserve,
}

impl CopyClaims {
    /// Claims the room for a copy of `bytes`, and returns whether it may be made.
    pub(super) fn claim(self, bytes: usize) -> bool {
        let is_short = bytes <= SHORT_BYTES;

        match self {
            _ if bytes <= MAX_UNASKED_BYTES => true,
            Self::Unlimited => true,
            Self::AboveReserve if is_short => room::claim(Need::Work, bytes),
            Self::AboveReserve => room::claim(Need::Buffer, bytes),
            Self::IntoReserve => is_short || room::with_reserve(|| room::claim(Need::Work, bytes)),
        }
    }
}

#[cfg(test)]
mod tests {
    use base::room::Room;

    use super::*;

    const UNIT: usize = 2 << 20;

    fn ten_units() -> Option<Room> {
        let unit = UNIT as u64;

        Some(Room { free: 10 * unit, unit, has_mostly_keys: true, kept_for_copies: 0 })
    }

    #[test]
    fn a_long_copy_takes_from_the_reserve_only_as_a_last_resort() {
        let fitting = |claims: CopyClaims| {
            [5, 8, 9].map(|units| room::with_source(ten_units, || claims.claim(units * UNIT)))
        };

        assert_eq!(fitting(CopyClaims::AboveReserve), [true, false, false]);
        assert_eq!(fitting(CopyClaims::IntoReserve), [true, true, false]);
        assert_eq!(fitting(CopyClaims::Unlimited), [true, true, true]);
    }
}
