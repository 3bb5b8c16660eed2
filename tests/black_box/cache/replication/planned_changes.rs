//! A planned change of the primary leaves no executed command without its reply, on any node.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use support::certificates::Authority;
use support::commands::run_with;
use support::http_node::Folder;
use support::{Client, Node, Options, Value, eventually, resp};

use super::standby::{ALONE, await_status, link, start_east, switch_over};
use super::{Cluster, SOON, apply_until, call, gauge, isolated, try_call};
use crate::cache::planned_changes::{Counter, Increment};

/// On a busy machine a change can turn into an unplanned failover, which leaves commands in doubt.
const ATTEMPTS: usize = 5;

/// The first ports of each kind. A node adds its index.
const MEMCACHED_PORT: u16 = 11_211;
const TLS_PORT: u16 = 6_481;

/// What one change has done to its clients.
struct Attempt {
    /// Number of commands that ran without a reply.
    unanswered: usize,
    /// Whether the change was quick, and the only one of the primary.
    is_undisturbed: bool,
}

/// Repeats an attempt until it leaves no command in doubt. Only a disturbed one may fail.
fn check_replies(mut attempt: impl FnMut() -> Attempt) {
    let mut counts = Vec::new();

    for _ in 0..ATTEMPTS {
        match attempt() {
            Attempt { unanswered: 0, .. } => return,
            Attempt { unanswered, is_undisturbed: true } => {
                panic!("{unanswered} commands ran without a reply")
            }
            Attempt { unanswered, .. } => counts.push(unanswered),
        }
    }

    panic!("commands that ran without a reply, in each attempt: {counts:?}");
}

/// Runs `change` with a busy client on each of `ports`. `change` returns whether it was quick.
fn under_load(
    witness: &Node,
    ports: &[(SocketAddr, Increment)],
    change: impl FnOnce() -> bool,
) -> Attempt {
    let first_epoch = gauge(witness, "epoch");
    let start = |(number, &(address, increment)): (usize, &(SocketAddr, Increment))| {
        let key = format!("count:{number}");
        call(witness, &format!("SET {key} 0"));
        Counter::start(address, &key, increment)
    };
    let counters: Vec<Counter> = ports.iter().enumerate().map(start).collect();
    counters.iter().for_each(Counter::wait_for_progress);

    let was_quick = change();

    let difference = |(key, confirmed): (String, usize)| {
        let executed = call(witness, &format!("GET {key}")).text().parse::<usize>();
        executed.expect("a number").checked_sub(confirmed).expect("no write is lost")
    };
    let counts: Vec<_> = counters.into_iter().map(Counter::stop).collect();
    let is_undisturbed = was_quick && gauge(witness, "epoch") == first_epoch + 1;

    Attempt { unanswered: counts.into_iter().map(difference).sum(), is_undisturbed }
}

fn local(first_port: u16, node: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], first_port + node as u16))
}

/// Starts a replicated cache whose nodes also have ports for TLS and memcached. Returns it with all ports.
fn start_with_all_ports(authority: &Authority) -> (Cluster, Vec<(SocketAddr, Increment)>) {
    let certificate = authority.issue("node", "localhost");
    let cluster = Cluster::start(|node, options| {
        certificate
            .flags()
            .iter()
            .fold(options, Options::arg)
            .arg("--https=off")
            .arg(format!("--resp-tls={}", local(TLS_PORT, node)))
            .arg(format!("--memcached={}", local(MEMCACHED_PORT, node)))
    });
    cluster.replicate("replicas: 2");

    let ports_of = |node| {
        [
            (cluster.node(node).resp, Increment::Redis),
            (local(TLS_PORT, node), Increment::RedisOverTls),
            (local(MEMCACHED_PORT, node), Increment::Memcached),
        ]
    };
    let ports = (0..3).flat_map(ports_of).collect();
    (cluster, ports)
}

