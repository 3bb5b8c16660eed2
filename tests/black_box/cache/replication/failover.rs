//! Failover tests: the primary is killed, paused, partitioned, stopped, or loses its disk while
//! clients write.

use rustix::process::Signal;
use support::http_node::Folder;
use support::machines::{Machines, address};
use support::small_disk::SmallDisk;
use support::{Options, eventually};

use super::history::History;
use super::{Cluster, SOON, apply_until, call, gauge, isolated, try_call};
use crate::control::control_plane::status;

fn history_of(cluster: &Cluster) -> History {
    let mut history = History::default();
    cluster.running().for_each(|(_, node)| history.add_client(node.resp, None));
    history.wait_for_progress();
    history
}

#[test]
#[ignore = "ci: needs root"]
fn a_killed_paused_or_stopped_primary_loses_no_acknowledged_write() {
    isolated(|| {
        let mut cluster = Cluster::start(|_, options| options);
        cluster.replicate("");
        let history = history_of(&cluster);
        for signal in [Signal::KILL, Signal::STOP, Signal::TERM] {
            let primary = cluster.wait_until_in_sync();
            if signal == Signal::STOP {
                cluster.node(primary).signal(signal);
            } else {
                cluster.stop(primary, signal);
            }
            history.wait_for_progress();
            if signal == Signal::STOP {
                cluster.node(primary).signal(Signal::CONT);
            } else {
                cluster.restart(primary);
            }
        }
        let primary = cluster.wait_until_in_sync();
        history.check(cluster.node(primary));
    });
}

#[test]
#[ignore = "ci: needs root"]
fn with_durability_always_all_nodes_can_be_killed_at_once() {
    isolated(|| {
        let mut cluster = Cluster::start(|_, options| options.arg("--durability").arg("always"));
        cluster.replicate("");
        let history = history_of(&cluster);
        for (_, node) in cluster.running() {
            node.signal(Signal::STOP);
        }
        (0..3).for_each(|n| cluster.stop(n, Signal::KILL));
        let history = history.without_clients();
        (0..3).for_each(|n| cluster.restart(n));
        let primary = cluster.wait_until_in_sync();
        history.check(cluster.node(primary));
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_partitioned_primary_acknowledges_nothing() {
    let machines = Machines::new(3);
    let listen = |n, options: Options| options.arg("--peer").arg(format!("{}:7900", address(n)));
    let cluster = machines.on(0, || {
        let cluster = Cluster::start_in(Folder::new(), &|n, start| machines.on(n, start), listen);
        apply_until(cluster.node(0), "", |output| output.good);
        cluster
    });
    let read = |n: usize, name: &str| machines.on(n, || gauge(cluster.node(n), name));
    let mut history = History::default();
    (0..3).for_each(|n| history.add_client(cluster.node(n).resp, Some(machines.network(n))));
    for is_one_way in [false, true] {
        let mut primary = None;
        eventually("all are in sync", SOON, || {
            let role = |n: usize| {
                support::http_node::counter(
                    cluster.node(n),
                    "corelane_replication_role",
                    &["primary"],
                )
            };
            primary = (0..3).find(|n| machines.on(*n, || role(*n)) == 1);
            primary.is_some()
                && (0..3).all(|n| read(n, "in_sync_copies") == 3 && read(n, "has_primary") == 1)
        });
        history.wait_for_progress();
        let primary = primary.expect("a primary");
        if is_one_way {
            machines.mute(primary)
        } else {
            machines.cut(primary)
        }
        eventually("the old primary gives its clients up", SOON, || {
            read(primary, "has_primary") == 0
        });
        history.wait_for_progress();
        if is_one_way {
            machines.unmute(primary)
        } else {
            machines.heal(primary)
        }
        eventually("it follows the new one", SOON, || read(primary, "has_primary") == 1);
    }
    machines.on(0, || history.check(cluster.node(0)));
}

#[test]
#[ignore = "ci: needs root"]
fn a_primary_with_a_full_disk_hands_over() {
    isolated(|| {
        let dir = Folder::new();
        let disk = SmallDisk::new(&dir.path("0"), 256);
        let cluster = Cluster::start_in(dir, &|_, start| start(), |_, options| options);
        cluster.replicate("");
        let history = history_of(&cluster);
        disk.fill();
        // The journal's current segments still have free space, so keep writing.
        let write = format!("SETRANGE ballast 0 {}", "x".repeat(1 << 20));
        eventually("node 1 notices its full disk, and the others go on without it", SOON, || {
            // A short pause of the node may also be reported as a problem.
            if gauge(cluster.node(0), "problems") == 0 {
                try_call(cluster.node(1).resp, &write);
                return false;
            }
            gauge(cluster.node(1), "in_sync_copies") == 2 && gauge(cluster.node(0), "in_sync") == 0
        });
        history.wait_for_progress();
        assert_eq!(call(cluster.node(0), "SET through relay").text(), "OK");
        history.check(cluster.node(1));
        drop(disk);
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_primary_with_a_wrong_clock_is_reported_and_replaced() {
    isolated(|| {
        let cluster = Cluster::start(|n, mut options| {
            let faketime = support::tools::faketime();
            let skew = [
                ("LD_PRELOAD", faketime.as_str()),
                ("FAKETIME", "+1h"),
                ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ];
            options.env.extend(
                skew.iter()
                    .filter(|_| n == 0)
                    .map(|(name, value)| (name.to_string(), value.to_string())),
            );
            options
        });
        call(cluster.node(0), "SET kept yes");
        cluster.replicate("");
        eventually("another node is the primary, and status says why", SOON, || {
            let cache = status(cluster.node(1))["nodes"][0]["cache"].clone();
            cache["role"] == "replica"
                && cache["problems"][0]
                    .as_str()
                    .is_some_and(|text| text.contains("ahead of the majority's"))
        });
        assert_eq!(call(cluster.node(0), "GET kept").text(), "yes");
    });
}
