//! Lets the Enqueue filters take turns at the verification, so that a flood of one route does not
//! delay the others.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

/// Size of one filter's submissions after which the next filter gets its turn.
const BYTES_PER_TURN: usize = 64 << 10;

/// A queue for each key `K`, of items with their sizes.
pub(super) struct Turns<K, T>(HashMap<K, VecDeque<(T, usize)>>);

impl<K: Eq + Hash, T> Turns<K, T> {
    pub(super) fn new() -> Self {
        Self(HashMap::new())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn push(&mut self, key: K, item: T, bytes: usize) {
        self.0.entry(key).or_default().push_back((item, bytes));
    }

    /// Takes one turn's items from each queue.
    pub(super) fn take_round(&mut self) -> Vec<T> {
        let mut round = Vec::new();

        self.0.retain(|_, queue| {
            let mut taken = 0;
            while taken < BYTES_PER_TURN
                && let Some((item, bytes)) = queue.pop_front()
            {
                taken += bytes;
                round.push(item);
            }
            !queue.is_empty()
        });
        round
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_item_waits_for_one_turn_of_a_flood() {
        let mut turns = Turns::new();
        (1..100).for_each(|item| turns.push("flood", item, BYTES_PER_TURN / 2));
        turns.push("other", 0, 1);

        let mut first = turns.take_round();
        first.sort_unstable();
        assert_eq!(first, [0, 1, 2]);
        assert_eq!(turns.take_round(), [3, 4]);
    }
}
