//! Carries the calls between a standby cluster and its source. The data plane decides what they mean;
//! this module checks the right, and knows where each RemoteCluster is.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use base::pairing::Pairing;
use documents::light_member::Right;
use futures_util::future::join_all;
use net::light::{LightClient, LightError, LightJoin, calls};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use super::catalog::Catalog;
use super::server::LightServer;
use super::session::Session;
use crate::cluster::member::lock;
use crate::cluster::{StandbyPlane, data_plane};
use crate::mesh::RemoteSpec;

const PAIRING_TIMEOUT: Duration = Duration::from_secs(2);
const PULL_TIMEOUT: Duration = Duration::from_secs(4);
/// How often the cache's primary asks another cluster for its pairing.
const PRIMARY_INTERVAL: Duration = Duration::from_millis(200);
/// How often the other nodes ask for it. They need it only when they take over.
const REPLICA_INTERVAL: Duration = Duration::from_secs(1);
/// Number of nodes of another cluster that are asked at once, so that a dead one delays nothing.
const POLLED_NODES: usize = 3;

/// Receives the response to a standby's request, or the reason why there is none.
pub type PullCompletion = Box<dyn FnOnce(Result<Vec<u8>, LightError>) + Send>;

/// The body of `PAIRING`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PairingRequest {
    /// The caller's trust domain, which identifies its RemoteCluster.
    trust_domain: String,
    /// The caller's pairing with this cluster. It only raises a problem, and never changes a role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pairing: Option<Pairing>,
}

fn shares_keys(spec: &RemoteSpec) -> bool {
    spec.token.as_ref().is_some_and(|token| token.claims_right(Right::Keys))
}

/// Creates a client that begins with the node at index `first`.
fn connect(spec: &RemoteSpec, first: usize) -> Option<LightClient> {
    let mut addresses = spec.addresses.clone();
    addresses.insert(0, addresses.get(first)?.clone());
    Some(LightClient::new(&LightJoin { token: spec.token.clone()?, addresses }))
}

fn missing_token(name: &str) -> LightError {
    LightError::Failed(format!(
        "there is no RemoteCluster {name} from `corelane cluster export {name} --share keys`"
    ))
}

/// Sends a standby's requests to its source. A node that is not the source's primary declines, and
/// the client moves on to the next one.
#[derive(Debug)]
pub struct RemoteKeys {
    runtime: Handle,
    catalog: watch::Receiver<Arc<Catalog>>,
    /// The client, while it has no call in flight, with the document that it was made from.
    idle: Arc<Mutex<Option<(RemoteSpec, LightClient)>>>,
}

impl RemoteKeys {
    /// Starts a call to the RemoteCluster `name`, without blocking.
    pub fn pull(&self, name: &str, request: Vec<u8>, complete: PullCompletion) {
        let (catalog, idle, name) = (self.catalog.clone(), self.idle.clone(), name.to_owned());
        self.runtime.spawn(async move {
            let spec = catalog.borrow().remote_specs().get(&name).cloned();
            let known = lock(&idle).take().filter(|(old, _)| Some(old) == spec.as_ref());
            let new = || spec.and_then(|spec| connect(&spec, 0).map(|client| (spec, client)));
            let Some((spec, mut client)) = known.or_else(new) else {
                return complete(Err(missing_token(&name)));
            };
            catalog.borrow().add_reported_nodes(&name, &client);
            let response = client.call(calls::PULL_KEYS, &request, PULL_TIMEOUT).await;
            *lock(&idle) = Some((spec, client));
            complete(response);
        });
    }
}

/// Creates clients of the clusters that share their keys with this one.
#[derive(Debug, Default)]
pub(in crate::cluster) struct PairedCluster(OnceLock<watch::Receiver<Arc<Catalog>>>);

impl PairedCluster {
    /// Creates a client of the RemoteCluster `name`, without connecting it.
    pub(in crate::cluster) fn client(&self, name: &str) -> Result<LightClient, LightError> {
        let catalog = self.0.get().ok_or_else(|| missing_token(name))?.borrow().clone();
        let spec = catalog.remote_specs().get(name).filter(|spec| shares_keys(spec));
        let client = spec.and_then(|spec| connect(spec, 0)).ok_or_else(|| missing_token(name))?;

        catalog.add_reported_nodes(name, &client);
        Ok(client)
    }
}

