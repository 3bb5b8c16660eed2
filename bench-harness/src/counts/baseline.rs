//! The committed counts, and the comparison of a build with them.

use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{CountError, Row};
use crate::compare::markdown;
use crate::output;

/// The growth of a count that is a regression.
pub(crate) const TOLERANCE: f64 = 0.02;
/// Growth per request that is never a regression, since a rare event may fall into a run or not.
const MIN_GROWTH: f64 = 0.005;

/// The counts of all cases, with the build that they are valid for.
#[derive(Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Baseline {
    pub(crate) build: Build,
    pub(crate) rows: Vec<Row>,
}

/// What determines the instructions of a program, apart from its source.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Build {
    compiler: String,
    profile: String,
    target: String,
}

impl Build {
    /// Describes this program.
    pub(crate) fn current() -> Result<Self, CountError> {
        if cfg!(debug_assertions) {
            return Err(CountError::Unoptimised);
        }
        Ok(Self {
            compiler: env!("BUILD_COMPILER").into(),
            profile: env!("BUILD_PROFILE").into(),
            target: env!("BUILD_TARGET").into(),
        })
    }
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, profile {}, {}", self.compiler, self.profile, self.target)
    }
}

impl Baseline {
    /// Reads a baseline that was recorded with the same kind of build as `current`.
    pub(crate) fn read(path: &Path, current: &Build) -> Result<Self, CountError> {
        let bytes = std::fs::read(path).map_err(|error| CountError::file(path, error))?;
        let baseline: Self =
            serde_json::from_slice(&bytes).map_err(|error| CountError::file(path, error))?;
        if baseline.build != *current {
            let (baseline, current) = (baseline.build.into(), current.clone().into());
            return Err(CountError::OtherBuild { baseline, current });
        }
        Ok(baseline)
    }

    /// Writes JSON with one row on each line, so that a change is easy to review.
    pub(crate) fn write(&self, path: &Path) -> Result<(), CountError> {
        let failed = |error: serde_json::Error| CountError::file(path, error);
        let rows: Result<Vec<_>, _> = self.rows.iter().map(serde_json::to_string).collect();
        let rows = rows.map_err(failed)?.join(",\n    ");
        let build = serde_json::to_string(&self.build).map_err(failed)?;
        let text = format!("{{\n  \"build\": {build},\n  \"rows\": [\n    {rows}\n  ]\n}}\n");
        output::write_file(path, text).map_err(|error| CountError::file(path, error))
    }

    /// Returns a table of `rows` with their changes, and the number of rows that have a regression or no
    /// baseline.
    pub(crate) fn compare(&self, rows: &[Row]) -> (String, usize) {
        let columns = ["request", "shards", "instructions", "allocations", "driver operations", ""];
        let (mut table, mut failures) = (vec![columns.map(String::from).to_vec()], 0);
        for row in rows {
            let before =
                self.rows.iter().find(|it| (&it.case, it.shards) == (&row.case, row.shards));
            let pairs = || row.counts().into_iter().zip(before.unwrap_or(row).counts());
            let verdict = match before {
                None => "NO BASELINE",
                Some(_) if pairs().any(|(now, before)| is_regression(now, before)) => "REGRESSION",
                Some(_) => "",
            };
            failures += usize::from(!verdict.is_empty());
            let mut cells = vec![row.case.clone(), row.shards.to_string()];
            cells.extend(pairs().map(|(now, before)| cell(now, before)).chain([verdict.into()]));
            table.push(cells);
        }
        (markdown(&table), failures)
    }
}

impl Row {
    fn counts(&self) -> [f64; 3] {
        [self.instructions, self.allocations, self.driver_operations]
    }
}

fn is_regression(now: f64, before: f64) -> bool {
    now - before > (before * TOLERANCE).max(MIN_GROWTH)
}

fn cell(now: f64, before: f64) -> String {
    if now == before {
        now.to_string()
    } else if before < 0.1 {
        format!("{now} (was {before})")
    } else {
        format!("{now} ({:+.1} %)", (now / before - 1.0) * 100.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::counts::{CASES, SHARD_COUNTS};

    fn row(case: &str, instructions: f64, allocations: f64) -> Row {
        Row { case: case.into(), shards: 1, instructions, allocations, driver_operations: 2.5 }
    }

    fn baseline(compiler: &str) -> Baseline {
        let build =
            Build { compiler: compiler.into(), profile: "release".into(), target: "x".into() };
        Baseline { build, rows: vec![row("get", 1_000.0, 0.0)] }
    }

    #[test]
    fn growth_beyond_the_tolerance_and_unknown_cases_fail() {
        for (row, expected, failures) in [
            (row("get", 1_020.0, 0.001), "| 1020 (+2.0 %) | 0.001 (was 0) | 2.5 |  |", 0),
            (row("get", 500.0, 0.0), "| 500 (-50.0 %) | 0 | 2.5 |  |", 0),
            (row("get", 1_021.0, 0.0), "| 1021 (+2.1 %) | 0 | 2.5 | REGRESSION |", 1),
            (row("get", 1_000.0, 0.03), "| 0.03 (was 0) | 2.5 | REGRESSION |", 1),
            (row("set", 1.0, 0.0), "| NO BASELINE |", 1),
        ] {
            let (table, found) = baseline("rustc").compare(&[row]);
            assert!(table.contains(expected) && found == failures, "{table}");
        }
    }

    #[test]
    fn a_baseline_is_read_only_by_the_same_kind_of_build() {
        let path = std::env::temp_dir().join(format!("counts-{:x}.json", fastrand::u64(..)));
        let (written, other) = (baseline("rustc 1"), baseline("rustc 2"));
        written.write(&path).unwrap();
        let read = [&written, &other].map(|it| Baseline::read(&path, &it.build));
        std::fs::remove_file(&path).unwrap();
        assert!(
            matches!(&read, [Ok(same), Err(CountError::OtherBuild { .. })] if *same == written)
        );
    }

    #[test]
    fn the_committed_baseline_has_every_case() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("counts.json");
        let baseline: Baseline = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        let rows = baseline.rows.iter().map(|row| (row.case.as_str(), row.shards));
        assert!(
            rows.eq(CASES.iter().flat_map(|case| SHARD_COUNTS.map(|count| (case.name, count))))
        );
    }
}
