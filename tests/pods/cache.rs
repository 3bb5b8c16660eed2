//! The chart's StatefulSet keeps its keys through a rolling restart.

use serde_json::json;

use crate::namespace::{
    Namespace, await_result, await_rollout, directory, must, object, on_node, stdout_of,
};

#[test]
fn the_cache_survives_a_rolling_restart() {
    Namespace::standalone("cache", |namespace| {
        let volume = |n: u8| {
            let (name, path) = (format!("volume-{n}"), format!("/var/lib/volume-{n}"));
            must(&mut on_node(&format!("mkdir -p {path}")));
            let node = json!({"key": "kubernetes.io/hostname", "operator": "Exists"});
            let spec = json!({
                "capacity": {"storage": "8Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": path},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [node]}]}},
            });
            object("v1", "PersistentVolume", &name, spec)
        };
        namespace.apply(&[0, 1, 2].map(volume));
        let mut helm = on_node(
            "helm install cache --namespace cache --set name=cache,cluster.enabled=true,gateway.enabled=false \
             --set image.repository=localhost/corelane,image.tag=test \
             --set cluster.resources.requests.cpu=10m,cluster.resources.requests.memory=64Mi",
        );
        must(helm.arg(directory().join("corelane")));
        namespace.await_field("statefulset/cache-cluster", ".status.readyReplicas", "3");
        let password = namespace.kubectl(
            "get secret/cache-cluster --output=go-template={{.data.password|base64decode}}",
        );
        let host = namespace.field("service/cache-cluster", ".spec.clusterIP");
        let redis = |command: &str| {
            stdout_of(&mut on_node(&format!(
                "timeout 10 redis-cli -h {host} -a {password} {command}"
            )))
        };
        await_result("SET", "OK", || redis("SET key kept"));
        namespace.kubectl("rollout restart statefulset/cache-cluster");
        await_rollout("cache", "statefulset/cache-cluster");
        await_result("GET", "kept", || redis("GET key"));
    });
}
