//! Ratios of paired measurements, with their confidence interval.

use std::f64::consts::{FRAC_PI_2, LN_2};

/// The median of the ratios of all pairs, and its confidence interval.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Ratio {
    pub(crate) median: f64,
    pub(crate) low: f64,
    pub(crate) high: f64,
}

impl Ratio {
    /// The ratio of `other` to `base`, pair by pair. `confidence` is 0.95, for example.
    ///
    /// The interval is that of the sign test, which holds for noise of any distribution. With too
    /// few pairs for that test (under six at 95 %), it is Student's interval of the logarithms,
    /// widened to include every pair.
    pub(crate) fn of(base: &[f64], other: &[f64], confidence: f64) -> Option<Self> {
        let mut ratios = pair_ratios(base, other);
        let last = ratios.len().checked_sub(1)?;
        let median = median(&mut ratios);
        let (low, high) = match sign_test_rank(ratios.len(), confidence) {
            Some(rank) => (ratios[rank], ratios[last - rank]),
            None if last == 0 => (0.0, f64::INFINITY),
            None => {
                let (low, high) = student_interval(&ratios, confidence);
                (low.min(ratios[0]), high.max(ratios[last]))
            }
        };
        Some(Self { median, low, high })
    }

    /// Like [`Ratio::of`], for a comparison that looks at the interval to decide when to stop.
    ///
    /// An ordinary interval would eventually be narrow by chance, and then miss more often than it
    /// promises. This one is part of a confidence sequence: with probability `confidence`, the
    /// intervals after all numbers of pairs include the true median. It has no bounds with too few
    /// pairs (under nine at 95 %).
    pub(crate) fn sequential(base: &[f64], other: &[f64], confidence: f64) -> Option<Self> {
        let mut ratios = pair_ratios(base, other);
        let last = ratios.len().checked_sub(1)?;
        let median = median(&mut ratios);

        Some(match sequential_rank(ratios.len(), confidence) {
            Some(rank) => Self { median, low: ratios[rank], high: ratios[last - rank] },
            None => Self { median, low: 0.0, high: f64::INFINITY },
        })
    }

    /// The larger of the factors between the median and the ends of the interval, minus 1.
    pub(crate) fn margin(self) -> f64 {
        (self.high / self.median).max(self.median / self.low) - 1.0
    }

    /// Whether the interval includes 1, so that the difference is not significant.
    pub(crate) fn spans_one(self) -> bool {
        self.low <= 1.0 && 1.0 <= self.high
    }
}

fn pair_ratios(base: &[f64], other: &[f64]) -> Vec<f64> {
    let pairs = base.iter().zip(other).filter(|(base, other)| **base > 0.0 && **other > 0.0);
    pairs.map(|(base, other)| other / base).collect()
}

/// Like [`sign_test_rank`], for Robbins's sequential sign test.
///
/// If `k` of `n` samples are below a candidate for the median, the likelihood of a coin whose bias is
/// drawn from Beta(2, 2), over that of a fair one, is `2^n * 6 * (k + 1)! * (n - k + 1)! / (n + 3)!`.
/// For the true median this is a martingale. By Ville's inequality it ever reaches `1 / alpha` with
/// a probability of at most `alpha`.
fn sequential_rank(count: usize, confidence: f64) -> Option<usize> {
    let samples = count as f64;
    let threshold = -(1.0 - confidence).ln();

    // The logarithm of the likelihood ratio, at first for `k = 0`.
    let mut evidence = samples * LN_2 + (6.0 / ((samples + 2.0) * (samples + 3.0))).ln();
    let mut rank = None;

    for below in 0..count / 2 {
        if evidence < threshold {
            break;
        }

        rank = Some(below);
        evidence += ((below + 2) as f64 / (count - below + 1) as f64).ln();
    }

    rank
}

/// Returns how many of `count` sorted samples can be dropped at each end so that the rest still
/// enclose the median at `confidence`. `None` if even the full set does not.
fn sign_test_rank(count: usize, confidence: f64) -> Option<usize> {
    let (mut probability, mut tail) = (0.5f64.powi(count as i32), 0.0);
    let is_confident = |rank: &usize| {
        tail += probability;
        probability *= (count - rank) as f64 / (rank + 1) as f64;
        2.0 * tail <= 1.0 - confidence
    };
    (0..count / 2).take_while(is_confident).last()
}

/// The confidence interval of the geometric mean of at least two ratios.
fn student_interval(ratios: &[f64], confidence: f64) -> (f64, f64) {
    let count = ratios.len() as f64;
    let mean = ratios.iter().map(|ratio| ratio.ln()).sum::<f64>() / count;
    let squares: f64 = ratios.iter().map(|ratio| (ratio.ln() - mean).powi(2)).sum();
    let standard_error = (squares / (count - 1.0) / count).sqrt();
    let margin = student_quantile(ratios.len() - 1, confidence) * standard_error;
    ((mean - margin).exp(), (mean + margin).exp())
}

/// The two-sided quantile of Student's distribution. After substituting `t = sqrt(degrees) * tan(x)`
/// its density is proportional to `cos(x)^(degrees - 1)`, which is integrated numerically.
fn student_quantile(degrees: usize, confidence: f64) -> f64 {
    const STEPS: usize = 10_000;
    let angle = |step: usize| FRAC_PI_2 * (step as f64 + 0.5) / STEPS as f64;
    let density = |step: usize| angle(step).cos().powi(degrees as i32 - 1);
    let mut left = confidence * (0..STEPS).map(density).sum::<f64>();
    let step = (0..STEPS).find(|step| {
        left -= density(*step);
        left <= 0.0
    });
    (degrees as f64).sqrt() * angle(step.unwrap_or(STEPS - 1)).tan()
}

