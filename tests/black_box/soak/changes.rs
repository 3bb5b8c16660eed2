//! The faults and cluster changes from which the soak test picks at random.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use support::eventually;
use support::http_node::counter;

use super::TIMEOUT;
use super::cluster::{Cluster, MAX_NODES, MIN_NODES};
use super::model::Model;
use super::traffic::Traffic;

/// Time to wait for quota usage to become durable. Usage is saved and replicated once a second, so
/// a crash may lose newer usage.
const QUOTA_SAVED: Duration = Duration::from_millis(2_500);
/// Duration of a node outage. Longer than the timeout after which the other nodes take over.
const OUTAGE: Duration = Duration::from_secs(3);
/// Duration of a delay. Longer than the time in which the other nodes notice it.
const SLOWNESS: Duration = Duration::from_secs(8);
/// How long a stuttering node or link is interrupted at a time. Shorter than all timeouts.
const INTERRUPTION: Duration = Duration::from_millis(400);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Join,
    Remove,
    /// Kills a node permanently, and removes it from the cluster.
    Lose,
    Crash,
    Restart,
    Upgrade,
    Failover,
    Pause,
    Partition,
    /// Lets a node run for a tenth of the time, so that all its messages are delayed.
    Delay,
    /// Loses most packets that a node sends, and none that it receives.
    OneWayLoss,
    StalledDisk,
    /// Changes the number of cache replicas, which turns a spare node into a replica or the
    /// reverse.
    Replicas,
    EditPolicy,
    Rollback,
}

pub(super) const CHANGES: [Change; 16] = {
    use Change::*;
    // Two changes remove a node, so joining has twice the weight.
    [
        Join,
        Join,
        Remove,
        Lose,
        Crash,
        Restart,
        Upgrade,
        Pause,
        Partition,
        Replicas,
        EditPolicy,
        Rollback,
        Delay,
        OneWayLoss,
        StalledDisk,
        Failover,
    ]
};

impl Change {
    pub(super) fn is_possible(self, cluster: &Cluster, model: &Model) -> bool {
        match self {
            Change::Join => cluster.size() < MAX_NODES,
            Change::Remove | Change::Lose => cluster.size() > 1 + model.replicas,
            Change::Replicas => cluster.size() > MIN_NODES,
            _ => true,
        }
    }

    /// Whether each command that runs during the change must get its reply.
    pub(super) fn is_planned(self) -> bool {
        use Change::{Failover, Join, Remove, Replicas, Restart, Upgrade};
        matches!(self, Join | Remove | Restart | Upgrade | Failover | Replicas)
    }

    pub(super) fn perform(
        self,
        machine: usize,
        cluster: &mut Cluster,
        model: &mut Model,
        traffic: &Traffic,
    ) {
        use Change::{Crash, Delay, Lose, OneWayLoss, Partition, Pause};
        if matches!(self, Lose | Crash | Pause | Partition | Delay | OneWayLoss) {
            std::thread::sleep(QUOTA_SAVED);
        }
        let outage = || {
            std::thread::sleep(OUTAGE);
            traffic.wait_for_progress();
        };
        match self {
            Change::Join => cluster.join(),
            Change::Remove => cluster.remove(machine, false),
            Change::Lose => cluster.remove(machine, true),
            Change::Crash => cluster.restart(machine, Signal::KILL, outage),
            Change::Restart => {
                cluster.restart(machine, Signal::TERM, || traffic.wait_for_progress())
            }
            Change::Upgrade => cluster.upgrade(machine),
            Change::Failover => {
                cluster.command_until(machine, &["cluster", "failover"], "", |_| false);
            }
            Change::Pause => {
                cluster.signal(machine, Signal::STOP);
                outage();
                cluster.signal(machine, Signal::CONT);
            }
            Change::Partition => {
                cluster.machines.cut(machine);
                outage();
                cluster.machines.heal(machine);
            }
            Change::Delay => stutter(
                || cluster.signal(machine, Signal::STOP),
                || cluster.signal(machine, Signal::CONT),
            ),
            Change::OneWayLoss => {
                stutter(|| cluster.machines.mute(machine), || cluster.machines.unmute(machine))
            }
            Change::StalledDisk => stall_disk(cluster, machine, traffic),
            Change::Replicas => {
                model.replicas = if model.replicas == 2 { 3 } else { 2 };
                model.apply(cluster);
            }
            Change::EditPolicy => {
                model.edits += 1;
                model.apply(cluster);
            }
            Change::Rollback => {
                let revision = cluster.json(machine, &["status"])["revision"].to_string();
                model.edits += 1;
                model.apply(cluster);
                model.edits -= 1;
                cluster.command_until(machine, &["rollback", &revision], "", |_| false);
            }
        }
    }
}

/// Alternates long interruptions with short recoveries, for [`SLOWNESS`].
fn stutter(interrupt: impl Fn(), resume: impl Fn()) {
    let end = Instant::now() + SLOWNESS;
    while Instant::now() < end {
        interrupt();
        std::thread::sleep(INTERRUPTION);
        resume();
        std::thread::sleep(INTERRUPTION / 10);
    }
}

fn stall_disk(cluster: &Cluster, machine: usize, traffic: &Traffic) {
    cluster.disks.hang(machine);
    eventually("a sync hangs, unless the node holds no keys", TIMEOUT, || {
        cluster.disks.has_blocked(machine)
            || cluster.on(machine, |node| counter(node, "corelane_replication_role", &["spare"]))
                > 0
    });
    std::thread::sleep(SLOWNESS);
    traffic.wait_for_progress();
    cluster.disks.heal(machine);
}
