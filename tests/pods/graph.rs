//! The service graph and the tap, which the replicas of the mesh's control plane collect from each other.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::namespace::{
    GATEWAY, Namespace, SYSTEM, await_result, client, ingress, on_node, pod, service, stdout_of,
    system_pods,
};

/// Fetches `path` as JSON from a pod's admin port, which listens on the pod's loopback address.
/// Returns null if the request fails.
fn admin_api(pod: &str, path: &str) -> Value {
    let request = format!(r"GET /api/v1/{path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
    let script = format!("exec 3<>/dev/tcp/127.0.0.1/9901 && printf '{request}' >&3 && cat <&3");
    let exec = format!("kubectl --namespace {SYSTEM} exec {pod} -- bash -c");
    let response = stdout_of(on_node(&exec).arg(script));
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap_or_default().1).unwrap_or_default()
}

#[test]
fn each_replica_of_the_control_plane_shows_the_whole_service_graph() {
    Namespace::shared("graph", |namespace| {
        namespace.start(&[service("cart", "cart"), ingress(GATEWAY, "cart"), pod("cart")]);
        let mut load = client();
        load["spec"]["containers"][0]["args"] =
            json!(["http://cart/", format!("http://{GATEWAY}/")]);
        namespace.start(&[service("front", "web"), load]);
        // Each caller reports to only one of the two replicas.
        let replicas = system_pods("mesh", ".metadata.name");
        assert_eq!(replicas.len(), 2);
        for replica in replicas {
            await_result("the callers of cart", "corelane/gateway graph/front", || {
                let graph = admin_api(&replica, "edges");
                let edges = graph["edges"].as_array().into_iter().flatten();
                let busy =
                    edges.filter(|it| it["destination"] == "graph/cart" && it["requests"] != 0.0);
                let callers: BTreeSet<_> = busy.filter_map(|it| it["source"].as_str()).collect();
                Vec::from_iter(callers).join(" ")
            });
            await_result("the identity of cart", "true", || {
                let instances = admin_api(&replica, "instances").to_string();
                instances.contains("spiffe://cluster.local/ns/graph/sa/app").to_string()
            });
            await_result("a tapped request", "true", || {
                let tap = "corelane tap --service graph/cart --count 1 --duration 10s -o json";
                let exec = format!("kubectl --namespace {SYSTEM} exec {replica} -- {tap}");
                stdout_of(&mut on_node(&exec)).contains("sidecar graph/").to_string()
            });
        }
    });
}
