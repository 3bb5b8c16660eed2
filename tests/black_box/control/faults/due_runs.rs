//! Checks a job that is due every five seconds while faults are injected. No run may be skipped,
//! and none may repeat unless its worker was lost.

use std::collections::BTreeMap;
use std::fs;

use jiff::{SignedDuration, Timestamp};

use super::{Cluster, NODES, SOON};
use support::eventually;

const JOB: &str = "tick";
const INTERVAL: SignedDuration = SignedDuration::from_secs(5);
const HOUR: SignedDuration = SignedDuration::from_hours(1);

/// The fencing tokens of each run's attempts, by scheduled time.
pub(super) type Runs = BTreeMap<Timestamp, Vec<u64>>;

impl Cluster {
    /// Adds the test's default scheduled job, `JOB`, and waits for its first run.
    pub(super) fn schedule_job(&self) {
        self.schedule(JOB, "");
    }

    /// Adds a job with the additional spec `fields`, and waits for its first run.
    pub(super) fn schedule(&self, job: &str, fields: &str) {
        let file = self.dir.path(job).display().to_string();
        let text = format!(
            "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {job}}}\nspec:\n  {fields}\n  \
             schedule: '@every 5s'\n  missedRuns: all\n  command: {{argv: [sh, -c, \
             'echo $CORELANE_SCHEDULED $CORELANE_FENCING_TOKEN >> {file}']}}\n"
        );
        let api = self.api(0);
        self.machines.on(0, || api.apply(&text)).expect("applied");
        eventually("a run starts", SOON, || !self.runs_of(job).is_empty());
    }

    pub(super) fn runs(&self) -> Runs {
        self.runs_of(JOB)
    }

    pub(super) fn runs_of(&self, job: &str) -> Runs {
        let mut runs = Runs::new();
        for line in fs::read_to_string(self.dir.path(job)).unwrap_or_default().lines() {
            let (due, token) = line.split_once(' ').expect("two words");
            let due = due.parse().expect("an instant");
            runs.entry(due).or_default().push(token.parse().expect("a number"));
        }
        runs
    }

    /// Returns the index of the node that currently runs the job scheduler.
    pub(super) fn scheduler(&self) -> usize {
        let schedules = |n: &usize| self.on(*n, |node| node.metric("corelane_jobs")) > 0.0;
        let mut scheduler = None;
        eventually("one schedules", SOON, || {
            scheduler = (0..NODES).find(schedules);
            scheduler.is_some()
        });
        scheduler.expect("one schedules")
    }

    /// Sets the clock of the node that runs the job scheduler back by an hour, and then its
    /// successor's clock forward by an hour. Checks that another node takes over each time.
    pub(super) fn set_clock_of_scheduler(&self) {
        for step in ["-3600\n", "+3600\n"] {
            let skewed = self.scheduler();
            self.set_clock(skewed, step);
            eventually("another node schedules", SOON, || self.scheduler() != skewed);
            let handed_over = Timestamp::now();
            eventually("runs continue", SOON, || self.runs().keys().any(|due| *due > handed_over));
            let runs = self.runs();
            assert!(runs.keys().all(|due| *due < Timestamp::now() + HOUR / 60), "{runs:?}");
            self.set_clock(skewed, "+0\n");
        }
    }

    /// Checks that every scheduled job run that was due so far has happened, and that at most
    /// `faults` runs were repeated.
    pub(super) fn check_runs(&self, faults: usize) {
        self.check_runs_of(JOB, faults);
        self.check_light_runs(faults);
        self.check_pipeline(faults);
    }

    pub(super) fn check_runs_of(&self, job: &str, faults: usize) {
        let now = Timestamp::now();
        let mut runs = Runs::new();
        let is_whole = |runs: &Runs| {
            let due: Vec<_> = runs.keys().collect();
            due.windows(2).all(|pair| pair[1].duration_since(*pair[0]) == INTERVAL)
                && due.last().is_some_and(|latest| **latest + INTERVAL >= now)
        };
        eventually("what was due has run", SOON, || {
            runs = self.runs_of(job);
            is_whole(&runs)
        });
        let again: Vec<_> = runs.iter().filter(|(_, tokens)| tokens.len() > 1).collect();
        assert!(again.len() <= faults, "{again:?}");
        let grow = |tokens: &[u64]| tokens.windows(2).all(|pair| pair[0] < pair[1]);
        assert!(again.iter().all(|(_, tokens)| grow(tokens)), "{again:?}");
    }
}
