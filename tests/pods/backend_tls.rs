//! Tests that the gateway presents its identity to the sidecar of an application that speaks TLS
//! itself.

use std::fs;

use serde_json::{Value, json};
use support::certificates::Authority;

use crate::namespace::{
    GATEWAY, Namespace, access_policy, await_result, ingress, object, pod, pod_without_sidecar,
};

/// Builds the pod `vault`, which serves the files of /usr/bin over HTTPS, and its certificate's
/// Secret.
fn https_server() -> [Value; 2] {
    let authority = Authority::new();
    let issued = authority.issue("vault", "vault.test");
    let pem = [issued.certificate, issued.key].map(|it| fs::read_to_string(it).expect("PEM"));
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "vault"}, "stringData": {"pem": pem.concat()}});
    let mut pod = pod("vault");
    let volumes = pod["spec"]["volumes"].as_array_mut().expect("volumes");
    volumes.push(json!({"name": "tls", "secret": {"secretName": "vault"}}));
    let container = &mut pod["spec"]["containers"][0];
    let mounts = container["volumeMounts"].as_array_mut().expect("mounts");
    mounts.push(json!({"name": "tls", "mountPath": "/tls"}));
    container["workingDir"] = "/usr/bin".into();
    container["command"] = "openssl s_server -WWW -accept 8080 -cert /tls/pem".split(' ').collect();
    [secret, pod]
}

#[test]
fn the_tls_of_an_application_runs_inside_mutual_tls() {
    Namespace::shared("nested", |namespace| {
        let ports = json!([{"port": 80, "targetPort": 8080}]);
        let spec = json!({"selector": {"app": "vault"}, "ports": ports});
        let mut ingress = ingress("nested.test", "vault");
        ingress["metadata"]["annotations"] =
            json!({"nginx.ingress.kubernetes.io/backend-protocol": "HTTPS"});
        let ([secret, vault], service) = (https_server(), object("v1", "Service", "vault", spec));
        namespace.start(&[secret, vault, service, ingress, pod_without_sidecar("plain")]);
        // The file spans many TLS records, and its response ends with the connection.
        let await_download = |url: &str, expected| {
            let curl = format!("curl --silent --insecure --connect-timeout 3 --max-time 20 {url}");
            let script = format!("{curl} | cmp --silent - /usr/bin/bash && echo ok || echo failed");
            let command = ["bash", "-o", "pipefail", "-c", &script];
            await_result(url, expected, || namespace.exec("plain", &command));
        };
        let direct = format!("https://{}:8080/bash", namespace.field("pod/vault", ".status.podIP"));
        await_download(&direct, "ok");

        let allow = |workloads: &str| {
            let spec = json!({"rules": [{"workloads": [workloads]}]});
            namespace.apply(&[access_policy("strict", ("Namespace", "nested"), spec)]);
        };
        allow("corelane-system/corelane");
        await_result("the policy denies a caller without an identity", "true", || {
            await_download(&direct, "failed");
            namespace.sidecar_log("vault").contains("nested/strict").to_string()
        });
        await_download(&format!("{GATEWAY}/bash --header Host:nested.test"), "ok");
        allow("web");
        namespace.await_get("plain", &format!("{GATEWAY} --header Host:nested.test"), "502");
    });
}
