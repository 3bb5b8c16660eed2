//! Applies configuration changes: validates them, publishes them to the data path and stores them.
//!
//! ```text
//! alone       change --> temporary file --> data path serves it --> rename
//! in cluster  change --> Raft commits it --> data path of each node serves it --> file
//! ```
//! An acknowledged change is on disk, in the file or in the Raft log. The data path never
//! waits for anything here.

mod acme;
mod backup;
mod bootstrap;
mod browse;
mod certificates;
mod config_store;
mod data_effects;
mod health;
mod history;
mod identity;
mod job_options;
mod light_members;
mod loaded;
mod nodes;
mod paged_restore;
mod problems;
mod purge;
mod replication;
mod restore;
mod small_replicas;
mod stats;
mod successor;
mod switchover_preview;
mod tap;
mod upgrade;
mod views;
mod voters;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::{fmt, io};

use base::replica_map::ReplicaSet;
use documents::Compiler;
use documents::configuration::plan::{
    Plan, PlanError, plan_apply, plan_delete, plan_delete_all, plan_rollback,
};
use documents::configuration::{AuditEntry, Change, ConfigState, DocumentChange, Secret, Writer};
use documents::resources::JOB;
use jobs::JobService;
use net::runtime::random;
use raft::now_ms;
use tokio::sync::watch;

use crate::api::{Action, ApplyRequest, DeleteRequest, Fault, Outcome, RollbackRequest, Written};
use crate::cluster::features::{self, FeatureError};
use crate::cluster::{Cluster, ClusterError, Files, Report};
use crate::placement;
pub use acme::{AcmeNames, ServeState};
pub use backup::{Backup, QuotaRequest};
pub use browse::Search;
pub use config_store::{Home, last_served};
use data_effects::OnEffect;
pub(crate) use health::GroupHealth;
pub use loaded::{DocumentSource, LoadedDocuments};
pub use nodes::PeerOptions;
pub use paged_restore::{PageRequest, PageStep, RestoredPage};
pub(crate) use problems::KINDS as PROBLEM_KINDS;
pub use purge::PurgeReport;
pub use stats::ServiceGraph;
pub(crate) use stats::SlowCommands;
pub use tap::TapReport;

/// Maximum attempts of a change that conflicts with concurrent changes.
const ATTEMPTS: usize = 10;

/// The node's data path, which serves a configuration to clients. The binary implements it.
pub trait DataPath: Send + Sync + 'static {
    /// Activates a configuration. Listeners that cannot be opened are skipped and listed in
    /// `faults`.
    ///
    /// # Errors
    /// If the configuration is rejected. The previous one stays active.
    fn publish(&self, state: Arc<ConfigState>) -> Result<(), String>;

    /// Errors for the parts of the active configuration that this node has failed to activate.
    fn faults(&self) -> Vec<String>;

    /// The active documents, without their secrets.
    fn documents(&self) -> LoadedDocuments;
}

/// Whether a change is written, or only planned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteMode {
    Commit,
    /// A dry run whose response has the old and the new text of each document.
    Preview,
    /// A dry run whose response only names the documents.
    Check,
}

impl WriteMode {
    fn of(dry_run: bool) -> Self {
        if dry_run { Self::Preview } else { Self::Commit }
    }
}

/// The reason that a configuration change was not written.
#[derive(Debug)]
pub(crate) enum WriteError {
    /// The request is invalid or conflicts with the configuration.
    Plan(PlanError),
    /// This node is read-only, or rejects the change.
    Refused(String),
    /// The cluster has no quorum, or this node is starting or being upgraded.
    Unavailable(String),
    /// The configuration cannot be stored.
    Disk(io::Error),
}

impl fmt::Display for WriteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Plan(PlanError::Wrong(errors)) => {
                errors.iter().try_for_each(|error| writeln!(f, "{error}"))
            }
            Self::Plan(PlanError::Missing(reason) | PlanError::Conflict(reason))
            | Self::Refused(reason)
            | Self::Unavailable(reason) => f.write_str(reason),
            Self::Disk(error) => write!(f, "the configuration cannot be stored: {error}"),
        }
    }
}

