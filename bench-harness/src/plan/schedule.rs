//! Builds the load shape from the options: a constant rate, steps, a ramp, a replay or a closed loop.

use shards::time::Nanos;

use super::{Pace, count, time};
use crate::arrivals::{self, Arrivals, Step};
use crate::options::LoadOptions;
use crate::record::{UNBOUNDED, Window};
use crate::requests::replay::Replay;
use crate::units::{self, MAX_TIME, show_ns, show_rate};

/// Maximum of `--count`. The schedule is generated once in advance to find its end.
const MAX_COUNT: u64 = 1_000_000_000;
/// Maximum number of `--steps`. Each has a histogram of 270 KB per thread.
const MAX_STEPS: usize = 1_000;
/// Number of equal time windows into which the report divides a request rate ramp.
const RAMP_PARTS: u64 = 10;

/// The timing of a run's requests.
pub(super) struct Schedule {
    pub(super) pace: Pace,
    pub(super) warmup: Nanos,
    pub(super) duration: Nanos,
    pub(super) count: Option<u64>,
    pub(super) shape: Option<Shape>,
}

/// Describes, for the report, a request rate that changes during the run.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    /// The shape in words, such as `a ramp from 100 to 5000 requests a second`.
    pub(crate) description: String,
    /// The rate steps that are reported separately, each with its time window, counted from the end
    /// of the warmup.
    pub(crate) steps: Vec<(Window, Step)>,
}

impl Schedule {
    /// Validates the options of the load shape. Removes the requests of `replay` that are beyond
    /// `--duration` or `--count`.
    pub(super) fn new(
        options: &LoadOptions,
        seed: u64,
        replay: Option<&mut Replay>,
    ) -> Result<Self, String> {
        let limit = options
            .count
            .is_some()
            .then(|| count("--count", &options.count, 0, 1..=MAX_COUNT))
            .transpose()?;
        let is_finite = limit.is_some() || replay.is_some();
        let warmup = time("--warmup", &options.warmup, if is_finite { "0" } else { "1s" })?;
        let duration = match options.duration {
            None if is_finite && options.ramp.is_none() => UNBOUNDED,
            _ => time("--duration", &options.duration, "10s")?,
        };
        if duration.0 == 0 {
            return Err("--duration: expected more than 0".into());
        }
        if let Some(replay) = replay {
            return Self::replay(options, replay, warmup, duration, limit);
        }
        if options.closed {
            let batch = count("--pipeline", &options.pipeline, 1, 1..=100_000)? as usize;
            return Ok(Self {
                pace: Pace::Closed { batch },
                warmup,
                duration,
                count: limit,
                shape: None,
            });
        }
        let mut steps = steps(options, duration)?;
        // The warmup runs at the initial rate.
        match options.ramp {
            Some(_) if warmup.0 > 0 => steps.insert(0, Step::constant(steps[0].rate, warmup)),
            _ => steps[0].duration = steps[0].duration.after(warmup),
        }
        let spread = options.arrivals.unwrap_or_default();
        let mut arrivals = Arrivals { spread, steps, seed, recorded: None };
        if let Some(limit) = limit {
            arrivals.limit(warmup, limit);
        }
        let duration = arrivals.span().since(warmup);
        if duration > MAX_TIME {
            return Err("the run would take more than a year; raise the rate".into());
        }
        let shape = shape(options, &arrivals, warmup);
        Ok(Self { pace: Pace::Open(arrivals), warmup, duration, count: limit, shape })
    }

