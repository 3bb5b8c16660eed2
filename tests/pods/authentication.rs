//! The annotations of an Ingress for authentication, with a service in the cluster.

use serde_json::json;

use crate::namespace::{GATEWAY, Namespace, access_policy, ingress, pod, service};

#[test]
fn an_ingress_asks_for_a_password_and_then_its_service() {
    Namespace::shared("login", |namespace| {
        let mut protected = ingress("login.test", "app");
        protected["metadata"]["annotations"] = json!({
            "nginx.ingress.kubernetes.io/auth-type": "basic",
            "nginx.ingress.kubernetes.io/auth-secret": "users",
            "nginx.ingress.kubernetes.io/auth-url": "http://sso.login.svc.cluster.local/check",
        });
        let users = json!({"auth": "ada:$apr1$corelane$BAMBPhROSYhCh0slgJVbQ0"});
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "users"}, "stringData": users});
        namespace.start(&[
            pod("app"),
            pod("sso"),
            service("app", "app"),
            service("sso", "sso"),
            secret,
            protected,
        ]);
        let url = |password| format!("{GATEWAY} --header Host:login.test --user ada:{password}");
        namespace.await_get("app", &url("secret"), "app corelane");
        namespace.await_get("app", &url("wrong"), "401");
        namespace.apply(&[access_policy("closed", ("Service", "sso"), json!({}))]);
        namespace.await_get("app", &url("secret"), "403");
    });
}
