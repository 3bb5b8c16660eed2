//! Pods, as far as their sidecars depend on them.

use std::net::IpAddr;

use serde_json::Value;

use super::service::TargetPort;
use super::{Labels, is_tcp, items, port_number, text};
use crate::kubernetes::mesh::SIDECAR_CONTAINER;
use crate::mesh::Probe;

pub(in crate::kubernetes) struct Pod {
    pub(in crate::kubernetes) labels: Labels,
    pub(in crate::kubernetes) service_account: String,
    pub(in crate::kubernetes) ip: Option<IpAddr>,
    /// The names and numbers of the containers' TCP ports.
    pub(in crate::kubernetes) ports: Vec<(String, u16)>,
    /// The kubelet's requests, each with its port.
    pub(in crate::kubernetes) probes: Vec<(u16, Probe)>,
}

impl Pod {
    pub(in crate::kubernetes) fn read(labels: Labels, object: &Value) -> Self {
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
            ports: ports.filter_map(port).collect(),
            probes: Vec::new(),
        };
        let probes = containers().flat_map(|it| {
            ["startupProbe", "readinessProbe", "livenessProbe"].map(|name| &it[name])
        });
        pod.probes = probes.filter_map(|probe| pod.read_probe(probe)).collect();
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

    fn named_port(&self, name: &str) -> Option<u16> {
        self.ports.iter().find(|(own, _)| own == name).map(|(_, port)| *port)
    }

    /// The pod's port for a `targetPort` of a Service.
    pub(in crate::kubernetes) fn target_port(&self, target: &TargetPort) -> Option<u16> {
        match target {
            TargetPort::Number(port) => Some(*port),
            TargetPort::Name(name) => self.named_port(name),
        }
    }
}
