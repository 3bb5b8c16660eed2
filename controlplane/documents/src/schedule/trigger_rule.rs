//! Trigger rules: whether a dependent job runs, given the outcomes of its dependencies.
//!
//! Names and meanings follow Airflow. A rule decides as early as it can, and the decision is final.
//! `all_done_setup_success` is omitted, since there are no setup jobs.

use std::fmt;
use std::str::FromStr;

use crate::suggest::nearest;

/// The condition that the outcomes of a job's dependencies must meet for the job to run, as in
/// Airflow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TriggerRule {
    /// All dependencies have succeeded.
    #[default]
    AllSuccess,
    /// All dependencies have failed, directly or upstream.
    AllFailed,
    /// All dependencies have ended, with any outcome.
    AllDone,
    /// All dependencies have ended, none was skipped, and one has succeeded.
    AllDoneMinOneSuccess,
    /// All dependencies were skipped.
    AllSkipped,
    /// One dependency has failed. The others may still be running.
    OneFailed,
    /// One dependency has succeeded. The others may still be running.
    OneSuccess,
    /// One dependency has succeeded or failed. The others may still be running.
    OneDone,
    /// All dependencies have succeeded or were skipped.
    NoneFailed,
    /// All dependencies have succeeded or were skipped, and at least one has succeeded.
    NoneFailedMinOneSuccess,
    /// All dependencies have ended, and none was skipped.
    NoneSkipped,
    /// The job runs without waiting.
    Always,
}

/// How a job of a graph ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The job ran and succeeded.
    Success,
    /// The job ran and failed.
    Failed,
    /// The job never ran, because a dependency failed.
    UpstreamFailed,
    /// The job's trigger rule skipped it.
    Skipped,
}

/// The number of a job's dependencies with each outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Upstream {
    /// Dependencies without an outcome yet.
    pub unfinished: u32,
    /// Dependencies with [`Outcome::Success`].
    pub success: u32,
    /// Dependencies with [`Outcome::Failed`].
    pub failed: u32,
    /// Dependencies with [`Outcome::UpstreamFailed`].
    pub upstream_failed: u32,
    /// Dependencies with [`Outcome::Skipped`].
    pub skipped: u32,
}

/// The result of evaluating a trigger rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The result depends on unfinished dependencies.
    Wait,
    /// The job runs.
    Run,
    /// The job does not run, and gets this outcome.
    End(Outcome),
}

impl Upstream {
    /// The counts for `jobs` unfinished dependencies.
    #[must_use]
    pub fn waiting(jobs: u32) -> Self {
        Self { unfinished: jobs, ..Self::default() }
    }

    /// For a dependency that fans out into one run per item: removes it from the unfinished count,
    /// and adds the counts of its `runs` instead.
    pub fn split(&mut self, runs: Self) {
        debug_assert!(self.unfinished > 0, "each ends once");
        self.unfinished = self.unfinished.saturating_sub(1) + runs.unfinished;
        self.success += runs.success;
        self.failed += runs.failed;
        self.upstream_failed += runs.upstream_failed;
        self.skipped += runs.skipped;
    }

    /// Records the outcome of one unfinished dependency.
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

    /// Iterates over all trigger rules.
    pub fn all() -> impl Iterator<Item = Self> {
        Self::NAMES.into_iter().map(|(_, rule)| rule)
    }

    /// Evaluates the rule. A job without dependencies always runs.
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
            let suggestion = nearest(text, Self::NAMES.iter().map(|(name, _)| *name));
            let suggestion =
                suggestion.map(|name| format!("; did you mean {name}?")).unwrap_or_default();
            format!(
                "expected a trigger rule, as in all_success, not '{}'{suggestion}",
                text.escape_debug()
            )
        })
    }
}