/// The order in which `count` servers are benchmarked in round number `round`, as zero-based
/// indexes.
///
/// Every second round reverses the one before, which cancels drift in the machine's speed. The
/// order also rotates, so that no server always runs in the middle, or always directly after
/// itself.
pub(crate) fn round_order(count: usize, round: usize) -> Vec<usize> {
    let mut order: Vec<usize> = (0..count).collect();
    order.rotate_left(round / 2 % count);
    if round % 2 == 1 {
        order.reverse();
    }
    order
}

/// Sorts `values` and returns their median, or 0 if there are none.
pub(crate) fn median(values: &mut [f64]) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    match values.len() {
        0 => 0.0,
        n if n % 2 == 1 => values[n / 2],
        n => (values[n / 2 - 1] + values[n / 2]) / 2.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drift_that_both_share_makes_no_difference() {
        let base: Vec<f64> = (0..10).map(|n| 5.0 + f64::from(n)).collect();
        let other: Vec<f64> = base.iter().map(|base| base * 1.2).collect();
        let ratio = Ratio::of(&base, &other, 0.95).unwrap();
        assert!((ratio.median - 1.2).abs() < 1e-9 && !ratio.spans_one(), "{ratio:?}");
        assert_eq!(Ratio::of(&[], &[], 0.95), None);
    }

    #[test]
    fn quantiles_match_the_tables() {
        assert_eq!(
            [5, 6, 10, 20].map(|n| sign_test_rank(n, 0.95)),
            [None, Some(0), Some(1), Some(5)]
        );
        for (degrees, confidence, expected) in [(1, 0.95, 12.71), (3, 0.95, 3.18), (6, 0.99, 3.71)]
        {
            assert!((student_quantile(degrees, confidence) - expected).abs() < 0.03, "{degrees}");
        }
    }

    #[test]
    #[ignore = "ci: slow"]
    fn the_interval_covers_the_truth_for_any_number_of_rounds() {
        let uniform: fn(f64) -> f64 = |u| 1.0 + 0.1 * u;
        let heavy_tailed: fn(f64) -> f64 = |u| (1.0 - u).powf(-0.3);
        let mut rng = fastrand::Rng::with_seed(3);
        for noise in [uniform, heavy_tailed] {
            for rounds in [1, 2, 4, 5, 6, 10, 30] {
                let mut runs = || (0..rounds).map(|_| noise(rng.f64())).collect::<Vec<_>>();
                let covers = |_: &u32| Ratio::of(&runs(), &runs(), 0.95).unwrap().spans_one();
                let covered = (0..400).filter(covers).count();
                assert!(covered >= 370, "{rounds} rounds: {covered} of 400");
            }
        }
    }

    #[test]
    fn a_slow_position_in_the_round_is_not_blamed_on_a_server() {
        let mut rng = fastrand::Rng::with_seed(5);
        for slow_position in 0..3 {
            let is_false_alarm = |_: &u32| {
                let mut costs = [Vec::new(), Vec::new(), Vec::new()];
                for round in 0..10 {
                    for (position, server) in round_order(3, round).into_iter().enumerate() {
                        let bias = if position == slow_position { 1.11 } else { 1.0 };
                        costs[server].push(bias + 0.05 * rng.f64());
                    }
                }
                !Ratio::of(&costs[0], &costs[1], 0.95).unwrap().spans_one()
            };
            let false_alarms = (0..200).filter(is_false_alarm).count();
            assert!(false_alarms <= 10, "position {slow_position}: {false_alarms} of 200");
        }
    }

    #[test]
    fn sequential_ranks_follow_the_likelihood_ratio() {
        // For 20 samples, the ratio is 37.4 at k = 3, and 10.4 at k = 4.
        let ranks = [8, 9, 10, 20].map(|count| sequential_rank(count, 0.95));
        assert_eq!(ranks, [None, Some(0), Some(0), Some(3)]);
    }

    #[test]
    #[ignore = "ci: slow"]
    fn only_the_sequential_interval_holds_after_every_round() {
        let mut rng = fastrand::Rng::with_seed(7);
        let mut fixed_misses = 0;
        let mut sequential_misses = 0;

        for _ in 0..400 {
            let base: Vec<f64> = (0..60).map(|_| 1.0 + rng.f64()).collect();
            let other: Vec<f64> = (0..60).map(|_| 1.0 + rng.f64()).collect();

            let ever_misses = |ratio: fn(&[f64], &[f64], f64) -> Option<Ratio>| {
                (6..=60).any(|n| !ratio(&base[..n], &other[..n], 0.95).unwrap().spans_one())
            };
            fixed_misses += u32::from(ever_misses(Ratio::of));
            sequential_misses += u32::from(ever_misses(Ratio::sequential));
        }

        assert!(sequential_misses <= 20, "{sequential_misses} of 400");
        assert!(fixed_misses > 40, "{fixed_misses} of 400");
    }

    #[test]
    fn medians() {
        assert_eq!(median(&mut [3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&mut [4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median(&mut []), 0.0);
    }
}
