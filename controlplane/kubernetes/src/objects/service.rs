//! Reads Service and EndpointSlice objects.

use std::net::IpAddr;
use std::sync::Arc;

use controlplane::mesh::{Locality, Placement};
use documents::resources::model::{self, Id};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Content, DocumentReader, Invalid, Labels, is_tcp, items, port_number, text};

pub(super) const BALANCE: &str = "corelane.dev/balance";

pub(crate) struct Service {
    /// The Service, with only its TCP ports.
    pub(crate) model: Arc<model::Service>,
    /// The `targetPort` of each port in `model`.
    pub(crate) targets: Vec<TargetPort>,
    selector: Labels,
    /// The cluster IPs, with that of the primary address family first.
    pub(crate) cluster_ips: Vec<IpAddr>,
    /// The Service's session affinity and traffic policy, without the nodes and zones of its
    /// endpoints.
    pub(crate) placement: Placement,
    /// IP addresses and host names under which clients reach the Service.
    pub(crate) addresses: Vec<String>,
}

#[derive(PartialEq, Eq)]
pub(crate) enum TargetPort {
    Number(u16),
    /// The name of a container's port.
    Name(String),
}

impl Service {
    pub(super) fn read(
        object: &Value,
        balance: Option<String>,
        reader: &mut DocumentReader<'_>,
    ) -> Content {
        let spec = &object["spec"];
        let ports: Vec<_> = items(&spec["ports"]).filter(is_tcp).collect();
        // ExternalName could lead a route to any host, including those that network policies
        // protect.
        if spec["type"] == "ExternalName" {
            return Content::Invalid("the type ExternalName is not supported".into());
        }
        if ports.is_empty() {
            return Content::Invalid("it has no TCP port".into());
        }
        let reduce = |port: &&Value| {
            let protocol = app_protocol(text(&port["appProtocol"]));
            json!({"name": port["name"], "port": port["port"], "appProtocol": protocol})
        };
        let reduced = json!({"ports": ports.iter().map(reduce).collect::<Vec<_>>()});
        let read = reader.read_annotated(&reduced, balance.map(|it| json!({BALANCE: it})));
        let read = read.or_else(|Invalid(reason)| {
            tracing::warn!("Service {}: {reason}", reader.id);
            reader.read(&reduced)
        });
        let Some(model) = read.ok().and_then(|mut model| model.services.pop()) else {
            return Content::Invalid("its ports are invalid".into());
        };
        let target = |port: &&Value| match &port["targetPort"] {
            Value::String(name) => TargetPort::Name(name.clone()),
            number => TargetPort::Number(
                port_number(number).or(port_number(&port["port"])).unwrap_or_default(),
            ),
        };
        let cluster_ips = items(&spec["clusterIPs"]).chain([&spec["clusterIP"]]);
        Content::Service(Box::new(Self {
            model,
            targets: ports.iter().map(target).collect(),
            selector: Labels::deserialize(&spec["selector"]).unwrap_or_default(),
            cluster_ips: cluster_ips.filter_map(|ip| text(ip).parse().ok()).collect(),
            placement: Placement {
                is_sticky: spec["sessionAffinity"] == "ClientIP",
                is_node_local: spec["internalTrafficPolicy"] == "Local",
                ..Placement::default()
            },
            addresses: addresses(object),
        }))
    }

    /// Whether the Service's selector matches a pod of its namespace.
    pub(crate) fn selects(&self, labels: &Labels) -> bool {
        !self.selector.is_empty()
            && self.selector.iter().all(|(key, value)| labels.get(key) == Some(value))
    }
}

/// Gives the ports of a Service that lack `appProtocol` the protocol in their name, which has the
/// form `PROTOCOL[-SUFFIX]`.
pub(crate) fn infer_protocols(service: &mut Value) {
    let ports = service.pointer_mut("/spec/ports").and_then(Value::as_array_mut);
    for port in ports.into_iter().flatten().filter(|port| port["appProtocol"].is_null()) {
        port["appProtocol"] = match text(&port["name"]).split('-').collect::<Vec<_>>()[..] {
            ["http", ..] | ["grpc", "web", ..] => "http".into(),
            ["grpc" | "http2" | "h2c", ..] => "grpc".into(),
            _ => continue,
        };
    }
}