impl From<ClusterError> for WriteError {
    fn from(error: ClusterError) -> Self {
        match error {
            ClusterError::NoRoom(reason) => Self::Refused(reason),
            error => Self::Unavailable(error.to_string()),
        }
    }
}

/// A node's control plane: owns the configuration and the cluster membership.
pub struct ControlPlane {
    data_path: Arc<dyn DataPath>,
    compiler: Arc<Compiler>,
    home: Home,
    /// The newest configuration that this node knows of, whether or not it is active yet.
    known: watch::Sender<Arc<ConfigState>>,
    served: watch::Sender<Report>,
    /// The active configuration of a cluster member, which a background task writes to the
    /// configuration file after a delay.
    to_keep: watch::Sender<Arc<ConfigState>>,
    /// The number of the configuration revision that was last written to the configuration file.
    kept: Mutex<u64>,
    /// A lock that is held from the validation of a change until it is written.
    writing: Mutex<()>,
    /// A lock that is held while a committed configuration is published to the data path.
    following: Mutex<()>,
    cluster: OnceLock<Cluster>,
    /// The service graph of a Kubernetes mesh control plane, used instead of the cluster's own
    /// graph.
    service_graph: OnceLock<Box<dyn ServiceGraph>>,
    /// Whether this node belongs to a cluster whose Raft group it has not started yet.
    is_starting: AtomicBool,
    /// Whether this node is joining a cluster for the first time, and does not have the cluster's
    /// configuration yet.
    is_joining: AtomicBool,
    awaits_voters: AtomicBool,
    /// Whether an upgrade has given the data directory to a new process.
    is_released: AtomicBool,
    replaced: successor::Replaced,
    upload: paged_restore::UploadSlot,
    peer: PeerOptions,
    jobs: Arc<JobService>,
    tasks: health::Tasks,
}

impl std::fmt::Debug for ControlPlane {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControlPlane").field("home", &self.home).finish_non_exhaustive()
    }
}

impl ControlPlane {
    /// Creates the control plane of a node that serves `state`. It shares `compiler` with the data
    /// path, so a validated configuration is not compiled twice.
    pub fn new(
        compiler: Arc<Compiler>,
        home: Home,
        peer: PeerOptions,
        state: Arc<ConfigState>,
        data_path: Arc<dyn DataPath>,
        jobs: Arc<JobService>,
    ) -> Self {
        let served = Report { serves: state.revision(), ..Report::default() };
        // The admin port opens before the node has loaded its keys and contacted the cluster.
        let is_member = |path: &Path| {
            peer.join.is_some()
                || peer.discovery.is_some()
                || !matches!(Files::read(path), Ok(None))
        };
        let is_joining = (peer.join.is_some() || peer.discovery.is_some())
            && home.directory().is_ok_and(|path| matches!(Files::read(path), Ok(None)));
        let is_starting = home.directory().is_ok_and(is_member);
        Self {
            data_path,
            compiler,
            home,
            known: watch::Sender::new(state.clone()),
            served: watch::Sender::new(served),
            kept: Mutex::new(state.revision()),
            to_keep: watch::Sender::new(state),
            writing: Mutex::default(),
            following: Mutex::default(),
            cluster: OnceLock::new(),
            service_graph: OnceLock::new(),
            is_starting: is_starting.into(),
            is_joining: is_joining.into(),
            awaits_voters: is_joining.into(),
            is_released: false.into(),
            replaced: successor::Replaced::default(),
            upload: paged_restore::UploadSlot::default(),
            peer,
            tasks: health::Tasks { jobs: jobs.clone(), journal: Arc::new(|| None) },
            jobs,
        }
    }

    /// The reason why the configuration is read-only, if it is.
    pub(crate) fn read_only(&self) -> Option<&str> {
        self.home.directory().err()
    }

    pub(crate) fn apply(
        &self,
        writer: &Writer,
        request: &ApplyRequest,
    ) -> Result<Written, WriteError> {
        self.write(writer, "apply", WriteMode::of(request.dry_run), |state| {
            plan_apply(&self.compiler, state, &request.files)
        })
    }

