//! Checks the load generator's accuracy on this machine against servers of known delay.

mod server;
mod wrk2;

use std::path::Path;

use core_affinity::CoreId;
use driver::clock;
use hdrhistogram::Histogram;
use shards::time::Nanos;

use crate::interrupt::Interrupt;
use crate::options::LoadOptions;
use crate::pauses;
use crate::plan::Plan;
use crate::record::{Latencies, histogram};
use crate::run::{self, Outcome};
use crate::verdict::{Fault, LATE_P99, Warning, warnings};
use server::{Behavior, Served, Stall, with_server};
use wrk2::Wrk2;

/// Maximum number of runs that are repeated because the machine has disturbed them.
const MAX_REPEATS: u32 = 10;

const CONNECTIONS: &str = "8";
const LATENESS_RATES: [u32; 2] = [1_000, 10_000];
/// The checked quantiles of the lateness, with their tolerances in microseconds.
const LATENESS_QUANTILES: [(&str, f64, f64); 2] = [("p50", 0.5, 5.0), ("p99", 0.99, 50.0)];
/// The rate of the checks with a delayed or stalling server.
const RATE: u32 = 5_000;
const DELAYED: Behavior = Behavior { delay: Nanos(100_000), stall: None };
const DELAYED_QUANTILES: [(&str, f64); 3] = [("p50", 0.5), ("p90", 0.9), ("p99", 0.99)];
const STALLING: Behavior = Behavior {
    delay: Nanos(0),
    stall: Some(Stall { after: Nanos(4_000_000_000), duration: Nanos(500_000_000) }),
};

/// One accuracy check of the load generator: a measured latency and its expected value.
pub(crate) struct Check {
    pub(crate) what: String,
    /// The measured value, in microseconds.
    pub(crate) measured: f64,
    pub(crate) known: f64,
    /// Tolerated difference between `measured` and `known`.
    pub(crate) within: f64,
}

impl Check {
    pub(crate) fn holds(&self) -> bool {
        (self.measured - self.known).abs() <= self.within
    }
}

/// The results of all accuracy checks, and the warnings from their load runs.
#[derive(Default)]
pub(crate) struct Report {
    pub(crate) checks: Vec<Check>,
    pub(crate) warnings: Vec<Warning>,
    /// wrk2's value for each check in microseconds, if it was asked for.
    pub(crate) wrk2: Vec<f64>,
    /// The number of runs that were repeated.
    repeats: u32,
}

/// Runs the checks: the server on the first core, the load on the last. `wrk2` is the path of that
/// program, if it has to run them too.
///
/// # Errors
/// Returns a one-line message if a check cannot run.
pub(crate) fn check(wrk2: Option<&Path>, interrupt: &Interrupt) -> Result<Report, String> {
    let cores = core_affinity::get_core_ids().unwrap_or_default();
    let [first, .., last] = cores[..] else {
        return Err("two cores are needed: one for the server, one for the load".into());
    };
    let mut report = Report::default();
    if let Some(program) = wrk2 {
        let measured = Wrk2 { program, server_core: first, load_core: last, interrupt }.measure();
        report.wrk2 = measured.map_err(|error| match interrupt.is_set() {
            true => "interrupted".into(),
            false => format!("--wrk2 {}: {error}", program.display()),
        })?;
    }
    for rate in LATENESS_RATES {
        let mut generator = spinning_lateness(last, rate, interrupt);
        // The reference has to be as undisturbed as a valid run.
        while generator.value_at_quantile(0.99) > LATE_P99.0 && report.repeats < MAX_REPEATS {
            errln!("# the machine has disturbed the spinning generator; repeating it");
            report.repeats += 1;
            generator = spinning_lateness(last, rate, interrupt);
        }
        let outcome = report.run(first, rate, "4s", Behavior::default(), interrupt)?.result;
        for (name, quantile, within) in LATENESS_QUANTILES {
            report.checks.push(Check {
                what: format!("lateness at {rate} a second, {name}, beside a spinning generator"),
                measured: us(&outcome.record.lateness, quantile),
                known: us(&generator, quantile),
                within,
            });
        }
    }
    // Interleave the runs, because the machine's own pauses vary over time.
    let mut floor = Totals::default();
    let mut late = Totals::default();
    for _ in 0..5 {
        for (behavior, sum) in [(Behavior::default(), &mut floor), (DELAYED, &mut late)] {
            let served = report.run(first, RATE, "1s", behavior, interrupt)?;
            sum.latencies.add(served.result.latency()).map_err(|error| error.to_string())?;
            sum.delays.merge(&served.delays);
        }
    }

    let expected = expected_latencies(&floor, &late.delays);
    for (name, quantile) in DELAYED_QUANTILES {
        let known = us(&expected, quantile);
        report.checks.push(Check {
            what: format!("a server that answers 100 us later, {name}"),
            measured: us(&late.latencies, quantile),
            known,
            within: 50f64.max(known * 0.05),
        });
    }
    // Of 8 s, the 6.25 % that fall into the stall wait up to 500 ms, evenly spread.
    let stalled = report.run(first, RATE, "8s", STALLING, interrupt)?.result.latency();
    report.checks.push(Check {
        what: "a server that stalls 500 ms in 8 s, p99".into(),
        measured: us(&stalled, 0.99),
        known: 420_000.0,
        within: 8_400.0,
    });
    Ok(report)
}

