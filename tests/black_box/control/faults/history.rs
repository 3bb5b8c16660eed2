//! Records the writes and watch events of clients during the faults, and checks their consistency.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use support::control_api::{ApiError, ControlApi};
use support::eventually;

/// Pause between a client's writes. It is long enough that a watcher on a partitioned node misses
/// fewer revisions than the 100 that the cluster retains.
const PAUSE: Duration = Duration::from_millis(600);
/// Timeout for further writes to be acknowledged.
const SOON: Duration = Duration::from_secs(30);

/// An acknowledged write, with its start and end times.
#[derive(Debug)]
pub(super) struct Written {
    from: Instant,
    to: Instant,
    revision: u64,
    value: String,
}

/// The revisions that a watcher has seen, each with the value that it wrote, if any.
pub(super) type Seen = BTreeMap<u64, Option<String>>;

/// State shared by the writers, the watchers and the fault injector.
#[derive(Default)]
pub(super) struct History {
    /// Tells the writers to stop.
    pub(super) is_written: AtomicBool,
    /// The configuration revision after which the test's watchers stop.
    pub(super) last_revision: OnceLock<u64>,
    written: Mutex<Vec<Written>>,
    /// API client of each machine's node, or `None` while that node is down.
    nodes: Mutex<Vec<Option<ControlApi>>>,
}

/// Stops the writers and watchers on drop. Otherwise a failed test would wait for their threads forever.
pub(super) struct StopOnDrop<'a>(&'a History);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_written.store(true, Ordering::Relaxed);
        // Every watcher has passed revision 0.
        self.0.last_revision.get_or_init(|| 0);
    }
}

impl History {
    pub(super) fn of(nodes: Vec<Option<ControlApi>>) -> Self {
        Self { nodes: Mutex::new(nodes), ..Self::default() }
    }

    pub(super) fn stop_on_drop(&self) -> StopOnDrop<'_> {
        StopOnDrop(self)
    }

    pub(super) fn node(&self, n: usize) -> Option<ControlApi> {
        self.nodes.lock().expect("no panic")[n].clone()
    }

    pub(super) fn set_node(&self, n: usize, node: Option<ControlApi>) {
        self.nodes.lock().expect("no panic")[n] = node;
    }

    pub(super) fn count(&self) -> usize {
        self.written.lock().expect("no panic").len()
    }

    /// Waits until `more` further writes have been acknowledged.
    #[track_caller]
    pub(super) fn more_writes(&self, more: usize) {
        let goal = self.count() + more;
        eventually("writes are acknowledged", SOON, || self.count() >= goal);
    }

    /// Applies documents with unique values through node `n` until the writers are stopped.
    pub(super) fn write(&self, n: usize) {
        for count in 0.. {
            if self.is_written.load(Ordering::Relaxed) {
                return;
            }
            let value = format!("{n}-{count}");
            let from = Instant::now();
            let text = service(&format!("s{}", count % 2), &value);
            if let Some(Ok(revision)) = self.node(n).map(|node| node.apply(&text)) {
                let written = Written { from, to: Instant::now(), revision, value };
                self.written.lock().expect("no panic").push(written);
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Watches the configuration changes on node `n`, up to the cluster's latest revision.
    pub(super) fn watch(&self, n: usize) -> Seen {
        let (mut seen, mut after) = (Seen::new(), 0);
        while self.last_revision.get().is_none_or(|last| after < *last) {
            let path = format!("/api/v1/changes?after={after}");
            let response = match self.node(n).map(|node| node.get(&path)) {
                Some(Ok(response)) => response,
                Some(Err(ApiError::Refused(status, reason))) => {
                    panic!("node {n}: {status} {reason}")
                }
                Some(Err(ApiError::Gone)) | None => {
                    std::thread::sleep(Duration::from_millis(100));
                    continue;
                }
            };
            let changes = response["changes"].as_array().expect("changes");
            for documents in changes.chunk_by(|a, b| a["revision"] == b["revision"]) {
                let change = &documents[0];
                let revision = change["revision"].as_u64().expect("a revision");
                assert_eq!(revision, after + 1, "each revision comes once, and none is left out");
                let value = &change["document"]["metadata"]["labels"]["value"];
                assert!(value.is_null() || documents.len() == 1, "a write has one document");
                seen.insert(revision, value.as_str().map(str::to_owned));
                after = revision;
            }
            assert_eq!(response["revision"], after);
        }
        seen
    }

    /// Checks that the writes are linearizable: each appears under its revision, and revisions
    /// respect real-time order.
    pub(super) fn check(&self, seen: &Seen) {
        let written = self.written.lock().expect("no panic");
        for write in written.iter() {
            assert_eq!(seen.get(&write.revision), Some(&Some(write.value.clone())), "{write:?}");
        }
        // Track the highest revision among the writes that ended before each write started.
        let mut ended: Vec<_> = written.iter().collect();
        ended.sort_by_key(|write| write.to);
        let mut started: Vec<_> = written.iter().collect();
        started.sort_by_key(|write| write.from);
        let (mut latest, mut ended) = (0, ended.into_iter().peekable());
        for write in started {
            while let Some(before) = ended.next_if(|before| before.to < write.from) {
                latest = latest.max(before.revision);
            }
            assert!(latest < write.revision, "{latest} was acknowledged before {write:?} began");
        }
    }
}

/// Returns a Service document that carries `value` in a label.
pub(super) fn service(name: &str, value: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, labels: {{value: '{value}'}}}}\n\
         spec: {{ports: [{{port: 80}}]}}\n"
    )
}
