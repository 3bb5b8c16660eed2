//! The arrival schedule: the due time of every request, fixed before the run.
//!
//! The schedule is a deterministic function of its options and seed. Times are generated lazily, so
//! a long run needs no memory for them.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use shards::time::Nanos;

use crate::units;

/// The distribution of send times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Spread {
    /// Evenly, one every 1/rate seconds.
    #[default]
    #[value(alias = "constant")]
    #[serde(alias = "constant")]
    Uniform,
    /// Exponential gaps, as from independent users (a Poisson process).
    Poisson,
}

/// A request rate and its duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// Requests per second.
    pub(crate) rate: u32,
    pub(crate) duration: Nanos,
}

/// The arrival schedule of an open-loop run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Arrivals {
    pub(crate) spread: Spread,
    pub(crate) steps: Vec<Step>,
    pub(crate) seed: u64,
}

impl Arrivals {
    /// Total duration of all steps.
    pub(crate) fn span(&self) -> Nanos {
        Nanos(self.steps.iter().map(|step| step.duration.0).sum())
    }

    /// Send times from the start of the run, ascending, below [`Self::span`].
    pub(crate) fn times(&self) -> Times<'_> {
        Times {
            plan: self,
            rng: fastrand::Rng::with_seed(self.seed),
            step: 0,
            from: 0.0,
            at: 0.0,
            n: 0.0,
        }
    }
}

/// The iterator of [`Arrivals::times`].
pub(crate) struct Times<'a> {
    plan: &'a Arrivals,
    rng: fastrand::Rng,
    step: usize,
    /// Start time of the current step, in nanoseconds.
    from: f64,
    /// The next send time.
    at: f64,
    /// Number of send times generated in the current step.
    n: f64,
}

impl Iterator for Times<'_> {
    type Item = Nanos;

    fn next(&mut self) -> Option<Nanos> {
        loop {
            let step = self.plan.steps.get(self.step)?;
            let (gap, end) = (1e9 / f64::from(step.rate), self.from + step.duration.0 as f64);
            // Compare whole nanoseconds, or rounding could add one request before the end.
            if self.at.floor() < end {
                let due = Nanos(self.at as u64);
                self.n += 1.0;
                self.at = match self.plan.spread {
                    Spread::Uniform => self.from + self.n * gap,
                    Spread::Poisson => self.at + exponential(&mut self.rng) * gap,
                };
                return Some(due);
            }
            self.step += 1;
            self.from = end;
            self.n = 0.0;
            // A Poisson process has no memory, so it may restart at each rate.
            self.at = match (self.plan.spread, self.plan.steps.get(self.step)) {
                (Spread::Poisson, Some(next)) => {
                    end + exponential(&mut self.rng) * 1e9 / f64::from(next.rate)
                }
                _ => end,
            };
        }
    }
}

/// Samples an exponential distribution with a mean of 1.
fn exponential(rng: &mut fastrand::Rng) -> f64 {
    // 1 - f64() lies in (0, 1], whose logarithm is finite.
    -(1.0 - rng.f64()).ln()
}

/// Parses `--steps`, such as `1k:5s,2k:5s`.
pub(crate) fn steps(text: &str) -> Result<Vec<Step>, String> {
    let wrong = |part: &str, reason: String| format!("--steps '{part}': {reason}");
    text.split(',')
        .map(|part| {
            let (rate, duration) = part.split_once(':').ok_or_else(|| {
                wrong(part, "expected RATE:TIME,..., such as 1k:10s,2k:10s".into())
            })?;
            let rate = units::small_count(rate).map_err(|reason| wrong(part, reason))?;
            let duration = units::time("--steps", duration)?;
            if rate == 0 || duration.0 == 0 {
                return Err(wrong(part, "the rate and the duration must be above 0".into()));
            }
            Ok(Step { rate, duration })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(spread: Spread, steps: &[(u32, u64)], seed: u64) -> Arrivals {
        let steps = steps
            .iter()
            .map(|&(rate, seconds)| Step { rate, duration: Nanos(seconds * Nanos::SECOND.0) });
        Arrivals { spread, steps: steps.collect(), seed }
    }

    #[test]
    fn uniform_arrivals_do_not_drift() {
        let times: Vec<Nanos> = plan(Spread::Uniform, &[(3, 10)], 1).times().collect();
        assert_eq!(times.len(), 30);
        assert_eq!(times[29], Nanos(9_666_666_666));
    }

    #[test]
    fn each_step_has_its_own_rate() {
        for spread in [Spread::Uniform, Spread::Poisson] {
            let times: Vec<Nanos> =
                plan(spread, &[(1_000, 4), (9_000, 2), (100, 4)], 3).times().collect();
            assert!(times.is_sorted());
            let within = |from: u64, to: u64| {
                let range = from * Nanos::SECOND.0..to * Nanos::SECOND.0;
                times.iter().filter(|at| range.contains(&at.0)).count() as f64
            };
            for (from, to, expected) in [(0, 4, 4_000.0), (4, 6, 18_000.0), (6, 10, 400.0)] {
                let seen = within(from, to);
                // Allow four standard deviations for Poisson arrivals, and none for uniform ones.
                let room = if spread == Spread::Uniform { 0.0 } else { 4.0 * f64::sqrt(expected) };
                assert!((seen - expected).abs() <= room, "{spread:?} {from}: {seen}");
            }
        }
    }

    #[test]
    fn poisson_gaps_have_the_mean_and_spread_of_an_exponential() {
        let times: Vec<Nanos> = plan(Spread::Poisson, &[(10_000, 20)], 7).times().collect();
        let gaps: Vec<f64> = times.windows(2).map(|w| (w[1].0 - w[0].0) as f64).collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let variance = gaps.iter().map(|g| (g - mean).powi(2)).sum::<f64>() / gaps.len() as f64;
        assert!((mean / 100_000.0 - 1.0).abs() < 0.02, "mean {mean}");
        assert!((variance.sqrt() / mean - 1.0).abs() < 0.02, "deviation {}", variance.sqrt());
    }

    #[test]
    fn arrivals_are_deterministic_for_a_seed() {
        let make = |seed| plan(Spread::Poisson, &[(1_000, 1)], seed).times().collect::<Vec<_>>();
        assert_eq!(make(5), make(5));
        assert_ne!(make(5), make(6));
    }

    #[test]
    fn parses_steps() {
        let step = |rate, ms| Step { rate, duration: Nanos(ms * Nanos::MILLISECOND.0) };
        assert_eq!(steps("1k:5s,50:200ms"), Ok(vec![step(1_000, 5_000), step(50, 200)]));
        for bad in ["", "1k", "0:5s", "5:0", "x:1s", "1:1s,"] {
            assert!(steps(bad).is_err(), "{bad}");
        }
    }
}
