//! Tests that every network path to a pod goes through its sidecar, and that callers present their
//! identity on each path.

use serde_json::{Value, json};

use crate::namespace::{
    GATEWAY, Namespace, access_policy, await_result, client, ingress, object, pod,
    pod_without_sidecar, service,
};

/// The first line that the pod `from` gets from port 7000 of `ip`, or `closed` if the connection
/// ends without one.
fn greeting(namespace: &Namespace, from: &str, ip: &str) -> String {
    let script = format!("head -1 </dev/tcp/{ip}/7000 | grep . || echo closed");
    namespace.exec(from, &["timeout", "10", "bash", "-c", &script])
}

#[track_caller]
fn await_greeting(namespace: &Namespace, from: &str, ip: &str, expected: &str) {
    await_result(&format!("port 7000 from {from}"), expected, || greeting(namespace, from, ip));
}

/// Opens a lasting connection from the pod `from` to port 7000 of `ip`. The returned function tells
/// whether it is `open` or has `ended`.
fn hold_connection(namespace: &Namespace, from: &str, ip: &str) -> impl Fn() -> String {
    let script = format!(
        "exec 3</dev/tcp/{ip}/7000; read -u 3; echo open >/tmp/held; \
         (cat <&3; echo ended >/tmp/held) &>/dev/null &"
    );
    namespace.exec(from, &["bash", "-c", &script]);
    move || namespace.exec(from, &["cat", "/tmp/held"])
}

#[test]
fn policies_hold_on_every_way_to_a_pod() {
    Namespace::shared("ways", |namespace| {
        let mut db = pod("db");
        db["spec"]["containers"][0]["readinessProbe"] = json!({"httpGet": {"port": 8080, "path": "/healthz"}, "periodSeconds": 1, "timeoutSeconds": 20});
        namespace.start(&[client(), db, pod_without_sidecar("plain")]);
        let ip = namespace.field("pod/db", ".status.podIP");
        // The Services come after the pod, as with `kubectl expose`.
        let mut headless = service("peers", "db");
        headless["spec"]["clusterIP"] = "None".into();
        namespace.apply(&[service("db", "db"), headless, ingress("ways.test", "db")]);
        let urls = ["db", "peers:8080", &format!("{ip}:8080")];
        let through_gateway = format!("{GATEWAY} --header Host:ways.test");
        for url in urls {
            namespace.await_get("web", url, "db web");
            namespace.await_get("plain", url, "db anonymous");
        }
        namespace.await_get("plain", &through_gateway, "db corelane");

        let rules = json!([{"action": "Deny", "workloads": ["web"]}]);
        let deny = json!({"rules": rules, "defaultAction": "Allow"});
        namespace.apply(&[access_policy("db", ("Service", "db"), deny)]);
        namespace.await_get("web", "db", "403");
        urls.iter().for_each(|url| namespace.assert_denied("web", url));
        await_greeting(namespace, "plain", &ip, "hello");

        let held_connection = hold_connection(namespace, "plain", &ip);
        namespace.kubectl("delete accesspolicy db");
        namespace.await_get("web", "db", "db web");
        assert_eq!(held_connection(), "open");
        let strict = json!({"rules": [{"workloads": ["*/*"]}]});
        namespace.apply(&[access_policy("strict", ("Namespace", "ways"), strict)]);
        namespace.await_get("plain", "db", "403");
        for url in urls {
            namespace.assert_denied("plain", url);
            namespace.await_get("web", url, "db web");
        }
        let probe = format!("{ip}:8080/healthz");
        namespace.await_get("plain", &probe, "db anonymous");
        for other in ["/below", " --header X-Forwarded-For:192.0.2.1"] {
            namespace.assert_denied("plain", &format!("{probe}{other}"));
        }
        assert_ne!(greeting(namespace, "plain", &ip), "hello");
        await_greeting(namespace, "plain", &ip, "closed");
        await_result("the connection from before the policy", "ended", held_connection);
        await_greeting(namespace, "web", &ip, "hello");
        namespace.await_get("plain", &through_gateway, "db corelane");
        let mut authenticated = ingress("auth.ways.test", "db");
        authenticated["metadata"]["annotations"] = json!({"nginx.ingress.kubernetes.io/auth-url": "http://db.ways.svc.cluster.local/check"});
        authenticated["metadata"]["name"] = "authenticated".into();
        namespace.apply(&[authenticated]);
        namespace.await_get(
            "plain",
            &format!("{GATEWAY} --header Host:auth.ways.test"),
            "db corelane",
        );
        let log = || namespace.sidecar_log("db");
        await_result("the access log", "true", || log().contains("ways/strict").to_string());

        let fallback = access_policy("default", ("Namespace", "ways"), json!({"fallback": true}));
        namespace.apply(&[fallback]);
        namespace.await_get("web", "db", "403");
        let allow = json!({"rules": [{"workloads": ["web"]}]});
        namespace.apply(&[access_policy("db", ("Service", "db"), allow)]);
        namespace.await_get("web", "db", "db web");
        namespace.assert_denied("plain", &through_gateway);
        assert_ne!(greeting(namespace, "web", &ip), "hello");
        await_greeting(namespace, "web", &ip, "closed");

        let mut raw = service("raw", "db");
        raw["spec"]["ports"] = json!([{"port": 7000}]);
        let allow = json!({"rules": [{"workloads": ["web"]}]});
        namespace.apply(&[raw, access_policy("raw", ("Service", "raw"), allow)]);
        await_greeting(namespace, "web", &ip, "hello");
        let held_connection = hold_connection(namespace, "web", &ip);
        assert_eq!(held_connection(), "open");
        namespace.kubectl("delete service raw");
        await_result("the connection to a port without a Service", "ended", held_connection);
    });
}