    pub(crate) fn delete(
        &self,
        writer: &Writer,
        request: &DeleteRequest,
    ) -> Result<Written, WriteError> {
        let DeleteRequest { key, others, .. } = request;
        if !others.is_empty() {
            return self.write(writer, "delete", WriteMode::of(request.dry_run), |state| {
                plan_delete_all(&self.compiler, state, others.iter().chain([key]))
            });
        }
        let what = format!("delete {key}");
        self.write(writer, &what, WriteMode::of(request.dry_run), |state| {
            plan_delete(&self.compiler, state, &request.key)
        })
    }

    pub(crate) fn rollback(
        &self,
        writer: &Writer,
        request: &RollbackRequest,
    ) -> Result<Written, WriteError> {
        let what = format!("rollback {}", request.revision);
        let on_effect = if request.force { OnEffect::Warn } else { OnEffect::RefuseRollback };

        self.write_checked(writer, &what, WriteMode::of(request.dry_run), on_effect, |state| {
            if request.expected_revision.is_some_and(|expected| expected != state.revision()) {
                let message =
                    "the configuration has changed since the preview; preview the rollback again";
                return Err(PlanError::Conflict(message.into()));
            }

            let mut plan = plan_rollback(&self.compiler, state, request.revision)?;
            placement::keep_replaced_tokens(&mut plan, state, request.revision);
            Ok(plan)
        })
    }

    /// Subscribes to the newest known configuration.
    pub(crate) fn watch_known(&self) -> watch::Receiver<Arc<ConfigState>> {
        self.known.subscribe()
    }

    fn known(&self) -> Arc<ConfigState> {
        self.known.borrow().clone()
    }

    fn write(
        &self,
        writer: &Writer,
        what: &str,
        mode: WriteMode,
        plan: impl Fn(&ConfigState) -> Result<Plan, PlanError>,
    ) -> Result<Written, WriteError> {
        self.write_checked(writer, what, mode, OnEffect::Warn, plan)
    }

    fn write_checked(
        &self,
        writer: &Writer,
        what: &str,
        mode: WriteMode,
        on_effect: OnEffect,
        plan: impl Fn(&ConfigState) -> Result<Plan, PlanError>,
    ) -> Result<Written, WriteError> {
        self.require_initial_config(writer)?;
        let _one_at_a_time = lock(&self.writing);
        let dry_run = mode != WriteMode::Commit;
        let id = random();
        let mut sent = None;
        let before = self.known().revision();
        for _ in 0..ATTEMPTS {
            let state = self.known();
            // The response may have been lost with a leader, so do not write the change twice.
            if let Some((revision, written)) = state.revision_of(id).zip(sent.take()) {
                return Ok(self.written(revision, written));
            }
            let Plan { changes, unchanged, warnings } = plan(&state).map_err(WriteError::Plan)?;
            let effects = self.check_effects(&state, &changes, on_effect)?;
            self.require_features(&changes, dry_run)?;
            let spec = placement::changed_spec(&state, &changes);
            let replication = self.plan_replication(spec, &state, &changes)?;
            let mut documents = views::outcomes(&state, &changes, mode == WriteMode::Preview)
                .map_err(|error| WriteError::Refused(error.to_string()))?;
            let as_before =
                |key| Outcome { key, action: Action::Unchanged, before: None, after: None };
            documents.extend(unchanged.into_iter().map(as_before));
            let warnings = warnings.iter().map(Into::into).chain(refused_user(&changes));
            let warnings = warnings.chain(spec.and_then(replication::advice));
            let warnings = warnings.chain(effects).collect();
            let revision = state.revision();
            let planned = Written { revision, documents, warnings, rebalancing: replication.steps };
            if !dry_run && !changes.is_empty() {
                let change = Change {
                    base: revision,
                    id,
                    at_ms: now_ms(),
                    by: writer.name.clone(),
                    from: writer.from.clone(),
                    what: what.into(),
                    documents: changes,
                };
                let Some(revision) = self.commit(&state, change, replication.first_set)? else {
                    sent = Some(planned);
                    continue;
                };
                let mut written = self.written(revision, planned);
                written.warnings.extend(
                    spec.and_then(|spec| self.await_replication(spec, replication.moves_keys)),
                );
                return Ok(written);
            }
            self.compiler.forget_checked();
            return Ok(planned);
        }
        let reason = match self.known().revision() > before {
            true => "other changes interfered too often; try again",
            false => "this node does not get the changes of its cluster; its log has the reason",
        };
        Err(WriteError::Refused(reason.into()))
    }

