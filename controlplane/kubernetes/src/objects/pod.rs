//! The parts of a Pod that its sidecar depends on.

use std::net::IpAddr;

use controlplane::mesh::{ADMIN_PORT, PortRanges, Probe};
use serde_json::Value;

use super::service::TargetPort;
use super::{Labels, is_tcp, items, port_number, text};
use crate::mesh::{INTERCEPT_CONTAINER, SIDECAR_CONTAINER};

pub(crate) struct Pod {
    pub(crate) labels: Labels,
    pub(crate) service_account: String,
    pub(crate) ip: Option<IpAddr>,
    pub(crate) node: String,
    pub(crate) has_sidecar: bool,
    /// The inbound ports that bypass the sidecar. `None` for a pod from an earlier release, whose
    /// sidecar serves only declared ports and accepts no pod-to-pod mutual TLS.
    pub(crate) skipped_ports: Option<PortRanges>,
    /// The names and numbers of the containers' TCP ports.
    pub(crate) ports: Vec<(String, u16)>,
    /// The kubelet's probe requests, each with its target port.
    pub(crate) probes: Vec<(u16, Probe)>,
}

impl Pod {
    pub(crate) fn read(labels: Labels, object: &Value) -> Self {
        let spec = &object["spec"];
        let containers = || {
            let all = items(&spec["containers"]).chain(items(&spec["initContainers"]));
            all.filter(|container| container["name"] != SIDECAR_CONTAINER)
        };
        let port =
            |it: &Value| Some((text(&it["name"]).into(), port_number(&it["containerPort"])?));
        let ports = containers().flat_map(|it| items(&it["ports"])).filter(is_tcp);
        let mut pod = Self {
            labels,
            service_account: spec["serviceAccountName"].as_str().unwrap_or("default").into(),
            ip: text(&object["status"]["podIP"]).parse().ok(),
            node: text(&spec["nodeName"]).into(),
            has_sidecar: has_sidecar(spec),
            skipped_ports: skipped_ports(spec),
            ports: ports.filter_map(port).collect(),
            probes: Vec::new(),
        };
        let probes = containers().flat_map(|it| {
            ["startupProbe", "readinessProbe", "livenessProbe"].map(|name| &it[name])
        });
        let probes = probes.filter_map(|probe| pod.read_probe(probe));
        pod.probes = probes.filter(|(port, _)| *port != ADMIN_PORT).collect();
        pod
    }

    fn read_probe(&self, probe: &Value) -> Option<(u16, Probe)> {
        if let Some(port) = port_number(&probe["grpc"]["port"]) {
            return Some((port, Probe::Grpc));
        }
        let request = probe.get("httpGet").filter(|request| request["scheme"] != "HTTPS")?;
        let port =
            port_number(&request["port"]).or_else(|| self.named_port(text(&request["port"])))?;
        let path = text(&request["path"]).split('?').next().unwrap_or_default();
        Some((port, Probe::Http(format!("/{}", path.trim_start_matches('/')))))
    }

    /// Whether the pod's sidecar opens and accepts mutual TLS connections addressed directly to pod
    /// IPs. Sidecars of earlier releases do not.
    pub(crate) fn has_tunnels(&self) -> bool {
        self.skipped_ports.is_some()
    }

    /// Whether inbound connections to this port bypass the sidecar.
    pub(crate) fn skips(&self, port: u16) -> bool {
        self.skipped_ports.as_ref().is_some_and(|ports| ports.contains(port))
    }

    fn named_port(&self, name: &str) -> Option<u16> {
        self.ports.iter().find(|(own, _)| own == name).map(|(_, port)| *port)
    }

    /// The pod's port for a `targetPort` of a Service.
    pub(crate) fn target_port(&self, target: &TargetPort) -> Option<u16> {
        match target {
            TargetPort::Number(port) => Some(*port),
            TargetPort::Name(name) => self.named_port(name),
        }
    }
}

/// Whether a pod's `spec` has a sidecar. The label alone may have been copied from another pod.
pub(crate) fn has_sidecar(spec: &Value) -> bool {
    spec["hostNetwork"] != true
        && items(&spec["initContainers"]).any(|it| it["name"] == SIDECAR_CONTAINER)
}

/// Reads the skipped inbound ports from the flags of `corelane intercept`, since annotations can
/// change after injection.
fn skipped_ports(spec: &Value) -> Option<PortRanges> {
    let container = items(&spec["initContainers"]).find(|it| it["name"] == INTERCEPT_CONTAINER)?;
    let args = || items(&container["args"]).map(text);
    let skipped = args().find_map(|arg| arg.strip_prefix("--skip-inbound-ports="));
    skipped.unwrap_or_default().parse().ok().filter(|_| args().any(|arg| arg == "--all-ports"))
}