#[test]
fn probes_and_skipped_ports_pass_a_policy_that_denies_everything() {
    Namespace::shared("closed", |namespace| {
        let mut db = pod("db");
        db["metadata"]["annotations"] = json!({
            "corelane.dev/skip-inbound-ports": "7000",
            "corelane.dev/rewrite-http-probes": "true",
        });
        db["spec"]["dnsPolicy"] = "Default".into();
        db["spec"]["containers"][0]["startupProbe"] =
            json!({"httpGet": {"port": 8080}, "periodSeconds": 1, "failureThreshold": 170});
        let deny = access_policy("all", ("Namespace", "closed"), json!({}));
        // The policy also denies the target of this probe's redirect.
        let mut web = client();
        web["spec"]["containers"][0]["readinessProbe"] = json!({"httpGet": {"port": 8080, "path": "/moved"}, "periodSeconds": 1, "timeoutSeconds": 20});
        namespace.start(&[deny, web, db]);
        let ip = namespace.field("pod/db", ".status.podIP");
        await_greeting(namespace, "web", &ip, "hello");
        assert_eq!(namespace.get("web", &format!("{ip}:8080")), "000");

        // The copy has the containers of the pod, but not its labels.
        namespace.kubectl("debug db --copy-to=copy --set-image=app=localhost/corelane:test");
        namespace.kubectl("wait --for=condition=Ready --timeout=170s pod/copy");
    });
}

#[test]
fn a_token_for_another_audience_gives_no_identity() {
    Namespace::shared("audience", |namespace| {
        namespace.apply(&[client()]);
        let injected = namespace.kubectl("get pod/web --output=json");
        let changed =
            injected.replace("\"corelane.dev/mesh\"", "\"https://kubernetes.default.svc\"");
        let changed: Value = serde_json::from_str(&changed).expect("JSON");
        let mut impostor = object("v1", "Pod", "impostor", changed["spec"].clone());
        impostor["metadata"]["labels"] = json!({"corelane.dev/inject": "false"});
        namespace.apply(&[impostor]);
        await_result("the token is rejected", "true", || {
            namespace.sidecar_log("impostor").contains("the token is not accepted").to_string()
        });
        namespace.await_field("pod/impostor", ".status.initContainerStatuses[1].ready", "false");
    });
}
