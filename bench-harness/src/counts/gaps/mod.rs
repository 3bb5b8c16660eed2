//! Counts the instructions between two polls of a shard's driver while it runs Redis commands on large
//! operands. A long gap means that a loop has no yield point, and that proxied requests would wait.

mod catalogue;
mod dumps;
mod session;

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::rc::Rc;

use serde::{Deserialize, Serialize};
use shards::time::Nanos;
use virtual_node::NodeError;

use super::{CountError, valgrind};
use crate::compare::markdown;
use catalogue::{Case, Catalogue, Template};
use dumps::{Dumps, heaviest_function};
use session::Session;

pub(crate) use catalogue::CatalogueError;

/// Maximum instructions between two polls.
pub(crate) const MAX_GAP: u64 = 2_000_000;
/// The sample pauses commands after this estimated time, so that an unoptimised build keeps the limit,
/// and small operands show a missing yield point.
const SAMPLE_QUOTA: Nanos = Nanos(20_000);
/// The default size of the sample's operands.
pub(crate) const SAMPLE_ELEMENTS: &str = "5000";
/// Gaps that are listed although they are within the limit.
const LISTED_GAPS: usize = 10;
/// Valgrind counts each byte of `rep movsb` and `rep stosb` as an instruction, so glibc must not use them.
const GLIBC_TUNABLES: &str =
    "glibc.cpu.x86_rep_movsb_threshold=0x7fffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffff";

/// One run of the catalogue.
#[derive(Clone, Copy)]
pub(crate) struct GapRun<'a> {
    /// Only the cases that measure one of these commands run, or all if there is none.
    pub(crate) commands: &'a [String],
    /// Whether only the cases of the sample run.
    pub(crate) is_sample: bool,
    pub(crate) elements: u32,
    pub(crate) shards: u16,
    /// The directory for callgrind's profiles.
    pub(crate) profiles: &'a Path,
}

/// The longest gap of a case.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Gap {
    line: usize,
    commands: String,
    shards: u16,
    instructions: u64,
    profile: PathBuf,
}

impl GapRun<'_> {
    /// Runs the cases in a process under callgrind.
    pub(crate) fn count(self) -> Result<Vec<Gap>, CountError> {
        let failed = |reason| CountError::Run { case: "--gaps", shards: self.shards, reason };
        if self.cases(&Catalogue::read()?).next().is_none() {
            return Err(failed("no case measures such a command".into()));
        }

        let program = std::env::current_exe().map_err(|error| failed(error.to_string()))?;
        let output = valgrind::callgrind(&self.dump_base())
            .arg("--compress-strings=no")
            .arg(program)
            .args(["counts", "--child", &self.shards.to_string()])
            .args(["--elements", &self.elements.to_string(), "--profiles"])
            .arg(self.profiles)
            .args(self.is_sample.then_some("--sample"))
            .arg("--gaps")
            .args(self.commands)
            .env("GLIBC_TUNABLES", GLIBC_TUNABLES)
            .stdin(Stdio::null())
            .stderr(Stdio::inherit())
            .output()
            .map_err(CountError::Valgrind)?;

        let gaps = serde_json::from_slice(&output.stdout).ok();
        gaps.filter(|_| output.status.success()).ok_or_else(|| failed(output.status.to_string()))
    }

    /// Runs the cases in this process, which callgrind has started.
    pub(crate) fn run_as_child(self) -> Result<Vec<Gap>, CountError> {
        dataplane::trim::limit_free_memory();

        let catalogue = Catalogue::read()?;
        let clean_up = [Template::parse("DEL t u")?];
        let mut session = self.start(&catalogue)?;

        let dumps = Rc::new(RefCell::new(Dumps::new(self.dump_base())));
        let observer = dumps.clone();
        session.cluster.on_poll(Box::new(move || observer.borrow_mut().on_poll()));
        session.cluster.count_instructions();

        let mut gaps = Vec::new();
        for case in self.cases(&catalogue) {
            let failed = |error| self.failure(&format!("line {} of gaps.txt", case.line), &error);
            let profile =
                self.profiles.join(format!("gap-{}-{}.callgrind", case.line, self.shards));
            session.run(&case.preparation).map_err(failed)?;

            dumps.borrow_mut().begin(profile.clone());
            session.run(&case.measured).map_err(failed)?;
            let longest = dumps.borrow_mut().end();
            let instructions = longest.map_err(|error| CountError::file(&profile, error))?;
            if instructions == 0 {
                return Err(CountError::file(&profile, "callgrind counted nothing"));
            }

            session.run(&clean_up).map_err(failed)?;

            let commands = case.measured.iter().map(Template::name).collect::<Vec<_>>().join(" ");
            errln!("# {commands} with --shards {}: {instructions}", self.shards);
            gaps.push(Gap {
                line: case.line,
                commands,
                shards: self.shards,
                instructions,
                profile,
            });
        }
        Ok(gaps)
    }

    fn start(self, catalogue: &Catalogue) -> Result<Session, CountError> {
        let failed = |error| self.failure("the fixtures of gaps.txt", &error);
        let mut session = Session::start(self.shards, self.elements as usize).map_err(failed)?;

        session.run(&catalogue.fixtures).map_err(failed)?;
        if self.is_sample {
            session.cluster.set_quota_time(SAMPLE_QUOTA);
        }
        Ok(session)
    }

    fn cases(self, catalogue: &Catalogue) -> impl Iterator<Item = &Case> {
        let cases = catalogue.cases.iter().filter(move |case| case.is_sampled || !self.is_sample);

        cases.filter(move |case| {
            self.commands.is_empty() || self.commands.iter().any(|name| case.measures(name))
        })
    }

    fn dump_base(self) -> PathBuf {
        self.profiles.join(format!("dump-{}", self.shards))
    }

    fn failure(self, place: &str, error: &NodeError) -> CountError {
        let reason = format!("{place}: {error}");
        CountError::Run { case: "--gaps", shards: self.shards, reason }
    }
}

/// Returns a table of the longest gaps, and the number of those that exceed [`MAX_GAP`].
pub(crate) fn judge(mut gaps: Vec<Gap>) -> (String, usize) {
    gaps.sort_by_key(|gap| std::cmp::Reverse(gap.instructions));
    let failures = gaps.iter().filter(|gap| gap.instructions > MAX_GAP).count();

    let columns = ["line", "commands", "shards", "instructions", "heaviest function", ""];
    let mut table = vec![columns.map(String::from).to_vec()];
    for gap in gaps.into_iter().take(failures + LISTED_GAPS) {
        let profile = std::fs::read_to_string(&gap.profile).unwrap_or_default();
        table.push(vec![
            gap.line.to_string(),
            gap.commands,
            gap.shards.to_string(),
            gap.instructions.to_string(),
            heaviest_function(&profile).unwrap_or_default().into(),
            if gap.instructions > MAX_GAP { "TOO LONG" } else { "" }.into(),
        ]);
    }
    (markdown(&table), failures)
}
