//! A rotation of the CA, and restarts of the application, the gateway, the control plane and a sidecar.

use std::collections::BTreeMap;

use serde_json::json;

use crate::namespace::{
    Namespace, SYSTEM, access_policy, await_result, await_rollout, client, in_system, ingress,
    must, object, on_node, pod, pod_without_sidecar, scale, service, status_from_node,
};

/// The host under which the gateway serves the application. It resolves to the gateway's Service.
const HOST: &str = "corelane.corelane-system.svc";

/// Checks that all requests of a load pod have succeeded, and that old and new pods have served them.
#[track_caller]
fn assert_no_failures(namespace: &Namespace, pod: &str) {
    let mut outcomes = BTreeMap::<String, u64>::new();
    await_result("the outcomes of the load", "true", || {
        let json = namespace.exec(pod, &["curl", "--silent", "localhost:8080/load"]);
        serde_json::from_str(&json).map(|all| outcomes = all).is_ok().to_string()
    });
    assert!(outcomes.keys().all(|outcome| outcome.starts_with("ok ")), "{outcomes:#?}");
    assert!(outcomes.len() > 2, "{outcomes:#?}");
}

#[test]
fn a_new_ca_and_rolling_updates_fail_no_request() {
    Namespace::exclusive("rolling", |namespace| {
        let mut template = pod("shop");
        template["spec"]["containers"][0]["lifecycle"] =
            json!({"preStop": {"sleep": {"seconds": 10}}});
        let labels = &template["metadata"]["labels"];
        let spec = json!({
            "replicas": 2,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": template["spec"]},
        });
        let strict = json!({"rules": [{"workloads": ["*/*"]}]});
        namespace.apply(&[
            access_policy("strict", ("Namespace", "rolling"), strict),
            object("apps/v1", "Deployment", "shop", spec),
            service("shop", "shop"),
            ingress(HOST, "shop"),
        ]);
        namespace.kubectl("rollout status deployment/shop");
        let gateway = in_system("get service corelane --output=jsonpath={.spec.clusterIP}");
        let url = format!("{gateway} --header Host:{HOST}");
        await_result("the gateway", "200", || status_from_node(&url));
        let [mut load, mut outside] = [client(), pod_without_sidecar("outside")];
        load["spec"]["containers"][0]["args"] = json!(["http://shop/"]);
        outside["spec"]["containers"][0]["args"] = json!([format!("http://{HOST}/")]);
        namespace.start(&[load, outside]);

        in_system("annotate secret corelane-mesh corelane.dev/rotate=true");
        await_result("the old CA is gone", "true", || {
            let logs = in_system("logs --selector=app.kubernetes.io/component=mesh --tail=-1");
            logs.contains("no longer trusted").to_string()
        });
        await_result("the caller has a new certificate", "true", || {
            namespace.sidecar_log("web").contains("is renewed").to_string()
        });

        namespace.kubectl("rollout restart deployment/shop");
        in_system(
            "rollout restart deployment/corelane deployment/corelane-mesh daemonset/corelane-cni",
        );
        await_rollout("rolling", "deployment/shop");
        await_rollout(
            SYSTEM,
            "deployment/corelane deployment/corelane-mesh daemonset/corelane-cni",
        );
        await_result("the old pods have ended", "2 4", || {
            let (own, system) =
                (namespace.kubectl("get pods -l app=shop -o name"), in_system("get pods -o name"));
            format!("{} {}", own.lines().count(), system.lines().count())
        });
        assert_no_failures(namespace, "web");
        assert_no_failures(namespace, "outside");
    });
}

#[test]
fn a_sidecar_restarts_while_the_control_plane_is_down() {
    Namespace::exclusive("outage", |namespace| {
        namespace.start(&[service("cart", "cart"), pod("cart"), client()]);
        namespace.await_get("web", "cart", "cart web");
        in_system("scale deployment/corelane-mesh --replicas=0");
        in_system("rollout status deployment/corelane-mesh");
        in_system("delete pod --grace-period=1 --selector=app.kubernetes.io/component=mesh");
        let status = ".status.initContainerStatuses[1]";
        let container = namespace.field("pod/web", &format!("{status}.containerID"));
        let id = container.rsplit('/').next().expect("an ID");
        must(&mut on_node(&format!("ctr --namespace k8s.io task kill --signal KILL {id}")));
        namespace.await_field(
            "pod/web",
            &format!("{status}.lastState.terminated.containerID"),
            &container,
        );
        namespace.await_get("web", "cart", "cart web");
        scale("corelane-mesh", "mesh", 2);
    });
}
