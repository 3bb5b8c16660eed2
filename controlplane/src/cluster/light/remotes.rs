//! Multi-cluster mesh: each cluster's leader polls the other clusters for their CAs and exported
//! Services, authenticating with a token as sidecars do.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use documents::configuration::DocumentChange;
use documents::light_member::{MemberName, Right, Role};
use futures_util::future::join_all;
use net::light::{LightClient, LightError, LightJoin, calls};
use serde_json::{Value, json};

use super::admin::RoleError;
use super::server::LightServer;
use super::session::Session;
use super::{LinkedCluster, MeshCommand, RoleTokenRequest};
use crate::cluster::machine::Command;
use crate::cluster::member::lock;
use crate::cluster::{Cluster, workload};
use crate::mesh::{RemoteSpec, RemoteView};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum JSON size of a remote cluster's report of its CAs, gateways and exports. Each change to
/// it is written to this cluster's Raft log.
const MAX_VIEW_BYTES: usize = 1 << 20;

/// The connection to one other cluster.
struct Remote {
    spec: RemoteSpec,
    client: LightClient,
    /// The last error that was logged.
    error: Option<LightError>,
    /// The time of the last poll that succeeded, or of the first one.
    reached: Instant,
}

impl Remote {
    fn new(spec: &RemoteSpec) -> Option<Self> {
        let join = LightJoin {
            token: spec.token.clone()?,
            addresses: vec![spec.addresses.first()?.clone()],
        };
        let client = LightClient::new(&join);
        client.set_nodes(spec.addresses.clone());
        Some(Self { spec: spec.clone(), client, error: None, reached: Instant::now() })
    }

    /// Polls the remote cluster for its CAs, gateways and exported Services. Returns `None` if the
    /// `last` result should be kept.
    async fn poll(&mut self, name: &str, last: Option<&RemoteView>) -> Option<RemoteView> {
        let response = self.client.call(calls::EXPORTS, b"null", CALL_TIMEOUT).await;
        let response = response.and_then(|body| decode_view(&body, &self.spec.trust_domain));
        if let Err(error) = &response
            && self.error.as_ref().map(std::mem::discriminant)
                != Some(std::mem::discriminant(error))
        {
            tracing::warn!("cannot get the exports of RemoteCluster {name}: {error}");
        }
        self.error = response.as_ref().err().cloned();
        if response.is_ok() {
            self.reached = Instant::now();
        }
        match response {
            Err(LightError::Rejected(_)) => Some(RemoteView {
                exports: BTreeMap::new(),
                busy_exports: BTreeMap::new(),
                ..last?.clone()
            }),
            response => response.ok(),
        }
    }
}

fn decode_view(body: &[u8], trust_domain: &str) -> Result<RemoteView, LightError> {
    if body.len() > MAX_VIEW_BYTES {
        let text = format!("they have {} bytes, and the limit is {MAX_VIEW_BYTES}", body.len());
        return Err(LightError::Failed(text));
    }
    let view: RemoteView = serde_json::from_slice(body)?;
    if view.trust_domain != trust_domain {
        return Err(LightError::Failed(format!("its trust domain is {:?}", view.trust_domain)));
    }
    Ok(view)
}

impl LightServer {
    /// Polls the other clusters of a multi-cluster mesh. Runs on every node, but acts only on the
    /// Raft leader.
    pub(super) async fn poll_remotes(&self) {
        let mut remotes = BTreeMap::<String, Remote>::new();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let catalog = self.catalog.borrow().clone();
            let (specs, known) = (catalog.remote_specs(), &catalog.mesh.remotes);
            if !self.member.leads(&self.member.group.status()) {
                remotes.clear();
                lock(&self.member.linked).clear();
                continue;
            }
            remotes.retain(|name, remote| specs.get(name) == Some(&remote.spec));
            for (name, spec) in specs {
                if !remotes.contains_key(name) {
                    remotes.extend(Remote::new(spec).map(|remote| (name.clone(), remote)));
                }
            }
            let removed = known.keys().filter(|name| !remotes.contains_key(*name));
            let removed: Vec<_> = removed.map(|name| (name.clone(), None)).collect();
            let polls = remotes.iter_mut().map(async |(name, remote)| {
                catalog.add_reported_nodes(name, &remote.client);
                let mut view = remote.poll(name, known.get(name)).await?;
                if self.member.has_member_below(crate::cluster::features::BUSY_PORTS) {
                    view.busy_exports.clear();
                }
                (known.get(name) != Some(&view)).then(|| (name.clone(), Some(view)))
            });
            for (name, view) in join_all(polls).await.into_iter().flatten().chain(removed) {
                self.store_remote(&name, known.get(&name), view).await;
            }
            for (name, remote) in &remotes {
                let issued = remote.client.enrolment().token;
                let stored = remote.spec.token.as_ref();
                if let Some(stored) = stored.filter(|stored| stored.anchor() != issued.anchor()) {
                    self.member.store_remote_token(name, stored, &issued).await;
                }
            }
            let describe = |(name, it): (&String, &Remote)| {
                LinkedCluster::new(name, &it.spec, it.error.as_ref(), it.reached)
            };
            *lock(&self.member.linked) = remotes.iter().map(describe).collect();
        }
    }

    /// Commits a changed report of a remote cluster. After a failure, the next poll repeats it.
    async fn store_remote(&self, name: &str, old: Option<&RemoteView>, new: Option<RemoteView>) {
        let nodes = new.as_ref().map(|view| view.nodes.clone()).unwrap_or_default();
        let command = Command::Mesh(MeshCommand::Remote(name.into(), new));
        if self.member.commit_with_retry(&command).await.is_ok()
            && !nodes.is_empty()
            && old.is_none_or(|old| old.nodes != nodes)
        {
            tracing::info!("RemoteCluster {name} has the nodes {nodes:?}");
        }
    }
}

