//! Interception changes neither who passes a real firewall, nor the address that the program sees.

use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output};
use std::time::Duration;

use support::commands::{apply, run_with};
use support::http_node::Folder;
use support::http_server::{Line, ScriptRequest, Upstream};
use support::machines::{Machines, address};
use support::node::{binary, public_copy};
use support::sidecar::{LIMIT, Sidecar, service_token};
use support::{BUSY, Node, Options, eventually, root, tools};

/// The machine that the firewall admits, which also runs the node.
const FRIEND: usize = 0;
const STRANGER: usize = 1;
const API: usize = 2;
/// The program has these TCP and HTTP ports in both families, one only for IPv4, and one on loopback
/// and on its link-local address.
const PORTS: [u16; 4] = [9000, 9001, 9002, 9003];
/// The kernel completes a handshake by itself, so only a dropped SYN takes this long.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Call {
    /// The program has responded, and has seen this client address.
    SeenAs(String),
    Refused,
    /// The firewall has dropped or rejected the SYN.
    Blocked,
    /// The connection was accepted, but the program has not responded.
    Denied,
}

fn address_v6(machine: usize) -> String {
    format!("fd00:77::{}", machine + 1)
}

fn link_local_address(machine: usize) -> String {
    format!("fe80::77:{}", machine + 1)
}

/// A listener that is bound to an interface, with the current machine's index of that interface.
fn link_local_program() -> SocketAddr {
    let host = format!("{}%card", link_local_address(API));
    (host, PORTS[3]).to_socket_addrs().expect("an interface").next().expect("an address")
}

fn tell_address(line: &mut Line, _: &ScriptRequest) -> io::Result<bool> {
    let client = line.stream.peer_addr()?.ip().to_canonical();
    line.whole(client.to_string().as_bytes()).map(|_| false)
}

fn call(to: SocketAddr, connect_timeout: Duration) -> Call {
    let mut stream = match TcpStream::connect_timeout(&to, connect_timeout) {
        Ok(stream) => stream,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Call::Refused,
        Err(_) => return Call::Blocked,
    };
    stream.set_read_timeout(Some(LIMIT * BUSY)).expect("a timeout");

    let mut response = String::new();
    let _ = stream.write_all(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
    let _ = stream.read_to_string(&mut response);

    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200") => Call::SeenAs(body.into()),
        _ => Call::Denied,
    }
}

struct Site {
    node: Node,
    /// Dropped before the machines, which take their addresses with them.
    _programs: Vec<Upstream>,
    machines: Machines,
    dir: Folder,
}

impl Site {
    /// Starts the node and the program. The calling thread stays on the node's machine.
    fn new() -> Self {
        let dir = Folder::new();
        let machines = Machines::new(3);
        for machine in [FRIEND, STRANGER, API] {
            for ip in [address_v6(machine), link_local_address(machine)] {
                let add = format!("address add {ip}/64 dev card nodad");
                machines
                    .on(machine, || tools::must(Command::new("ip").args(add.split(' ')), LIMIT));
            }
        }

        machines.enter(API);
        let serve =
            |at: SocketAddr| Upstream::on(TcpListener::bind(at).expect("listen"), tell_address);
        let addresses = ["[::]:9000", "[::]:9001", "0.0.0.0:9002", "127.0.0.1:9003"];
        let addresses = addresses.map(|it| it.parse().expect("an address"));
        let programs = addresses.into_iter().chain([link_local_program()]).map(serve).collect();

        machines.enter(FRIEND);
        let options = Options::default().arg("--data-dir").arg(dir.path("node").to_string_lossy());
        let node = Node::start_with(options.arg("--peer").arg(format!("{}:7900", address(FRIEND))));
        Self { node, machines, dir, _programs: programs }
    }

    fn start_sidecar(&self, driver: &str) -> Sidecar {
        let token = service_token(&self.node, "api");
        let mut command = Command::new("setpriv");
        command.args(["--reuid", "1337", "--regid", "1337", "--clear-groups"]);
        command.arg(public_copy(&self.dir.0).expect("a copy"));

        let ports = "--port 9000 --port 9001/http --port 9002/http --port 9003";
        let flags = format!("--transparent --driver {driver} {ports}");
        self.machines.on(API, || Sidecar::spawn_by(command, &token, &flags).ready())
    }

    fn intercept(&self, mut command: Command) -> Output {
        command.args(["intercept", "--user", "1337", "--no-dns"]);
        command.args(PORTS.map(|port| format!("--port={port}")));

        let output = self.machines.on(API, || tools::run(&mut command, LIMIT));
        assert!(output.status.success(), "{output:?}");
        output
    }

