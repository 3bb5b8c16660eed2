//! `serve --kubernetes`: its flags, and the adapter between the controller and the node's proxy.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use controlplane::kubernetes::{
    Controller, Endpoints, GatewayOptions, MeshOptions, Options, Proxy, ProxyError, Role, Stats,
    UnavailablePorts,
};
use controlplane::resources::model::Id;
use controlplane::{DocumentSource, Loaded};
use dataplane::proxy::{ActiveInputs, EndpointGroup};
use dataplane::tls::{self, Identity, IdentityError};

use crate::node::config::listeners::Listeners;
use crate::node::config::reload::Reload;
use crate::node::options::{ServeOptions, address_as_in};
use crate::node::signals::Orders;

const HEADING: &str = "Kubernetes";
/// The default port of `--http`.
const DEFAULT_HTTP_PORT: u16 = 8080;

/// The flags of `corelane serve` for Kubernetes.
#[derive(Clone, Debug, Args)]
pub(crate) struct KubernetesOptions {
    /// Be a Gateway API controller: read Gateways, routes, Services and policies from the API server, and
    /// write their status.
    #[arg(long = "kubernetes", id = "kubernetes", help_heading = HEADING, conflicts_with_all = ["config", "proxy", "join", "join_file", "peer"])]
    pub(crate) is_enabled: bool,
    /// File with the API server's address and the credentials. Default: the variable KUBECONFIG, or else the
    /// service account of the pod.
    #[arg(long, help_heading = HEADING, value_name = "FILE", requires = "kubernetes")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// Service in front of this node and its replicas. Gateways get its addresses, and the replicas share a
    /// Lease with its name. Default: none.
    #[arg(long, help_heading = HEADING, value_name = "NAMESPACE/NAME", requires = "kubernetes", value_parser = object_id)]
    publish_service: Option<Id>,
    /// Serve only this Gateway, so that it can have an address of its own. Can be repeated. Default: all
    /// Gateways whose class has the controller corelane.dev/gateway.
    #[arg(long, help_heading = HEADING, value_name = "NAMESPACE/NAME", requires = "kubernetes", conflicts_with = "mesh", value_parser = object_id)]
    gateway: Vec<Id>,
    /// Inject sidecars and be their control plane, instead of serving Gateways.
    #[arg(long, help_heading = HEADING, requires_all = ["kubernetes", "publish_service"])]
    mesh: bool,
    /// Address for sidecars. The published Service must have the same port.
    #[arg(long, help_heading = HEADING, value_name = "ADDRESS", requires = "mesh", default_value = "0.0.0.0:15012", value_parser = address_as_in("0.0.0.0:15012"))]
    mesh_listen: SocketAddr,
    /// Address of the admission webhook, with TLS.
    #[arg(long, help_heading = HEADING, value_name = "ADDRESS", requires = "mesh", default_value = "0.0.0.0:9443", value_parser = address_as_in("0.0.0.0:9443"))]
    webhook_listen: SocketAddr,
    /// Container image of injected sidecars.
    #[arg(long, help_heading = HEADING, value_name = "IMAGE", requires = "mesh", default_value = "corelane")]
    sidecar_image: String,
    /// Requests and limits of injected containers, as the field `resources` of a container.
    #[arg(long, help_heading = HEADING, value_name = "JSON", requires = "mesh", default_value = "{}", value_parser = json_object)]
    sidecar_resources: JsonObject,
}

type JsonObject = serde_json::Map<String, serde_json::Value>;

fn json_object(text: &str) -> Result<JsonObject, serde_json::Error> {
    serde_json::from_str(text)
}

fn object_id(text: &str) -> Result<Id, &'static str> {
    let is_name = |name: &str| {
        !name.is_empty()
            && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
    };
    let parts =
        text.split_once('/').filter(|(namespace, name)| is_name(namespace) && is_name(name));
    let (namespace, name) =
        parts.ok_or("expected NAMESPACE/NAME, as in corelane-system/corelane")?;
    Ok(Id { namespace: namespace.into(), name: name.into() })
}

