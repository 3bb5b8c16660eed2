//! Reads and writes objects of the test's API server. A name is `NAMESPACE/NAME`, or `NAME` for a kind
//! without namespaces.

use std::io;
use std::net::SocketAddr;

use serde_json::{Value, json};

use super::{ApiServer, LIMIT};
use crate::comes_about;
use crate::http_client::HttpClient;

pub(super) fn plural(kind: &str) -> String {
    let kind = kind.to_lowercase();
    match (kind.strip_suffix("policy"), kind.ends_with("ss")) {
        (Some(stem), _) => format!("{stem}policies"),
        (None, true) => format!("{kind}es"),
        (None, false) => format!("{}s", kind.trim_end_matches('s')),
    }
}

fn api_version(kind: &str) -> &'static str {
    match kind {
        "Namespace" | "Service" | "ServiceAccount" | "Secret" | "ConfigMap" | "Pod" => "v1",
        "Deployment" => "apps/v1",
        "Ingress" => "networking.k8s.io/v1",
        "EndpointSlice" => "discovery.k8s.io/v1",
        "CustomResourceDefinition" => "apiextensions.k8s.io/v1",
        "MutatingWebhookConfiguration" => "admissionregistration.k8s.io/v1",
        "AccessPolicy" | "RateLimitPolicy" | "TrafficPolicy" | "ProxySettings" => "corelane.dev/v1",
        "AuthPolicy" | "HTTPFilter" => "corelane.dev/v1",
        _ => "gateway.networking.k8s.io/v1",
    }
}

fn path(kind: &str, name: &str) -> String {
    let (version, plural) = (api_version(kind), plural(kind));
    let root = if version == "v1" { "api" } else { "apis" };
    match name.split_once('/') {
        Some((namespace, name)) => {
            format!("/{root}/{version}/namespaces/{namespace}/{plural}/{name}")
        }
        None => format!("/{root}/{version}/{plural}/{name}"),
    }
}

/// The YAML of an EndpointSlice for [`ApiServer::apply`]. `ports` is a list in YAML.
pub fn endpoint_slice(service: &str, addresses: &[impl AsRef<str>], ports: &str) -> String {
    let endpoints: Value = addresses.iter().map(|it| json!({"addresses": [it.as_ref()]})).collect();
    format!(
        "labels: {{kubernetes.io/service-name: {service}}}\naddressType: IPv4\nendpoints: {endpoints}\nports: {ports}"
    )
}

