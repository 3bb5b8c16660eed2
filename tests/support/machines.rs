//! Simulated machines: network namespaces joined by a bridge, whose links can be cut.

use std::fs::File;
use std::os::fd::AsFd;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::{eventually, tools};

/// A set of bridged network namespaces that are removed on drop.
pub struct Machines {
    /// The process that holds the bridge's network namespace.
    hub: Child,
    machines: Vec<Child>,
}

/// Spawns an idle process that holds a new network namespace.
fn network() -> Child {
    crate::needs_root();
    let mut command = Command::new("unshare");
    command.args(["--net", "sleep", "infinity"]).stdin(Stdio::null());
    let child = command.spawn().expect("unshare");
    let own = std::fs::read_link("/proc/self/ns/net").expect("the own network");
    eventually("it has a network of its own", Duration::from_secs(5), || {
        std::fs::read_link(path(&child)).is_ok_and(|its| its != own)
    });
    child
}

fn path(of: &Child) -> String {
    format!("/proc/{}/ns/net", of.id())
}

/// Runs `ip` with the arguments `words` in a network namespace.
#[track_caller]
fn ip(network: &Child, words: &str) {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", path(network))).arg("ip").args(words.split(' '));
    tools::must(&mut command, Duration::from_secs(10));
}

/// Returns the IP address of machine `n`, counted from 0.
pub fn address(n: usize) -> String {
    format!("10.77.0.{}", n + 1)
}

impl Machines {
    pub fn new(count: usize) -> Self {
        let hub = network();
        ip(&hub, "link add name bridge type bridge");
        ip(&hub, "link set bridge up");
        let machine = |n: usize| {
            let machine = network();
            ip(&hub, &format!("link add port{n} type veth peer name card netns {}", machine.id()));
            ip(&hub, &format!("link set port{n} master bridge"));
            ip(&hub, &format!("link set port{n} up"));
            ip(&machine, "link set lo up");
            ip(&machine, &format!("address add {}/24 dev card", address(n)));
            ip(&machine, "link set card up");
            machine
        };
        let machines = (0..count).map(machine).collect();
        Self { hub, machines }
    }

    /// Disconnects simulated machine `n` from the network in both directions.
    pub fn cut(&self, n: usize) {
        ip(&self.hub, &format!("link set port{n} down"));
    }

    /// Reconnects machine `n` after [`Self::cut`].
    pub fn heal(&self, n: usize) {
        ip(&self.hub, &format!("link set port{n} up"));
    }

    /// Creates a one-way partition: machine `n` still receives, but its packets go to a nonexistent
    /// MAC address.
    pub fn mute(&self, n: usize) {
        for other in (0..self.machines.len()).filter(|other| *other != n) {
            let (address, nowhere) = (address(other), "02:00:00:00:00:01");
            let words =
                format!("neighbour replace {address} lladdr {nowhere} dev card nud permanent");
            ip(&self.machines[n], &words);
        }
    }

    /// Ends the one-way partition of [`Self::mute`].
    pub fn unmute(&self, n: usize) {
        for other in (0..self.machines.len()).filter(|other| *other != n) {
            ip(&self.machines[n], &format!("neighbour delete {} dev card", address(other)));
        }
    }

    /// Moves the current thread, and any threads and processes it starts later, to machine `n`.
    pub fn enter(&self, n: usize) {
        self.network(n).enter();
    }

    /// Returns a handle with which another thread can enter the network namespace of machine `n`.
    pub fn network(&self, n: usize) -> Network {
        Network(File::open(path(&self.machines[n])).expect("the machine's network"))
    }

    /// Runs `work` in a thread on machine `n`.
    pub fn on<T: Send>(&self, n: usize, work: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let there = scope.spawn(|| {
                self.enter(n);
                work()
            });
            there.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

/// Runs `work` in a thread whose network has only a loopback device, with its own ports and sysctls.
pub fn isolated<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let machines = Machines { hub: network(), machines: vec![network()] };

    ip(&machines.machines[0], "link set lo up");
    machines.on(0, work)
}

/// A handle to the network namespace of a simulated machine.
pub struct Network(File);

impl Network {
    /// Moves the current thread, and any threads and processes it starts later, into this
    /// namespace.
    pub fn enter(&self) {
        move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network))
            .expect("enter the machine's network");
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        for network in self.machines.iter_mut().chain([&mut self.hub]) {
            let _ = network.kill();
            let _ = network.wait();
        }
    }
}
