//! Tests of the service mesh: real sidecars between unmodified programs.

mod clusters;
mod identity;
mod lifecycle;
mod machines;
mod plain_callers;
mod policies;
mod private_connections;
mod shared_limits;
mod traffic;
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