    /// Calls each port from `machine`, first over IPv4 and then over IPv6.
    fn calls_from(&self, machine: usize) -> Vec<Call> {
        let ips = [address(API), address_v6(API)].map(|ip| ip.parse().expect("an address"));
        let targets = ips.into_iter().flat_map(|ip| PORTS.map(|port| SocketAddr::new(ip, port)));

        std::thread::scope(|scope| {
            let start =
                |to| scope.spawn(move || self.machines.on(machine, || call(to, CONNECT_TIMEOUT)));
            let calls: Vec<_> = targets.map(start).collect();
            calls.into_iter().map(|call| call.join().expect("a call")).collect()
        })
    }

    #[track_caller]
    fn await_calls(&self, expected: &[Call]) {
        let mut calls = Vec::new();
        support::comes_about(LIMIT, || {
            calls = self.calls_from(FRIEND);
            calls == expected
        });
        assert_eq!(calls, expected);
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // A program stops when this thread connects to it.
        self.machines.enter(API);
    }
}

/// What [`FRIEND`] gets without interception.
fn direct_calls() -> Vec<Call> {
    let v4 = Call::SeenAs(address(FRIEND));
    let v6 = Call::SeenAs(address_v6(FRIEND));
    let refused = Call::Refused;

    [&v4, &v4, &v4, &refused, &v6, &v6, &refused, &refused].map(Call::clone).into()
}

fn callers_fare_as_without_interception(firewall: &str, driver: &str) {
    let site = Site::new();
    tools::installed(tools::cache().join("firewalls"));
    let mut start = Command::new(root().join("tests/firewall"));
    start.args([firewall, &address(FRIEND), &address_v6(FRIEND), &link_local_address(FRIEND)]);
    site.machines.on(API, || tools::must(&mut start, 4 * LIMIT));

    let expect_direct_calls = || {
        site.await_calls(&direct_calls());
        assert_eq!(site.calls_from(STRANGER), vec![Call::Blocked; 8]);
    };
    expect_direct_calls();

    let _sidecar = site.start_sidecar(driver);
    let output = site.intercept(Command::new(binary()));
    assert!(!String::from_utf8_lossy(&output.stderr).contains("0.5.0"), "{output:?}");
    expect_direct_calls();

    // A link-local caller always repeats its SYN, as others do while the sidecar's backlog is full.
    let seen = call(link_local_program(), LIMIT * BUSY);
    assert_eq!(seen, Call::SeenAs(link_local_address(FRIEND)));

    // Policy routing and VPNs overwrite packet marks like this.
    let marks = "table inet marks { chain restore { \
                 type filter hook prerouting priority -150; meta mark set ct mark; }; }";
    let mut nft = Command::new(tools::installed("/usr/sbin/nft"));
    site.machines.on(API, || tools::must(nft.arg(marks), LIMIT));
    expect_direct_calls();

    // The served calls have passed the sidecar, since its policy now ends them.
    apply(
        site.node.admin,
        "apiVersion: corelane.dev/v1\nkind: AccessPolicy\nmetadata: {name: api}\n\
         spec: {targetRefs: [{kind: Service, name: api}], rules: [{workloads: [web]}]}\n",
    );
    let deny = |call| if call == Call::Refused { call } else { Call::Denied };
    site.await_calls(&direct_calls().into_iter().map(deny).collect::<Vec<_>>());
}

#[test]
#[ignore = "ci: needs root and ufw"]
fn callers_pass_ufw_as_without_interception() {
    callers_fare_as_without_interception("ufw", "epoll");
}

#[test]
#[ignore = "ci: needs root and firewalld"]
fn callers_pass_firewalld_as_without_interception() {
    callers_fare_as_without_interception("firewalld", "auto");
}

#[test]
#[ignore = "ci: slow, needs root"]
fn a_kernel_without_dup_gets_the_plain_redirect_and_a_problem() {
    let site = Site::new();
    let _sidecar = site.start_sidecar("auto");
    let is_reported =
        || run_with(site.node.admin, &["status"], "").out.contains("interception_outdated");

    let script = "#!/bin/sh\nsed 's/ dup to / unknown to /' | /usr/sbin/nft \"$@\"\n";
    let nft = site.dir.write("nft", script);
    fs::set_permissions(nft, fs::Permissions::from_mode(0o755)).expect("a mode");
    let mut without_dup = Command::new(binary());
    without_dup.env("PATH", format!("{}:/usr/bin", site.dir.0.display()));

    let output = site.intercept(without_dup);
    assert!(String::from_utf8_lossy(&output.stderr).contains("0.5.0"), "{output:?}");
    eventually("the caller is served through the sidecar", LIMIT, || {
        site.calls_from(FRIEND)[0] == Call::SeenAs(address(API))
    });
    eventually("the table is a problem", LIMIT, is_reported);

    site.intercept(Command::new(binary()));
    site.await_calls(&direct_calls());
    eventually("the problem has ended", 2 * LIMIT, || !is_reported());
}
