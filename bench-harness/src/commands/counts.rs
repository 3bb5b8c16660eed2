//! `corelane-bench counts`: compares the work for each request with a baseline.

use std::path::PathBuf;

use clap::Args;
use clap::builder::PossibleValuesParser;

use crate::counts::{
    self, Baseline, Build, CASES, Case, CountError, OTHER_CASES, Row, SHARD_COUNTS, TOLERANCE,
};
use crate::verdict::Verdict;

/// Flags of `corelane-bench counts`.
#[derive(Clone, Debug, Args)]
pub(crate) struct CountsOptions {
    /// Requests [default: all that have a baseline].
    #[arg(value_name = "NAME", value_parser = PossibleValuesParser::new(CASES.iter().chain(&OTHER_CASES).map(|it| it.name)))]
    cases: Vec<String>,
    /// File with the earlier counts.
    #[arg(long, value_name = "FILE", default_value = "bench-harness/counts.json")]
    baseline: PathBuf,
    /// Write the counts of all requests to that file.
    #[arg(long, conflicts_with = "cases")]
    update: bool,
    /// Count with these numbers of shards, and compare with no baseline [default: 1,4].
    #[arg(long, value_name = "N,...", value_delimiter = ',', conflicts_with = "update", value_parser = clap::value_parser!(u16).range(1..=256))]
    shards: Vec<u16>,
    /// Keep callgrind's profiles in this directory, for callgrind_annotate.
    #[arg(long, value_name = "DIR")]
    profiles: Option<PathBuf>,
    /// Run the request in this process, with so many shards.
    #[arg(long, hide = true, value_name = "SHARDS", requires = "cases")]
    child: Option<u16>,
}

impl CountsOptions {
    /// Prints a table of the counts and their changes.
    ///
    /// # Errors
    /// Fails if this build cannot be compared with the baseline, or a case cannot be counted.
    pub(crate) fn run(self) -> Result<Verdict, CountError> {
        if let Some((shards, case)) = self.child.zip(self.selected().next()) {
            outln!("{}", serde_json::json!(counts::run_as_child(case, shards)?));
            return Ok(Verdict::Valid);
        }
        let build = Build::current()?;
        let baseline = match Baseline::read(&self.baseline, &build) {
            _ if !self.shards.is_empty() => None,
            Err(error) if !self.update => return Err(error),
            read => read.ok(),
        };
        let current = Baseline { build, rows: self.count()? };
        let (table, failures) = baseline.as_ref().unwrap_or(&current).compare(&current.rows);
        out!("Work of the shards for each request, with {}\n\n{table}", current.build);
        if self.update {
            current.write(&self.baseline)?;
            outln!("\nThe new baseline is in {}", self.baseline.display());
        } else if failures > 0 {
            let percent = TOLERANCE * 100.0;
            outln!("\nRows that have grown by more than {percent} %, or are new: {failures}");
            return Ok(Verdict::ThresholdMissed);
        }
        Ok(Verdict::Valid)
    }

    /// Whether this process is the one that valgrind runs.
    pub(crate) fn is_child(&self) -> bool {
        self.child.is_some()
    }

    fn selected(&self) -> impl Iterator<Item = &'static Case> {
        let is_named = |case: &Case| self.cases.iter().any(|name| name == case.name);
        let others = OTHER_CASES.iter().filter(move |case| is_named(case));
        CASES.iter().filter(move |case| self.cases.is_empty() || is_named(case)).chain(others)
    }

    fn count(&self) -> Result<Vec<Row>, CountError> {
        let counts = if self.shards.is_empty() { &SHARD_COUNTS[..] } else { &self.shards[..] };
        let runs =
            self.selected().flat_map(|case| counts.iter().map(move |shards| (case, *shards)));
        runs.map(|(case, shards)| {
            errln!("# {} with --shards {shards}", case.name);
            counts::count(case, shards, self.profiles.as_deref())
        })
        .collect()
    }
}
