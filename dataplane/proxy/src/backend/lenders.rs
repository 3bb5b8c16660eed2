//! Chooses the shard from which an idle backend connection is borrowed, or decides to dial.
//!
//! A loan costs both shards a message and several system calls. It saves a connection if the load
//! is light, but under load it only moves the shortage to the lender.

#![forbid(unsafe_code)]

use base::ids::ShardId;
use base::time::Nanos;

use super::share::IdleCount;

/// Number of loans within [`WINDOW`] after which a busy shard opens one more connection.
const MAX_LOANS: u32 = 16;
const WINDOW: Nanos = Nanos(10 * Nanos::MILLISECOND.0);

/// One shard's recent loans.
#[derive(Debug, Default)]
pub(super) struct Lenders {
    /// Offset of the next search from this shard, so that no shard becomes the lender of all.
    rotation: usize,
    window_end: Nanos,
    loans: u32,
}

impl Lenders {
    /// Finds a shard other than `me` that has an idle connection, given the count of each shard.
    pub(super) fn find(&mut self, idle: &[IdleCount], me: ShardId) -> Option<ShardId> {
        let me = usize::from(me.0);
        let others = idle.len().checked_sub(1).filter(|others| *others > 0)?;
        self.rotation = (self.rotation + 1) % others;

        let distances = (self.rotation..others).chain(0..self.rotation);
        let mut shards = distances.map(|distance| (me + 1 + distance) % idle.len());
        shards.find(|shard| idle[*shard].any()).map(|shard| ShardId(shard as u16))
    }

    /// Counts a loan. Returns `false` if loans are so frequent that the shard should dial instead.
    pub(super) fn admit_loan(&mut self, now: Nanos) -> bool {
        if now >= self.window_end {
            self.window_end = now.after(WINDOW);
            self.loans = 0;
        }

        if self.loans == MAX_LOANS {
            self.loans = 0;
            return false;
        }
        self.loans += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn idle_counts(counts: &[usize]) -> Vec<IdleCount> {
        let idle: Vec<IdleCount> = counts.iter().map(|_| IdleCount::default()).collect();
        idle.iter().zip(counts).for_each(|(idle, count)| idle.set(*count));
        idle
    }

    #[test]
    fn all_other_shards_lend_equally() {
        let idle = idle_counts(&[1; 4]);
        let mut lenders = Lenders::default();

        let mut loans = [0; 4];
        for _ in 0..30 {
            loans[usize::from(lenders.find(&idle, ShardId(2)).unwrap().0)] += 1;
        }

        assert_eq!(loans, [10, 10, 0, 10]);
    }

    #[test]
    fn every_search_finds_the_only_idle_connection() {
        let mut lenders = Lenders::default();
        let idle = idle_counts(&[0, 1, 0, 0]);

        for _ in 0..4 {
            assert_eq!(lenders.find(&idle, ShardId(3)), Some(ShardId(1)));
            assert_eq!(lenders.find(&idle, ShardId(1)), None);
        }
        assert_eq!(lenders.find(&idle_counts(&[1]), ShardId(0)), None);
    }

    #[test]
    fn only_frequent_loans_lead_to_a_dial() {
        let dials = |interval: u64| {
            let mut lenders = Lenders::default();
            (0..170_u64).filter(|loan| !lenders.admit_loan(Nanos(loan * interval))).count()
        };

        assert_eq!(dials(Nanos::MILLISECOND.0), 0);
        assert_eq!(dials(1_000), 10);
    }
}
