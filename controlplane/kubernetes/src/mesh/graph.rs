//! The service graph of injected sidecars, for the console.
//!
//! Each sidecar reports its request rates to the replica that it polls. The replica that serves the
//! console collects the reports of the others.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Instant;

use base::tap::{TapBatch, TapPoll};
use controlplane::ServiceGraph;
use controlplane::cluster::{ByNode, Edge, InstanceList, InstanceStatus, TrafficReports};
use futures_util::future::BoxFuture;
use raft::peer::{CallRejection, Caller, Service};
use tokio::runtime::Handle;

use super::MeshServer;
use crate::replicas::Replicas;

/// The RPC service and call number by which a control plane replica requests another replica's
/// service graph edges.
const EDGES_CALL: (u8, u8) = (0, 0);
/// The RPC service and call number by which a control plane replica fetches live request events (a
/// tap) from the sidecars connected to another replica.
const TAP_CALL: (u8, u8) = (EDGES_CALL.0, 1);

/// Collects the service graph (traffic edges and instances) of the whole mesh from all control
/// plane replicas.
#[derive(Clone)]
pub(crate) struct Graph {
    server: Arc<MeshServer>,
    replicas: Option<Arc<Replicas>>,
    runtime: Handle,
}

impl Graph {
    pub(crate) fn new(
        server: Arc<MeshServer>,
        replicas: Option<Arc<Replicas>>,
        runtime: Handle,
    ) -> Self {
        Self { server, replicas, runtime }
    }
}

impl ServiceGraph for Graph {
    fn edges(&self) -> ByNode<Vec<Edge>> {
        let own = self.server.traffic_reports().edges(Instant::now());
        let mut all = ByNode::from([("this replica".into(), Some(own))]);
        let others = self.replicas.iter().map(|replicas| replicas.call_others(EDGES_CALL, &[]));
        for (ip, response) in others.flat_map(|calls| self.runtime.block_on(calls)) {
            let edges = response.ok().and_then(|body| serde_json::from_slice(&body).ok());
            all.insert(ip.to_string(), edges);
        }
        all
    }

    fn tap(&self, poll: &TapPoll) -> ByNode<TapBatch> {
        let mut all = ByNode::from([("this replica".into(), self.server.taps.poll(poll).ok())]);
        let body = serde_json::to_vec(poll).unwrap_or_default();
        let others = self.replicas.iter().map(|replicas| replicas.call_others(TAP_CALL, &body));
        for (ip, response) in others.flat_map(|calls| self.runtime.block_on(calls)) {
            let batch = response.ok().and_then(|body| serde_json::from_slice(&body).ok());
            all.insert(format!("replica {ip}"), batch.flatten());
        }
        all
    }

    fn instances(&self) -> InstanceList {
        let catalog = self.server.catalog.borrow().clone();
        let mut items = Vec::new();
        for (name, service) in catalog.iter().flat_map(|catalog| &catalog.services.all) {
            let service = &service.content;
            items.extend(service.instances.iter().map(|instance| {
                let peers = catalog.as_ref().and_then(|it| it.peers.all.get(name.namespace()));
                let peer = peers.and_then(|peers| peers.content.get(&instance.address.ip()));
                let identity = peer.map(|it| &it.identity).or(service.identities.first());
                InstanceStatus {
                    zone: String::new(),
                    service: name.clone(),
                    identity: identity.unwrap_or(name).spiffe_id(&self.server.trust_domain),
                    address: instance.address,
                    ports: instance.ports.clone(),
                    ready: instance.ready,
                }
            }));
        }
        InstanceList { items }
    }
}

/// The handler of [`EDGES_CALL`] and [`TAP_CALL`], with its service number.
pub(crate) fn graph_service(server: &Arc<MeshServer>) -> (u8, Arc<dyn Service>) {
    (EDGES_CALL.0, server.clone())
}

impl MeshServer {
    pub(super) fn traffic_reports(&self) -> MutexGuard<'_, TrafficReports> {
        self.traffic.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Service for MeshServer {
    fn respond(
        &self,
        caller: Caller,
        call: u8,
        body: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, CallRejection>> {
        Box::pin(async move {
            let response = match (EDGES_CALL.0, call) {
                _ if caller.node.is_none() => return Err("only replicas may call".into()),
                EDGES_CALL => serde_json::to_vec(&self.traffic_reports().edges(Instant::now())),
                TAP_CALL => serde_json::from_slice(&body)
                    .and_then(|poll| serde_json::to_vec(&self.taps.poll(&poll).ok())),
                _ => return Err(format!("there is no call {call} in this version").into()),
            };
            response.map_err(|error| error.to_string().into())
        })
    }
}
