//! Unmodified applications on separate simulated machines, with transparent interception and a
//! packet capture.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use support::commands::apply;
use support::http_node::Folder;
use support::machines::{Machines, address};
use support::node::{binary, public_copy};
use support::sidecar::{LIMIT, Sidecar, service_token};
use support::{Node, Options, eventually, root, tools};

/// Index of the caller's machine, which also runs the node.
const WEB: usize = 0;
const API: usize = 1;
const RPC: usize = 2;
const DB: usize = 3;
const SIDECAR_USER: &str = "1337";

/// A Python script that appends all frames of the machine's network interface to a file.
const CAPTURE: &str = "import socket, sys\n\
    card = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))\n\
    card.bind(('card', 0))\n\
    file = open(sys.argv[1], 'wb', buffering=0)\n\
    while True: file.write(card.recv(1 << 17))";

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Site {
    machines: Machines,
    dir: Folder,
    /// A copy of the binary that the sidecars' user may run.
    binary: PathBuf,
}

impl Site {
    /// Builds a command that uses the test's `resolv.conf`, whose name server does not exist.
    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new("unshare");
        let script = "mount --bind resolv.conf /etc/resolv.conf && exec \"$@\"";
        command.args(["--mount", "sh", "-c", script, "sh"]).args(words).current_dir(&self.dir.0);
        command.env("no_proxy", "*");
        command
    }

    /// Runs a command on a simulated machine, and returns its output if it succeeds.
    fn run(&self, machine: usize, words: &[&str]) -> Option<String> {
        let output = self.machines.on(machine, || tools::run(&mut self.command(words), LIMIT));
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    #[track_caller]
    fn await_output(&self, machine: usize, words: &[&str], expected: &str) {
        eventually(&format!("{words:?} prints {expected:?}"), LIMIT, || {
            self.run(machine, words).is_some_and(|output| output.contains(expected))
        });
    }

    fn spawn(&self, machine: usize, words: &[&str]) -> Running {
        let spawn = || self.command(words).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        Running(self.machines.on(machine, spawn).expect("start a program"))
    }

    fn sidecar(&self, machine: usize, token: &str, flags: &str) -> Sidecar {
        let user = ["--reuid", SIDECAR_USER, "--regid", SIDECAR_USER, "--clear-groups"];
        let command = self.command(&[&["setpriv"], &user[..], &[text(&self.binary)]].concat());
        self.machines.on(machine, || Sidecar::spawn_by(command, token, flags).ready())
    }

    #[track_caller]
    fn intercept(&self, machine: usize, flags: &str) {
        let binary = binary();
        let words: Vec<_> =
            [text(&binary), "intercept"].into_iter().chain(flags.split(' ')).collect();
        assert!(self.run(machine, &words).is_some(), "{words:?}");
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("text")
}

#[test]
#[ignore = "ci: needs root"]
fn three_programs_are_called_by_name_without_plaintext() {
    let dir = Folder::new();
    let binary = public_copy(&dir.0).expect("a copy");
    dir.write("resolv.conf", "nameserver 10.77.0.200\n");
    dir.write("page", "SECRET of http");
    dir.write("open", "PLAIN for comparison");
    let site = Site { machines: Machines::new(4), dir, binary };
    site.run(WEB, &["ip", "route", "add", "default", "dev", "card"]).expect("a default route");
    // This thread stays on the caller's machine.
    site.machines.enter(WEB);
    let options = Options::default().arg("--data-dir").arg(text(&site.dir.path("node")));
    let node = Node::start_with(options.arg("--peer").arg(format!("{}:7900", address(WEB))));
    let (python, echo) = (tools::python(), root().join("tests/clients/grpc_echo.py"));
    let (python, echo, capture) = (text(&python), text(&echo), site.dir.path("capture"));
    let _programs = [
        site.spawn(WEB, &[python, "-c", CAPTURE, text(&capture)]),
        site.spawn(API, &[python, "-m", "http.server", "9000"]),
        site.spawn(RPC, &[python, echo, "serve", "9000"]),
        site.spawn(DB, &["redis-server", "--bind", "127.0.0.1", "--save", ""]),
    ];
    let sidecar =
        |machine, service, flags| site.sidecar(machine, &service_token(&node, service), flags);
    let _sidecars = [
        sidecar(API, "api", "--port 80:9000/http --transparent"),
        sidecar(RPC, "team/rpc", "--port 9000/grpc --inbound 0.0.0.0:15006"),
        sidecar(DB, "db", "--port 6379 --inbound 0.0.0.0:15006"),
        sidecar(WEB, "web", "--transparent"),
    ];
    site.intercept(WEB, &format!("--user {SIDECAR_USER} --all"));
    eventually("the capture runs", LIMIT, || capture.exists());

    site.await_output(WEB, &["curl", "-s", "http://api/page"], "SECRET of http");
    let rpc = [python, echo, "call", "rpc.team.svc.cluster.local:9000", "SECRET of grpc"];
    site.await_output(WEB, &rpc, "SECRET of grpc URI=spiffe://");
    site.await_output(WEB, &["redis-cli", "-h", "db", "set", "key", "SECRET of redis"], "OK");
    site.await_output(WEB, &["redis-cli", "-h", "db", "get", "key"], "SECRET of redis");
    // With --all, an address outside the mesh is passed through.
    let direct = ["curl", "-s", &format!("http://{}:9000/open", address(API))];
    site.await_output(WEB, &direct, "PLAIN");
    let captured = || String::from_utf8_lossy(&std::fs::read(&capture).expect("read")).into_owned();
    eventually("the capture shows plain traffic", LIMIT, || captured().contains("PLAIN"));
    assert!(!captured().contains("SECRET"));

    // An intercepted plain client has no identity, and the policy decides.
    site.intercept(API, &format!("--user {SIDECAR_USER} --port 9000"));
    site.await_output(WEB, &direct, "PLAIN");
    apply(
        node.admin,
        "apiVersion: corelane.dev/v1\nkind: AccessPolicy\nmetadata: {name: api}\n\
         spec: {targetRefs: [{kind: Service, name: api}], rules: [{workloads: [web]}]}\n",
    );
    site.await_output(WEB, &direct, "denied");
    site.await_output(WEB, &["curl", "-s", "http://api/page"], "SECRET of http");

    for machine in [WEB, API] {
        site.intercept(machine, "--remove");
        assert_eq!(site.run(machine, &["nft", "list", "ruleset"]).as_deref(), Some(""));
    }
    site.await_output(WEB, &direct, "PLAIN");
}
