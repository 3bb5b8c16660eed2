//! `serve --kubernetes`: its flags, and the start of the controller.

mod node_proxy;

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use documents::light_member::MemberName;
use documents::resources::model::Id;
use kubernetes::{
    Controller, GatewayOptions, MeshAccess, MeshOptions, Options, ReplicaOptions, Role,
    SidecarTemplate, Stats,
};
use net::otlp::Collector;

use crate::node::cluster::peers::ClusterBridge;
use crate::node::config::listeners::Listeners;
use crate::node::observe::stats::outbound_traffic;
use crate::node::options::{ServeOptions, address_as_in};
use crate::node::signals::Orders;
use node_proxy::NodeProxy;

const HEADING: &str = "Kubernetes";
/// The default port of `--http`.
const DEFAULT_HTTP_PORT: u16 = 8080;

/// The flags that the controllers need.
pub(crate) struct ControllerOptions {
    kubernetes: KubernetesOptions,
    trust_domain: Option<String>,
    has_default_http: bool,
}

impl ControllerOptions {
    pub(crate) fn new(options: &ServeOptions) -> Self {
        Self {
            kubernetes: options.kubernetes.clone(),
            trust_domain: options.trust_domain.clone(),
            has_default_http: options.http.is_none(),
        }
    }
}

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
    /// Address for the other pods of the published Service, which must use the same port. Gateways then
    /// share the limits with scope: cluster, and --mesh shows the whole service graph. Their CA is in the
    /// Secret NAME-replicas. Default: none.
    #[arg(long, help_heading = HEADING, value_name = "ADDRESS", requires = "publish_service", value_parser = address_as_in("0.0.0.0:15013"))]
    replica_listen: Option<SocketAddr>,
    /// Serve only this Gateway, so that it can have an address of its own. Can be repeated. Default: all
    /// Gateways whose class has the controller corelane.dev/gateway.
    #[arg(long, help_heading = HEADING, value_name = "NAMESPACE/NAME", requires = "kubernetes", conflicts_with = "mesh", value_parser = object_id)]
    gateway: Vec<Id>,
    /// Serve the Ingresses of this class on the ports 80 and 443. Can be repeated. Default: none.
    #[arg(long, help_heading = HEADING, value_name = "NAME", requires = "kubernetes", conflicts_with = "mesh")]
    ingress_class: Vec<String>,
    /// Give Ingresses the default headers of ingress-nginx, such as HSTS and X-Forwarded-Port, keep
    /// the passwords of basic authentication from their backends, and follow X-Accel-Redirect.
    #[arg(long, help_heading = HEADING, requires = "ingress_class")]
    ingress_nginx_headers: bool,
    /// Deny an Ingress whose snippets have an unsupported directive that routes requests, such as include,
    /// rewrite, try_files or location. Default: it is served without them, and gets an Event.
    #[arg(long, help_heading = HEADING, requires = "ingress_class")]
    ingress_strict_snippets: bool,
    /// Enforce the annotations limit-rps, limit-rpm and limit-connections of Ingresses. Default: they
    /// have no effect, and get an Event.
    #[arg(long, help_heading = HEADING, requires = "ingress_class")]
    ingress_rate_limits: bool,
    /// Control plane of the mesh, as SERVICE.NAMESPACE.svc:PORT. The gateway then calls pods that have a
    /// sidecar with mutual TLS, as its service account. It must run in the control plane's namespace.
    #[arg(long, help_heading = HEADING, value_name = "HOST:PORT", requires_all = ["kubernetes", "mesh_token"], conflicts_with = "mesh", value_parser = mesh_address)]
    join_mesh: Option<(MemberName, String)>,
    /// File with a token of the pod's service account, for the audience corelane.dev/mesh.
    #[arg(long, help_heading = HEADING, value_name = "FILE", requires = "join_mesh")]
    pub(crate) mesh_token: Option<PathBuf>,
    /// Inject sidecars and be their control plane, instead of serving Gateways.
    #[arg(long, help_heading = HEADING, requires_all = ["kubernetes", "publish_service"])]
    mesh: bool,
    /// Address for sidecars. The published Service must have the same port.
    #[arg(long, help_heading = HEADING, value_name = "ADDRESS", requires = "mesh", default_value = "0.0.0.0:15012", value_parser = address_as_in("0.0.0.0:15012"))]
    mesh_listen: SocketAddr,
    /// Address of the admission webhook, with TLS.
    #[arg(long, help_heading = HEADING, value_name = "ADDRESS", requires = "mesh", default_value = "0.0.0.0:9443", value_parser = address_as_in("0.0.0.0:9443"))]
    webhook_listen: SocketAddr,
    /// Time that sidecars have to follow each of the two steps of a rotation of the mesh's CA.
    #[arg(long, help_heading = HEADING, value_name = "DURATION", requires = "mesh", default_value = "5m", value_parser = crate::durations::seconds_in(5..=u32::MAX))]
    rotation_step: u32,
    /// Secret with tls.crt, tls.key and ca.crt of your own CA, which then signs for pods. It must be in the
    /// namespace of --publish-service.
    #[arg(long, help_heading = HEADING, value_name = "NAME", requires = "mesh")]
    issuer_secret: Option<String>,
    /// Container image of injected sidecars.
    #[arg(long, help_heading = HEADING, value_name = "IMAGE", requires = "mesh", default_value = "corelane")]
    sidecar_image: String,
    /// Requests and limits of injected containers, as the field `resources` of a container.
    #[arg(long, help_heading = HEADING, value_name = "JSON", requires = "mesh", default_value = "{}", value_parser = json_object)]
    sidecar_resources: JsonObject,
    /// OpenTelemetry collector for the traces of injected sidecars.
    #[arg(long, help_heading = HEADING, value_name = "URL", requires = "mesh")]
    sidecar_otlp: Option<Collector>,
    /// Percentage of the requests without a traceparent header that injected sidecars sample.
    #[arg(long, help_heading = HEADING, value_name = "N", requires = "sidecar_otlp", default_value_t = 100, value_parser = clap::value_parser!(u8).range(0..=100))]
    sidecar_trace_percent: u8,
    /// Let injected sidecars write an access log to standard output.
    #[arg(long, help_heading = HEADING, requires = "mesh")]
    sidecar_access_log: bool,
    /// Let injected sidecars run plain HTTP probes, too, so that no path bypasses the AccessPolicies.
    #[arg(long, help_heading = HEADING, requires = "mesh")]
    rewrite_http_probes: bool,
    /// Let `corelane cni` on each node redirect the connections of new pods, which then need no privileges.
    #[arg(long, help_heading = HEADING, requires = "mesh")]
    cni: bool,
    /// Take the protocol of a Service's port without appProtocol from its name, such as http-web or grpc.
    #[arg(long, help_heading = HEADING, requires = "mesh")]
    protocol_from_port_names: bool,
}

