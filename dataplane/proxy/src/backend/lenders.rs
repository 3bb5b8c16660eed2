//! Chooses the shard from which an idle backend connection is borrowed, or decides to dial.
//!
//! A loan costs both shards a message and several system calls, so only rare requests borrow. Loans
//! keep their connections few, which matters to backends on which an idle one holds a worker.

#![forbid(unsafe_code)]

use base::ids::ShardId;
use base::time::Nanos;

use super::share::IdleCount;

/// Number of loans for one endpoint within [`WINDOW`] after which a shard opens its own connection.
const MAX_LOANS: u32 = 10;
const WINDOW: Nanos = Nanos::SECOND;

/// One shard's search for lenders.
#[derive(Debug, Default)]
pub(super) struct Lenders {
    /// Offset of the next search from this shard, so that no shard becomes the lender of all.
    rotation: usize,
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
}

/// The connections to one endpoint that a shard has recently borrowed.
#[derive(Debug, Default)]
pub(super) struct RecentLoans {
    window_end: Nanos,
    loans: u32,
}

impl RecentLoans {
    /// Counts a loan. Returns `false` if loans are so frequent that the shard should dial instead.
    pub(super) fn admit(&mut self, now: Nanos) -> bool {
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
        let dials = |interval_ms: u64| {
            let mut loans = RecentLoans::default();
            let times = (0..110).map(|loan| Nanos(loan * interval_ms * Nanos::MILLISECOND.0));
            times.filter(|now| !loans.admit(*now)).count()
        };

        assert_eq!(dials(100), 0, "ten loans a second");
        assert_eq!(dials(1), 10, "each eleventh");
    }
}