#[test]
#[ignore = "ci: slow, needs root"]
fn a_failover_replies_to_direct_and_relayed_clients() {
    isolated(|| {
        let authority = Authority::new();
        let (cluster, ports) = start_with_all_ports(&authority);

        let fail_over = || {
            let mut start = Instant::now();
            eventually("a failover succeeds", 3 * SOON, || {
                let primary = cluster.node(cluster.wait_until_in_sync());
                start = Instant::now();
                run_with(primary.admin, &["cluster", "failover"], "").good
            });

            start.elapsed() < Duration::from_secs(1)
        };
        check_replies(|| under_load(cluster.node(0), &ports, fail_over));
    });
}

#[test]
#[ignore = "ci: slow, needs root"]
fn a_failover_that_a_script_outlasts_is_cancelled() {
    const SCRIPT: &str = "while not redis.call('GET', KEYS[1]) do end";

    isolated(|| {
        let cluster = Cluster::start(|_, options| options);
        cluster.replicate("replicas: 2");

        let is_cancelled = |_| {
            let primary = cluster.node(cluster.wait_until_in_sync());
            let mut client = Client::connect(primary.resp);
            client.send(&resp::request(&["EVAL", SCRIPT, "1", "never"]));

            let output = run_with(primary.admin, &["cluster", "failover"], "");
            println!("{output:?}");

            // The failover succeeds if it has come before the script.
            !output.good
                && output.err.contains("the failover is cancelled")
                && call(primary, "SCRIPT KILL") == Value::ok()
        };
        assert!((0..ATTEMPTS).any(is_cancelled), "no failover was cancelled");
    });
}

#[test]
#[ignore = "ci: slow, needs root"]
fn the_removal_of_a_primary_replies_to_the_clients_of_all_nodes() {
    check_replies(|| {
        let mut attempt = None;
        isolated(|| attempt = Some(remove_primary()));
        attempt.expect("an attempt")
    });
}

/// Removes a primary. Its clients first meet its handover, and then the end of its relays.
fn remove_primary() -> Attempt {
    let authority = Authority::new();
    let (cluster, ports) = start_with_all_ports(&authority);
    let witness = cluster.node(0);

    let has_effect = |args: &[&str], done: &str| {
        let output = run_with(witness.admin, args, "");
        println!("{output:?}");
        output.good || output.err.contains(done)
    };
    // The leader cannot be removed.
    let lead = || run_with(witness.admin, &["cluster", "transfer", "1"], "").good;
    eventually("node 3 is the primary", 3 * SOON, || {
        cluster.wait_until_in_sync() == 2
            || has_effect(&["cluster", "failover", "3"], "is the primary")
    });

    under_load(witness, &ports, || {
        let start = Instant::now();
        eventually("node 3 is removed", 3 * SOON, || {
            lead() && has_effect(&["cluster", "remove", "3"], "there is no node")
        });
        eventually("node 3 has no client", 3 * SOON, || {
            try_call(cluster.node(2).resp, "PING").is_none()
        });

        start.elapsed() < Duration::from_secs(1)
    })
}

#[test]
#[ignore = "ci: slow, needs root"]
fn a_switchover_of_regions_replies_to_the_clients_of_the_old_source() {
    isolated(|| {
        let dir = Folder::new();
        let east = start_east(&dir);
        let west = Cluster::start(|_, options| options);
        link(&east, "east", west.node(0), &["--share", "keys"]);
        link(west.node(0), "west", &east, &["--share", "keys"]);
        apply_until(&east, ALONE, |output| output.good);
        west.replicate("standbyOf: east");
        await_status(west.node(0), "standby of east: generation 1, lag");
        switch_over(west.node(0));

        let nodes = [0, 1, 2].map(|number| west.node(number));
        let ports = nodes.map(|node| (node.resp, Increment::Redis)).repeat(2);
        let switch_twice = || {
            let start = Instant::now();
            switch_over(&east);
            switch_over(nodes[0]);

            start.elapsed() < Duration::from_secs(1)
        };
        check_replies(|| under_load(nodes[0], &ports, switch_twice));
    });
}
