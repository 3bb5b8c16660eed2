//! The soak test's cluster: three to five nodes, each on its own machine and with its own installed
//! binary.

use std::net::SocketAddr;
use std::path::PathBuf;

use rustix::process::Signal;
use support::commands::{Message, run_with};
use support::control_api::ControlApi;
use support::hanging_sync::HangingSync;
use support::http_node::{Folder, counter};
use support::machines::{Machines, address};
use support::rng::Rng;
use support::upgrade::Installation;
use support::{Client, Node, Options, eventually, http};

use super::TIMEOUT;
use crate::control::control_plane::in_role;

pub(super) const MIN_NODES: usize = 3;
pub(super) const MAX_NODES: usize = 5;
/// Index of the simulated machine that runs the HTTP backend.
pub(super) const BACKEND: usize = MAX_NODES;
pub(super) const RESP: SocketAddr = local(6379);
pub(super) const HTTP: SocketAddr = local(8080);
pub(super) const ADMIN: SocketAddr = local(9901);

const fn local(port: u16) -> SocketAddr {
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), port)
}

struct Member {
    node: Node,
    data_dir: PathBuf,
    options: Options,
    installation: Installation,
}

/// The soak test's cluster. The field order drops the nodes before their directories and networks.
pub(super) struct Cluster {
    members: [Option<Member>; MAX_NODES],
    joins: usize,
    dir: Folder,
    pub(super) disks: HangingSync,
    pub(super) machines: Machines,
}

impl Cluster {
    pub(super) fn start() -> Self {
        let (members, machines) = (Default::default(), Machines::new(BACKEND + 1));
        let (dir, disks) = (Folder::new(), HangingSync::build());
        let mut cluster = Self { members, joins: 0, dir, disks, machines };
        (0..MIN_NODES).for_each(|_| cluster.join());
        cluster
    }

    /// The indexes of the simulated machines that have a node.
    pub(super) fn members(&self) -> impl Iterator<Item = usize> {
        (0..MAX_NODES).filter(|machine| self.members[*machine].is_some())
    }

    pub(super) fn size(&self) -> usize {
        self.members().count()
    }

    pub(super) fn pick(&self, rng: &mut Rng) -> usize {
        self.members().nth(rng.below(self.size())).expect("a member")
    }

    fn member(&self, machine: usize) -> &Member {
        self.members[machine].as_ref().expect("a member")
    }

    /// Runs `work` in the network namespace of the node's simulated machine.
    pub(super) fn on<T: Send>(&self, machine: usize, work: impl FnOnce(&Node) -> T + Send) -> T {
        let node = &self.member(machine).node;
        self.machines.on(machine, || work(node))
    }

    pub(super) fn api(&self, machine: usize) -> ControlApi {
        ControlApi::new(ADMIN, &self.member(machine).data_dir)
    }

    /// Runs a CLI command until it succeeds or `is_done`, and returns its output.
    pub(super) fn command_until(
        &self,
        machine: usize,
        args: &[&str],
        input: &str,
        is_done: fn(&Message) -> bool,
    ) -> String {
        let mut output = String::new();
        eventually(&format!("{args:?} succeeds"), TIMEOUT, || {
            let message = self.machines.on(machine, || run_with(ADMIN, args, input));
            let is_done = message.good || is_done(&message);
            print!("{}", message.err);
            output = message.out;
            is_done
        });
        output
    }

    /// Runs a CLI command that is safe to repeat, and parses its output.
    pub(super) fn json(&self, machine: usize, args: &[&str]) -> serde_json::Value {
        let output = self.command_until(machine, &[args, &["-o", "json"]].concat(), "", |_| false);
        serde_json::from_str(&output).expect("JSON")
    }

    /// Compares the copies of the cache, unless a node still runs the earlier release. Only an
    /// incomplete comparison is repeated.
    pub(super) fn verify_copies(&self) {
        let machine = self.members().next().expect("a member");
        let is_final = |message: &Message| {
            assert!(!message.out.contains("differs"), "{}", message.out);

            let is_old = ["earlier release", "needs a newer version"];
            std::env::var_os("CORELANE_OLD_BINARY").is_some()
                && is_old.iter().any(|text| message.err.contains(text))
        };
        print!("{}", self.command_until(machine, &["cluster", "verify"], "", is_final));
    }

