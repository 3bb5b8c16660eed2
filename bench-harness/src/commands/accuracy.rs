//! `corelane-bench accuracy`: checks whether this machine can measure latency accurately.

use std::path::PathBuf;

use clap::Args;

use crate::accuracy::check;
use crate::interrupt::Interrupt;
use crate::units::show_ns;
use crate::verdict::Verdict;

/// Flags of `corelane-bench accuracy`.
#[derive(Clone, Debug, Args)]
pub(crate) struct AccuracyOptions {
    /// Also measure the same servers with this wrk2, and print its values in another column.
    #[arg(long, value_name = "PROGRAM")]
    wrk2: Option<PathBuf>,
}

/// Runs the accuracy checks and prints their results.
///
/// # Errors
/// Returns a one-line message if a check cannot run.
pub(crate) fn run(options: &AccuracyOptions) -> Result<Verdict, String> {
    let interrupt = Interrupt::catch().map_err(|error| format!("signals: {error}"))?;
    let report = check(options.wrk2.as_deref(), &interrupt)?;
    let column = |text: Option<String>| text.map(|text| format!(" {text:>10}")).unwrap_or_default();
    let wrk2 = column(options.wrk2.as_ref().map(|_| "wrk2".into()));
    outln!("{:64} {:>10} {:>10} {:>10}{wrk2}", "", "measured", "known", "within");
    for (index, check) in report.checks.iter().enumerate() {
        let wrk2 = column(report.wrk2.get(index).map(|us| show_ns(us * 1e3)));
        let [measured, known, within] =
            [check.measured, check.known, check.within].map(|us| show_ns(us * 1e3));
        let remark = if check.holds() { "" } else { "  MISSED" };
        outln!("{:64} {measured:>10} {known:>10} {within:>10}{wrk2}{remark}", check.what);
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