    /// Rejects documents that some member's version would not understand.
    fn require_features(
        &self,
        changes: &[DocumentChange],
        dry_run: bool,
    ) -> Result<(), WriteError> {
        // A single node need not read the documents again, which may be a million jobs.
        let Some(cluster) = self.cluster().transpose() else { return Ok(()) };
        let Some(feature) = features::used_by(changes) else { return Ok(()) };

        let cluster = cluster?;
        cluster.check_remotes(changes)?;
        cluster.require_feature(feature.as_deref(), dry_run).map_err(|error| match error {
            FeatureError::Cluster(error) => error.into(),
            error => WriteError::Refused(error.to_string()),
        })
    }

    /// Adds the new revision number and any warnings to the response for a committed change.
    fn written(&self, revision: u64, planned: Written) -> Written {
        self.log_change(revision);
        let Written { documents, mut warnings, rebalancing, .. } = planned;
        warnings.extend(self.warnings(revision));
        Written { revision, documents, warnings, rebalancing }
    }

    /// Warnings if this node has failed to activate all or part of a configuration revision.
    fn warnings(&self, revision: u64) -> Vec<Fault> {
        let faults = self.data_path.faults().into_iter().map(not_served);
        self.rejection(revision).into_iter().chain(faults).collect()
    }

    /// This node's cluster, if any. Fails while a member is starting, since a local change would
    /// not reach the other nodes.
    fn cluster(&self) -> Result<Option<&Cluster>, WriteError> {
        self.require_unreleased()?;
        match self.cluster.get() {
            None if self.is_starting() => Err(WriteError::Unavailable(
                "this node is starting, and has not reached its cluster yet; try again in a moment"
                    .into(),
            )),
            cluster => Ok(cluster),
        }
    }

    fn is_starting(&self) -> bool {
        self.is_starting.load(Ordering::Acquire)
    }

    /// Installs a configuration with its history on a node or cluster that has none.
    fn adopt(&self, state: &Arc<ConfigState>) -> Result<(), WriteError> {
        let _one_at_a_time = lock(&self.writing);
        if let Some(cluster) = self.cluster()? {
            self.require_features(&features::documents_of(state), false)?;
            cluster.adopt(state)?;
            cluster.wait_for(state.revision());
            self.follow(cluster.newest());
            return Ok(());
        }
        let directory =
            self.home.directory().map_err(|reason| WriteError::Refused(reason.into()))?;
        self.serve(directory, state)
    }

    /// Commits a change. Returns the new revision, or `None` if a concurrent change came first.
    fn commit(
        &self,
        state: &ConfigState,
        change: Change,
        first_set: Option<ReplicaSet>,
    ) -> Result<Option<u64>, WriteError> {
        // Stored routes count, too: an earlier release has created no secret for them.
        let stored = state.documents().others().filter(|(key, _)| key.kind.ends_with("Route"));
        let written = change.documents.iter().filter_map(|document| document.text.as_ref());
        let mut texts = written.chain(stored.map(|(_, document)| &document.text));
        let needs_key =
            state.session_key().is_none() && texts.any(|it| it.contains("\"sessionPersistence\""));
        let session_key = needs_key.then(Secret::generate).flatten();
        if let Some(cluster) = self.cluster()? {
            session_key.map_or(Ok(()), |key| cluster.offer_session_key(key))?;
            let written = cluster.write(change, first_set)?;
            // Otherwise the next attempt would be planned against the old revision again.
            cluster.wait_for(written.unwrap_or(state.revision() + 1));
            self.follow(cluster.newest());
            return Ok(written);
        }
        let refused = |reason: &str| WriteError::Refused(reason.into());
        let directory = self.home.directory().map_err(refused)?;
        let mut next = state.clone();
        session_key.into_iter().for_each(|key| next.offer_session_key(key));
        let Ok(revision) = next.write(change) else { return Ok(None) };
        self.serve(directory, &Arc::new(next))?;
        Ok(Some(revision))
    }

