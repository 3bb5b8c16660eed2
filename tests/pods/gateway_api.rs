//! The CRDs of the Gateway API, and a route whose parent is a Service of the mesh.

use serde_json::{Value, json};

use crate::namespace::{Namespace, await_result, client, object, on_node, pod, service, stdout_of};

pub(crate) const GATEWAY_API: &str = "gateway.networking.k8s.io";

/// A CRD of the Gateway API that accepts any content.
fn definition(kind: &str, plural: &str, scope: &str) -> Value {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let version = json!({
        "name": "v1",
        "served": true,
        "storage": true,
        "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": schema},
    });
    let names = json!({"kind": kind, "plural": plural});
    let spec = json!({"group": GATEWAY_API, "scope": scope, "names": names, "versions": [version]});
    let name = format!("{plural}.{GATEWAY_API}");
    let mut definition = object("apiextensions.k8s.io/v1", "CustomResourceDefinition", &name, spec);
    definition["metadata"]["annotations"] = json!({"api-approved.kubernetes.io": "unapproved"});
    definition
}

/// Installs the CRDs of the Gateway API, and waits until kubectl can use them.
pub(crate) fn install(namespace: &Namespace) {
    namespace.apply(&[
        definition("GatewayClass", "gatewayclasses", "Cluster"),
        definition("Gateway", "gateways", "Namespaced"),
        definition("HTTPRoute", "httproutes", "Namespaced"),
    ]);
    await_result("discovery has the kinds", "3", || {
        let mut kinds =
            on_node(&format!("kubectl api-resources -o name --api-group={GATEWAY_API}"));
        stdout_of(&mut kinds).lines().count().to_string()
    });
}

#[test]
fn a_route_redirects_the_calls_to_a_service() {
    Namespace::shared("detour", |namespace| {
        install(namespace);
        let spec = json!({
            "parentRefs": [{"group": "", "kind": "Service", "name": "old"}],
            "rules": [{"backendRefs": [{"name": "new", "port": 80}]}],
        });
        let route = object(&format!("{GATEWAY_API}/v1"), "HTTPRoute", "detour", spec);
        namespace.start(&[
            service("old", "old"),
            service("new", "new"),
            route,
            pod("new"),
            client(),
        ]);
        namespace.await_get("web", "old", "new web");
        let conditions = ".status.parents[0].conditions[*].status";
        namespace.await_field("httproute/detour", conditions, "True True");
        namespace.kubectl("delete httproute/detour");
    });
}