    fn replay(
        options: &LoadOptions,
        replay: &mut Replay,
        warmup: Nanos,
        max_duration: Nanos,
        limit: Option<u64>,
    ) -> Result<Self, String> {
        let paces = [&options.rate, &options.steps, &options.ramp];
        if paces.iter().any(|pace| pace.is_some()) || options.closed || options.arrivals.is_some() {
            return Err("--replay: the log sets the send times; scale them with --speed".into());
        }
        let in_time = replay.times.partition_point(|due| *due < warmup.after(max_duration));
        let in_warmup = replay.times.partition_point(|due| *due < warmup);
        let measured = (in_time - in_warmup).min(limit.unwrap_or(MAX_COUNT) as usize);
        if measured == 0 {
            return Err(
                "--replay: the log has no request after --warmup and within --duration".into()
            );
        }

        let logged = replay.times.len() - in_warmup;
        let cut = if measured < logged { format!(" of {logged}") } else { String::new() };

        replay.times.truncate(in_warmup + measured);
        replay.entries.truncate(in_warmup + measured);
        let span = replay.times[replay.times.len() - 1].after(Nanos::MILLISECOND);
        let duration = span.since(warmup);
        let steps = vec![Step::constant(measured as f64 * 1e9 / duration.0 as f64, span)];
        let recorded = Some(std::mem::take(&mut replay.times).into());
        let description = format!("a replay of {measured}{cut} requests, {}", replay.skipped);
        Ok(Self {
            pace: Pace::Open(Arrivals { steps, recorded, ..Arrivals::default() }),
            warmup,
            duration,
            count: Some(measured as u64),
            shape: Some(Shape { description, steps: Vec::new() }),
        })
    }
}

fn steps(options: &LoadOptions, duration: Nanos) -> Result<Vec<Step>, String> {
    let steps = match (&options.steps, &options.ramp) {
        (Some(text), None) => arrivals::steps(text)?,
        (None, Some(text)) if options.rate.is_none() => vec![arrivals::ramp(text, duration)?],
        (_, Some(_)) => return Err("--ramp: not with --rate or --steps".into()),
        (None, None) => {
            let typed = options.rate.as_deref().unwrap_or("2000");
            let rate = units::rate(typed).map_err(|reason| format!("--rate {reason}"))?;
            if rate == 0.0 {
                return Err(format!("--rate {typed}: expected more than 0"));
            }
            vec![Step::constant(rate, duration)]
        }
    };
    let total = steps.iter().fold(0u64, |sum, step| sum.saturating_add(step.duration.0));
    if steps.len() > MAX_STEPS || total > UNBOUNDED.0 {
        return Err(format!("--steps: expected at most {MAX_STEPS} steps, and a year in all"));
    }
    Ok(steps)
}

fn shape(options: &LoadOptions, arrivals: &Arrivals, warmup: Nanos) -> Option<Shape> {
    let (description, steps) = if options.ramp.is_some() {
        let ramp = arrivals.steps.last()?;
        let at = |part: u64| Nanos(ramp.duration.0 * part / RAMP_PARTS);
        let part = |n: u64| Step {
            rate: ramp.rate_at(at(n)),
            end_rate: ramp.rate_at(at(n + 1)),
            duration: at(n + 1).since(at(n)),
        };
        let (from, to) = (show_rate(ramp.rate), show_rate(ramp.end_rate));
        (
            format!("a ramp from {from} to {to} requests a second"),
            (0..RAMP_PARTS).map(part).collect(),
        )
    } else {
        let mut steps = options.steps.as_ref().map(|_| arrivals.steps.clone())?;
        let first = steps.first_mut()?;
        first.duration = first.duration.since(warmup);
        let name = |step: &Step| {
            format!("{}/s for {}", show_rate(step.rate), show_ns(step.duration.0 as f64))
        };
        (format!("steps of {}", steps.iter().map(name).collect::<Vec<_>>().join(", ")), steps)
    };
    let mut end = Nanos(0);
    let with_window = |step: Step| {
        let from = end;
        end = from.after(step.duration);
        (Window { from, to: end }, step)
    };
    Some(Shape { description, steps: steps.into_iter().map(with_window).collect() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::replay::Skipped;

    #[test]
    fn a_cut_replay_names_the_length_of_the_log() {
        for (duration, expected) in [("1s", "1 of 2"), ("9s", "2")] {
            let options = LoadOptions { duration: Some(duration.into()), ..LoadOptions::default() };
            let times = vec![Nanos(0), Nanos(5 * Nanos::SECOND.0)];
            let mut replay = Replay { entries: Vec::new(), times, skipped: Skipped::default() };

            let shape = Schedule::new(&options, 1, Some(&mut replay)).unwrap().shape.unwrap();

            assert_eq!(shape.description, format!("a replay of {expected} requests, 0 skipped"));
        }
    }
}