fn exchange(method: &str, path: &str, body: &str) -> io::Result<(u16, String)> {
    let content_type = match method {
        "PATCH" if path.contains("fieldManager") => "application/apply-patch+yaml",
        "PATCH" => "application/merge-patch+json",
        _ => "application/json",
    };
    let mut client = HttpClient::try_connect(SocketAddr::from(([127, 0, 0, 1], 8001)))?;
    client.try_send(format!(
        "{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    ))?;
    client.try_answer(false).map(|response| (response.status, response.text()))
}

impl ApiServer {
    pub(super) fn is_ready(&self) -> bool {
        exchange("GET", "/readyz", "").is_ok_and(|(status, _)| status == 200)
    }

    /// Sends a request and returns the response status and body. Retries while the API server is
    /// overloaded.
    #[track_caller]
    pub fn send(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let mut last = Ok((0, String::new()));
        let is_done = comes_about(LIMIT, || {
            last = exchange(method, path, body);
            last.as_ref().is_ok_and(|(status, _)| *status < 500 && *status != 429)
        });
        assert!(is_done, "{method} {path}: {last:?}");
        last.expect("a response")
    }

    #[track_caller]
    fn must(&self, method: &str, path: &str, body: &str) -> Value {
        let (status, response) = self.send(method, path, body);
        assert!(status < 300, "{method} {path} {body}: {response}");
        serde_json::from_str(&response).expect("JSON")
    }

    #[track_caller]
    pub fn get(&self, kind: &str, name: &str) -> Value {
        self.must("GET", &path(kind, name), "")
    }

    #[track_caller]
    pub fn delete(&self, kind: &str, name: &str) {
        // A retried request may find the object already deleted.
        let (status, response) = self.send("DELETE", &path(kind, name), "");
        assert!(status < 300 || status == 404, "{response}");
    }

    /// Creates or replaces an object. `yaml` has the fields after `metadata`, and may begin with a line
    /// `labels: {...}`.
    #[track_caller]
    pub fn apply(&self, kind: &str, name: &str, yaml: &str) -> Value {
        let (version, own) = (api_version(kind), name.rsplit('/').next().expect("a name"));
        let indent = if yaml.starts_with("labels:") { "  " } else { "" };
        let text = format!(
            "apiVersion: {version}\nkind: {kind}\nmetadata:\n  name: {own}\n{indent}{yaml}\n"
        );
        self.apply_text(kind, name, &text)
    }

    #[track_caller]
    pub(super) fn apply_text(&self, kind: &str, name: &str, text: &str) -> Value {
        self.must("PATCH", &format!("{}?fieldManager=test&force=true", path(kind, name)), text)
    }

    #[track_caller]
    pub fn set_status(&self, kind: &str, name: &str, status: &Value) {
        self.must(
            "PATCH",
            &format!("{}/status", path(kind, name)),
            &json!({"status": status}).to_string(),
        );
    }

    /// Requests a token for a service account. `spec` is the spec of the TokenRequest.
    #[track_caller]
    pub fn token(&self, account: &str, spec: &Value) -> String {
        let path = format!("{}/token", path("ServiceAccount", account));
        let request = self.must("POST", &path, &json!({"spec": spec}).to_string());
        request["status"]["token"].as_str().expect("a token").into()
    }

    /// Waits until the object's status is current (`observedGeneration`) and meets all
    /// space-separated expectations: `[PART.]CONDITION=STATUS[:REASON]`, `PART.routes=N`,
    /// `PART.kinds=A,B`, `address=A` or `parts=N`. `PART` is the name of a listener or parent.
    #[track_caller]
    pub fn wait_for(&self, kind: &str, name: &str, expected: &str) {
        let mut object = Value::Null;
        let is_reached = comes_about(LIMIT, || {
            object = self.get(kind, name);
            let properties = properties_of(&object);
            expected.split_whitespace().all(|wanted| properties.iter().any(|fact| fact == wanted))
        });
        assert!(is_reached, "{kind} {name} lacks one of {expected}: {}", object["status"]);
    }
}

fn properties_of(object: &Value) -> Vec<String> {
    let items = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let status = &object["status"];
    let parts = ["listeners", "parents", "ancestors"].map(|field| items(&status[field])).concat();
    let mut properties = vec![format!("parts={}", parts.len())];
    properties.extend(
        items(&status["addresses"]).iter().map(|it| format!("address={}", text(&it["value"]))),
    );
    for part in parts.iter().chain([status]) {
        let name = part["name"]
            .as_str()
            .or(part["parentRef"]["name"].as_str())
            .or(part["ancestorRef"]["name"].as_str());
        let prefix = name.map(|name| format!("{name}.")).unwrap_or_default();
        for condition in items(&part["conditions"]) {
            let is_current = condition["observedGeneration"] == object["metadata"]["generation"];
            if is_current || object["kind"] == "CustomResourceDefinition" {
                let fact =
                    format!("{prefix}{}={}", text(&condition["type"]), text(&condition["status"]));
                properties.extend([format!("{fact}:{}", text(&condition["reason"])), fact]);
            }
        }
        let kinds: Vec<_> =
            items(&part["supportedKinds"]).iter().map(|it| text(&it["kind"])).collect();
        properties.push(format!("{prefix}kinds={}", kinds.join(",")));
        properties.push(format!("{prefix}routes={}", part["attachedRoutes"]));
    }
    properties
}
