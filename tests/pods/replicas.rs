//! Tests of the state that the replicas of one Deployment share: the gateway's quotas and the
//! mesh's service graph.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::gateway_api::{self, GATEWAY_API};
use crate::namespace::{
    GATEWAY, Namespace, SYSTEM, await_result, client, in_system, ingress, object, on_node, pod,
    pod_without_sidecar, scale, service, stdout_of, system_pods,
};

/// Serves the Service `shop` on port 8081 of the gateway, with one request a day for each path.
fn add_route_with_quota(namespace: &Namespace) {
    gateway_api::install(namespace);
    let version = &format!("{GATEWAY_API}/v1");
    let listeners = json!([{"name": "http", "port": 8081, "protocol": "HTTP"}]);
    let rules = json!([{"backendRefs": [{"name": "shop", "port": 80}]}]);
    let limit = json!({"name": "daily", "rate": 1, "period": "24h", "burst": 1, "key": ["path"], "scope": "cluster"});
    let policy = json!({"targetRefs": [{"kind": "HTTPRoute", "name": "shop"}], "limits": [limit]});
    namespace.apply(&[
        object("corelane.dev/v1", "RateLimitPolicy", "daily", policy),
        object(version, "GatewayClass", "own", json!({"controllerName": "corelane.dev/gateway"})),
        object(
            version,
            "Gateway",
            "web",
            json!({"gatewayClassName": "own", "listeners": listeners}),
        ),
        object(
            version,
            "HTTPRoute",
            "shop",
            json!({"parentRefs": [{"name": "web"}], "rules": rules}),
        ),
    ]);
}

#[test]
fn a_quota_holds_across_replicas_and_outlives_them() {
    Namespace::exclusive("quota", |namespace| {
        in_system("scale deployment/corelane --replicas=3");
        add_route_with_quota(namespace);
        namespace.start(&[service("shop", "shop"), pod_without_sidecar("shop")]);
        scale("corelane", "gateway", 3);
        let call = |ip: &String, round| namespace.get("shop", &format!("{ip}:8081/{round}-[1-30]"));
        let (replicas, mut round) = (system_pods("gateway", ".status.podIP"), 0);
        await_result("the same paths on each replica", "shop anonymous; 429; 429", || {
            round += 1;
            replicas.iter().map(|ip| call(ip, round)).collect::<Vec<_>>().join("; ")
        });

        // All three end at about the same time, so copies on two of them would not suffice.
        let change = r#"{"spec":{"replicas":1,"template":{"metadata":{"labels":{"round":"2"}}}}}"#;
        in_system(&format!("patch deployment/corelane --patch={change}"));
        scale("corelane", "gateway", 1);
        let successor = &system_pods("gateway", ".status.podIP")[0];
        assert!(!replicas.contains(successor));
        assert_eq!(call(successor, round), "429");
        assert_eq!(call(successor, round + 1), "shop anonymous");
        namespace.kubectl("delete gateway/web ratelimitpolicy/daily");
    });
}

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