    /// Adds a node with an empty data directory, and with one, two or four shards.
    pub(super) fn join(&mut self) {
        let machine = (0..MAX_NODES).find(|n| self.members[*n].is_none()).expect("a free machine");
        let installation = Installation::new();
        if let Ok(old) = std::env::var("CORELANE_OLD_BINARY") {
            installation.install(old.as_ref());
        }
        let data_dir = self.dir.path(&self.joins.to_string());
        let mut flags = vec![
            ("--data-dir", data_dir.display().to_string()),
            ("--shards", (1 << (self.joins % 3)).to_string()),
            ("--peer", format!("{}:7900", address(machine))),
            ("--resp", RESP.to_string()),
            ("--http", HTTP.to_string()),
            ("--admin", ADMIN.to_string()),
        ];
        // Only voters create tokens.
        let invite = |other| self.machines.on(other, || run_with(ADMIN, &["cluster", "token"], ""));
        let invitation = self.members().map(invite).find(|message| message.good);
        assert_eq!(invitation.is_some(), self.size() > 0, "a member creates a token");
        let token = invitation.and_then(|it| it.out.split_whitespace().last().map(str::to_owned));
        flags.extend(token.map(|token| ("--join", token)));
        let options = installation.options(Options::default().arg("--worker"));
        let options = self.disks.options(machine, options);
        let options =
            flags.into_iter().fold(options, |all, (flag, value)| all.arg(flag).arg(value));
        let node = self.start_node(machine, &options);
        self.members[machine] = Some(Member { node, data_dir, options, installation });
        self.joins += 1;
    }

    fn start_node(&self, machine: usize, options: &Options) -> Node {
        self.machines.on(machine, || {
            // The kernel closes a ring's listener some time after its process has ended.
            let is_free = || [RESP, HTTP].iter().all(|port| Client::try_connect(*port).is_err());
            eventually("the ports are free", TIMEOUT, is_free);
            Node::try_start(options.clone()).unwrap_or_else(|output| panic!("no node:\n{output}"))
        })
    }

    /// Sends a signal to the node's current process. After a hot upgrade, that is no longer the
    /// process that the test started.
    pub(super) fn signal(&self, machine: usize, signal: Signal) {
        let group = rustix::process::Pid::from_raw(self.member(machine).node.pid() as i32);
        rustix::process::kill_process_group(group.expect("an ID"), signal).expect("a signal");
    }

    /// Stops a node, runs `meanwhile`, and starts the node again.
    pub(super) fn restart(&mut self, machine: usize, signal: Signal, meanwhile: impl FnOnce()) {
        self.signal(machine, signal);
        let Member { mut node, data_dir, options, installation } =
            self.members[machine].take().expect("a member");
        node.wait(TIMEOUT);
        let has_ended = || self.machines.on(machine, || Client::try_connect(ADMIN).is_err());
        eventually("the node has ended", TIMEOUT, has_ended);
        meanwhile();
        drop(node);
        let node = self.start_node(machine, &options);
        self.members[machine] = Some(Member { node, data_dir, options, installation });
    }

    /// Installs the binary under test, which the node's next process runs.
    pub(super) fn install(&self, machine: usize) {
        self.member(machine).installation.install_binary();
    }

    pub(super) fn upgrade(&self, machine: usize) {
        self.install(machine);
        let message = self.machines.on(machine, || run_with(ADMIN, &["upgrade"], ""));
        assert!(message.good, "{message:?}");
    }

    /// Removes a node from the cluster, after killing it if `is_lost`.
    pub(super) fn remove(&mut self, machine: usize, is_lost: bool) {
        let status = self.json(machine, &["status"]);
        let peer = format!("{}:7900", address(machine));
        let mut nodes = status["nodes"].as_array().expect("nodes").iter();
        let name = nodes.find(|node| node["address"] == *peer).expect("the node")["name"].as_str();
        let mut member = self.members[machine].take();
        if is_lost {
            drop(member.take()); // kills the node
        }
        let other = self.members().next().expect("another member");
        let args = ["cluster", "remove", name.expect("a name")];
        self.command_until(other, &args, "", |message| message.err.contains("there is no node"));
        drop(member);
    }

    /// Waits until the cluster has three Raft voters, all nodes serve the newest configuration
    /// revision, and all cache replicas are in sync.
    pub(super) fn wait_until_settled(&self, replicas: usize) {
        let first = self.members().next().expect("a member");
        eventually("all nodes serve the newest revision", TIMEOUT, || {
            let status = self.json(first, &["status"]);
            let nodes = status["nodes"].as_array().expect("nodes");
            let (voters, job_voters) =
                (in_role(&status, &["leader", "voter"]), &status["scheduler"]["voters"]);
            voters.len() == MIN_NODES
                && *job_voters.to_string() == format!("[{}]", voters.join(","))
                && nodes.len() == self.size()
                && nodes
                    .iter()
                    .all(|it| it["serves"] == status["revision"] && it["silent"].is_null())
        });
        let is_in_sync = |node: &Node| {
            http::get(ADMIN, "/readyz/sync").0 == 200
                && counter(node, "corelane_replication_in_sync_copies", &[]) == 1 + replicas as u64
        };
        eventually("all copies are in sync", TIMEOUT, || {
            self.members().all(|machine| self.on(machine, is_in_sync))
        });
    }
}
