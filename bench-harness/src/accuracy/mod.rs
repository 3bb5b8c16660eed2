//! Checks the load generator's accuracy on this machine against servers of known delay.

mod server;

use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicBool, Ordering};

use core_affinity::CoreId;
use dataplane::driver::clock;
use hdrhistogram::Histogram;
use shards::time::Nanos;

use crate::interrupt::Interrupt;
use crate::options::LoadOptions;
use crate::pauses;
use crate::plan::Plan;
use crate::record::histogram;
use crate::run::{self, Outcome};
use crate::verdict::{Fault, LATE_P99, Warning, warnings};
use server::{Stall, serve};

/// Maximum number of runs that are repeated because the machine has disturbed them.
const MAX_REPEATS: u32 = 10;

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
    /// The number of runs that were repeated.
    repeats: u32,
}

/// Runs the checks: the server on the first core, the load on the last.
///
/// # Errors
/// Returns a one-line message if a check cannot run.
pub(crate) fn check(interrupt: &Interrupt) -> Result<Report, String> {
    let cores = core_affinity::get_core_ids().unwrap_or_default();
    let [first, .., last] = cores[..] else {
        return Err("two cores are needed: one for the server, one for the load".into());
    };
    let mut report = Report::default();
    for rate in [1_000, 10_000] {
        let mut generator = spinning_lateness(last, rate, interrupt);
        // The reference has to be as undisturbed as a valid run.
        while generator.value_at_quantile(0.99) > LATE_P99.0 && report.repeats < MAX_REPEATS {
            errln!("# the machine has disturbed the spinning generator: again");
            report.repeats += 1;
            generator = spinning_lateness(last, rate, interrupt);
        }
        let outcome = report.run(first, rate, "4s", (Nanos(0), None), interrupt)?;
        for (name, quantile, within) in [("p50", 0.5, 5.0), ("p99", 0.99, 50.0)] {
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
        for (delay, sum) in [(Nanos(0), &mut floor), (Nanos(100_000), &mut late)] {
            let outcome = report.run(first, 5_000, "1s", (delay, None), interrupt)?;
            sum.add(outcome.latency()).map_err(|error| error.to_string())?;
        }
    }
    for (name, quantile) in [("p50", 0.5), ("p90", 0.9), ("p99", 0.99)] {
        let known = us(&floor, quantile) + 100.0;
        report.checks.push(Check {
            what: format!("a server that answers 100 us later, {name}"),
            measured: us(&late, quantile),
            known,
            within: 50f64.max(known * 0.05),
        });
    }
    // Of 8 s, the 6.25 % that fall into the stall wait up to 500 ms, evenly spread.
    let stall = Stall { after: Nanos(4_000_000_000), duration: Nanos(500_000_000) };
    let stalled = report.run(first, 5_000, "8s", (Nanos(0), Some(stall)), interrupt)?.latency();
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
        server: (Nanos, Option<Stall>),
        interrupt: &Interrupt,
    ) -> Result<Outcome, String> {
        loop {
            let (outcome, warnings) = Self::run_once(core, rate, duration, server, interrupt)?;
            if outcome.interrupted {
                return Err("interrupted".into());
            }
            outcome.pauses.repeats.iter().for_each(|repeat| errln!("# {repeat}"));
            match warnings.iter().find(|warning| warning.fault != Fault::Server) {
                Some(warning) if self.repeats < MAX_REPEATS => errln!("# {warning}: again"),
                _ => {
                    self.warnings.extend(warnings);
                    return Ok(outcome);
                }
            }
            self.repeats += 1;
        }
    }

    /// Runs one open-loop load against a test server that replies after a fixed `delay`.
    fn run_once(
        core: CoreId,
        rate: u32,
        duration: &str,
        (delay, stall): (Nanos, Option<Stall>),
        interrupt: &Interrupt,
    ) -> Result<(Outcome, Vec<Warning>), String> {
        let failed = |error: std::io::Error| format!("the server of known delay: {error}");
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let plan = Plan::new(&LoadOptions {
            url: Some(format!("redis://{address}")),
            rate: Some(rate.to_string()),
            duration: Some(duration.into()),
            connections: Some("8".into()),
            mix: Some("ping".into()),
            ..LoadOptions::default()
        })?;
        let stop = AtomicBool::new(false);
        let outcome = std::thread::scope(|scope| {
            scope.spawn(|| {
                core_affinity::set_for_current(core);
                // Without the server, the run reports its requests as unanswered.
                let _ = serve(&listener, delay, stall, &stop);
            });
            // The stall comes only once, so none of its intervals could be repeated.
            let outcome = match stall {
                Some(_) => run::run(&plan, None, interrupt, true),
                None => pauses::run(&plan, None, interrupt, true),
            };
            stop.store(true, Ordering::Relaxed);
            outcome
        })?;
        let warnings = warnings(&plan.pace, &outcome);
        Ok((outcome, warnings))
    }
}
