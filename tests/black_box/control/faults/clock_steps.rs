//! Steps one node's wall clock by minutes, days and years, and checks that the correction leaves no
//! trace.

use std::fs;

use jiff::Timestamp;
use serde_json::Value;

use super::history::History;
use super::{Cluster, NODES, SOON};
use support::{comes_about, eventually, notify};

const DAY: i64 = 86_400;
/// In seconds. Those of days and years make certificates invalid.
const STEPS: [i64; 6] = [600, -600, 5 * DAY, -2 * DAY, 800 * DAY, -800 * DAY];

/// The kinds of problems that a wrong clock can cause.
const SYMPTOMS: [&str; 9] = [
    "clock_skew",
    "no_quorum",
    "node_down",
    "node_not_working",
    "membership",
    "certificate_invalid",
    "credential_expiring",
    "job_schedule_held",
    "job_tasks_held",
];

/// The role of the node whose clock steps. A step can move a role, so each one chooses the node anew.
#[derive(Clone, Copy, Debug)]
pub(super) enum Role {
    Leader,
    Scheduler,
    /// A voter that neither leads nor schedules.
    Follower,
}

impl Cluster {
    /// Sets the offset of node `n`'s clock. The node must never read an empty file.
    pub(super) fn set_clock(&self, n: usize, offset: &str) {
        let next = self.clock(n).with_extension("next");
        fs::write(&next, offset).expect("write");
        fs::rename(&next, self.clock(n)).expect("rename");
    }

    /// Takes each step on a node with `role`.
    pub(super) fn step_clocks(&self, role: Role, history: &History) {
        for (turn, seconds) in STEPS.into_iter().enumerate() {
            let wrong = match role {
                Role::Leader => self.leader(),
                Role::Scheduler => self.scheduler(),
                Role::Follower => {
                    let leading = [self.leader(), self.scheduler()];
                    let mut others = (0..NODES).filter(|n| !leading.contains(n)).cycle();
                    others.nth(turn).expect("three are left")
                }
            };

            notify(&format!("the clock of node {wrong} ({role:?}) steps by {seconds} s"));
            self.step_clock(wrong, seconds, history);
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
        self.await_symptoms(witness, "only the wrong clock is named", |problems| {
            let skewed = problems.iter().filter(|problem| problem["kind"] == "clock_skew");
            skewed.map(|problem| &problem["nodes"][0]).eq([&name])
        });
        history.more_writes(5);
        self.await_next_run();

        self.set_clock(wrong, "+0\n");
        for n in [wrong, witness] {
            self.await_symptoms(n, "the correction leaves no problem", <[Value]>::is_empty);
        }
        history.more_writes(3);
        self.await_next_run();
    }

    #[track_caller]
    fn await_symptoms(&self, n: usize, what: &str, is_expected: impl Fn(&[Value]) -> bool) {
        let mut symptoms = None;
        let has_happened = comes_about(SOON, || {
            symptoms = self.symptoms(n);
            symptoms.as_deref().is_some_and(&is_expected)
        });
        assert!(has_happened, "{what}: {symptoms:#?}\n{}", self.node(n).output());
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
