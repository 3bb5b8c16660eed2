//! The Helm chart and `serve --kubernetes`, against a real API server. No pod runs: each container is a
//! process in a network namespace. `tests/pods` covers whatever needs a kubelet, such as the mesh.

mod chart_upgrades;
mod conformance;
mod gateway;
mod ingress;
mod ingress_nginx;
mod stateful_set;

use std::io;
use std::net::SocketAddr;

use support::http_client::{HttpClient, Response};
use support::http_server::{Line, ScriptRequest, Upstream};
use support::kubernetes::{ApiServer, LIMIT, endpoint_slice};
use support::{comes_about, machines};

/// The names of the test's backends. They listen on consecutive ports from [`FIRST_BACKEND_PORT`].
const BACKENDS: [&str; 3] = ["a", "b", "c"];
const FIRST_BACKEND_PORT: u16 = 3_001;
/// The port of the chart's probes.
const HEALTH_PORT: u16 = 9_903;

/// Responds with the backend's name in `X-Backend`, and with the request's head as the body.
fn echo(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
    let name = BACKENDS[usize::from(line.stream.local_addr()?.port() - FIRST_BACKEND_PORT)];
    line.head(&format!("X-Backend: {name}\r\nContent-Length: {}\r\n", request.head.len()))?;
    line.write(&request.head).map(|()| true)
}

/// Starts all backends on the current machine.
fn start_backends() -> Vec<Upstream> {
    let ports = (FIRST_BACKEND_PORT..).take(BACKENDS.len());
    ports.map(|port| Upstream::with(SocketAddr::from(([0, 0, 0, 0], port)), echo)).collect()
}

/// Creates a Service whose ports 80 (HTTP) and 90 (gRPC) lead to a backend on the first machine.
fn add_service(api: &ApiServer, namespace: &str, name: &str, backend: &str) {
    let id = format!("{namespace}/{name}");
    let port = FIRST_BACKEND_PORT
        + BACKENDS.iter().position(|it| *it == backend).expect("a backend") as u16;
    let ports = format!("[{{name: http, port: {port}}}, {{name: grpc, port: {}}}]", port + 10);
    api.apply(
        "Service",
        &id,
        "spec: {ports: [{name: http, port: 80, appProtocol: http}, {name: grpc, port: 90}]}",
    );
    api.apply("EndpointSlice", &id, &endpoint_slice(name, &[machines::address(0)], &ports));
}

fn on_machine(machine: usize, port: u16) -> SocketAddr {
    SocketAddr::new(machines::address(machine).parse().expect("an address"), port)
}

/// Sends a GET for `HOST/PATH` on a new connection. Each header is `NAME:VALUE`.
fn get(address: SocketAddr, url: &str, headers: &[&str]) -> io::Result<Response> {
    let (host, path) = url.split_once('/').expect("HOST/PATH");
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let mut client = HttpClient::try_connect(address)?;
    client.try_send(format!("GET /{path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n"))?;
    client.try_answer(false)
}

/// The name of the backend that has responded, or else the status or the error.
fn outcome(response: &io::Result<Response>) -> String {
    match response {
        Ok(response) => {
            response.field("x-backend").map_or(response.status.to_string(), String::from)
        }
        Err(error) => format!("{:?}", error.kind()),
    }
}

/// Repeats `attempt` until it gives `expected`.
#[track_caller]
fn await_result(what: &str, expected: &str, mut attempt: impl FnMut() -> String) {
    let mut last = String::new();
    let is_reached = comes_about(LIMIT, || {
        last = attempt();
        last == expected
    });
    assert!(is_reached, "{what}: expected {expected}, got {last}");
}

/// Waits until the [`outcome`] of a GET equals `expected`.
#[track_caller]
fn await_outcome(address: SocketAddr, url: &str, expected: &str) {
    await_result(&format!("{url} at {address}"), expected, || outcome(&get(address, url, &[])));
}
