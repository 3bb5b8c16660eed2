//! Distributions of keys and value sizes.

use std::fmt;

use super::super::Weighted;
use crate::units;

/// The distribution of requests over keys.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Popularity {
    /// All keys are equally likely.
    Uniform,
    /// The n-th key has a probability proportional to `n^-exponent`.
    Zipf(f64),
    /// The fraction `keys` of all keys receives the fraction `requests` of all requests.
    Hot { keys: f64, requests: f64 },
}

impl Popularity {
    /// Parses `uniform`, `zipf[:EXPONENT]` or `hot:KEYS%:REQUESTS%`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let percent = |text: &str| {
            let number = text.strip_suffix('%').unwrap_or(text).parse::<f64>().ok();
            number.filter(|n| *n > 0.0 && *n < 100.0).map(|n| n / 100.0)
        };
        let parts: Vec<&str> = text.split(':').collect();
        let read = match parts[..] {
            ["uniform"] => Some(Self::Uniform),
            ["zipf"] => Some(Self::Zipf(0.99)), // the default of YCSB
            ["zipf", exponent] => {
                let exponent = exponent.parse().ok().filter(|e| *e > 0.0 && *e <= 10.0);
                exponent.map(Self::Zipf)
            }
            ["hot", keys, requests] => percent(keys)
                .zip(percent(requests))
                .map(|(keys, requests)| Self::Hot { keys, requests }),
            _ => None,
        };
        read.ok_or_else(|| {
            format!(
                "--popularity '{text}': expected uniform, zipf[:EXPONENT] (above 0, at most 10) \
                 or hot:KEYS%:REQUESTS%, such as hot:1%:90%"
            )
        })
    }
}

impl fmt::Display for Popularity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Uniform => write!(f, "uniform"),
            Self::Zipf(exponent) => write!(f, "zipf:{exponent}"),
            Self::Hot { keys, requests } => {
                write!(f, "hot:{}%:{}%", keys * 100.0, requests * 100.0)
            }
        }
    }
}

/// Chooses keys, numbered from 0.
#[derive(Clone, Debug)]
pub(crate) struct KeyPicker {
    count: u64,
    choose: Choose,
}

#[derive(Clone, Debug)]
enum Choose {
    Uniform,
    Zipf(Zipf),
    Hot { hot: u64, requests: f64 },
}

impl KeyPicker {
    pub(crate) fn new(count: u64, popularity: Popularity) -> Self {
        let choose = match popularity {
            Popularity::Uniform => Choose::Uniform,
            Popularity::Zipf(exponent) => Choose::Zipf(Zipf::new(count, exponent)),
            Popularity::Hot { keys, requests } => {
                Choose::Hot { hot: ((count as f64 * keys) as u64).clamp(1, count), requests }
            }
        };
        Self { count, choose }
    }

    pub(crate) fn pick(&self, rng: &mut fastrand::Rng) -> u64 {
        match &self.choose {
            Choose::Uniform => rng.u64(..self.count),
            Choose::Zipf(zipf) => zipf.pick(rng),
            Choose::Hot { hot, requests } => {
                if rng.f64() < *requests || *hot == self.count {
                    rng.u64(..hot)
                } else {
                    rng.u64(*hot..self.count)
                }
            }
        }
    }
}

/// Zipf sampling by rejection-inversion (Hörmann and Derflinger, 1996), in constant time for any
/// number of keys.
#[derive(Clone, Debug)]
struct Zipf {
    count: u64,
    exponent: f64,
    /// The integral of the Zipf density at the lower end of the sampled range.
    first: f64,
    last: f64,
    /// The squeeze bound of rejection sampling: a sample this close to its rounded rank is accepted
    /// without the full acceptance test.
    squeeze: f64,
}

impl Zipf {
    fn new(count: u64, exponent: f64) -> Self {
        let mut zipf = Self { count, exponent, first: 0.0, last: 0.0, squeeze: 0.0 };
        zipf.first = zipf.integral(1.5) - 1.0;
        zipf.last = zipf.integral(count as f64 + 0.5);
        zipf.squeeze = 2.0 - zipf.inverse(zipf.integral(2.5) - zipf.density(2.0));
        zipf
    }

    fn density(&self, x: f64) -> f64 {
        (-self.exponent * x.ln()).exp()
    }

    /// The density's integral from 1 to `x`.
    fn integral(&self, x: f64) -> f64 {
        let (power, log) = (1.0 - self.exponent, x.ln());
        // For an exponent near 1 the quotient tends to the logarithm.
        if (power * log).abs() < 1e-8 { log } else { (power * log).exp_m1() / power }
    }

    fn inverse(&self, area: f64) -> f64 {
        let power = 1.0 - self.exponent;
        let scaled = (power * area).max(-1.0);
        if scaled.abs() < 1e-8 { area.exp() } else { (scaled.ln_1p() / power).exp() }
    }

