//! The CNI mode: pods without privileges get their traffic redirect rules from the agent on their
//! Kubernetes node.

use serde_json::{Value, json};

use crate::namespace::{
    Namespace, access_policy, await_result, object, on_node, service, stdout_of,
};

/// A pod that meets the `baseline` Pod Security Standard, so it cannot mount programs from the
/// Kubernetes node.
fn unprivileged_pod(name: &str, command: &str) -> Value {
    let command: Vec<_> = command.split(' ').collect();
    let container = json!({"name": "app", "image": "localhost/corelane:test", "command": command});
    let spec = json!({"serviceAccountName": name, "containers": [container]});
    let mut pod = object("v1", "Pod", name, spec);
    pod["metadata"]["labels"] = json!({"app": name});
    pod
}

#[test]
fn a_namespace_with_the_level_baseline_is_meshed() {
    Namespace::shared("baseline", |namespace| {
        namespace.kubectl("label namespace baseline pod-security.kubernetes.io/enforce=baseline");
        let server = "corelane serve --http=0.0.0.0:8080 --resp=off --shards=1";
        let only = |workload: &str| {
            access_policy("only", ("Service", "app"), json!({"rules": [{"workloads": [workload]}]}))
        };
        let pods = [unprivileged_pod("app", server), unprivileged_pod("web", "sleep 600")];
        namespace.start(&[&[service("app", "app"), only("web")], &pods[..]].concat());
        // The server has no routes, so it responds with 404.
        let script = r"exec 3<>/dev/tcp/app/80 && printf 'GET / HTTP/1.1\r\nHost: app\r\n\r\n' >&3 && head -c 12 <&3";
        let status = || namespace.exec("web", &["timeout", "10", "bash", "-c", script]);
        await_result("the caller has its identity", "HTTP/1.1 404", status);
        namespace.apply(&[only("other")]);
        await_result("the callee applies its policy", "HTTP/1.1 403", status);

        // A container cannot replace the rules of its pod.
        let bypass =
            "corelane intercept --cni --no-dns --user=1337 --all-ports --skip-inbound-ports=8080";
        let request = || namespace.exec("app", &["bash", "-c", bypass]);
        await_result("the agent's response", "the rules are installed", request);
        let plain = script
            .replace("app/80", &format!("{}/8080", namespace.field("pod/app", ".status.podIP")));
        let from_node = || stdout_of(on_node("timeout 10 bash -c").arg(&plain));
        await_result("the port is still intercepted", "HTTP/1.1 403", from_node);
    });
}
