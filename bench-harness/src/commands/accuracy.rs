//! `corelane-bench accuracy`: checks whether this machine can measure latency accurately.

use crate::accuracy::check;
use crate::interrupt::Interrupt;
use crate::units::show_ns;
use crate::verdict::Verdict;

/// Runs the accuracy checks and prints their results.
///
/// # Errors
/// Returns a one-line message if a check cannot run.
pub(crate) fn run() -> Result<Verdict, String> {
    let interrupt = Interrupt::catch().map_err(|error| format!("signals: {error}"))?;
    let report = check(&interrupt)?;
    outln!("{:64} {:>10} {:>10} {:>10}", "", "measured", "known", "within");
    for check in &report.checks {
        let [measured, known, within] =
            [check.measured, check.known, check.within].map(|us| show_ns(us * 1e3));
        let remark = if check.holds() { "" } else { "  MISSED" };
        outln!("{:64} {measured:>10} {known:>10} {within:>10}{remark}", check.what);
    }
    for reason in &report.warnings {
        outln!("INVALID: {reason}");
    }
    let fine = report.warnings.is_empty() && report.checks.iter().all(|check| check.holds());
    if fine {
        outln!("VALID");
        return Ok(Verdict::Valid);
    }
    Ok(Verdict::Invalid)
}
