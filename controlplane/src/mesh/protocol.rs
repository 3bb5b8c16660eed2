//! Decides the protocol of a Service's port, in the same way for client and server sidecars.
//!
//! They must agree: a server sidecar that relayed a client's pooled HTTP connections as plain TCP
//! would pass on forged identity headers, and apply its policies only once per connection.

use documents::resources::model::ServicePort;

use super::{AppProtocol, Instance};

/// The protocols that the `--port` flags of instances declare for a port.
pub(super) fn declared_protocols(
    instances: &[Instance],
    port: u16,
) -> impl Iterator<Item = AppProtocol> {
    instances.iter().filter_map(move |instance| instance.ports.get(&port).copied())
}

/// The protocol of a Service port: its `appProtocol`, or else the first protocol other than TCP
/// that an instance declares. One instance whose `--port` flag lacks `/http` thus cannot turn off
/// the HTTP policies of the others.
pub(super) fn protocol_of(
    port: Option<&ServicePort>,
    mut declared: impl Iterator<Item = AppProtocol>,
) -> AppProtocol {
    match port.and_then(|port| Some((port.is_http?, port.is_http2))) {
        Some((_, true)) => AppProtocol::Grpc,
        Some((true, false)) => AppProtocol::Http,
        Some((false, false)) => AppProtocol::Tcp,
        None => declared.find(|protocol| *protocol != AppProtocol::Tcp).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::AppProtocol::{Grpc, Http, Tcp};
    use super::*;
    use crate::mesh::{LocalPort, Plan, ServiceView, SidecarSpec, View, ViewDocument};
    use documents::resources::Key;

    /// Builds the proxy configuration of a sidecar of `api` that calls its own Service, which has
    /// one other instance.
    fn plan(app_protocol: Option<&str>, own: AppProtocol, other: AppProtocol) -> Plan {
        let port =
            app_protocol.map_or(json!({"port": 80}), |it| json!({"port": 80, "appProtocol": it}));
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "api", "namespace": "default"},
            "spec": {"ports": [port]},
        });
        let key = Key { kind: "Service".into(), namespace: "default".into(), name: "api".into() };
        let document = ViewDocument { created: 1, key, text: service.to_string().into() };
        let instance =
            |protocol| Instance::ready(([127, 0, 0, 1], 1).into(), [(80, protocol)].into());
        let service = ServiceView {
            documents: Arc::new(vec![document]),
            instances: vec![instance(other), instance(own)],
            ..ServiceView::default()
        };
        let spec = SidecarSpec {
            name: "api".parse().unwrap(),
            ports: vec![LocalPort { service_port: 80, port: 9000, protocol: own }],
            upstreams: vec!["0=api".parse().unwrap()],
            is_transparent: false,
            exposes_loopback: false,
            token_file: None,
            zone: String::new(),
        };
        let services = [(spec.name.clone(), Arc::new(service))].into();
        Plan::of_sidecar(&spec, &View { services, ..View::default() }).unwrap()
    }

    #[test]
    fn caller_and_callee_agree() {
        for case @ (app_protocol, own, other, expected) in [
            (Some("http"), Tcp, Tcp, Http),
            (Some("grpc"), Http, Http, Grpc),
            (Some("tcp"), Http, Http, Tcp),
            (None, Tcp, Http, Http),
            (None, Http, Tcp, Http),
            (None, Tcp, Tcp, Tcp),
        ] {
            let plan = plan(app_protocol, own, other);
            let is_http: Vec<_> = plan.ports.iter().map(|(_, port)| plan.is_http(*port)).collect();
            assert_eq!(is_http, [expected != Tcp; 2], "{case:?}");
            let is_http2: Vec<_> = plan.input.backends.iter().map(|it| it.is_http2).collect();
            assert_eq!(is_http2, [expected == Grpc; 2], "{case:?}");
        }
    }
}
