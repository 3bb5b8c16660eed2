//! The gateway as a client of the mesh. It gets a certificate for its service account, and learns
//! which pods have a sidecar. Its endpoints still come from its own EndpointSlices.

use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use controlplane::mesh::{Agent, AgentEvent, SidecarSpec, SidecarStatus, TrafficByCallee};
use documents::light_member::MemberName;
use net::light::{LightJoin, RoleToken};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value;

use crate::RETRY_INTERVAL;
use crate::client::ApiClient;
use crate::mesh::webhook_path;
use crate::objects::text;
use crate::store::Event;

/// How a gateway reaches the control plane of the mesh.
#[derive(Clone)]
pub struct MeshAccess {
    /// The control plane's Service. Its webhook configuration has the same name.
    pub service: MemberName,
    /// The `HOST:PORT` of the control plane's Service.
    pub address: String,
    /// The file with a token of the pod's service account.
    pub token_file: PathBuf,
    /// The directory that keeps the certificate and the mesh's pods across a restart of the container.
    pub data_dir: Option<PathBuf>,
    /// Reads the counters of the gateway's requests to each Service, for the service graph.
    pub traffic: Arc<dyn Fn() -> TrafficByCallee + Send + Sync>,
}

/// A gateway has its own probes and metrics, so it reports only its request counters to the mesh.
impl SidecarStatus for MeshAccess {
    fn unready(&self) -> Option<&'static str> {
        None
    }

    fn metrics(&self) -> String {
        String::new()
    }

    fn traffic(&self) -> TrafficByCallee {
        (self.traffic)()
    }
}

/// Connects to the mesh control plane, and forwards each new mesh configuration to the controller's
/// object store.
pub(crate) async fn join_mesh(client: ApiClient, access: MeshAccess, events: flume::Sender<Event>) {
    let MeshAccess { service, address, token_file, data_dir, .. } = access.clone();
    let anchor = loop {
        match client.get(&webhook_path(service.name())).await {
            Ok(configuration) => match configuration.as_ref().and_then(anchor) {
                Some(anchor) => break anchor,
                None => tracing::debug!("the mesh {service} has published no CA yet"),
            },
            Err(error) => client.report("read the mesh's CA", &error),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    // The control plane takes our name from the token of the service account.
    let join = LightJoin {
        token: RoleToken::unsigned(&anchor, service.clone()),
        addresses: vec![address],
    };
    let spec = SidecarSpec {
        zone: String::new(),
        name: service,
        ports: Vec::new(),
        upstreams: Vec::new(),
        is_transparent: false,
        exposes_loopback: false,
        token_file: Some(token_file),
    };
    let report = move |event| match event {
        AgentEvent::Changed(snapshot) => drop(events.send(Event::Mesh(snapshot))),
        AgentEvent::Rejected(reason) => tracing::error!("cannot join the mesh: {reason}"),
        AgentEvent::Registered(..) => {}
    };
    match Agent::start(&join, &spec, data_dir.as_deref(), None, Arc::new(access), Box::new(report))
    {
        Ok(_agent) => std::future::pending().await,
        Err(error) => tracing::error!("cannot join the mesh: {error}"),
    }
}

/// Extracts the CA certificate from the `caBundle` of a webhook configuration.
fn anchor(configuration: &Value) -> Option<CertificateDer<'static>> {
    let pem = STANDARD.decode(text(&configuration["webhooks"][0]["clientConfig"]["caBundle"]));
    CertificateDer::from_pem_slice(&pem.ok()?).ok()
}
