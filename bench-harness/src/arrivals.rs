//! The arrival schedule: the due time of every request, fixed before the run.
//!
//! The schedule is a deterministic function of its options and seed. Times are generated lazily, so
//! a long run needs no memory for them.

use std::sync::Arc;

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
    #[value(alias = "constant", alias = "fixed")]
    #[serde(alias = "constant", alias = "fixed")]
    Uniform,
    /// Exponential gaps, as from independent users (a Poisson process).
    #[value(alias = "exp")]
    #[serde(alias = "exp")]
    Poisson,
}

/// A period in which the request rate is constant or changes linearly.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Step {
    /// Requests per second at the start of the step.
    pub(crate) rate: f64,
    /// Requests per second at the end of the step.
    pub(crate) end_rate: f64,
    pub(crate) duration: Nanos,
}

impl Step {
    pub(crate) fn constant(rate: f64, duration: Nanos) -> Self {
        Self { rate, end_rate: rate, duration }
    }

    /// The request rate at `offset` from the start of the step.
    pub(crate) fn rate_at(&self, offset: Nanos) -> f64 {
        self.rate + (self.end_rate - self.rate) * offset.0 as f64 / self.duration.0.max(1) as f64
    }

    /// The expected number of requests in the step.
    pub(crate) fn requests(&self) -> f64 {
        (self.rate + self.end_rate) / 2.0 * self.duration.0 as f64 / 1e9
    }

    /// The offset in nanoseconds at which the integral of the rate reaches `requests`.
    fn offset_of(&self, requests: f64) -> f64 {
        if requests == 0.0 {
            return 0.0;
        }
        if self.rate == self.end_rate {
            return requests * (1e9 / self.rate);
        }
        let slope = (self.end_rate - self.rate) * 1e9 / self.duration.0 as f64;
        2e9 * requests / (self.rate + (self.rate * self.rate + 2.0 * slope * requests).sqrt())
    }
}

/// One of several equal shares of a sequence: every `count`-th element, starting at `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SequenceShare {
    pub(crate) index: usize,
    pub(crate) count: usize,
}

impl SequenceShare {
    /// The lane that holds the whole sequence.
    pub(crate) const WHOLE: Self = Self { index: 0, count: 1 };

    /// Divides this lane into `count` lanes, and returns the one at `index`.
    pub(crate) fn divide(self, index: usize, count: usize) -> Self {
        Self { index: self.index + self.count * index, count: self.count * count }
    }

    /// How many of `total` elements fall into this lane.
    pub(crate) fn share_of(self, total: u64) -> u64 {
        total.saturating_sub(self.index as u64).div_ceil(self.count as u64)
    }
}

/// The arrival schedule of an open-loop run.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Arrivals {
    pub(crate) spread: Spread,
    pub(crate) steps: Vec<Step>,
    pub(crate) seed: u64,
    /// The send times of a replay. They replace the generated ones, and `steps` holds their mean
    /// rate.
    pub(crate) recorded: Option<Arc<[Nanos]>>,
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
            recorded: self.recorded.as_ref().map(|times| times.iter()),
            step: 0,
            from: Nanos(0),
            position: 0.0,
        }
    }

    /// Ends the schedule after `count` requests that are due from `warmup` on, if it has more.
    pub(crate) fn limit(&mut self, warmup: Nanos, count: u64) {
        let first_excluded = self.times().skip_while(|due| *due < warmup).nth(count as usize);
        let Some(mut left) = first_excluded else { return };
        for step in &mut self.steps {
            let duration = step.duration.min(left);
            *step = Step { end_rate: step.rate_at(duration), duration, ..*step };
            left = left.since(duration);
        }
        self.steps.retain(|step| step.duration.0 > 0);
    }
}

/// The iterator of [`Arrivals::times`].
pub(crate) struct Times<'a> {
    plan: &'a Arrivals,
    rng: fastrand::Rng,
    recorded: Option<std::slice::Iter<'a, Nanos>>,
    step: usize,
    /// Start time of the current step.
    from: Nanos,
    /// Integral of the current step's rate up to the next send time.
    position: f64,
}

