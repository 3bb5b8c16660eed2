//! Tests that Kubernetes' guarantees for a pod (endpoint selection, probes and QoS class) still
//! hold after sidecar injection.

use serde_json::json;

use crate::namespace::{
    Namespace, await_result, client, must, on_node, pod, pod_without_sidecar, service,
    status_from_node,
};

#[test]
fn sidecars_choose_endpoints_as_kube_proxy_does() {
    Namespace::shared("endpoints", |namespace| {
        let mut sticky = service("sticky", "cart");
        sticky["spec"]["sessionAffinity"] = "ClientIP".into();
        let mut local = service("local", "cart");
        local["spec"]["internalTrafficPolicy"] = "Local".into();
        let mut pods = [pod("cart-new"), pod_without_sidecar("cart-old")];
        for pod in &mut pods {
            pod["spec"]["terminationGracePeriodSeconds"] = 600.into();
            pod["spec"]["containers"][0]["lifecycle"] =
                json!({"preStop": {"sleep": {"seconds": 600}}});
        }
        let [new, old] = pods;
        namespace.start(&[service("cart", "cart"), sticky, local, client(), new, old]);
        let both = "cart-new web, cart-old anonymous";
        namespace.await_get("web", "cart/[1-20]", both);
        namespace.await_get("web", "local/[1-20]", both);
        await_result("the pods of one client", "1", || {
            let outcomes = namespace.get("web", "sticky/[1-30]");
            outcomes.matches("cart-").count().to_string()
        });

        namespace.kubectl("delete pod cart-new --wait=false");
        namespace.await_get("web", "cart/[1-20]", "cart-old anonymous");
        namespace.kubectl("delete pod cart-old --wait=false");
        namespace.await_get("web", "cart/[1-20]", both);
    });
}

#[test]
fn a_tcp_probe_fails_without_a_listener_and_the_qos_class_stays() {
    Namespace::shared("probes", |namespace| {
        let mut silent = pod("silent");
        silent["spec"]["containers"][0]["command"] = json!(["sleep", "600"]);
        let limits = json!({"limits": {"cpu": "50m", "memory": "64Mi"}});
        silent["spec"]["containers"][0]["resources"] = limits.clone();
        namespace.apply(&[service("silent", "silent"), silent.clone()]);
        namespace.await_field("pod/silent", ".status.containerStatuses[0].started", "true");
        let probe =
            namespace.field("pod/silent", ".spec.containers[0].readinessProbe.httpGet.path");
        let url = format!("{}:15020{probe}", namespace.field("pod/silent", ".status.podIP"));
        await_result("the kubelet's probe", "503", || status_from_node(&url));
        assert_eq!(namespace.field("pod/silent", ".status.containerStatuses[0].ready"), "false");
        assert_eq!(namespace.field("pod/silent", ".status.qosClass"), "Guaranteed");

        // These pods are only admitted: no node runs them.
        let [mut budget, mut windows, mut best_effort] = ["budget", "windows", "none"].map(pod);
        budget["spec"]["resources"] = limits.clone();
        budget["spec"]["containers"][0]["resources"] = limits;
        windows["spec"]["os"] = json!({"name": "windows"});
        for pod in [&mut budget, &mut windows, &mut best_effort] {
            pod["spec"]["schedulerName"] = "none".into();
        }
        namespace.apply(&[budget, windows, best_effort]);
        assert_eq!(namespace.field("pod/budget", ".status.qosClass"), "Guaranteed");
        assert_eq!(namespace.field("pod/none", ".status.qosClass"), "BestEffort");
        assert_eq!(namespace.field("pod/windows", ".spec.initContainers"), "");
        let unlabelled = "kubectl --namespace default run trial --image=none --dry-run=server \
                          --output=jsonpath={.metadata.name}{.spec.initContainers}";
        assert_eq!(must(&mut on_node(unlabelled)).trim(), "trial");
    });
}