/// Maps a Service's `appProtocol` to a supported protocol, or `None` if it is unknown.
fn app_protocol(name: &str) -> Option<&'static str> {
    match name.to_ascii_lowercase().as_str() {
        "http" | "kubernetes.io/ws" => Some("http"),
        "https" | "kubernetes.io/wss" => Some("https"),
        "kubernetes.io/h2c" | "grpc" => Some("grpc"),
        "tcp" => Some("tcp"),
        _ => None,
    }
}

fn addresses(service: &Value) -> Vec<String> {
    let spec = &service["spec"];
    let ingress = items(&service["status"]["loadBalancer"]["ingress"]);
    let ingress = ingress.filter_map(|it| it["ip"].as_str().or(it["hostname"].as_str()));
    let mut all: Vec<_> = ingress.chain(items(&spec["externalIPs"]).map(text)).collect();
    // A pending load balancer has no address: DNS controllers would publish the internal one.
    if all.is_empty() && spec["type"] != "LoadBalancer" {
        all.extend(items(&spec["clusterIPs"]).map(text).filter(|ip| *ip != "None"));
    }
    all.into_iter().map(String::from).collect()
}

pub(crate) struct EndpointSlice {
    pub(crate) service: Id,
    /// For each port, the name of the Service port and the port number on the endpoints.
    ports: Vec<(String, u16)>,
    pub(crate) endpoints: Vec<Endpoint>,
}

pub(crate) struct Endpoint {
    pub(crate) ip: IpAddr,
    pub(crate) is_ready: bool,
    pub(crate) is_terminating: bool,
    /// Whether the endpoint is terminating, but still passes its readiness probe.
    pub(crate) is_draining: bool,
    pub(crate) pod: Option<Box<str>>,
    pub(crate) site: Locality,
    pub(crate) zone: Box<str>,
}

impl EndpointSlice {
    pub(super) fn read(id: &Id, labels: &Labels, object: &Value) -> Self {
        let name = labels.get("kubernetes.io/service-name").cloned().unwrap_or_default();
        let port = |port: &Value| Some((text(&port["name"]).into(), port_number(&port["port"])?));
        let endpoint = |endpoint: &Value| {
            let (conditions, target) = (&endpoint["conditions"], &endpoint["targetRef"]);
            let hints = |field: &str| {
                items(&endpoint["hints"][field]).map(|it| text(&it["name"]).into()).collect()
            };
            let node = text(&endpoint["nodeName"]).into();
            Some(Endpoint {
                site: Locality { node, for_nodes: hints("forNodes"), for_zones: hints("forZones") },
                zone: text(&endpoint["zone"]).into(),
                // Further addresses have no defined meaning.
                ip: text(&endpoint["addresses"][0]).parse().ok()?,
                is_ready: conditions["ready"] != false,
                is_terminating: conditions["terminating"] == true,
                is_draining: conditions["terminating"] == true && conditions["serving"] == true,
                pod: target["name"].as_str().filter(|_| target["kind"] == "Pod").map(Box::from),
            })
        };
        let has_ips = object["addressType"] != "FQDN";
        Self {
            service: Id { namespace: id.namespace.clone(), name },
            ports: items(&object["ports"]).filter(is_tcp).filter_map(port).collect(),
            endpoints: items(&object["endpoints"])
                .filter(|_| has_ips)
                .filter_map(endpoint)
                .collect(),
        }
    }

    /// The endpoints' port for the Service's port with this name.
    pub(crate) fn port(&self, name: &str) -> Option<u16> {
        self.ports.iter().find(|(own, _)| own == name).map(|(_, port)| *port)
    }
}
