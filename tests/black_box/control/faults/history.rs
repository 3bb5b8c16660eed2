//! What clients have written and seen while faults happen, and whether that fits together.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use support::control_api::{ApiError, ControlApi};
use support::eventually;

/// Between two writes of a client. Who is cut off for a while is to find what it has missed in the last
/// 100 revisions.
const PAUSE: Duration = Duration::from_millis(600);
/// How long acknowledged writes may take to come.
const SOON: Duration = Duration::from_secs(30);

/// A write that was acknowledged, and when.
#[derive(Debug)]
pub(super) struct Written {
    from: Instant,
    to: Instant,
    revision: u64,
    value: String,
}

/// Revisions that somebody has seen, each with the value that it has written, if any.
pub(super) type Seen = BTreeMap<u64, Option<String>>;

/// What happens while the faults do.
#[derive(Default)]
pub(super) struct History {
    /// Nobody writes any more.
    pub(super) is_written: AtomicBool,
    /// Watchers end when they have seen this revision.
    pub(super) last_revision: OnceLock<u64>,
    written: Mutex<Vec<Written>>,
    /// The nodes by their machines; none while one is not there.
    nodes: Mutex<Vec<Option<ControlApi>>>,
}

impl History {
    pub(super) fn of(nodes: Vec<Option<ControlApi>>) -> Self {
        Self { nodes: Mutex::new(nodes), ..Self::default() }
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

    /// Goes on once so many more writes were acknowledged.
    #[track_caller]
    pub(super) fn more_writes(&self, more: usize) {
        let goal = self.count() + more;
        eventually("writes are acknowledged", SOON, || self.count() >= goal);
    }

    /// Writes one document after the other at a node, each with a value that nobody else writes.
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

    /// Follows the changes at a node until all are there.
    pub(super) fn watch(&self, n: usize) -> Seen {
        let (mut seen, mut after) = (Seen::new(), 0);
        while self.last_revision.get().is_none_or(|last| after < *last) {
            let path = format!("/api/v1/changes?after={after}");
            let answer = match self.node(n).map(|node| node.get(&path)) {
                Some(Ok(answer)) => answer,
                Some(Err(ApiError::Refused(status, why))) => panic!("node {n}: {status} {why}"),
                Some(Err(ApiError::Gone)) | None => {
                    std::thread::sleep(Duration::from_millis(100));
                    continue;
                }
            };
            for change in answer["changes"].as_array().expect("changes") {
                let revision = change["revision"].as_u64().expect("a revision");
                assert_eq!(revision, after + 1, "each revision comes once, and none is left out");
                let value = &change["document"]["metadata"]["labels"]["value"];
                seen.insert(revision, value.as_str().map(str::to_owned));
                after = revision;
            }
            assert_eq!(answer["revision"], after);
        }
        seen
    }

    /// What was acknowledged is there under its revision, and who began after another one had ended has
    /// a later one: the writes are linearizable.
    pub(super) fn check(&self, seen: &Seen) {
        let written = self.written.lock().expect("no panic");
        for write in written.iter() {
            assert_eq!(seen.get(&write.revision), Some(&Some(write.value.clone())), "{write:?}");
        }
        // The latest revision of those that had ended when a write began.
        let mut ended: Vec<_> = written.iter().collect();
        ended.sort_by_key(|write| write.to);
        let mut begun: Vec<_> = written.iter().collect();
        begun.sort_by_key(|write| write.from);
        let (mut latest, mut ended) = (0, ended.into_iter().peekable());
        for write in begun {
            while let Some(before) = ended.next_if(|before| before.to < write.from) {
                latest = latest.max(before.revision);
            }
            assert!(latest < write.revision, "{latest} was acknowledged before {write:?} began");
        }
    }
}

/// A document with a value.
pub(super) fn service(name: &str, value: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, labels: {{value: '{value}'}}}}\n\
         spec: {{ports: [{{port: 80}}]}}\n"
    )
}