impl LightServer {
    /// Connects the data plane to the clusters that share their keys, and keeps asking them for
    /// their pairings.
    pub(super) async fn link_standby(&self, plane: &dyn StandbyPlane) {
        let (runtime, mut catalog) = (Handle::current(), self.catalog.subscribe());
        plane.link_source(RemoteKeys { runtime, catalog: catalog.clone(), idle: Arc::default() });
        self.member.paired_cluster.0.get_or_init(|| catalog.clone());
        let sharing = |catalog: &Catalog| -> BTreeMap<String, RemoteSpec> {
            let specs = catalog.remote_specs().iter().filter(|(_, spec)| shares_keys(spec));
            specs.map(|(name, spec)| (name.clone(), spec.clone())).collect()
        };
        loop {
            let specs = sharing(&catalog.borrow_and_update());
            let clients = specs.iter().flat_map(|(name, spec)| {
                (0..POLLED_NODES).filter_map(move |node| Some((name, connect(spec, node)?)))
            });
            let polls =
                join_all(clients.map(|(name, client)| self.poll_pairing(plane, name, client)));
            let report_missing_token = async {
                loop {
                    let pairing = self.member.pairing().filter(|it| !specs.contains_key(&it.peer));
                    pairing
                        .iter()
                        .for_each(|it| plane.report_peer(&it.peer, Err(missing_token(&it.peer))));
                    tokio::time::sleep(REPLICA_INTERVAL).await;
                }
            };
            tokio::select! {
                _ = futures_util::future::join(polls, report_missing_token) => {}
                _ = catalog.wait_for(|catalog| sharing(catalog) != specs) => {}
            }
        }
    }

    async fn poll_pairing(&self, plane: &dyn StandbyPlane, name: &str, mut client: LightClient) {
        loop {
            let primary = self.member.replica_map().map(|map| map.sets[0].primary);
            if primary.is_some() {
                let trust_domain = self.member.replicated.borrow().mesh.trust_domain.clone();
                let pairing = self.member.pairing().filter(|own| own.peer == name);
                let request = PairingRequest { trust_domain, pairing };
                self.catalog.borrow().add_reported_nodes(name, &client);
                let response: Result<Option<Pairing>, _> =
                    client.call_json(calls::PAIRING, &request, PAIRING_TIMEOUT).await;
                if let Ok(Some(peer)) = &response {
                    self.member.observe_peer(peer);
                }
                plane.report_peer(name, response);
            }
            let is_replica = primary.is_some_and(|node| node != self.member.id());
            tokio::time::sleep(if is_replica { REPLICA_INTERVAL } else { PRIMARY_INTERVAL }).await;
        }
    }
}

impl Session<'_> {
    fn check_keys_right(&self) -> Result<(), LightError> {
        let mesh = self.server.member.replicated.borrow().mesh.clone();
        mesh.check_revocation(&self.claims)?;
        Ok(mesh.check_right(&self.claims, Right::Keys)?)
    }

    /// Serves `PAIRING`: this cluster's pairing with the caller, or why there can be none.
    pub(super) fn pairing(&self, request: &[u8]) -> Result<Option<Pairing>, LightError> {
        self.check_keys_right()?;
        let (member, catalog) = (&self.server.member, self.server.catalog.borrow().clone());
        if !data_plane::has_leader(member) {
            return Err(LightError::Unavailable("the node has no contact to a leader".into()));
        }
        let request: PairingRequest = serde_json::from_slice(request)?;
        let is_caller = |spec: &RemoteSpec| spec.trust_domain == request.trust_domain;
        let (specs, pairing) = (catalog.remote_specs(), member.pairing());
        let reason = match (&pairing, member.replica_map()) {
            (Some(it), _) if specs.get(&it.peer).is_some_and(is_caller) => {
                request.pairing.iter().for_each(|peer| member.observe_peer(peer));
                return Ok(pairing);
            }
            _ if !specs.values().any(|spec| is_caller(spec) && shares_keys(spec)) => {
                "it has no RemoteCluster for this cluster; apply the output of `corelane cluster \
                 export NAME --share keys` there"
            }
            (Some(it), _) if it.is_live() => "it is paired with another cluster",
            (_, None) => "its Keyspace has no spec.cluster",
            (_, Some(map)) if map.is_sharded() => "its cache is sharded, and cannot have a standby",
            _ => return Ok(None),
        };
        Err(LightError::Failed(reason.into()))
    }

    /// Serves `VERIFY_KEYS`.
    pub(super) async fn verify_keys(&self, request: &[u8]) -> Result<Vec<u8>, LightError> {
        self.check_keys_right()?;
        Ok(self.server.member.verify_for_peer(request).await?)
    }

    /// Serves `PULL_KEYS`.
    pub(super) async fn pull_keys(&self, request: &[u8]) -> Result<Vec<u8>, LightError> {
        self.check_keys_right()?;
        let unavailable = || LightError::Unavailable("the node is not the cache's primary".into());
        let data_plane = self.server.member.own.data_plane.as_ref().ok_or_else(unavailable)?;
        let (sender, response) = oneshot::channel();
        data_plane.serve_standby(request.into(), Box::new(move |it| drop(sender.send(it))));
        let response = response.await.map_err(|_| unavailable())?;
        // The right may have been revoked while the request waited.
        self.check_keys_right().map(|()| response)
    }
}