type JsonObject = serde_json::Map<String, serde_json::Value>;

fn json_object(text: &str) -> Result<JsonObject, serde_json::Error> {
    serde_json::from_str(text)
}

fn mesh_address(text: &str) -> Result<(MemberName, String), &'static str> {
    let parse = || {
        let (host, port) = text.rsplit_once(':')?;
        let [name, namespace, "svc", ..] = host.split('.').collect::<Vec<_>>()[..] else {
            return None;
        };
        port.parse::<u16>().ok().and(MemberName::new(namespace, name).ok())
    };
    let expected =
        "expected SERVICE.NAMESPACE.svc:PORT, as in corelane-mesh.corelane-system.svc:15012";
    Ok((parse().ok_or(expected)?, text.into()))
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

fn listen(flag: &str, address: SocketAddr) -> Result<TcpListener, String> {
    driver::net::listen_on(address).map_err(|reason| format!("{flag}: {reason}"))
}

/// Starts the controller, if the node has `--kubernetes`.
///
/// # Errors
/// Returns a one-line error message for the operator.
pub(crate) fn start(
    options: &ControllerOptions,
    data_dir: Option<&Path>,
    listeners: &Listeners,
    orders: &Orders,
    stats: &Arc<Stats>,
    bridge: &Arc<ClusterBridge>,
) -> Result<Option<Controller>, String> {
    let flags = &options.kubernetes;
    if !flags.is_enabled {
        return Ok(None);
    }
    let role = if flags.mesh {
        Role::Mesh(MeshOptions {
            sidecar_listener: listen("--mesh-listen", flags.mesh_listen)?,
            webhook_listener: listen("--webhook-listen", flags.webhook_listen)?,
            template: SidecarTemplate {
                image: flags.sidecar_image.clone(),
                resources: flags.sidecar_resources.clone().into(),
                traces: (flags.sidecar_otlp.as_ref())
                    .map(|collector| (collector.to_string(), flags.sidecar_trace_percent)),
                has_access_log: flags.sidecar_access_log,
                rewrites_http_probes: flags.rewrite_http_probes,
                uses_cni: flags.cni,
            },
            rotation_step: Duration::from_secs(flags.rotation_step.into()),
            issuer_secret: flags.issuer_secret.clone(),
            infers_protocols: flags.protocol_from_port_names,
            trust_domain: options.trust_domain.clone().unwrap_or_else(|| "cluster.local".into()),
        })
    } else {
        let bound = listeners.bound().map(|address| (address.port(), listeners.is_tls(address)));
        let default = options.has_default_http.then_some((DEFAULT_HTTP_PORT, false));
        let served = bridge.limits.config.clone();
        let traffic = Arc::new(move || outbound_traffic(served.subscribe().get()));
        Role::Gateway(GatewayOptions {
            proxy: Box::new(NodeProxy::new(orders.clone())?),
            only: flags.gateway.clone(),
            ingress_classes: flags.ingress_class.clone(),
            has_nginx_headers: flags.ingress_nginx_headers,
            has_strict_snippets: flags.ingress_strict_snippets,
            has_rate_limits: flags.ingress_rate_limits,
            fixed_ports: bound.chain(default).collect(),
            mesh: (flags.join_mesh.clone().zip(flags.mesh_token.clone())).map(
                |((service, address), token_file)| MeshAccess {
                    service,
                    address,
                    token_file,
                    data_dir: data_dir.map(|directory| directory.join("mesh")),
                    traffic,
                },
            ),
        })
    };
    let from_environment = std::env::var_os("KUBECONFIG").filter(|path| !path.is_empty());
    let kubeconfig = flags.kubeconfig.clone().or(from_environment.map(PathBuf::from));
    let listener = flags.replica_listen.map(|it| listen("--replica-listen", it)).transpose()?;
    let replicas = listener.map(|listener| ReplicaOptions { listener, links: bridge.clone() });
    let options = Options { kubeconfig, service: flags.publish_service.clone(), replicas, role };
    Controller::start(options, stats.clone()).map(Some).map_err(|error| error.to_string())
}
