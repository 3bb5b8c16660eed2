//! The memory that commands and snapshots take once they are applied, which can be many times their size.

use std::io::{self, BufRead};
use std::iter::Sum;
use std::ops::Add;

use base::room::{self, Need};

use crate::memory_check::is_loading;

/// The largest [`Footprint`] of one encoded byte.
const MAX_EXPANSION: usize = 32;

/// The memory of a state, or of a part of it, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    /// The memory that is in use.
    pub resident: u64,
    /// The memory that must stay free for commands that are never rejected, such as deletions.
    pub reserve: u64,
}

/// Estimates footprints without access to the state, which may be locked for seconds.
pub trait FootprintEstimator: Sync {
    /// What a command adds to the state.
    fn of_command(&self, command: &[u8]) -> Footprint;

    /// The footprint of the state in a snapshot.
    ///
    /// # Errors
    /// If the snapshot cannot be read.
    fn of_snapshot(&self, snapshot: &mut dyn BufRead) -> io::Result<Footprint>;
}

impl Footprint {
    /// The free memory that a state with this footprint needs to reach `next`. One that does not grow
    /// needs no reserve, so that a full node can follow deletions.
    pub(crate) fn growth_to(self, next: Self) -> Self {
        let grows = next.total() > self.total();

        Self {
            resident: next.resident.saturating_sub(self.resident),
            reserve: if grows { next.reserve } else { 0 },
        }
    }

    fn total(self) -> u64 {
        self.resident + self.reserve
    }
}

impl Add for Footprint {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { resident: self.resident + other.resident, reserve: self.reserve + other.reserve }
    }
}

impl Sum for Footprint {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), Add::add)
    }
}

/// Whether `encoded_bytes` fit whatever they contain, so that they need no estimate.
pub(crate) fn always_fits(encoded_bytes: usize) -> bool {
    !is_loading() && room::has(Need::Spare, encoded_bytes.saturating_mul(MAX_EXPANSION))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_state_that_grows_needs_its_reserve() {
        let footprint = |resident, reserve| Footprint { resident, reserve };
        let growth_to = |next| footprint(10, 20).growth_to(next);

        assert_eq!(growth_to(footprint(11, 22)), footprint(1, 22));
        assert_eq!(growth_to(footprint(12, 5)), footprint(2, 0));
        assert_eq!(growth_to(footprint(5, 10)), footprint(0, 0));
    }
}
