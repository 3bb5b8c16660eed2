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
use crate::record::histogram;
use crate::run::{self, Outcome};
use crate::verdict::{Fault, LATE_P99, Warning, warnings};
use server::{Behavior, Stall, with_server};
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
        let outcome = report.run(first, rate, "4s", Behavior::default(), interrupt)?;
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
    let (mut floor, mut late) = (histogram(), histogram());
    for _ in 0..5 {
        for (behavior, sum) in [(Behavior::default(), &mut floor), (DELAYED, &mut late)] {
            let outcome = report.run(first, RATE, "1s", behavior, interrupt)?;
            sum.add(outcome.latency()).map_err(|error| error.to_string())?;
        }
    }
    for (name, quantile) in DELAYED_QUANTILES {
        let known = us(&floor, quantile) + 100.0;
        report.checks.push(Check {
            what: format!("a server that answers 100 us later, {name}"),
            measured: us(&late, quantile),
            known,
            within: 50f64.max(known * 0.05),
        });
    }
    // Of 8 s, the 6.25 % that fall into the stall wait up to 500 ms, evenly spread.
    let stalled = report.run(first, RATE, "8s", STALLING, interrupt)?.latency();
    report.checks.push(Check {
        what: "a server that stalls 500 ms in 8 s, p99".into(),
        measured: us(&stalled, 0.99),
        known: 420_000.0,
        within: 8_400.0,
    });
    Ok(report)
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
    ) -> Result<Outcome, String> {
        loop {
            let (outcome, warnings) = with_server(core, behavior, |address| {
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
            .map_err(|error| format!("the server of known delay: {error}"))??;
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
                    return Ok(outcome);
                }
            }
            self.repeats += 1;
        }
    }
}
