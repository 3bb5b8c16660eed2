//! `corelane-bench counts`: compares the work for each request with a baseline.

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::PossibleValuesParser;

use crate::counts::{
    self, Baseline, Build, CASES, Case, CountError, GapRun, MAX_GAP, OTHER_CASES, Row,
    SAMPLE_ELEMENTS, SHARD_COUNTS, TOLERANCE,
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
    /// Check the instructions between two polls while Redis commands run on large operands [default: all commands].
    #[arg(long, value_name = "COMMAND", num_args = 0.., conflicts_with_all = ["cases", "update"])]
    gaps: Option<Vec<String>>,
    /// Check only a few commands, with short pauses and small operands. Any build will do.
    #[arg(long, requires = "gaps")]
    sample: bool,
    /// The number of elements in these operands.
    #[arg(long, value_name = "N", default_value_t = 50_000, default_value_if("sample", "true", SAMPLE_ELEMENTS), requires = "gaps", value_parser = clap::value_parser!(u32).range(1_000..=500_000))]
    elements: u32,
    /// Run the request in this process, with so many shards.
    #[arg(long, hide = true, value_name = "SHARDS")]
    child: Option<u16>,
}

impl CountsOptions {
    /// Prints a table of the counts and their changes.
    ///
    /// # Errors
    /// Fails if this build cannot be compared with the baseline, or a case cannot be counted.
    pub(crate) fn run(self) -> Result<Verdict, CountError> {
        if let Some(commands) = &self.gaps {
            return self.check_gaps(commands);
        }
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

    fn shard_counts(&self) -> &[u16] {
        if self.shards.is_empty() { &SHARD_COUNTS } else { &self.shards }
    }

    fn check_gaps(&self, commands: &[String]) -> Result<Verdict, CountError> {
        let temporary =
            std::env::temp_dir().join(format!("corelane-bench-{:x}", fastrand::u64(..)));
        let profiles = self.profiles.as_ref().unwrap_or(&temporary);
        if let Some(shards) = self.child {
            let run = GapRun {
                commands,
                is_sample: self.sample,
                elements: self.elements,
                shards,
                profiles,
            };
            outln!("{}", serde_json::json!(run.run_as_child()?));
            return Ok(Verdict::Valid);
        }

        std::fs::create_dir_all(profiles).map_err(|error| CountError::file(profiles, error))?;
        let judged = self.judge_gaps(commands, profiles);
        // It does not exist if the profiles are kept.
        let _ = std::fs::remove_dir_all(&temporary);

        let (table, failures) = judged?;
        out!("The longest gaps between two polls, with {} elements\n\n{table}", self.elements);
        if failures == 0 {
            return Ok(Verdict::Valid);
        }

        outln!("\nCases with a gap of more than {MAX_GAP} instructions: {failures}");
        if let (false, Err(error)) = (self.sample, Build::current()) {
            outln!("The limit does not apply: {error}");
        }
        Ok(Verdict::ThresholdMissed)
    }

    /// Runs the cases with all numbers of shards at the same time.
    fn judge_gaps(
        &self,
        commands: &[String],
        profiles: &Path,
    ) -> Result<(String, usize), CountError> {
        let gaps = std::thread::scope(|scope| {
            let start = |&shards: &u16| {
                let run = GapRun {
                    commands,
                    is_sample: self.sample,
                    elements: self.elements,
                    shards,
                    profiles,
                };
                scope.spawn(move || run.count())
            };
            let threads: Vec<_> = self.shard_counts().iter().map(start).collect();
            let results = threads.into_iter().map(|it| it.join().expect("counting does not panic"));
            results.collect::<Result<Vec<_>, _>>()
        })?;

        Ok(counts::judge(gaps.into_iter().flatten().collect()))
    }

    fn count(&self) -> Result<Vec<Row>, CountError> {
        let counts = self.shard_counts();
        let runs =
            self.selected().flat_map(|case| counts.iter().map(move |shards| (case, *shards)));
        runs.map(|(case, shards)| {
            errln!("# {} with --shards {shards}", case.name);
            counts::count(case, shards, self.profiles.as_deref())
        })
        .collect()
    }
}