    fn pick(&self, rng: &mut fastrand::Rng) -> u64 {
        loop {
            let area = self.last + rng.f64() * (self.first - self.last);
            let x = self.inverse(area);
            let rank = x.round().clamp(1.0, self.count as f64);
            if rank - x <= self.squeeze || area >= self.integral(rank + 0.5) - self.density(rank) {
                return rank as u64 - 1;
            }
        }
    }
}

/// The distribution of value sizes: a fixed size, a range, or a weighted mix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sizes(Weighted<(usize, usize)>);

/// Maximum value size, as in Redis.
const MAX_VALUE_BYTES: u64 = 512 << 20;

impl Sizes {
    /// A fixed size for all values.
    pub(crate) fn of(bytes: usize) -> Self {
        Self(Weighted::only((bytes, bytes)))
    }

    /// Parses `64`, `16-1024` or `9=64,1=4k`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let wrong = |reason: &str| format!("--value-bytes '{text}': {reason}");
        let one = |part: &str| {
            let (weight, range) = units::weighted(part);
            let (from, to) = range.split_once('-').unwrap_or((range, range));
            let (from, to) = (units::count(from).ok()?, units::count(to).ok()?);
            (from <= to && to <= MAX_VALUE_BYTES).then_some((weight, (from as usize, to as usize)))
        };
        let parts: Option<Vec<_>> = text.split(',').map(one).collect();
        let parts = parts.ok_or_else(|| {
            wrong("expected bytes (at most 512 MiB), such as 64, 16-1024 or 9=64,1=4k")
        })?;
        Weighted::new(parts).map(Self).map_err(|reason| wrong(&reason))
    }

    pub(crate) fn pick(&self, rng: &mut fastrand::Rng) -> usize {
        let (from, to) = *self.0.pick(rng);
        if from == to { from } else { rng.usize(from..=to) }
    }

    /// The size of all values, if it is fixed.
    pub(crate) fn only(&self) -> Option<usize> {
        let (from, _) = *self.0.iter().next()?;
        self.0.iter().all(|range| *range == (from, from)).then_some(from)
    }

    pub(crate) fn longest(&self) -> usize {
        self.0.iter().map(|(_, to)| *to).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(popularity: &str, keys: u64, picks: usize) -> Vec<f64> {
        let keys_of = KeyPicker::new(keys, Popularity::parse(popularity).unwrap());
        let (mut rng, mut seen) = (fastrand::Rng::with_seed(1), vec![0.0; keys as usize]);
        (0..picks).for_each(|_| seen[keys_of.pick(&mut rng) as usize] += 1.0);
        seen
    }

    #[test]
    fn zipf_follows_its_law() {
        for exponent in [0.5, 0.99, 1.0, 2.0] {
            let (keys, picks) = (1_000, 400_000);
            let seen = counts(&format!("zipf:{exponent}"), keys, picks);
            let sum: f64 = (1..=keys).map(|n| (n as f64).powf(-exponent)).sum();
            for rank in [1usize, 2, 3, 10, 100] {
                let expected = picks as f64 * (rank as f64).powf(-exponent) / sum;
                // Allow five standard deviations.
                let room = 5.0 * expected.sqrt();
                let seen = seen[rank - 1];
                assert!((seen - expected).abs() < room, "{exponent} {rank}: {seen}, {expected}");
            }
        }
    }

    #[test]
    fn a_hot_set_gets_its_share() {
        let seen = counts("hot:10%:90%", 100, 100_000);
        let hot: f64 = seen[..10].iter().sum();
        assert!((hot - 90_000.0).abs() < 500.0, "{hot}");
        assert!(seen.iter().all(|count| *count > 0.0));
    }

    #[test]
    fn every_distribution_works_with_one_key() {
        for popularity in ["uniform", "zipf", "zipf:1", "hot:1%:50%"] {
            assert_eq!(counts(popularity, 1, 100), [100.0], "{popularity}");
        }
    }

    #[test]
    fn sizes() {
        let mut rng = fastrand::Rng::with_seed(1);
        assert_eq!(Sizes::parse("64").unwrap().only(), Some(64));
        let range = Sizes::parse("10-20").unwrap();
        assert_eq!((range.only(), range.longest()), (None, 20));
        assert!((0..100).all(|_| (10..=20).contains(&range.pick(&mut rng))));
        let mix = Sizes::parse("9=64,1=4k").unwrap();
        let long = (0..1_000).filter(|_| mix.pick(&mut rng) == 4_000).count();
        assert!((50..150).contains(&long), "{long}");
        for bad in ["", "x", "20-10", "1G", "0=64", "600M"] {
            assert!(Sizes::parse(bad).is_err(), "{bad}");
        }
        for bad in ["", "zipf:0", "zipf:x", "hot", "hot:0%:9%", "hot:5%:100%", "even"] {
            assert!(Popularity::parse(bad).is_err(), "{bad}");
        }
    }
}
