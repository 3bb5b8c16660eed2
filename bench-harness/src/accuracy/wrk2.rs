//! Measures the servers of known delay with wrk2, so that its errors can be shown beside ours.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use core_affinity::CoreId;

use super::server::{Behavior, with_server};
use super::{
    CONNECTIONS, DELAYED, DELAYED_QUANTILES, LATENESS_QUANTILES, LATENESS_RATES, RATE, STALLING,
};
use crate::interrupt::Interrupt;
use crate::units;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs wrk2 on one core against test servers on another.
pub(super) struct Wrk2<'a> {
    pub(super) program: &'a Path,
    pub(super) server_core: CoreId,
    pub(super) load_core: CoreId,
    pub(super) interrupt: &'a Interrupt,
}

impl Wrk2<'_> {
    /// Returns wrk2's value for each accuracy check in microseconds, in the order of the checks.
    pub(super) fn measure(&self) -> io::Result<Vec<f64>> {
        let mut values = Vec::new();
        for rate in LATENESS_RATES {
            let report = self.run(rate, 4, Behavior::default())?;
            for (_, quantile, _) in LATENESS_QUANTILES {
                // wrk2 does not report its lateness, which is what its correction adds.
                let [corrected, uncorrected] = percentiles(&report, quantile)?;
                values.push(corrected - uncorrected);
            }
        }
        let report = self.run(RATE, 5, DELAYED)?;
        for (_, quantile) in DELAYED_QUANTILES {
            values.push(percentiles(&report, quantile)?[0]);
        }
        values.push(percentiles(&self.run(RATE, 8, STALLING)?, 0.99)?[0]);
        Ok(values)
    }

    /// Returns wrk2's report. A run must end before its calibration, which discards the first 10 s.
    fn run(&self, rate: u32, seconds: u32, behavior: Behavior) -> io::Result<String> {
        let run = |address| {
            // The child inherits the core of this thread.
            core_affinity::set_for_current(self.load_core);
            let mut child = Command::new(self.program)
                .args(["-t1", "-L", "-U", "-c", CONNECTIONS])
                .args([format!("-R{rate}"), format!("-d{seconds}s"), format!("http://{address}/")])
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .spawn()?;
            while child.try_wait()?.is_none() && !self.interrupt.is_set() {
                std::thread::sleep(POLL_INTERVAL);
            }
            child.kill()?;
            Ok(String::from_utf8_lossy(&child.wait_with_output()?.stdout).into_owned())
        };
        let served = with_server(self.server_core, behavior, |address| {
            std::thread::scope(|scope| scope.spawn(|| run(address)).join())
                .unwrap_or_else(|_| Err(io::Error::other("its thread has panicked")))
        })?;

        served.result
    }
}

/// The corrected and the uncorrected latency at `quantile` in wrk2's report, in microseconds.
fn percentiles(report: &str, quantile: f64) -> io::Result<[f64; 2]> {
    let label = format!("{:.3}%", quantile * 100.0);
    let values = report.lines().filter_map(|line| line.trim().strip_prefix(&label));
    let times = values.filter_map(|value| units::time("", value).ok());
    let us: Vec<f64> = times.map(|time| time.0 as f64 / 1e3).collect();
    us.try_into().map_err(|_| io::Error::other("expected a report of wrk2 with two distributions"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_distributions_are_read() {
        let report =
            " 50.000%    1.25ms\n 99.000%    2.00s \n 99.900%    3.00s \n 99.000%  250.00us\n";
        assert_eq!(percentiles(report, 0.99).unwrap(), [2e6, 250.0]);
        assert!(percentiles(report, 0.5).is_err());
    }
}
