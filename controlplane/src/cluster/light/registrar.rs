//! Passes the registrations and lease renewals of a node's sidecars to the leader, in batches.

use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use documents::configuration::Change;
use documents::light_member::MemberName;
use net::runtime::random;
use raft::now_ms;
use tokio::sync::Notify;

use super::MeshCommand;
use super::state::Registration;
use crate::cluster::machine::{Command, Response};
use crate::cluster::member::{Member, RENEW_LEASES, SHORT, lock};
use crate::mesh::service_document;

/// Time between two batches of instance registrations. It limits the rate of Raft commands from
/// this node.
const BATCH_PAUSE: Duration = Duration::from_millis(50);
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Time without leader contact after which this node's workers and sidecars should try another
/// node. Longer than an election.
const MAX_ISOLATION: Duration = Duration::from_secs(3);
/// Maximum number of attempts to create Services, which can conflict with other configuration
/// changes.
const WRITE_ATTEMPTS: usize = 10;

/// Batches this node's registrations and lease renewals for the leader.
#[derive(Debug, Default)]
pub(super) struct Registrar {
    pending: Mutex<HashMap<(MemberName, u64), Registration>>,
    has_pending: Notify,
    renewed: Mutex<Vec<u64>>,
    /// The time since which renewals have not reached a leader.
    isolated_since: Mutex<Option<Instant>>,
}

impl Registrar {
    /// Queues the registration of a service instance. If it fails, the sidecar's next poll repeats
    /// it.
    pub(super) fn register(&self, registration: Registration) {
        lock(&self.pending).insert((registration.service.clone(), registration.id), registration);
        self.has_pending.notify_one();
    }

    pub(super) fn renew(&self, instance: u64) {
        lock(&self.renewed).push(instance);
    }

    /// Whether this node cannot reach a leader to renew leases, in which case its mesh state may be
    /// stale, too.
    pub(super) fn is_isolated(&self) -> bool {
        lock(&self.isolated_since).is_some_and(|since| since.elapsed() > MAX_ISOLATION)
    }

    pub(super) async fn propose_registrations(&self, member: &Member) {
        loop {
            self.has_pending.notified().await;
            let batch: Vec<_> = std::mem::take(&mut *lock(&self.pending)).into_values().collect();
            if batch.is_empty() {
                continue;
            }
            // First, so that routes can refer to a Service once its instance is listed.
            create_services(member, &batch).await;
            let command = Command::Mesh(MeshCommand::Register(batch));
            if let Err(error) = member.commit_with_retry(&command).await {
                tracing::debug!("cannot register instances: {error}");
            }
            tokio::time::sleep(BATCH_PAUSE).await;
        }
    }

    pub(super) async fn forward_renewals(&self, member: &Member) {
        loop {
            let (began, mut renewed) = (Instant::now(), std::mem::take(&mut *lock(&self.renewed)));
            if send_renewals(member, &renewed).await {
                *lock(&self.isolated_since) = None;
            } else {
                lock(&self.isolated_since).get_or_insert(began);
                if !self.is_isolated() {
                    lock(&self.renewed).append(&mut renewed);
                }
            }
            tokio::time::sleep(RENEW_INTERVAL).await;
        }
    }
}

/// Sends lease renewals to the leader. Returns whether it has accepted them.
async fn send_renewals(member: &Member, instances: &[u64]) -> bool {
    let status = member.group.status();
    if status.leader == Some(member.id()) {
        member.leases.renew(instances, Instant::now());
        return member.leads(&status);
    }
    let leader = status.leader.and_then(|node| Some((node, &**status.members.get(&node)?)));
    let Some(leader) = leader else { return false };
    member.ask::<()>(leader, RENEW_LEASES, &instances, SHORT).await.is_ok()
}

impl Member {
    /// Renews the service instance leases that another node has forwarded, if this node is the Raft
    /// leader.
    pub(in crate::cluster) fn renew_leases(&self, instances: &[u64]) -> Result<(), &'static str> {
        if !self.leads(&self.group.status()) {
            return Err("this node does not lead");
        }
        self.leases.record_contact(Instant::now());
        self.leases.renew(instances, Instant::now());
        Ok(())
    }
}

/// Creates a Service document for each registering instance whose Service does not exist yet.
async fn create_services(member: &Member, batch: &[Registration]) {
    let gateway = MemberName::gateway();
    let services = batch.iter().filter(|it| it.service != gateway);
    let wanted: BTreeMap<_, _> =
        services.filter_map(|it| Some((&it.service, &it.instance.as_ref()?.ports))).collect();
    for _ in 0..WRITE_ATTEMPTS {
        let state = member.replicated.borrow().configuration.clone();
        let documents = wanted.iter().map(|(name, ports)| service_document(name, ports));
        let documents: Vec<_> =
            documents.filter(|change| !state.documents().contains(&change.key)).collect();
        if documents.is_empty() {
            return;
        }
        let change = Change {
            base: state.revision(),
            id: random(),
            at_ms: now_ms(),
            by: "sidecar".into(),
            from: String::new(),
            what: "register".into(),
            documents,
        };
        match member.commit_with_retry(&Command::Write(change)).await {
            Ok(Response::Stale) => tokio::time::sleep(BATCH_PAUSE).await,
            _ => return,
        }
    }
}