/// Starts the controller, if the node has `--kubernetes`.
///
/// # Errors
/// One line for the operator.
pub(crate) fn start(
    options: &ServeOptions,
    listeners: &Listeners,
    orders: &Orders,
    stats: &Arc<Stats>,
) -> Result<Option<Controller>, String> {
    let flags = &options.kubernetes;
    if !flags.is_enabled {
        return Ok(None);
    }
    let role = if flags.mesh {
        let listen = |flag: &str, address| {
            dataplane::net::listen_on(address).map_err(|reason| format!("{flag}: {reason}"))
        };
        Role::Mesh(MeshOptions {
            sidecar_listener: listen("--mesh-listen", flags.mesh_listen)?,
            webhook_listener: listen("--webhook-listen", flags.webhook_listen)?,
            image: flags.sidecar_image.clone(),
            resources: flags.sidecar_resources.clone().into(),
            trust_domain: options.trust_domain.clone().unwrap_or_else(|| "cluster.local".into()),
        })
    } else {
        let bound = listeners.bound().map(|address| (address.port(), listeners.is_tls(address)));
        let default = options.http.is_none().then_some((DEFAULT_HTTP_PORT, false));
        Role::Gateway(GatewayOptions {
            proxy: Box::new(NodeProxy(orders.clone())),
            only: flags.gateway.clone(),
            fixed_ports: bound.chain(default).collect(),
        })
    };
    let from_environment = std::env::var_os("KUBECONFIG").filter(|path| !path.is_empty());
    let kubeconfig = flags.kubeconfig.clone().or(from_environment.map(PathBuf::from));
    let options = Options { kubeconfig, service: flags.publish_service.clone(), role };
    Controller::start(options, stats.clone()).map(Some).map_err(|error| error.to_string())
}

/// Passes the controller's changes to the control thread, and waits for them.
struct NodeProxy(Orders);

impl Proxy for NodeProxy {
    fn check_key_pair(&self, certificate: &[u8], key: &[u8]) -> Result<(), ProxyError> {
        match Identity::from_pem(certificate, key) {
            // The certificate store offers the old certificate until the new one is valid.
            Ok(_) | Err(IdentityError::NotYetValid(_)) => Ok(()),
            Err(error) => Err(ProxyError(error.to_string())),
        }
    }

    fn check_authorities(&self, pem: &str) -> Result<(), ProxyError> {
        tls::authorities(pem.as_bytes()).map(drop).map_err(ProxyError)
    }

    fn serve(
        &self,
        loaded: Loaded,
        source: DocumentSource,
        endpoints: Endpoints,
    ) -> Result<UnavailablePorts, ProxyError> {
        let task = move |reload: &mut Reload| {
            reload.serve_loaded(loaded, source, |old, next, inputs| {
                // Looking for loops takes system calls, so endpoints that were checked are kept.
                let has_same_ports = old.listeners.addresses().eq(next.addresses());
                for (backend, addresses) in endpoints {
                    let known = old.inputs.mesh.endpoints.get(&backend).filter(|_| has_same_ports);
                    let known =
                        known.filter(|groups| groups.iter().all(|it| it.addresses == addresses));
                    let groups = known.cloned().unwrap_or_else(|| endpoint_groups(addresses, next));
                    inputs.mesh.endpoints.insert(backend, groups);
                }
            })?;
            Ok(reload.listeners.refused().map(|(port, reason)| (port, reason.into())).collect())
        };
        self.0.run(task).flatten().map_err(ProxyError)
    }

    fn serve_endpoints(&self, endpoints: Endpoints) -> Result<(), ProxyError> {
        let task = move |reload: &mut Reload| {
            let mut inputs: ActiveInputs = reload.inputs.clone();
            for (backend, addresses) in endpoints {
                inputs
                    .mesh
                    .endpoints
                    .insert(backend, endpoint_groups(addresses, &reload.listeners));
            }
            let config = reload.served.subscribe().get().config().clone();
            reload.serve_with(config, inputs)
        };
        self.0.run(task).flatten().map_err(ProxyError)
    }

    fn can_open_more_ports(&self) -> bool {
        self.0.run(|reload| reload.listeners.could_open_more()).unwrap_or(false)
    }
}

/// Leaves out the node's own listeners, where requests would loop.
fn endpoint_groups(mut addresses: Vec<SocketAddr>, listeners: &Listeners) -> Vec<EndpointGroup> {
    addresses.retain(|address| listeners.reached_by(*address).is_none());
    vec![EndpointGroup { addresses, tls: None, is_reserve: false }]
}
