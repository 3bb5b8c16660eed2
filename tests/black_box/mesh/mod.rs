//! The service mesh: real sidecars between unchanged programs.

mod clusters;
mod lifecycle;
mod machines;
mod policies;
mod traffic;

use std::io;
use std::net::SocketAddr;

use support::http_client::{Answer, HttpClient};
use support::http_node::Folder;
use support::http_server::{Asked, Line, Upstream, site};
use support::sidecar::{LIMIT, Sidecar};
use support::{Node, eventually};

use crate::control::control_plane::start;

/// A node whose trust domain is `NAME.test`.
fn cluster(folder: &Folder, name: &str, flags: &[&str]) -> Node {
    start(folder, name, &[&["--trust-domain", &format!("{name}.test")], flags].concat())
}

/// Starts a backend that echoes the request head on `/head`, and uses the default handler
/// otherwise.
fn program() -> Upstream {
    fn answer(line: &mut Line, asked: &Asked) -> io::Result<bool> {
        if !asked.target.starts_with("/head") {
            return site(line, asked);
        }
        line.head(&format!("Content-Length: {}\r\n", asked.head.len()))?;
        line.write(&asked.head).map(|()| true)
    }
    Upstream::with(([127, 0, 0, 1], 0).into(), answer)
}

/// An HTTP program with its sidecar, which serves port 80.
#[track_caller]
fn instance(node: &Node, service: &str, flags: &str) -> (Upstream, Sidecar) {
    let program = program();
    let flags = format!("--port 80:{}/http {flags}", program.addr.port());
    (program, Sidecar::start(node, service, &flags))
}

fn try_get(address: SocketAddr, path: &str) -> Option<Answer> {
    HttpClient::try_connect(address).ok()?.try_get(path).ok()
}

/// Repeats a request until it gets this status.
#[track_caller]
fn await_status(address: SocketAddr, path: &str, status: u16) -> Answer {
    let mut answer = None;
    eventually(&format!("{path} gets {status}"), LIMIT, || {
        answer = try_get(address, path).filter(|answer| answer.status == status);
        answer.is_some()
    });
    answer.expect("an answer")
}
