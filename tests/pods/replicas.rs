//! Tests that the replicas of the gateway share their quotas.

use serde_json::json;

use crate::gateway_api::{self, GATEWAY_API};
use crate::namespace::{
    Namespace, await_result, in_system, object, pod_without_sidecar, scale, service, system_pods,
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
