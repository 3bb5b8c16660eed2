//! Steps one node's wall clock by minutes, days and years, and checks that the correction leaves no
//! trace.

use std::fs;

use jiff::Timestamp;
use serde_json::Value;

use super::history::History;
use super::{Cluster, SOON};
use support::eventually;

const DAY: i64 = 86_400;
/// In seconds. Those of days and years make certificates invalid.
const STEPS: [i64; 6] = [600, -600, 5 * DAY, -2 * DAY, 800 * DAY, -800 * DAY];

/// The kinds of problems that a wrong clock can cause.
const SYMPTOMS: [&str; 8] = [
    "clock_skew",
    "no_quorum",
    "node_down",
    "node_not_working",
    "membership",
    "certificate_invalid",
    "credential_expiring",
    "job_schedule_held",
];

impl Cluster {
    /// Sets the offset of node `n`'s clock. The node must never read an empty file.
    pub(super) fn set_clock(&self, n: usize, offset: &str) {
        let next = self.clock(n).with_extension("next");
        fs::write(&next, offset).expect("write");
        fs::rename(&next, self.clock(n)).expect("rename");
    }

    /// Takes each step on the leader, and the largest ones on the scheduler of jobs, too.
    pub(super) fn step_clocks(&self, history: &History) {
        for seconds in STEPS {
            self.step_clock(self.leader(), seconds, history);
        }
        for seconds in &STEPS[4..] {
            self.step_clock(self.scheduler(), *seconds, history);
        }
    }

    fn step_clock(&self, wrong: usize, seconds: i64, history: &History) {
        let mut name = Value::Null;
        eventually("the node has a name", SOON, || {
            name = self.described(wrong).unwrap_or_default()["name"].take();
            name.is_string()
        });
        let witness = usize::from(wrong == 0);

        self.set_clock(wrong, &format!("{seconds:+}\n"));
        eventually(&format!("only the clock that is {seconds} s off is named"), SOON, || {
            let problems = self.symptoms(witness).unwrap_or_default();
            let skewed = problems.iter().filter(|problem| problem["kind"] == "clock_skew");
            skewed.map(|problem| &problem["nodes"][0]).eq([&name])
        });
        history.more_writes(5);
        self.await_next_run();

        self.set_clock(wrong, "+0\n");
        eventually(&format!("a step of {seconds} s leaves no problem"), SOON, || {
            [wrong, witness].into_iter().all(|n| self.symptoms(n).is_some_and(|it| it.is_empty()))
        });
        history.more_writes(3);
        self.await_next_run();
    }

    /// The problems among [`SYMPTOMS`] that node `n` reports.
    fn symptoms(&self, n: usize) -> Option<Vec<Value>> {
        let api = self.api(n);
        let status = self.machines.on(n, || api.get("/api/v1/status?problems=true")).ok()?;

        let problems = status["problems"].as_array()?.iter();
        let is_symptom = |problem: &&Value| SYMPTOMS.iter().any(|kind| problem["kind"] == *kind);
        Some(problems.filter(is_symptom).cloned().collect())
    }

    /// Waits for a scheduled run, and checks that none has started before its time.
    fn await_next_run(&self) {
        let began = Timestamp::now();
        eventually("runs continue", SOON, || self.runs().keys().any(|due| *due > began));

        let runs = self.runs();
        assert!(runs.keys().all(|due| *due <= Timestamp::now()), "{runs:?}");
    }
}
