//! Checks a pipeline that is due every five seconds while faults are injected: a sensor, a list, its
//! items, their collection, and a job on another schedule that waits for all of that.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use support::eventually;

use super::{Cluster, SOON};

const INTERVAL: SignedDuration = SignedDuration::from_secs(5);
/// The file to which each attempt that has done its work appends a line.
const JOURNAL: &str = "pipeline";

/// Maximum number of attempts that one fault repeats, on average.
const REPEATS_PER_FAULT: usize = 4;

/// A line of the journal.
#[derive(Debug)]
struct Entry {
    job: String,
    run: String,
    /// The item of `each`, or the inputs of `sum`.
    data: String,
}

impl Cluster {
    pub(super) fn schedule_pipeline(&self) {
        let journal = self.dir.path(JOURNAL).display().to_string();
        let job = |name: &str, mut spec: Value, script: &str| {
            let script = format!(
                "{script}; echo \"$CORELANE_SCHEDULED {name} $CORELANE_RUN $DATA\" >> {journal}"
            );
            spec["command"] = json!({"argv": ["sh", "-c", script]});
            spec["missedRuns"] = "all".into();
            format!(
                "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\nspec: {spec}\n"
            )
        };
        let scheduled = |wait_for: Value| json!({"schedule": "*/5 * * * * *", "waitFor": wait_for});
        let list = r#"T=$CORELANE_FENCING_TOKEN; echo "ITEMS=[${T}1, ${T}2]" > $CORELANE_OUTPUT"#;
        let documents = [
            job(
                "sensor",
                scheduled(json!({"interval": "100ms"})),
                "[ $CORELANE_ATTEMPT -gt 1 ] || exit",
            ),
            job("list", json!({"dependsOn": ["sensor"]}), list),
            job(
                "each",
                json!({"withItemsFrom": {"job": "list", "value": "ITEMS"}}),
                "DATA=$CORELANE_ITEM",
            ),
            job("sum", json!({"dependsOn": ["each"]}), "read -r DATA < $CORELANE_INPUTS"),
            job("report", scheduled(json!({"jobs": ["sum"]})), ":"),
        ];
        let api = self.api(0);
        self.machines.on(0, || api.apply(&documents.concat())).expect("applied");
    }

    /// The lines of the journal in order, by scheduled time.
    fn pipeline_runs(&self) -> BTreeMap<Timestamp, Vec<Entry>> {
        let mut runs: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for line in fs::read_to_string(self.dir.path(JOURNAL)).unwrap_or_default().lines() {
            let mut words = line.splitn(4, ' ').map(str::to_owned);
            let [due, job, run, data] = [(); 4].map(|()| words.next().expect("four words"));
            runs.entry(due.parse().expect("an instant")).or_default().push(Entry {
                job,
                run,
                data,
            });
        }
        runs
    }

    /// Checks that every run of the pipeline that was due an interval ago has done all its work,
    /// and that few attempts were repeated.
    pub(super) fn check_pipeline(&self, faults: usize) {
        let (until, mut runs) = (Timestamp::now() - INTERVAL, BTreeMap::new());
        eventually("the pipeline has caught up", SOON, || {
            runs = self.pipeline_runs();
            runs.retain(|due, _| *due <= until);
            let due: Vec<_> = runs.keys().copied().collect();
            due.windows(2).all(|pair| pair[0] + INTERVAL == pair[1])
                && due.last().is_some_and(|latest| *latest + INTERVAL > until)
                && runs.values().all(|entries| entries.iter().any(|it| it.job == "report"))
        });
        let repeats: usize = runs.values().map(|entries| check_run(entries)).sum();
        assert!(runs.len() > 1 && repeats <= REPEATS_PER_FAULT * faults, "{runs:?}");
    }
}

/// Checks that each step and item of one scheduled time has one run, that they came in order, and
/// that `sum` got all items. Returns the number of repeated attempts.
fn check_run(entries: &[Entry]) -> usize {
    let first =
        |job: &str| entries.iter().position(|it| it.job == job).expect("a line of each step");
    let order = ["sensor", "list", "each", "sum", "report"].map(first);
    let runs: BTreeSet<_> = entries.iter().map(|it| (&it.job, &it.run, &it.data)).collect();
    let items = entries[..first("sum")].iter().filter(|it| it.job == "each");
    let items: BTreeSet<&str> = items.map(|it| it.data.as_str()).collect();
    assert!(order.is_sorted() && items.len() == 2 && runs.len() == 6, "{entries:?}");
    let inputs: Vec<Value> = serde_json::from_str(&entries[first("sum")].data).expect("JSON");
    assert!(inputs.iter().filter_map(|input| input["item"].as_str()).eq(items), "{entries:?}");
    entries.len() - runs.len()
}
