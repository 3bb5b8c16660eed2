//! A program gets the same DNS responses with interception as without.

use std::net::{SocketAddr, UdpSocket};
use std::process::Command;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use support::http_node::Folder;
use support::machines::{Machines, address};
use support::node::public_copy;
use support::sidecar::{LIMIT, Sidecar, service_token};
use support::{BUSY, Node, Options, tools};

/// A query for the address of `outside.test`.
const QUERY: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x07outside\x04test\0\0\x01\0\x01";
const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;
/// The address of each server, its response code, and the time that it takes.
const SERVERS: [(&str, u8, Duration); 3] = [
    ("127.0.53.1", SERVFAIL, Duration::ZERO),
    ("127.0.53.2", 0, Duration::from_secs(2)),
    ("127.0.53.3", NXDOMAIN, Duration::ZERO),
];

/// Responds to up to three queries, and returns the client of each.
fn start_server(ip: &str, code: u8, delay: Duration) -> Receiver<SocketAddr> {
    let socket = UdpSocket::bind((ip, 53)).expect("bind");
    let (sender, clients) = mpsc::channel();

    std::thread::spawn(move || {
        for _ in 0..3 {
            let mut message = [0; 512];
            let (len, client) = socket.recv_from(&mut message).expect("a query");
            message[2..4].copy_from_slice(&[0x81, 0x80 | code]);
            let _ = sender.send(client);

            std::thread::sleep(delay);
            socket.send_to(&message[..len], client).expect("a response");
        }
    });
    clients
}

fn ask(ip: &str, own_port: u16) -> Vec<u8> {
    let socket = UdpSocket::bind(("0.0.0.0", own_port)).expect("bind");
    socket.set_read_timeout(Some(LIMIT * BUSY)).expect("a timeout");
    socket.connect((ip, 53)).and_then(|()| socket.send(QUERY)).expect("a query");

    let mut response = vec![0; 512];
    let len = socket.recv(&mut response).expect("a response");
    response.truncate(len);
    response
}

#[test]
#[ignore = "ci: slow, needs root"]
fn each_query_goes_to_the_server_that_the_program_has_chosen() {
    let dir = Folder::new();
    let binary = public_copy(&dir.0).expect("a copy");
    dir.write("resolv.conf", &SERVERS.map(|(ip, ..)| format!("nameserver {ip}\n")).concat());
    let with_resolv_conf = |prefix: &[&str]| {
        let script = "mount --bind resolv.conf /etc/resolv.conf && exec \"$@\"";
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script, "sh"]).args(prefix).arg(&binary);
        command.current_dir(&dir.0);
        command
    };

    let machines = Machines::new(1);
    machines.enter(0);
    let options = Options::default().arg("--data-dir").arg(dir.path("node").to_string_lossy());
    let node = Node::start_with(options.arg("--peer").arg(format!("{}:7900", address(0))));
    let [.., clients] = SERVERS.map(|(ip, code, delay)| start_server(ip, code, delay));
    let direct = SERVERS.map(|(ip, ..)| ask(ip, 5353));

    let user = ["setpriv", "--reuid", "1337", "--regid", "1337", "--clear-groups"];
    let token = service_token(&node, "web");
    let _sidecar = Sidecar::spawn_by(with_resolv_conf(&user), &token, "--transparent").ready();
    tools::must(with_resolv_conf(&[]).args(["intercept", "--user", "1337"]), LIMIT);

    assert_eq!(SERVERS.map(|(ip, ..)| ask(ip, 0)), direct);

    // A query from a port that the sidecar has just used is intercepted, too.
    let sidecar = clients.try_iter().last().expect("the sidecar's query");
    ask(SERVERS[2].0, sidecar.port());
    assert_ne!(clients.try_recv().expect("a query"), sidecar);
}
