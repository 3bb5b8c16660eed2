//! Maglev consistent hashing: few keys move when endpoints are added or removed.
//!
//! See Eisenbud et al., "Maglev: A Fast and Reliable Software Network Load Balancer", 2016, section
//! 3.4. Endpoints take turns claiming the next free slot of their own permutation. Nodes with the
//! same endpoints build the same table.

/// Table size, a prime. With 100 endpoints, shares differ by less than 2 %.
const TABLE_SIZE: usize = 65_537;
/// Maximum number of Maglev table entries that a lookup tries in search of a healthy endpoint.
const TRIES: usize = 64;

/// A Maglev lookup table that maps key hashes to endpoint indices.
#[derive(Debug, PartialEq, Eq)]
pub struct Maglev(Box<[u16]>);

impl Maglev {
    /// Builds the table from the hashes of the endpoints' names. Only the first 65,535 get slots.
    #[must_use]
    pub fn of(names: &[u64]) -> Self {
        let mut order: Vec<u16> = (0..names.len().min(usize::from(u16::MAX)) as u16).collect();
        // Sorting makes the table independent of the input order.
        order.sort_by_key(|n| names[usize::from(*n)]);
        let step = |name: u64| 1 + (name >> 32) as usize % (TABLE_SIZE - 1);
        let mut turns: Vec<(u16, usize, usize)> = order
            .into_iter()
            .map(|n| {
                (n, names[usize::from(n)] as u32 as usize % TABLE_SIZE, step(names[usize::from(n)]))
            })
            .collect();
        let mut table = vec![u16::MAX; TABLE_SIZE].into_boxed_slice();
        let mut left = if turns.is_empty() { 0 } else { TABLE_SIZE };
        while left > 0 {
            for (n, at, step) in &mut turns {
                while table[*at] != u16::MAX {
                    *at = (*at + *step) % TABLE_SIZE;
                }
                table[*at] = *n;
                left -= 1;
                if left == 0 {
                    break;
                }
            }
        }
        Self(table)
    }

    /// Returns the endpoint that the Maglev table assigns to the hash `key`. If the predicate
    /// `fits` rejects it, returns the next accepted one in probe order, or the assigned endpoint if
    /// none is found.
    pub(super) fn find(&self, key: u64, fits: impl Fn(usize) -> bool) -> usize {
        let at = |n: usize| usize::from(self.0[(key as usize % TABLE_SIZE + n) % TABLE_SIZE]);
        (0..TRIES).map(at).find(|n| fits(*n)).unwrap_or_else(|| at(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(count: u64) -> Vec<u64> {
        (1..=count).map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ n << 7).collect()
    }

    #[test]
    fn shares_are_even() {
        let names = names(20);
        let table = Maglev::of(&names);
        let mut shares = [0; 20];
        table.0.iter().for_each(|n| shares[usize::from(*n)] += 1);
        let (least, max) = (shares.iter().min().unwrap(), shares.iter().max().unwrap());
        assert!(max - least <= 1, "{shares:?}");
    }

    /// Removing one of ten endpoints moves its own keys and few others.
    #[test]
    fn few_keys_move() {
        let names = names(10);
        let (before, after) = (Maglev::of(&names), Maglev::of(&names[..9]));
        let moved = before.0.iter().zip(&after.0).filter(|(old, new)| **old != 9 && old != new);
        let moved = moved.count();
        assert!(moved < TABLE_SIZE / 10, "{moved}");
    }

    #[test]
    fn table_is_independent_of_endpoint_order() {
        let names = names(5);
        let turned: Vec<u64> = names.iter().rev().copied().collect();
        let (one, other) = (Maglev::of(&names), Maglev::of(&turned));
        assert!(one.0.iter().zip(&other.0).all(|(a, b)| *a == 4 - *b));
    }

    /// The keys of an unhealthy endpoint are spread over all the others.
    #[test]
    fn keys_of_an_unhealthy_endpoint_are_spread() {
        let table = Maglev::of(&names(4));
        let mut seen = [0; 4];
        for key in 0..TABLE_SIZE as u64 {
            seen[table.find(key, |n| n != 2)] += 1;
        }
        assert!(
            seen[2] == 0 && seen.iter().filter(|n| **n > TABLE_SIZE / 4).count() == 3,
            "{seen:?}"
        );
        assert!(table.find(7, |_| false) < 4);
    }
}