    /// Stores and publishes `state`. The file is written first, so that a full disk fails the
    /// change before clients see it.
    fn serve(&self, directory: &Path, state: &Arc<ConfigState>) -> Result<(), WriteError> {
        let file = config_store::prepare(directory, state).map_err(WriteError::Disk)?;
        self.publish(state).map_err(WriteError::Refused)?;
        file.commit().map_err(WriteError::Disk)
    }

    fn publish(&self, state: &Arc<ConfigState>) -> Result<(), String> {
        self.data_path.publish(state.clone())?;
        self.known.send_replace(state.clone());
        self.served.send_replace(Report { serves: state.revision(), ..Report::default() });
        Ok(())
    }

    /// Copies the audit entry of `revision` to the log.
    fn log_change(&self, revision: u64) {
        let known = self.known();
        let created = |entry: &&AuditEntry| entry.revision == Some(revision);
        if let Some(entry) = known.audit().rev().find(created) {
            tracing::info!("{entry}");
        }
    }
}

/// A warning for the first new job whose user this node cannot run commands as.
fn refused_user(changes: &[DocumentChange]) -> Option<Fault> {
    let jobs = changes.iter().filter(|change| change.key.kind == JOB);
    let refused =
        |job: &DocumentChange| Some((job.key.to_string(), jobs::refused_user(job.text.as_ref()?)?));
    let (job, reason) = jobs.filter_map(refused).next()?;
    Some(not_served(format!("{job}: {reason}")))
}

/// A warning about a part of the configuration that this node does not serve.
fn not_served(text: String) -> Fault {
    Fault { file: "this node".into(), line: 0, column: 0, text }
}