impl Iterator for Times<'_> {
    type Item = Nanos;

    fn next(&mut self) -> Option<Nanos> {
        if let Some(recorded) = &mut self.recorded {
            return recorded.next().copied();
        }
        let is_poisson = self.plan.spread == Spread::Poisson;
        loop {
            let step = self.plan.steps.get(self.step)?;
            let offset = step.offset_of(self.position);
            // The margin keeps rounding from adding a request just before the end.
            if self.position < step.requests() - 1e-7 && offset < step.duration.0 as f64 {
                self.position += if is_poisson { exponential(&mut self.rng) } else { 1.0 };
                return Some(self.from.after(Nanos(offset as u64)));
            }
            self.step += 1;
            self.from = self.from.after(step.duration);
            // A Poisson process has no memory, so it may restart at each rate.
            self.position = if is_poisson { exponential(&mut self.rng) } else { 0.0 };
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
            let rate = units::rate(rate).map_err(|reason| wrong(part, reason))?;
            let duration = units::time("--steps", duration)?;
            if rate == 0.0 || duration.0 == 0 {
                return Err(wrong(part, "the rate and the duration must be above 0".into()));
            }
            Ok(Step::constant(rate, duration))
        })
        .collect()
}

/// Parses `--ramp`, such as `100..5k`.
pub(crate) fn ramp(text: &str, duration: Nanos) -> Result<Step, String> {
    let wrong = || format!("--ramp {text}: expected FROM..TO, such as 100..5k, not both 0");
    let (from, to) = text.split_once("..").filter(|_| !text.contains("...")).ok_or_else(wrong)?;
    let rate = |text| units::rate(text).map_err(|reason| format!("--ramp {reason}"));
    let step = Step { rate: rate(from)?, end_rate: rate(to)?, duration };
    (step.rate + step.end_rate > 0.0).then_some(step).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(spread: Spread, steps: &[(u32, u64)], seed: u64) -> Arrivals {
        let steps = steps
            .iter()
            .map(|&(rate, seconds)| Step::constant(rate.into(), Nanos(seconds * Nanos::SECOND.0)));
        Arrivals { spread, steps: steps.collect(), seed, recorded: None }
    }

    #[test]
    fn a_ramp_is_linear() {
        let second = Nanos::SECOND.0;
        for (text, expected) in
            [("0..400", [50, 150, 250, 350]), ("500..100", [450, 350, 250, 150])]
        {
            let steps = vec![ramp(text, Nanos(4 * second)).unwrap()];
            let mut counts = [0i32; 4];
            let arrivals = Arrivals { steps, ..Arrivals::default() };
            arrivals.times().for_each(|due| counts[(due.0 / second) as usize] += 1);
            assert!(counts.iter().zip(expected).all(|(a, b)| (a - b).abs() <= 1), "{counts:?}");
        }
        for bad in ["", "5", "0..0", "1..x", "..5", "1...5"] {
            assert!(ramp(bad, Nanos::SECOND).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_limit_leaves_exactly_that_many_requests() {
        for spread in [Spread::Uniform, Spread::Poisson] {
            for text in ["3..3", "0.3..0.3", "0..9k", "7k..1"] {
                for count in [1, 2, 7, 100] {
                    let steps = vec![ramp(text, Nanos(900 * Nanos::SECOND.0)).unwrap()];
                    let mut arrivals = Arrivals { spread, steps, seed: 1, recorded: None };
                    arrivals.limit(Nanos(0), count);
                    assert_eq!(arrivals.times().count() as u64, count, "{spread:?} {text}");
                }
            }
        }
    }

    #[test]
    fn divided_lanes_cover_each_element_once() {
        let agents = [0, 1].map(|index| SequenceShare::WHOLE.divide(index, 2));
        let lanes = [agents[0], agents[1].divide(0, 2), agents[1].divide(1, 2)];
        let mut all: Vec<_> = lanes.iter().flat_map(|l| (l.index..11).step_by(l.count)).collect();
        all.sort_unstable();
        assert!(all.into_iter().eq(0..11));
        assert_eq!(lanes.map(|lane| lane.share_of(11)), [6, 3, 2]);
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
        let step = |rate, ms| Step::constant(rate, Nanos(ms * Nanos::MILLISECOND.0));
        assert_eq!(steps("1k:5s,50:200ms"), Ok(vec![step(1e3, 5_000), step(50.0, 200)]));
        for bad in ["", "1k", "0:5s", "5:0", "x:1s", "1:1s,"] {
            assert!(steps(bad).is_err(), "{bad}");
        }
    }
}