impl Session<'_> {
    /// Serves `EXPORTS`: this cluster's CAs, gateways and exported services.
    pub(super) fn exports(&self) -> Result<RemoteView, LightError> {
        lock(&self.server.member.programs).note_request(std::time::Instant::now());
        let catalog = self.server.catalog.borrow().clone();
        if catalog.is_isolated || catalog.mesh.is_unused() {
            return Err(LightError::Unavailable("the node has no contact to a leader".into()));
        }
        // Each holder of a token learns the nodes when it connects. A claimed right, even a revoked
        // one, only shows that all nodes of the caller can store them.
        let nodes = if self.claims.rights.is_empty() { Vec::new() } else { self.server.nodes() };
        Ok(RemoteView { nodes, ..catalog.exports() })
    }
}

impl Cluster {
    /// The state of each RemoteCluster, if this node is the leader.
    pub(crate) fn linked_clusters(&self) -> Vec<LinkedCluster> {
        lock(&self.member.linked).clone()
    }

    /// The cluster's trust domain; empty before its first token with a role.
    pub(crate) fn trust_domain(&self) -> String {
        self.member.replicated.borrow().mesh.trust_domain.clone()
    }

    /// Builds the RemoteCluster document that other clusters apply to connect to this one.
    pub(crate) fn export(
        &self,
        name: &str,
        share: &[Right],
        trust_domain: Option<String>,
    ) -> Result<Value, RoleError> {
        let holder = MemberName::new("cluster", name)?;
        let request = RoleTokenRequest {
            role: Role::Cluster,
            name: holder,
            valid_seconds: None,
            trust_domain,
        };
        let (token, own) = self.runtime.block_on(self.member.role_token(&request, share))?;
        let others = self.member.group.status().members.into_values().filter(|it| *it != own);
        let addresses: Vec<_> = [own.clone()].into_iter().chain(others).collect();
        Ok(json!({
            "apiVersion": "corelane.dev/v1",
            "kind": "RemoteCluster",
            "metadata": {"name": name},
            "spec": {
                "trustDomain": self.member.replicated.borrow().mesh.trust_domain.clone(),
                "certificateAuthorities": workload::authorities(&self.member.workload_authorities()),
                "addresses": addresses,
                "token": token,
            },
        }))
    }

    /// Rejects a RemoteCluster that claims this cluster's own trust domain.
    pub(crate) fn check_remotes(&self, changes: &[DocumentChange]) -> Result<(), RoleError> {
        let own = self.member.replicated.borrow().mesh.trust_domain.clone();
        let remotes = changes.iter().filter(|change| change.key.kind == "RemoteCluster");
        for change in remotes {
            let document =
                change.text.as_ref().and_then(|it| serde_json::from_str::<Value>(it).ok());
            if document.is_some_and(|it| it["spec"]["trustDomain"] == own) {
                return Err(RoleError::OwnDomain(change.key.name.clone(), own));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_oversized_view_is_rejected() {
        let decode = |bytes: usize| {
            let view = RemoteView { authorities: "a".repeat(bytes), ..RemoteView::default() };
            decode_view(&serde_json::to_vec(&view).unwrap(), "")
        };
        assert!(decode(MAX_VIEW_BYTES / 2).is_ok());
        assert!(decode(MAX_VIEW_BYTES).unwrap_err().to_string().contains("the limit is"));
    }
}
