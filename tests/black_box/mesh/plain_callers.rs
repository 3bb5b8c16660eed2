//! Callers without an identity reach a program only at the address that they have dialled.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::process::Command;

use support::http_node::Folder;
use support::http_server::{Line, ScriptRequest, Upstream};
use support::machines::{Machines, address};
use support::node::binary;
use support::sidecar::{LIMIT, Sidecar, service_token};
use support::{Node, Options, tools};

use super::try_get;

/// The machine without a sidecar, which also runs the node.
const OUTSIDE: usize = 0;
const API: usize = 1;
/// Another address of the program's machine. Netfilter redirects to the first one.
const SECOND_ADDRESS: &str = "10.77.0.100";
const TCP_PORT: u16 = 9000;
const HTTP_PORT: u16 = 9001;

fn on_loopback(line: &mut Line, _: &ScriptRequest) -> io::Result<bool> {
    line.whole(b"on loopback")
}

fn on_first_address(line: &mut Line, _: &ScriptRequest) -> io::Result<bool> {
    line.whole(b"on the first address")
}

fn on_second_address(line: &mut Line, _: &ScriptRequest) -> io::Result<bool> {
    line.whole(b"on the second address")
}

/// Serves both ports at `ip`.
fn serve(ip: &str, handler: fn(&mut Line, &ScriptRequest) -> io::Result<bool>) -> [Upstream; 2] {
    let listen = |port| TcpListener::bind((ip, port)).expect("listen");
    [TCP_PORT, HTTP_PORT].map(|port| Upstream::on(listen(port), handler))
}

/// The body of a successful response to a request without TLS.
fn plain_request(ip: &str, port: u16) -> Option<String> {
    let response = try_get(SocketAddr::new(ip.parse().expect("an address"), port), "/")?;
    (response.status == 200).then(|| response.text())
}

#[test]
#[ignore = "ci: slow, needs root"]
fn a_program_on_loopback_is_exposed_only_by_the_flag() {
    let dir = Folder::new();
    let machines = Machines::new(2);
    let first_address = address(API);
    let request = |ip: &str, port| machines.on(OUTSIDE, || plain_request(ip, port));

    machines.enter(OUTSIDE);
    let options = Options::default().arg("--data-dir").arg(dir.path("node").to_string_lossy());
    let node = Node::start_with(options.arg("--peer").arg(format!("{}:7900", address(OUTSIDE))));
    let token = service_token(&node, "api");

    machines.enter(API);
    let add = format!("address add {SECOND_ADDRESS}/24 dev card");
    tools::must(Command::new("ip").args(add.split(' ')), LIMIT);
    let intercept = format!("intercept --user 0 --no-dns --port {TCP_PORT} --port {HTTP_PORT}");
    tools::must(Command::new(binary()).args(intercept.split(' ')), LIMIT);

    let _on_loopback = serve("127.0.0.1", on_loopback);
    let flags = format!("--transparent --port {TCP_PORT} --port {HTTP_PORT}/http");
    let sidecar = Sidecar::spawn(&token, &flags).ready();
    for port in [TCP_PORT, HTTP_PORT] {
        assert_eq!(request(&first_address, port), None, "port {port}");
    }

    let _on_first = serve(&first_address, on_first_address);
    let _on_second = serve(SECOND_ADDRESS, on_second_address);
    for port in [TCP_PORT, HTTP_PORT] {
        assert_eq!(request(&first_address, port).as_deref(), Some("on the first address"));
        assert_eq!(request(SECOND_ADDRESS, port).as_deref(), Some("on the second address"));
    }
    drop(sidecar);

    let _sidecar = Sidecar::spawn(&token, &format!("{flags} --expose-loopback")).ready();
    for port in [TCP_PORT, HTTP_PORT] {
        assert_eq!(request(&first_address, port).as_deref(), Some("on loopback"));
    }
}
