//! A sidecar under test, started on free ports and killed on drop.

use std::fs;
use std::net::SocketAddr;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::commands::{must, run_with};
use super::http_node::Folder;
use super::node::binary;
use super::{Node, eventually, http};

/// Timeout of each wait, before scaling by [`super::BUSY`].
pub const LIMIT: Duration = Duration::from_secs(15);

/// A running sidecar.
pub struct Sidecar {
    child: Child,
    dir: Folder,
}

/// Creates a join token for `service` through `node`.
#[track_caller]
pub fn service_token(node: &Node, service: &str) -> String {
    let mut token = String::new();
    // The cluster may be electing a leader.
    eventually("the node creates a token", LIMIT, || {
        token = run_with(node.admin, &["cluster", "token", "--service", service, "-q"], "").out;
        !token.is_empty()
    });
    token.trim().to_owned()
}

/// The states of a mesh service's instances, as `corelane get instances` lists them.
#[track_caller]
pub fn instances(node: &Node, service: &str) -> Vec<String> {
    let table = must(node.admin, &["get", "instances", service]);
    table
        .lines()
        .skip(1)
        .map(|row| row.split_whitespace().nth(2).expect("a state").into())
        .collect()
}

impl Sidecar {
    /// Starts a sidecar of a service and waits until it is ready. `flags` are separated by spaces.
    #[track_caller]
    pub fn start(node: &Node, service: &str, flags: &str) -> Self {
        Self::spawn(&service_token(node, service), flags).ready()
    }

    /// Starts a sidecar without waiting for it to be ready.
    pub fn spawn(token: &str, flags: &str) -> Self {
        Self::spawn_by(Command::new(binary()), token, flags)
    }

    /// Starts a sidecar through the wrapper `command`, whose last argument must be the path of the
    /// `corelane` binary. Does not wait for it to be ready.
    pub fn spawn_by(mut command: Command, token: &str, flags: &str) -> Self {
        let dir = Folder::new();
        let output = fs::File::create(dir.path("output")).expect("a file");
        command.arg("sidecar").args(flags.split_whitespace()).args(["--admin", "127.0.0.1:0"]);
        if !flags.contains("--inbound") && !flags.contains("--transparent") {
            command.args(["--inbound", "127.0.0.1:0"]);
        }
        command.env("CORELANE_JOIN", token).stdin(Stdio::null());
        command.stdout(output.try_clone().expect("a copy")).stderr(output);
        Self { child: command.spawn().expect("start a sidecar"), dir }
    }

    /// Waits until `/readyz` succeeds.
    #[track_caller]
    #[must_use]
    pub fn ready(mut self) -> Self {
        eventually("the sidecar has started", LIMIT, || {
            assert!(self.child.try_wait().expect("wait").is_none(), "the sidecar has ended");
            self.output().lines().any(|line| line == "ready")
        });
        eventually("the sidecar is ready", LIMIT, || http::get(self.admin(), "/readyz").0 == 200);
        self
    }

    /// Standard output and error so far.
    pub fn output(&self) -> String {
        fs::read_to_string(self.dir.path("output")).unwrap_or_default()
    }

    #[track_caller]
    fn address(&self, prefix: &str) -> SocketAddr {
        let output = self.output();
        let address = output.lines().find_map(|line| line.strip_prefix(prefix));
        address
            .unwrap_or_else(|| panic!("no {prefix:?} in:\n{output}"))
            .parse()
            .expect("an address")
    }

    /// The local address at which the sidecar accepts connections for `service`
    /// (`--upstream 0=SERVICE`).
    #[track_caller]
    pub fn upstream(&self, service: &str) -> SocketAddr {
        self.address(&format!("upstream {service} listening on "))
    }

    /// The addresses of several `--upstream` flags for `service`, in their order.
    pub fn upstreams(&self, service: &str) -> Vec<SocketAddr> {
        let prefix = format!("upstream {service} listening on ");
        let output = self.output();
        let addresses = output.lines().filter_map(|line| line.strip_prefix(&prefix));
        addresses.map(|address| address.parse().expect("an address")).collect()
    }

    pub fn inbound(&self) -> SocketAddr {
        self.address("inbound listening on ")
    }

    pub fn admin(&self) -> SocketAddr {
        self.address("admin listening on http://")
    }

    /// Sums the samples of the metric `name` that have all of `labels`.
    pub fn metric(&self, name: &str, labels: &[&str]) -> f64 {
        let page = http::get(self.admin(), "/metrics").2;
        let lines = page.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
        let lines = lines.filter(|line| labels.iter().all(|label| line.contains(label)));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("signal the sidecar");
    }

    /// Waits for the sidecar to exit.
    #[track_caller]
    pub fn wait(&mut self) -> ExitStatus {
        let mut status = None;
        eventually("the sidecar ends", LIMIT, || {
            status = self.child.try_wait().expect("wait");
            status.is_some()
        });
        status.expect("it has ended")
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the sidecar wrote:\n{}", self.output());
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
