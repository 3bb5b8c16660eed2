//! Whether a job that depends on others runs, by the outcomes of those others.
//!
//! Owns Airflow's trigger rules, under their names and with their meaning. A rule decides as early
//! as it can; what has been decided is not taken back. `all_done_setup_success` is left out: there
//! are no setup jobs.

use std::fmt;
use std::str::FromStr;

use crate::suggest::nearest;

/// When a job runs that depends on others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TriggerRule {
    /// All have succeeded.
    #[default]
    AllSuccess,
    /// All have failed, themselves or by their own dependencies.
    AllFailed,
    /// All are done, however.
    AllDone,
    /// All are done, none was skipped, and one has succeeded.
    AllDoneMinOneSuccess,
    /// All were skipped.
    AllSkipped,
    /// One has failed; the others may still run.
    OneFailed,
    /// One has succeeded; the others may still run.
    OneSuccess,
    /// One has succeeded or failed; the others may still run.
    OneDone,
    /// All have succeeded or were skipped.
    NoneFailed,
    /// The same, and one has succeeded.
    NoneFailedMinOneSuccess,
    /// All are done, and none was skipped.
    NoneSkipped,
    /// At once.
    Always,
}

/// How a job of a graph ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It ran and succeeded.
    Success,
    /// It ran and failed.
    Failed,
    /// It never ran, since what it depends on failed.
    UpstreamFailed,
    /// It was not to run.
    Skipped,
}

/// How many of the jobs that one depends on have ended in which way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Upstream {
    /// Those that have no outcome yet.
    pub unfinished: u32,
    /// By [`Outcome::Success`].
    pub success: u32,
    /// By [`Outcome::Failed`].
    pub failed: u32,
    /// By [`Outcome::UpstreamFailed`].
    pub upstream_failed: u32,
    /// By [`Outcome::Skipped`].
    pub skipped: u32,
}

/// What a rule says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It depends on those that are unfinished.
    Wait,
    /// The job runs.
    Run,
    /// It does not, and has this outcome.
    End(Outcome),
}

impl Upstream {
    /// So many jobs without an outcome.
    #[must_use]
    pub fn waiting(jobs: u32) -> Self {
        Self { unfinished: jobs, ..Self::default() }
    }

    /// One of the unfinished has several runs, of which each counts.
    pub fn split(&mut self, runs: Self) {
        debug_assert!(self.unfinished > 0, "each ends once");
        self.unfinished = self.unfinished.saturating_sub(1) + runs.unfinished;
        self.success += runs.success;
        self.failed += runs.failed;
        self.upstream_failed += runs.upstream_failed;
        self.skipped += runs.skipped;
    }

    /// One of the unfinished has ended.
    pub fn end(&mut self, outcome: Outcome) {
        debug_assert!(self.unfinished > 0, "each ends once");
        self.unfinished = self.unfinished.saturating_sub(1);
        *match outcome {
            Outcome::Success => &mut self.success,
            Outcome::Failed => &mut self.failed,
            Outcome::UpstreamFailed => &mut self.upstream_failed,
            Outcome::Skipped => &mut self.skipped,
        } += 1;
    }
}

impl TriggerRule {
    const NAMES: [(&str, Self); 12] = [
        ("all_success", Self::AllSuccess),
        ("all_failed", Self::AllFailed),
        ("all_done", Self::AllDone),
        ("all_done_min_one_success", Self::AllDoneMinOneSuccess),
        ("all_skipped", Self::AllSkipped),
        ("one_failed", Self::OneFailed),
        ("one_success", Self::OneSuccess),
        ("one_done", Self::OneDone),
        ("none_failed", Self::NoneFailed),
        ("none_failed_min_one_success", Self::NoneFailedMinOneSuccess),
        ("none_skipped", Self::NoneSkipped),
        ("always", Self::Always),
    ];

    /// All rules.
    pub fn all() -> impl Iterator<Item = Self> {
        Self::NAMES.into_iter().map(|(_, rule)| rule)
    }

    /// What the rule says to these outcomes. Without dependencies a job runs.
    #[must_use]
    pub fn decide(self, upstream: Upstream) -> Verdict {
        let Upstream { unfinished, success, failed, upstream_failed, skipped } = upstream;
        let (broken, done) = (failed + upstream_failed, unfinished == 0);
        if done && success + broken + skipped == 0 {
            return Verdict::Run;
        }
        let skip = Verdict::End(Outcome::Skipped);
        let fail = Verdict::End(Outcome::UpstreamFailed);
        match self {
            Self::Always => Verdict::Run,
            Self::AllSuccess | Self::NoneFailed | Self::NoneFailedMinOneSuccess if broken > 0 => {
                fail
            }
            Self::AllSuccess | Self::AllDoneMinOneSuccess | Self::NoneSkipped if skipped > 0 => {
                skip
            }
            Self::AllFailed if success + skipped > 0 => skip,
            Self::AllSkipped if success + broken > 0 => skip,
            Self::OneSuccess if success > 0 => Verdict::Run,
            Self::OneFailed if broken > 0 => Verdict::Run,
            Self::OneDone if success + failed > 0 => Verdict::Run,
            _ if !done => Verdict::Wait,
            Self::OneFailed | Self::OneDone => skip,
            Self::OneSuccess if broken == 0 => skip,
            Self::NoneFailedMinOneSuccess if success == 0 => skip,
            Self::OneSuccess => fail,
            Self::AllDoneMinOneSuccess if success == 0 => fail,
            _ => Verdict::Run,
        }
    }
}

impl fmt::Display for TriggerRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = Self::NAMES.iter().find(|(_, rule)| rule == self).map_or("", |(name, _)| name);
        f.write_str(name)
    }
}

impl FromStr for TriggerRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let named = Self::NAMES.iter().find(|(name, _)| *name == text);
        named.map(|(_, rule)| *rule).ok_or_else(|| {
            let meant = nearest(text, Self::NAMES.iter().map(|(name, _)| *name));
            let meant = meant.map(|name| format!("; did you mean {name}?")).unwrap_or_default();
            format!(
                "expected a trigger rule, as in all_success, not '{}'{meant}",
                text.escape_debug()
            )
        })
    }
}
