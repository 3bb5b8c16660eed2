//! One token bucket, exact to the nanosecond.
//!
//! This is GCRA (ITU-T I.371 Annex A). The state is the theoretical arrival time, at which the
//! bucket is full again. The *debt* is that time minus now, so it shrinks without any update. The
//! caller supplies the clock.
//!
//! ```text
//!          debt (a duration)                capacity
//! 0 ------#------------------------------------|
//!         ^ shrinks by 1 ns per ns             ^ a hit that would exceed this is rejected
//! ```
//!
//! When the rate changes, the next hit scales the debt to the same share of the new capacity,
//! rounded up. An empty bucket stays empty, and a full one stays full. The exception is
//! a configured limit whose burst is raised: see [`Bucket::grow`].

#![forbid(unsafe_code)]

use base::rate::{Debt, Rate, Tokens};
use base::time::Nanos;

use super::table::BucketHandle;

/// The GCRA state of a token bucket: the time at which it is full again. `Default` is a full
/// bucket. Clocks stay below 2^63 ns, so adding a refill time cannot overflow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bucket {
    /// When the bucket is full again, in whole nanoseconds.
    full_at: u64,
    /// The sub-nanosecond part of the time at which the bucket is full (`full_at`), as the
    /// numerator of a fraction over [`Rate::parts`].
    parts: u64,
    /// The low bits of the denominator of `parts`, which suffice to notice another rate. 0 in an
    /// unused bucket.
    parts_each: u32,
    /// The size of the bucket; 0 in an unused bucket.
    burst: u32,
    /// The time that the empty bucket needs to refill, in nanoseconds, rounded up.
    capacity: u64,
}

const _: () = assert!(size_of::<Bucket>() == 32, "half a cache line");

/// A token bucket's decision on one request for tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The tokens were taken.
    Admit,
    /// No tokens were taken. The same request is admitted exactly `retry_after` later, unless
    /// others take tokens meanwhile.
    Refuse {
        /// Time until the request would be admitted.
        retry_after: Nanos,
    },
    /// The cost exceeds the burst, so waiting cannot help.
    ExceedsBurst,
    /// No tokens were taken, because the table has no room for a new bucket.
    TableFull,
}

/// A verdict, and the bucket's state after it.
#[derive(Clone, Copy, Debug)]
pub struct Decision<'r> {
    /// Whether the request is admitted, or why not.
    pub verdict: Verdict,
    /// The bucket's handle in the table. `None` if the bucket has refilled completely and is
    /// therefore not stored.
    pub place: Option<BucketHandle>,
    pub(super) rate: &'r Rate,
    pub(super) owed: Debt,
}

impl Decision<'_> {
    /// The bucket's burst: the maximum number of tokens that one request may take.
    pub fn limit(&self) -> Tokens {
        self.rate.burst()
    }

    /// Whole tokens left.
    pub fn remaining(&self) -> Tokens {
        self.rate.remaining(self.owed)
    }

    /// Whole tokens left, and the time until the next one. The time is zero for a full bucket.
    #[inline]
    pub fn left(&self) -> (Tokens, Nanos) {
        let (left, rate) = (self.remaining(), self.rate);
        if left >= rate.burst() {
            return (left, Nanos(0));
        }
        let needed = rate.sum(self.owed, rate.price(Tokens(left.0 + 1)));
        (left, Nanos(rate.difference(needed, rate.capacity()).rounded_up()))
    }

    /// Time until the bucket is full, if no more tokens are taken.
    pub fn reset_after(&self) -> Nanos {
        Nanos(self.owed.rounded_up())
    }
}

impl Bucket {
    /// Takes `cost` tokens at `now`, or reports when they will be available.
    ///
    /// A clock that steps back only delays the refill, so no token is issued twice.
    #[inline]
    pub fn hit<'r>(&mut self, rate: &'r Rate, now: Nanos, cost: Tokens) -> Decision<'r> {
        let decide = |verdict, owed| Decision { verdict, place: None, rate, owed };
        if cost > rate.burst() {
            return decide(Verdict::ExceedsBurst, self.look(rate, now));
        }
        if !self.counts_as(rate) {
            self.convert(rate, now);
        }
        let owed = self.owed(now);
        let after = rate.sum(owed, rate.price(cost));
        if after > rate.capacity() {
            let wait = rate.difference(after, rate.capacity()).rounded_up();
            return decide(Verdict::Refuse { retry_after: Nanos(wait) }, owed);
        }
        self.owe(after, now);
        decide(Verdict::Admit, after)
    }

    /// Returns the time until the bucket is full under `rate`, without changing the bucket.
    pub(super) fn look(mut self, rate: &Rate, now: Nanos) -> Debt {
        if !self.counts_as(rate) {
            self.convert(rate, now);
        }
        self.owed(now)
    }

    /// Whether the bucket has refilled completely, which makes it equivalent to a missing one.
    #[inline]
    pub fn is_full(&self, now: Nanos) -> bool {
        self.owed(now) == Debt::ZERO
    }

    #[inline]
    fn owed(&self, now: Nanos) -> Debt {
        if self.full_at < now.0 {
            return Debt::ZERO;
        }
        Debt { ns: self.full_at - now.0, parts: self.parts }
    }

    #[inline]
    fn owe(&mut self, debt: Debt, now: Nanos) {
        self.full_at = now.0.saturating_add(debt.ns);
        self.parts = debt.parts;
    }

    #[inline]
    fn counts_as(&self, rate: &Rate) -> bool {
        self.parts_each == rate.parts() as u32
            && self.parts < rate.parts()
            && self.burst == rate.burst().0
            && self.capacity == rate.capacity().rounded_up()
    }

    /// Whether `rate` has a larger burst than the rate of the bucket's last hit, if it had one.
    #[inline]
    pub(super) fn is_smaller_than(&self, rate: &Rate) -> bool {
        self.burst != 0 && self.burst < rate.burst().0
    }

    /// Converts the bucket to a rate with a larger burst. The number of used tokens stays, so the
    /// difference is available at once.
    pub(super) fn grow(&mut self, rate: &Rate, now: Nanos) {
        let old_burst = u128::from(self.burst);
        self.convert(rate, now);
        let owed = u128::from(self.owed(now).rounded_up());
        let ns = (owed * old_burst).div_ceil(rate.burst().0.into()) as u64;
        self.owe(Debt { ns, parts: 0 }.min(rate.capacity()), now);
    }

    /// Converts the bucket to a new rate, keeping the same fraction of it used.
    #[cold]
    fn convert(&mut self, rate: &Rate, now: Nanos) {
        let owed = u128::from(self.owed(now).rounded_up());
        let (old, new) = (u128::from(self.capacity), rate.capacity().rounded_up());
        let share = if owed == 0 { 0 } else { (owed * u128::from(new)).div_ceil(old) };
        // Clamp, since a backward clock step or the rounding may exceed the capacity.
        let ns = u64::try_from(share).unwrap_or(u64::MAX);
        let debt = Debt { ns, parts: 0 }.min(rate.capacity());
        *self =
            Self { parts_each: rate.parts() as u32, burst: rate.burst().0, capacity: new, ..*self };
        self.owe(debt, now);
    }
}

#[cfg(test)]
mod tests;
