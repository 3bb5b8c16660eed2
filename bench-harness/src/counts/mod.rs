//! Counts the instructions, allocations and driver operations of requests in a virtual node.
//!
//! Unlike times, these repeat on a busy machine. Each case runs in a process of its own under callgrind,
//! so that it does not inherit the heap of another.

mod baseline;
mod cases;
mod gaps;
mod valgrind;

use std::io;
use std::path::Path;
use std::process::Stdio;

use serde::{Deserialize, Serialize};

use crate::simulation::SimulationError;
use cases::Size;

pub(crate) use baseline::{Baseline, Build, TOLERANCE};
pub(crate) use cases::{CASES, Case, OTHER_CASES, SHARD_COUNTS};
pub(crate) use gaps::{GapRun, MAX_GAP, SAMPLE_ELEMENTS, judge};

/// The work of the shards for one request.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Row {
    case: String,
    shards: u16,
    instructions: f64,
    allocations: f64,
    driver_operations: f64,
}

/// What the process under callgrind reports.
#[derive(Deserialize, Serialize)]
pub(crate) struct ChildReport {
    /// The share of one request in any total.
    request_share: f64,
    allocations: u64,
    driver_operations: u64,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CountError {
    #[error("counts need an optimised build without assertions: use `cargo run --release`")]
    Unoptimised,
    #[error("cannot run valgrind (`apt install valgrind`): {0}")]
    Valgrind(io::Error),
    #[error("{case} with --shards {shards}: {reason}")]
    Run { case: &'static str, shards: u16, reason: String },
    #[error(transparent)]
    Simulation(#[from] SimulationError),
    #[error(transparent)]
    Catalogue(#[from] gaps::CatalogueError),
    #[error("{path}: {reason}")]
    File { path: String, reason: String },
    #[error(
        "the baseline is of {baseline}, and this is {current}; record one with this build of the earlier code"
    )]
    OtherBuild { baseline: Box<Build>, current: Box<Build> },
}

impl CountError {
    pub(crate) fn file(path: &Path, reason: impl ToString) -> Self {
        Self::File { path: path.display().to_string(), reason: reason.to_string() }
    }
}

/// Runs a case in this process, which callgrind has started.
pub(crate) fn run_as_child(case: &Case, shards: u16) -> Result<ChildReport, CountError> {
    let interval = case.run(shards, Size::BASELINE)?;
    let counts = interval.totals.counts;
    Ok(ChildReport {
        request_share: interval.per_request(1),
        allocations: counts.allocations,
        driver_operations: counts.driver_operations(),
    })
}

/// Counts a case under callgrind. Its profile is kept if there is a directory for `profiles`.
pub(crate) fn count(case: &Case, shards: u16, profiles: Option<&Path>) -> Result<Row, CountError> {
    if let Some(dir) = profiles {
        std::fs::create_dir_all(dir).map_err(|error| CountError::file(dir, error))?;
        return count_into(case, shards, &dir.join(format!("{}-{shards}.callgrind", case.name)));
    }
    let profile = std::env::temp_dir().join(format!("corelane-bench-{:x}", fastrand::u64(..)));
    let row = count_into(case, shards, &profile);
    // After an error there may be no file.
    let _ = std::fs::remove_file(profile);
    row
}

fn count_into(case: &Case, shards: u16, profile: &Path) -> Result<Row, CountError> {
    let failed = |reason: &str| CountError::Run { case: case.name, shards, reason: reason.into() };
    let program = std::env::current_exe().map_err(|error| failed(&error.to_string()))?;
    let output = valgrind::callgrind(profile)
        .arg(program)
        .args(["counts", case.name, "--child", &shards.to_string()])
        .stdin(Stdio::null())
        .output()
        .map_err(CountError::Valgrind)?;
    let report = serde_json::from_slice::<ChildReport>(&output.stdout).ok();
    let Some(report) = report.filter(|_| output.status.success()) else {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(failed(&format!("{}: {}", output.status, errors.trim())));
    };
    let text =
        std::fs::read_to_string(profile).map_err(|error| CountError::file(profile, error))?;
    let instructions =
        total_instructions(&text).ok_or_else(|| failed("callgrind counted nothing"))?;
    let per_request = |total: u64| (total as f64 * report.request_share * 1e3).round() / 1e3;
    Ok(Row {
        case: case.name.into(),
        shards,
        instructions: per_request(instructions).round(),
        allocations: per_request(report.allocations),
        driver_operations: per_request(report.driver_operations),
    })
}

fn total_instructions(profile: &str) -> Option<u64> {
    let total = profile.lines().rev().find_map(|line| line.strip_prefix("totals:"))?;
    total.trim().parse().ok().filter(|total| *total > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_without_instructions_is_no_result() {
        assert_eq!(total_instructions("events: Ir\nsummary: 0\n\ntotals: 1234\n"), Some(1234));
        assert_eq!(total_instructions("events: Ir\ntotals: 0\n"), None);
        assert_eq!(total_instructions(""), None);
    }
}
