//! Tests of the service mesh: real sidecars between unmodified programs.

mod clusters;
mod echo_streams;
mod firewalls;
mod identity;
mod lifecycle;
mod machines;
mod name_servers;
mod open_connections;
mod plain_callers;
mod policies;
mod private_connections;
mod quotas;
mod released_usage;
mod shared_limits;
mod streams;
mod traffic;
mod transparency;
mod upgrade;
mod workload_ca;
mod zones;

use std::io;
use std::net::SocketAddr;

use support::http_client::{HttpClient, Response};
use support::http_node::Folder;
use support::http_server::{Line, ScriptRequest, Upstream, site};
use support::sidecar::{LIMIT, Sidecar};
use support::{Node, eventually};

use crate::control::control_plane::start;

/// Starts a one-node cluster whose trust domain is `NAME.test`.
fn cluster(dir: &Folder, name: &str, flags: &[&str]) -> Node {
    start(dir, name, &[&["--trust-domain", &format!("{name}.test")], flags].concat())
}

/// Starts a backend that echoes the request head on `/head`, and uses the default handler
/// otherwise.
fn program() -> Upstream {
    fn response(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
        if !request.target.starts_with("/head") {
            return site(line, request);
        }
        line.head(&format!("Content-Length: {}\r\n", request.head.len()))?;
        line.write(&request.head).map(|()| true)
    }
    Upstream::with(([127, 0, 0, 1], 0).into(), response)
}

/// Switches protocols on `/tunnel`, and echoes all further bytes.
fn echo_tunnel(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
    if request.target != "/tunnel" {
        return site(line, request);
    }

    line.write("HTTP/1.1 101 X\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")?;
    io::copy(&mut &line.stream, &mut &line.stream).map(|_| false)
}

/// Opens a tunnel to [`echo_tunnel`].
#[track_caller]
fn open_tunnel(address: SocketAddr) -> HttpClient {
    let mut client = HttpClient::connect(address);
    client.send(
        "GET /tunnel HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n",
    );
    assert_eq!(client.head().expect("a response").status, 101);
    client
}

fn echoes(tunnel: &mut HttpClient) -> bool {
    tunnel.try_send("ping").is_ok() && tunnel.take(4).is_ok_and(|echo| echo == b"ping")
}

/// Applies a policy of `kind` for the Service `api`, and waits until `sidecar` uses it.
#[track_caller]
fn apply_policy(node: &Node, sidecar: &Sidecar, kind: &str, fields: &str) {
    let document = format!(
        "apiVersion: corelane.dev/v1\nkind: {kind}\nmetadata: {{name: api}}\n\
         spec: {{targetRefs: [{{kind: Service, name: api}}], {fields}}}\n"
    );
    await_revision(sidecar, &support::commands::apply(node.admin, &document));
}

/// Waits until `sidecar` uses the revision that the `output` of `corelane apply` names.
#[track_caller]
fn await_revision(sidecar: &Sidecar, output: &str) {
    let revision: f64 =
        output.split_whitespace().last().and_then(|it| it.parse().ok()).expect("a revision");

    eventually("the sidecar has the revision", LIMIT, || {
        sidecar.metric("corelane_sidecar_revision", &[]) >= revision
    });
}

/// Starts an HTTP backend with its sidecar, as an instance of `service` on port 80.
#[track_caller]
fn instance(node: &Node, service: &str, flags: &str) -> (Upstream, Sidecar) {
    let program = program();
    let flags = format!("--port 80:{}/http {flags}", program.addr.port());
    (program, Sidecar::start(node, service, &flags))
}

fn try_get(address: SocketAddr, path: &str) -> Option<Response> {
    HttpClient::try_connect(address).ok()?.try_get(path).ok()
}

/// Repeats a request until the response has the given status.
#[track_caller]
fn await_status(address: SocketAddr, path: &str, status: u16) -> Response {
    let mut response = None;
    eventually(&format!("{path} gets {status}"), LIMIT, || {
        response = try_get(address, path).filter(|response| response.status == status);
        response.is_some()
    });
    response.expect("an answer")
}
