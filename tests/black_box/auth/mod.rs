//! Tests of authentication and of per-consumer rate limits, with tokens, password files and
//! services from third-party tools.

mod early_checks;
mod explain;
mod forward;
mod model_apis;
mod plans;
mod preflights;
mod quotas;
mod reroute_callers;
mod reroutes;
mod response_cache;
mod rewrites;
mod secrets;
mod tokens;

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};
use support::curl::{self, Version};
use support::http_client::{HttpClient, Response};
use support::http_node::{Folder, configured};
use support::{Node, Options, eventually, http, root, tcp_server, tools};

const LIMIT: Duration = Duration::from_secs(20);

/// A mock HTTP server for requests without a body, which records their request lines and headers.
struct Mock {
    server: tcp_server::Server,
    heads: Arc<Mutex<Vec<String>>>,
}

impl Mock {
    /// Starts a mock server. `respond` maps a request head to a whole response; an empty response
    /// closes the connection.
    fn start(respond: impl Fn(&str) -> String + Send + Sync + 'static) -> Self {
        let heads = Arc::<Mutex<Vec<String>>>::default();
        let kept = heads.clone();
        let server = tcp_server::Server::start(move |stream| {
            let (mut reader, mut head) = (BufReader::new(&stream), String::new());
            while reader.read_line(&mut head).is_ok_and(|len| len > 0) {
                if head.ends_with("\r\n\r\n") {
                    kept.lock().expect("heads").push(head.clone());
                    let response = respond(&std::mem::take(&mut head));
                    if response.is_empty() || (&stream).write_all(response.as_bytes()).is_err() {
                        return;
                    }
                }
            }
        });
        Self { server, heads }
    }

    /// A backend that responds with the head of each request.
    fn echo() -> Self {
        Self::start(|head| response(200, "", head))
    }

    fn url(&self) -> String {
        format!("http://{}", self.server.at)
    }

    fn heads(&self) -> Vec<String> {
        self.heads.lock().expect("heads").clone()
    }
}

/// An OpenID Connect provider whose key set can be replaced. Requests fail while the key set is
/// null.
struct Issuer {
    server: Mock,
    keys: Arc<Mutex<Value>>,
    /// The output of the program that generated the keys and tokens.
    made: Value,
}

impl Issuer {
    /// Starts a token issuer whose keys and tokens PyJWT generates. `named` has the claims of
    /// additional tokens, by name.
    fn start(named: &Value) -> Self {
        Self::with(|url| {
            let mut command = Command::new(tools::python());
            command
                .arg(root().join("tests/clients/pyjwt_tokens.py"))
                .arg(url)
                .arg(named.to_string());
            command
        })
    }

    fn with(program: impl FnOnce(&str) -> Command) -> Self {
        let keys = Arc::<Mutex<Value>>::default();
        let served = keys.clone();
        let server = Mock::start(move |head| {
            let url = format!("http://{}", http::header(head, "host").expect("a host"));
            let body = match head.contains("/.well-known/openid-configuration") {
                true => json!({"issuer": url, "jwks_uri": format!("{url}/keys")}),
                false => served.lock().expect("keys").clone(),
            };
            response(if body.is_null() { 503 } else { 200 }, "", &body.to_string())
        });
        let made = tools::must(&mut program(&server.url()), LIMIT);
        let issuer = Self { server, keys, made: serde_json::from_str(&made).expect("JSON") };
        issuer.serve(&issuer.made["keys"]);
        issuer
    }

    fn serve(&self, keys: &Value) {
        *self.keys.lock().expect("keys") = keys.clone();
    }

    fn fetches(&self) -> usize {
        self.server.heads().iter().filter(|head| head.starts_with("GET /keys")).count()
    }

    /// The YAML field `jwt` of an AuthPolicy for this issuer, with OpenID Connect discovery.
    fn method(&self) -> String {
        format!("jwt: {{issuer: '{}', audiences: [shop]}}", self.server.url())
    }

    fn bearer(&self, name: &str) -> String {
        bearer(&self.made["named"][name])
    }
}

fn bearer(token: &Value) -> String {
    format!("Authorization: Bearer {}", token.as_str().expect("a token"))
}

fn response(status: u16, headers: &str, body: &str) -> String {
    format!("HTTP/1.1 {status} X\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len())
}

/// The YAML of the route `shop`, which passes the authenticated consumer's name and the claim
/// `plan` to its backend.
fn route(backend: &Mock) -> String {
    let headers =
        "[{name: X-Consumer, value: '${client.consumer}'}, {name: X-Plan, value: '${claim:plan}'}]";
    let filter = format!("{{type: HeaderTemplate, headerTemplate: {{request: {headers}}}}}");
    routes(&format!("{{backendRefs: [{{url: '{}'}}], filters: [{filter}]}}", backend.url()))
}

fn routes(rules: &str) -> String {
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: shop}}\nspec: {{rules: [{rules}]}}\n"
    )
}

fn document(kind: &str, name: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: corelane.dev/v1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n"
    )
}

/// A policy for the route `shop`.
fn policy(kind: &str, spec: &str) -> String {
    document(kind, "api", &format!("targetRefs: [{{kind: HTTPRoute, name: shop}}], {spec}"))
}

pub(crate) fn secret(name: &str, entries: &Value) -> String {
    format!(
        "---\napiVersion: v1\nkind: Secret\nmetadata: {{name: {name}}}\nstringData: {entries}\n"
    )
}

/// Starts a node with `documents`, and with its access log in `dir`.
fn start(dir: &Folder, options: Options, documents: &str) -> Node {
    let options = options.arg("--access-log").arg(dir.path("access.log").display().to_string());
    Node::start_with(configured(options, &dir.write("a.yaml", documents)))
}

/// Sends a request such as `GET /` on a new connection.
#[track_caller]
pub(crate) fn send(to: SocketAddr, request: &str, headers: &[&str]) -> Response {
    let headers: String = headers.iter().map(|line| format!("{line}\r\n")).collect();
    let mut client = HttpClient::connect(to);
    client.send(format!("{request} HTTP/1.1\r\nHost: shop.test\r\n{headers}\r\n"));
    client.response()
}

/// The consumer name that the backend of [`route`] received, or else the response status.
#[track_caller]
fn consumer(node: &Node, headers: &[&str]) -> String {
    let response = send(node.http[0], "GET /", headers);
    assert_eq!(
        response.status == 401,
        response.field("www-authenticate").is_some(),
        "{}",
        response.head
    );
    match response.status {
        200 => http::header(&response.text(), "x-consumer").unwrap_or("anonymous").into(),
        status => status.to_string(),
    }
}

/// Waits for a line of the access log with `text`, and returns the whole log.
#[track_caller]
fn await_log(dir: &Folder, text: &str) -> String {
    let read = || std::fs::read_to_string(dir.path("access.log")).unwrap_or_default();
    eventually(&format!("the access log has {text}"), LIMIT, || read().contains(text));
    read()
}

/// The head and the body that curl gets for a request.
fn curl_output(node: &Node, version: Version, headers: &[&str]) -> String {
    let mut command = curl::request(node, version, "/");
    command.arg("-sSi").args(headers.iter().flat_map(|header| ["-H", header]));
    tools::must(&mut command, LIMIT)
}