/// The sum of several runs against one kind of test server.
struct Totals {
    /// The latencies that the load generator has measured.
    latencies: Histogram<u64>,
    /// The delays that the server has recorded.
    delays: Latencies,
}

impl Default for Totals {
    fn default() -> Self {
        Self { latencies: histogram(), delays: Latencies::default() }
    }
}

/// The distribution of a latency of the undelayed server plus one of the other server's `delays`.
///
/// Adding the nominal delay to each percentile would be too low in the tail. An undelayed reply is
/// late if the server is interrupted when its request arrives. A delayed one is also late if the
/// server is interrupted when the reply is due, and that is no error of the load generator.
fn expected_latencies(floor: &Totals, delays: &Histogram<u64>) -> Histogram<u64> {
    // Even the undelayed server finishes polling its clients before it replies.
    let included = floor.delays.value_at_quantile(0.5);
    let mut expected = histogram();

    for delay in delays.iter_recorded() {
        for latency in floor.latencies.iter_recorded() {
            let sum = latency.value_iterated_to() + delay.value_iterated_to();
            let count = latency.count_at_value() * delay.count_at_value();
            expected.saturating_record_n(sum.saturating_sub(included).max(1), count);
        }
    }

    expected
}

fn us(histogram: &Histogram<u64>, quantile: f64) -> f64 {
    histogram.value_at_quantile(quantile) as f64 / 1e3
}

/// Measures how late a thread that only busy-waits on the clock reaches its due times, which is the
/// machine's own scheduling jitter.
fn spinning_lateness(core: CoreId, rate: u32, interrupt: &Interrupt) -> Histogram<u64> {
    let interrupt = interrupt.clone();
    let spin = move || {
        core_affinity::set_for_current(core);
        let (mut late, start, rate) = (histogram(), clock::monotonic(), u64::from(rate));
        for n in (0..rate * 4).take_while(|_| !interrupt.is_set()) {
            let due = start.after(Nanos(n * Nanos::SECOND.0 / rate));
            let mut now = clock::monotonic();
            while now < due {
                now = clock::monotonic();
            }
            late.saturating_record(now.since(due).0.max(1));
        }
        late
    };
    std::thread::spawn(spin).join().unwrap_or_else(|_| histogram())
}

impl Report {
    /// Runs one open-loop load against a test server, and repeats it while the machine disturbs it.
    fn run(
        &mut self,
        core: CoreId,
        rate: u32,
        duration: &str,
        behavior: Behavior,
        interrupt: &Interrupt,
    ) -> Result<Served<Outcome>, String> {
        loop {
            let served = with_server(core, behavior, |address| {
                let mut plan = Plan::new(&LoadOptions {
                    url: Some(format!("redis://{address}")),
                    rate: Some(rate.to_string()),
                    duration: Some(duration.into()),
                    connections: Some(CONNECTIONS.into()),
                    mix: Some("ping".into()),
                    ..LoadOptions::default()
                })?;
                plan.server_cores = Some(vec![core.id]);
                // The stall comes only once, so none of its intervals could be repeated.
                let outcome = match behavior.stall {
                    Some(_) => run::run(&plan, None, interrupt, true),
                    None => pauses::run(&plan, None, interrupt, true),
                }?;
                let warnings = warnings(&plan.pace, &outcome);
                Ok::<_, String>((outcome, warnings))
            })
            .map_err(|error| format!("the server of known delay: {error}"))?;

            let (outcome, warnings) = served.result?;
            if outcome.interrupted {
                return Err("interrupted".into());
            }
            if let [first, others @ ..] = &outcome.pauses.repeats[..] {
                errln!("# {first}, and {} more", others.len());
            }
            match warnings.iter().find(|warning| warning.fault != Fault::Server) {
                Some(warning) if self.repeats < MAX_REPEATS => {
                    errln!("# {warning}; repeating the run")
                }
                _ => {
                    self.warnings.extend(warnings);
                    return Ok(Served { result: outcome, delays: served.delays });
                }
            }
            self.repeats += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 1,000 times of `usual_us`, of which `interrupted` are 300 us longer.
    fn times(usual_us: u64, interrupted: u64) -> Histogram<u64> {
        let mut times = histogram();
        times.record_n(usual_us * 1_000, 1_000 - interrupted).unwrap();
        times.record_n((usual_us + 300) * 1_000, interrupted).unwrap();
        times
    }

    #[test]
    fn interruptions_of_the_delay_add_to_those_of_the_floor() {
        let floor = Totals { latencies: times(40, 7), ..Totals::default() };

        let exact = expected_latencies(&floor, &times(100, 0));
        assert!((us(&exact, 0.99) - 140.0).abs() < 1.0);

        // Neither p99 has an interruption, but 1.4 % of the sums do.
        let interrupted = expected_latencies(&floor, &times(100, 7));
        assert!((us(&interrupted, 0.5) - 140.0).abs() < 1.0);
        assert!((us(&interrupted, 0.99) - 440.0).abs() < 1.5);
    }
}
