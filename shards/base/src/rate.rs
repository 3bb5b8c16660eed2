//! Refill rate and capacity of a token bucket, in exact arithmetic.
//!
//! A bucket's debt is the time until it is full again, and a token costs `period / tokens`
//! nanoseconds. Fractions of a nanosecond are counted in units of `1 / tokens`, so nothing is ever
//! rounded: a rate of 3 per second admits exactly 3 in every second.

#![forbid(unsafe_code)]

use crate::time::Nanos;

/// Maximum length of a bucket name, in bytes.
pub const MAX_BUCKET_NAME_BYTES: usize = 512;

/// A number of tokens: the cost of a request, or the size of a burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tokens(pub u32);

/// Maximum burst. It is below `u32::MAX`, so that a cost can exceed every bucket.
pub const MAX_TOKENS: Tokens = Tokens(u32::MAX - 1);

/// Error for invalid rate parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RateError {
    /// Tokens, period and burst must all be at least 1.
    Zero,
    /// A full bucket must refill within 2^63 ns (292 years), tokens must be below 2^63, and the
    /// burst at most [`MAX_TOKENS`].
    TooLarge,
}

impl RateError {
    /// The error message, which states the valid range.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Zero => "tokens, period and burst must be at least 1",
            Self::TooLarge => {
                "a burst is below 4294967295, and an empty bucket is full again within 292 years"
            }
        }
    }
}

/// The exact time that a bucket needs to refill: nanoseconds and a fraction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Debt {
    /// The whole nanoseconds of the time that the bucket needs to refill.
    pub ns: u64,
    /// The fractional nanosecond of the refill time, in units of `1 / Rate::parts()`.
    pub parts: u64,
}

impl Debt {
    /// A refill time of zero, which means a full bucket.
    pub const ZERO: Self = Self { ns: 0, parts: 0 };

    /// The refill time in nanoseconds, rounded up.
    pub const fn rounded_up(self) -> u64 {
        self.ns + (self.parts > 0) as u64
    }
}

/// Refill rate and burst size of a token bucket. Shared by all buckets of a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// Numerator of the refill rate `tokens / period`, reduced to lowest terms.
    tokens: u64,
    period: u64,
    burst: Tokens,
    /// The time that the bucket needs to gain one token.
    one: Debt,
    /// The time that refilling the empty bucket takes.
    capacity: Debt,
}

impl Rate {
    /// Creates a rate that refills `tokens` every `period`, up to a capacity of `burst`.
    ///
    /// # Errors
    /// See [`RateError`].
    pub const fn new(tokens: u64, period: Nanos, burst: Tokens) -> Result<Self, RateError> {
        if tokens == 0 || period.0 == 0 || burst.0 == 0 {
            return Err(RateError::Zero);
        }
        let common = gcd(tokens, period.0);
        let (tokens, period) = (tokens / common, period.0 / common);
        if tokens > i64::MAX as u64 || burst.0 > MAX_TOKENS.0 {
            return Err(RateError::TooLarge);
        }
        if period as u128 * burst.0 as u128 / tokens as u128 > i64::MAX as u128 {
            return Err(RateError::TooLarge);
        }
        let one = price(tokens, period, 1);
        let capacity = price(tokens, period, burst.0);
        Ok(Self { tokens, period, burst, one, capacity })
    }

    /// Maximum tokens that can be taken at once.
    pub const fn burst(&self) -> Tokens {
        self.burst
    }

    /// The time that refilling the empty bucket takes, which is the largest possible `Debt`.
    pub const fn capacity(&self) -> Debt {
        self.capacity
    }

    /// The number of parts into which a nanosecond is divided for exact refill times: the
    /// denominator of [`Debt::parts`].
    pub const fn parts(&self) -> u64 {
        self.tokens
    }

    /// The time that refilling `cost` tokens takes. `cost` must not exceed the burst.
    #[inline]
    pub const fn price(&self, cost: Tokens) -> Debt {
        debug_assert!(cost.0 <= self.burst.0, "cost exceeds the burst");
        match cost.0 {
            1 => self.one,
            _ if self.tokens == 1 => Debt { ns: self.period * cost.0 as u64, parts: 0 },
            _ => price(self.tokens, self.period, cost.0),
        }
    }

    /// Adds two refill times exactly, carrying the fractions of a nanosecond.
    #[inline]
    pub const fn sum(&self, a: Debt, b: Debt) -> Debt {
        debug_assert!(
            a.parts < self.tokens && b.parts < self.tokens,
            "fractions must be below one"
        );
        let parts = a.parts + b.parts;
        let carry = parts >= self.tokens;
        Debt {
            ns: a.ns + b.ns + carry as u64,
            parts: if carry { parts - self.tokens } else { parts },
        }
    }

    /// Subtracts the refill time `b` from `a`, which must not be smaller.
    #[inline]
    pub const fn difference(&self, a: Debt, b: Debt) -> Debt {
        let borrow = a.parts < b.parts;
        let parts = if borrow { a.parts + self.tokens - b.parts } else { a.parts - b.parts };
        Debt { ns: a.ns - b.ns - borrow as u64, parts }
    }

    /// Whole tokens left in a bucket that needs the time `debt` to refill completely.
    pub fn remaining(&self, debt: Debt) -> Tokens {
        if debt >= self.capacity {
            return Tokens(0);
        }
        let free = self.difference(self.capacity, debt);
        let small = free.ns.checked_mul(self.tokens).and_then(|n| n.checked_add(free.parts));
        let whole = match small {
            Some(units) => units / self.period,
            None => {
                let units = u128::from(free.ns) * u128::from(self.tokens) + u128::from(free.parts);
                (units / u128::from(self.period)) as u64
            }
        };
        Tokens(whole as u32) // at most a burst
    }
}

/// The time that refilling `cost` tokens takes. The caller ensures that it fits in 63 bits.
const fn price(tokens: u64, period: u64, cost: u32) -> Debt {
    let units = period as u128 * cost as u128;
    Debt { ns: (units / tokens as u128) as u64, parts: (units % tokens as u128) as u64 }
}

const fn gcd(mut a: u64, mut b: u64) -> u64 {
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Nanos = Nanos(86_400 * Nanos::SECOND.0);

    #[test]
    fn invalid_parameters_are_rejected() {
        for (tokens, period, burst, expect) in [
            (0, 1, 1, RateError::Zero),
            (1, 0, 1, RateError::Zero),
            (1, 1, 0, RateError::Zero),
            (1, 1, u32::MAX, RateError::TooLarge),
            (u64::MAX, 2, 1, RateError::TooLarge),
            (1, u64::MAX, 1, RateError::TooLarge),
            (1, DAY.0, u32::MAX - 1, RateError::TooLarge),
        ] {
            let built = Rate::new(tokens, Nanos(period), Tokens(burst));
            assert_eq!(built, Err(expect), "{tokens} {period} {burst}");
        }
    }

    #[test]
    fn odd_and_large_rates_are_exact() {
        for (tokens, period, burst) in [
            (1_000_003, DAY.0, 1_000_003),
            (1, 1, u32::MAX - 1),
            (i64::MAX as u64, 2, 7),
            (1, i64::MAX as u64, 1),
            (3, 7, 1),
        ] {
            let rate = Rate::new(tokens, Nanos(period), Tokens(burst)).unwrap();
            assert_eq!(rate.remaining(Debt::ZERO), Tokens(burst), "{tokens} {period}");
            assert_eq!(rate.remaining(rate.capacity()), Tokens(0));
            assert_eq!(rate.remaining(rate.price(Tokens(1))), Tokens(burst - 1));
        }
    }
}
