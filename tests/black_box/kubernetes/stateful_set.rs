//! The chart's StatefulSet. Its pods are processes in network namespaces, with their own `/etc/hosts`.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::Value;
use support::commands::run_with;
use support::http_node::manifests;
use support::kubernetes::{ApiServer, SYSTEM};
use support::kubernetes::{Process, StatefulSet};
use support::machines::{Machines, address};
use support::{Client, eventually, http, resp, tools};

const SOON: Duration = Duration::from_secs(20);
const PODS: usize = 3;
const ADMIN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9901);

/// Installs the chart, and returns the objects that the API server has stored.
fn install() -> Vec<Value> {
    let api = ApiServer::start();
    let install = |extra: &str| {
        api.install_chart("test", &["cluster.enabled=true", "gateway.enabled=false", extra]);
        api.get("Secret", &format!("{SYSTEM}/corelane-cluster"))["data"].clone()
    };
    let secret = install("cluster.shards=2");
    assert_eq!(install("cluster.extraArgs={--durability=always}"), secret, "an upgrade keeps it");
    let mut kubectl = api.client("kubectl");
    kubectl.args(["get", "statefulsets,services,secrets,configmaps", "-o", "json", "-n", SYSTEM]);
    let list: Value = serde_json::from_str(&tools::must(&mut kubectl, SOON)).expect("JSON");
    list["items"].as_array().expect("a list").clone()
}

/// A Helm release of the StatefulSet, whose pod `n` runs on the simulated machine
/// `first_machine + n`.
struct Release {
    set: StatefulSet,
    machines: Machines,
    first_machine: usize,
}

impl Release {
    fn move_to(&mut self, first_machine: usize) {
        self.first_machine = first_machine;
        self.set.publish(&(0..PODS).map(|pod| address(first_machine + pod)).collect::<Vec<_>>());
    }

    fn start(&self, pod: usize) -> Process {
        self.set.start(pod, &self.machines, self.first_machine + pod)
    }

    fn on<T: Send>(&self, pod: usize, port: u16, work: impl FnOnce(SocketAddr) -> T + Send) -> T {
        let machine = self.first_machine + pod;
        let target = SocketAddr::new(address(machine).parse().expect("an address"), port);
        self.machines.on(machine, || work(target))
    }

    fn passes(&self, pod: usize, probe: &str) -> bool {
        let (port, path) = self.set.probe(probe);
        self.on(pod, port, |at| TcpStream::connect(at).is_ok() && http::get(at, path).0 == 200)
    }

    /// Waits until all pods are ready, are Raft voters and have replicated the cache's keys.
    /// Returns their node IDs.
    #[track_caller]
    fn wait_until_formed(&self) -> BTreeSet<String> {
        let mut nodes = Vec::new();
        eventually("all pods are ready, vote and are in sync", SOON, || {
            let output = self.on(0, 0, |_| run_with(ADMIN, &["status", "-o", "json"], ""));
            let status: Value = serde_json::from_str(&output.out).unwrap_or_default();
            nodes = status["nodes"].as_array().cloned().unwrap_or_default();
            let is_settled =
                |node: &Value| node["role"] != "member" && node["cache"]["inSync"] == true;
            nodes.len() == PODS
                && nodes.iter().all(is_settled)
                && (0..PODS).all(|pod| self.passes(pod, "readinessProbe"))
        });
        nodes.iter().map(|node| node["name"].as_str().expect("a number").to_owned()).collect()
    }

    /// Retries a command until it gets a non-error reply.
    #[track_caller]
    fn call(&self, pod: usize, command: &[&str]) -> String {
        let password = self.set.file("secret/password");
        let request = [resp::request(&["AUTH", &password]), resp::request(command)].concat();
        let mut reply = None;
        eventually("the cache responds", SOON, || {
            reply = self.on(pod, 6379, |at| {
                let mut client = Client::try_connect(at).ok()?;
                client.stream.write_all(&request).ok()?;
                client.try_reply().ok()?;
                client.try_reply().ok()?.filter(|reply| !reply.is_error())
            });
            reply.is_some()
        });
        reply.expect("a reply").text()
    }

    /// Starts only pod 0 of the StatefulSet, and checks that it is live while it waits for the
    /// other pods.
    #[track_caller]
    fn start_first_alone(&self) -> Process {
        let pod = self.start(0);
        eventually("it waits", SOON, || pod.output().contains("waiting for the cluster"));
        assert!(self.passes(0, "livenessProbe") && !self.passes(0, "readinessProbe"));
        assert_eq!(self.set.probe("readinessProbe").1, "/readyz/sync", "a rollout awaits resyncs");
        pod
    }
}

#[test]
#[ignore = "ci: needs root"]
fn pods_form_one_cluster_and_keep_it() {
    let machines = Machines::new(PODS + 1);
    let set = StatefulSet::new(machines.on(0, install));
    let mut release = Release { set, machines, first_machine: 0 };
    release.move_to(0);
    let first = release.start_first_alone();
    let early =
        release.on(0, 9901, |_| run_with(ADMIN, &["apply", "-f", "-"], &manifests(&[], "", "")));
    assert!(early.err.contains("--initial-config"), "{early:?}");
    let pods = [first, release.start(1), release.start(2)];
    let nodes = release.wait_until_formed();
    assert_eq!(release.call(1, &["SET", "greeting", "hello"]), "OK");
    assert_eq!(release.call(2, &["GET", "greeting"]), "hello");

    // Two of the new addresses belonged to other pods.
    drop(pods);
    release.move_to(1);
    let pods = [0, 1, 2].map(|pod| release.start(pod));
    assert_eq!(release.wait_until_formed(), nodes);
    assert_eq!(release.call(0, &["GET", "greeting"]), "hello");

    // The pod that has bootstrapped the cluster loses its volume, while the others are down.
    drop(pods);
    release.set.delete_volume(0);
    let pods = [release.start_first_alone(), release.start(1), release.start(2)];
    let after = release.wait_until_formed();
    assert_eq!(nodes.difference(&after).collect::<Vec<_>>(), ["1"], "{after:?}");
    assert!(!pods[0].output().contains("the first of a cluster"));
    assert_eq!(release.call(0, &["GET", "greeting"]), "hello");
}