/// Locks a mutex and ignores poisoning: guarded values are replaced whole, so a panic leaves them
/// consistent.
fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::api::{AdminToken, AuditLog, Changes, History};
    use crate::cluster::Saved;
    use crate::response::NoRoom;
    use crate::response::tests::on_full_node;
    use base::file::{FileHeader, FileKind, NodeId, Position};
    use base::room::{self, Room};
    use base::time::UnixMs;
    use documents::resources::SourceText;
    use jobs::{JobQueries, JobRequest, Offer, ServiceOptions};
    use raft::peer::Identity;

    /// A data path that serves nothing.
    struct Silent;

    impl DataPath for Silent {
        fn publish(&self, _: Arc<ConfigState>) -> Result<(), String> {
            Ok(())
        }

        fn faults(&self) -> Vec<String> {
            Vec::new()
        }

        fn documents(&self) -> LoadedDocuments {
            LoadedDocuments::default()
        }
    }

    fn control(path: &Path, peer: PeerOptions) -> ControlPlane {
        let jobs = JobService::new(ServiceOptions {
            directory: Some(path.into()),
            protected_paths: Vec::new(),
            offer: Offer::default(),
            worker_timeout: Duration::from_secs(10),
            worker_outage_factor: 3,
            trusted: Arc::new(|| Err("nobody".into())),
            starts_nothing: true,
            output_limit: 0,
            random: 1,
            is_ending: Arc::new(|| false),
        });
        let token = AdminToken::open(path, "0123456789abcdef0123456789abcdef").expect("a token");
        let home = Home::Directory { path: path.into(), token };
        let state = Arc::default();
        ControlPlane::new(Arc::default(), home, peer, state, Arc::new(Silent), Arc::new(jobs))
    }

    fn create_data_directory(path: &Path) {
        let header = FileHeader {
            kind: FileKind::Node,
            node: NodeId(random()),
            salt: 0,
            first_frame: 0,
            first_position: Position(0),
            created: UnixMs(0),
        };

        std::fs::create_dir_all(path).unwrap();
        std::fs::write(path.join("node"), header.encode()).unwrap();
    }

    /// Repeats `attempt`, which an election on a busy machine can make fail.
    fn eventually<T, E: fmt::Debug>(attempt: impl Fn() -> Result<T, E>) -> T {
        let deadline = Instant::now() + Duration::from_secs(120);

        loop {
            match attempt() {
                Ok(value) => return value,
                Err(error) => assert!(Instant::now() < deadline, "{error:?}"),
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    #[test]
    fn a_node_without_room_for_its_history_bootstraps_no_cluster() {
        fn full() -> Option<Room> {
            Some(Room { free: 0, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
        }

        let path = std::env::temp_dir().join(format!("corelane-history-{}", random()));
        create_data_directory(&path);
        let address = "127.0.0.1:0".parse().ok();
        let node = Arc::new(control(&path, PeerOptions { address, ..PeerOptions::default() }));

        let items: Vec<String> = (0..200).map(|item| item.to_string()).collect();
        let text = format!(
            "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: a}}\n\
             spec: {{http: {{url: 'http://a/'}}, withItems: {items:?}}}\n"
        );
        node.jobs.begin(documents::load_text("a.yaml", &text, 1).unwrap().jobs, 0).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let queries = JobQueries::new(&node.jobs);
        let request = JobRequest::Queue { job: "a".into(), parameters: Default::default() };
        assert_eq!(runtime.block_on(queries.act(request, None)).unwrap().len(), 200);

        let writer = Writer::default();
        let refusal = room::with_source(full, || node.invite(&writer)).unwrap_err();
        assert!(refusal.to_string().contains("needs 1 MiB of free memory"), "{refusal}");
        assert!(node.cluster.get().is_none());

        eventually(|| node.invite(&writer));

        node.jobs.close(|| false);
        node.release();
        std::fs::remove_dir_all(path).unwrap();
    }

    #[test]
    fn a_full_node_rejects_long_listings_and_previews_but_deletes() {
        /// Checks that the text is what serde writes for the type.
        fn decoded<T: serde::Serialize + serde::de::DeserializeOwned>(text: &[u8]) -> T {
            let value = serde_json::from_slice(text).unwrap();

            assert_eq!(serde_json::to_vec(&value).unwrap(), text.trim_ascii_end());
            value
        }

        const SERVICES: usize = 1_000;
        let path = std::env::temp_dir().join(format!("corelane-listings-{}", random()));
        create_data_directory(&path);
        let node = control(&path, PeerOptions::default());
        let writer = Writer::default();

        let service = |number| {
            format!(
                "---\napiVersion: v1\nkind: Service\nmetadata: {{name: s{number}}}\n\
                 spec: {{ports: [{{port: 80}}]}}\n"
            )
        };
        let file = SourceText { name: "a.yaml".into(), text: (0..SERVICES).map(service).collect() };
        node.apply(&writer, &ApplyRequest { files: vec![file], dry_run: false }).unwrap();

        let count = |prefix: &str| {
            let listing = node.documents(|key| key.name.starts_with(prefix))?;
            listing.items.collect::<Result<Vec<_>, _>>().map(|items| items.len())
        };
        let history: History = decoded(&node.history().unwrap());
        let changes: Changes = decoded(&node.changes(0).unwrap().unwrap());
        assert_eq!(history.revisions[0].changes.len(), SERVICES);
        assert_eq!(changes.changes.len(), SERVICES);
        assert_eq!(count("s"), Ok(SERVICES));

        on_full_node(|| {
            let page = Search { limit: 200, ..Search::default() };
            let rollback = |dry_run| {
                let request =
                    RollbackRequest { revision: 0, expected_revision: None, force: false, dry_run };
                node.rollback(&writer, &request)
            };

            assert_eq!(count("s99"), Ok(11));
            assert_eq!(count("s9"), Err(NoRoom));
            assert_eq!(node.history(), Err(NoRoom));
            assert_eq!(node.changes(0), Err(NoRoom));
            assert_eq!(node.search_documents(None, &page).unwrap_err(), NoRoom);
            assert_eq!(node.revision_diff(1).unwrap_err(), NoRoom);
            assert_eq!(decoded::<AuditLog>(&node.audit().unwrap()).entries.len(), 1);

            assert_eq!(rollback(true).unwrap_err().to_string(), NoRoom.to_string());
            assert_eq!(rollback(false).unwrap().documents.len(), SERVICES);
        });
        std::fs::remove_dir_all(path).unwrap();
    }

    /// In tests, a change of a few kilobytes already takes several Raft entries.
    #[test]
    fn a_follower_commits_large_changes_in_parts() {
        let root = std::env::temp_dir().join(format!("corelane-parts-{}", random()));
        let writer = Writer::default();
        let node = |name: &str, join: Option<&str>| {
            let path = root.join(name);
            create_data_directory(&path);

            let address = "127.0.0.1:0".parse().ok();
            let join = join.map(|token| token.parse().unwrap());
            Arc::new(control(&path, PeerOptions { address, join, ..PeerOptions::default() }))
        };
        let services = |port: u16| {
            let service = |number| {
                format!(
                    "---\napiVersion: v1\nkind: Service\nmetadata: {{name: s{number}}}\n\
                     spec: {{ports: [{{port: {port}}}]}}\n"
                )
            };
            let file = SourceText { name: "a.yaml".into(), text: (0..100).map(service).collect() };
            ApplyRequest { files: vec![file], dry_run: false }
        };

        let source = node("source", None);
        source.apply(&writer, &services(80)).unwrap();

        let leader = node("leader", None);
        let token = eventually(|| leader.invite(&writer)).join;
        let follower = node("follower", Some(&token));
        eventually(|| follower.start());

        let await_leader = |revision: u64| {
            eventually(|| (leader.known().revision() == revision).then_some(()).ok_or("behind"));
            assert_eq!(leader.known().documents(), source.known().documents());
        };
        let entries = || leader.cluster.get().unwrap().config_group().1.status().last_index;

        let before = entries();
        eventually(|| follower.adopt(&source.known()));
        await_leader(1);
        assert!(entries() >= before + 8);

        source.apply(&writer, &services(81)).unwrap();
        let before = entries();
        eventually(|| follower.apply(&writer, &services(81)));
        await_leader(2);
        assert!(entries() >= before + 8);

        follower.release();
        leader.release();
        std::fs::remove_dir_all(root).unwrap();
    }

    /// The admin port opens before a cluster member has loaded its cache and contacted the cluster.
    /// Meanwhile the node reports that it is starting, and rejects changes.
    #[test]
    fn a_starting_member_reports_it_and_rejects_changes() {
        let path = std::env::temp_dir().join(format!("corelane-starting-{}", random()));
        std::fs::create_dir_all(&path).expect("a folder");
        let text =
            "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec: {ports: [{port: 80}]}\n";
        let file = SourceText { name: "a.yaml".into(), text: text.into() };
        let request = || ApplyRequest { files: vec![file.clone()], dry_run: false };
        let writer = Writer::default();

        let alone = control(&path, PeerOptions::default());
        assert_eq!(alone.status().nodes[0].role, "alone");
        assert_eq!(alone.apply(&writer, &request()).expect("it is alone").revision, 1);

        let identity = Identity {
            node: 1,
            authorities: Vec::new(),
            certificate: Vec::new(),
            until_ms: 0,
            key: Vec::new(),
        };
        let (listen, address) = (([127, 0, 0, 1], 0).into(), "127.0.0.1:7900".into());
        let saved = Saved { identity, listen, address, trust: 0, host: None, proxy_only: false };
        Files::new(&path).and_then(|files| files.save(&saved)).expect("saved");
        let member = control(&path, PeerOptions::default());
        assert_eq!(member.status().nodes[0].role, "starting");
        let refused = member.apply(&writer, &request()).expect_err("others would not know");
        assert!(matches!(refused, WriteError::Unavailable(reason) if reason.contains("try again")));
        std::fs::remove_dir_all(path).expect("removed");
    }
}
