//! Compares the desired status of each object with the observed one, and writes the differences.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use documents::resources::model::Id;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::render::Renderer;
use super::{Problem, Report, Status, StatusOwner};
use crate::RETRY_INTERVAL;
use crate::client::{ApiClient, CONFLICT, NOT_FOUND};
use crate::kind::Kind;
use crate::lease::Lease;

const MAX_CONCURRENT_WRITES: usize = 8;
/// Maximum number of immediate attempts to write the same status. Later attempts are delayed, since
/// two controllers that disagree would otherwise overwrite each other at full speed.
const MAX_IMMEDIATE_ATTEMPTS: u32 = 3;
/// Maximum number of statuses compared before the writer yields to the watches.
const MAX_COMPARISONS: usize = 64;
/// How often a standby replica checks whether it has acquired the Lease.
const STANDBY_INTERVAL: Duration = Duration::from_millis(200);
/// The HTTP status code with which the API server rejects a status that its CRD does not allow.
const UNPROCESSABLE: u16 = 422;

type ObjectKey = (Kind, Id);

/// The status of an object in the API server.
pub(crate) struct Observed {
    /// The API version in which the object was read.
    pub(crate) version: &'static str,
    pub(crate) generation: i64,
    pub(crate) resource_version: String,
    /// The status as JSON text, which takes far less memory than a tree.
    pub(crate) status: Box<str>,
}

struct Entry {
    observed: Observed,
    /// The desired status, with the object's `metadata.generation` that it was computed for.
    desired: Option<(i64, Status)>,
    /// Number of attempts so far to write the desired status.
    attempts: u32,
}

#[derive(Default)]
struct Entries {
    all: HashMap<ObjectKey, Entry>,
    /// The objects whose desired and observed statuses may differ.
    dirty: BTreeSet<ObjectKey>,
    /// The objects whose status write is retried after a pause, so that they cannot hold up the
    /// others.
    deferred: Vec<ObjectKey>,
}

/// The observed and the desired status of all watched Kubernetes objects. Every controller replica
/// keeps it current, although only the Lease holder writes status.
pub(crate) struct StatusBook {
    owner: StatusOwner,
    entries: Mutex<Entries>,
    changed: Notify,
}

struct Write {
    key: ObjectKey,
    path: String,
    patch: Value,
}

impl StatusBook {
    pub(crate) fn new(owner: StatusOwner) -> Arc<Self> {
        Arc::new(Self { owner, entries: Mutex::default(), changed: Notify::new() })
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn observe(&self, kind: Kind, id: &Id, observed: Observed) {
        let (key, mut entries) = ((kind, id.clone()), self.entries());
        let (desired, attempts) =
            entries.all.remove(&key).map_or((None, 0), |it| (it.desired, it.attempts));
        if desired.is_some() {
            entries.dirty.insert(key.clone());
            self.changed.notify_one();
        }
        entries.all.insert(key, Entry { observed, desired, attempts });
    }

    pub(crate) fn forget(&self, kind: Kind, id: &Id) {
        let (key, mut entries) = ((kind, id.clone()), self.entries());
        entries.all.remove(&key);
        entries.dirty.remove(&key);
    }

    /// Replaces the desired statuses of all objects. Objects that are not in `reports` belong to
    /// other controllers, and are left unchanged.
    pub(crate) fn set_desired(&self, reports: Vec<Report>) {
        let mut reports: HashMap<_, _> =
            reports.into_iter().map(|it| ((it.kind, it.id), (it.generation, it.status))).collect();
        let Entries { all, dirty, .. } = &mut *self.entries();
        for (key, entry) in all {
            let desired = reports.remove(key);
            if desired != entry.desired {
                (entry.desired, entry.attempts) = (desired, 0);
                dirty.insert(key.clone());
            }
        }
        self.changed.notify_one();
    }

    /// The name, UID and warnings of each Ingress that has any.
    pub(super) fn warnings(&self) -> Vec<(Id, String, Vec<Problem>)> {
        let of_entry = |((_, id), entry): (&ObjectKey, &Entry)| match &entry.desired {
            Some((_, Status::Ingress { uid, warnings, .. })) if !warnings.is_empty() => {
                Some((id.clone(), uid.clone(), warnings.clone()))
            }
            _ => None,
        };
        self.entries().all.iter().filter_map(of_entry).collect()
    }

    /// Returns the next status patches to send, or `None` if no object's status may be out of date.
    fn take_writes(&self) -> Option<Vec<Write>> {
        let Entries { all, dirty, deferred } = &mut *self.entries();
        dirty.first()?;
        let now = format!("{:.0}", jiff::Timestamp::now());
        let keys = std::iter::from_fn(|| dirty.pop_first()).take(MAX_COMPARISONS);
        let writes = keys.filter_map(|key| {
            let Entry { observed, desired, attempts } = all.get_mut(&key)?;
            let (generation, status) = desired.as_ref().filter(|it| it.0 == observed.generation)?;
            let (owner, namespace) = (&self.owner, key.1.namespace.as_str());
            let renderer = Renderer { owner, namespace, generation: *generation, now: &now };
            let status = renderer.patch(status, &serde_json::from_str(&observed.status).ok()?)?;
            *attempts = attempts.wrapping_add(1);
            if *attempts > MAX_IMMEDIATE_ATTEMPTS && attempts.is_multiple_of(2) {
                deferred.push(key);
                return None;
            }
            let patch = json!({"metadata": {"resourceVersion": observed.resource_version}, "status": status});
            Some(Write { path: key.0.resource().status_path(observed.version, &key.1), key, patch })
        });
        Some(writes.take(MAX_CONCURRENT_WRITES).collect())
    }

    async fn retry_deferred(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            let Entries { dirty, deferred, .. } = &mut *self.entries();
            dirty.extend(deferred.drain(..));
            self.changed.notify_one();
        }
    }
}

/// Writes status while this replica holds the Lease.
pub(crate) async fn write_changes(client: ApiClient, book: Arc<StatusBook>, lease: Arc<Lease>) {
    tokio::spawn(book.clone().retry_deferred());
    loop {
        if !lease.is_held() {
            tokio::time::sleep(STANDBY_INTERVAL).await;
            continue;
        }
        let Some(writes) = book.take_writes() else {
            book.changed.notified().await;
            continue;
        };
        let tasks: JoinSet<_> = writes.into_iter().map(|it| write(client.clone(), it)).collect();
        let failed = tasks.join_all().await;
        book.entries().deferred.extend(failed.into_iter().flatten());
        tokio::task::yield_now().await;
    }
}

/// Sends one status patch. Returns the object's key if the write must be retried.
async fn write(client: ApiClient, Write { key, path, patch }: Write) -> Option<ObjectKey> {
    let error = client.patch(&path, &patch).await.err()?;
    // The watch reports the newer version.
    if error.code() == Some(CONFLICT) {
        return None;
    }
    if error.code() != Some(NOT_FOUND) {
        client.report(&format!("write the status of {} {}", key.0.name(), key.1), &error);
    }
    (!matches!(error.code(), Some(NOT_FOUND | UNPROCESSABLE))).then_some(key)
}
