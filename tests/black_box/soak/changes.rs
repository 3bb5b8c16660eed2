//! The faults and cluster changes from which the soak test picks at random.

use std::time::Duration;

use rustix::process::Signal;

use super::cluster::{Cluster, MAX_NODES, MIN_NODES};
use super::model::Model;
use super::traffic::Traffic;

/// Time to wait for quota usage to become durable. Usage is saved and replicated once a second, so
/// a crash may lose newer usage.
const QUOTA_SAVED: Duration = Duration::from_millis(2_500);
/// Duration of a node outage. Longer than the timeout after which the other nodes take over.
const OUTAGE: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    Join,
    Remove,
    /// Kills a node permanently, and removes it from the cluster.
    Lose,
    Crash,
    Restart,
    Upgrade,
    Pause,
    Partition,
    /// Changes the number of cache replicas, which turns a spare node into a replica or the
    /// reverse.
    Replicas,
    EditPolicy,
    Rollback,
}

pub(super) const CHANGES: [Change; 12] = {
    use Change::*;
    // Two changes remove a node, so joining has twice the weight.
    [
        Join, Join, Remove, Lose, Crash, Restart, Upgrade, Pause, Partition, Replicas, EditPolicy,
        Rollback,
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

    pub(super) fn perform(
        self,
        machine: usize,
        cluster: &mut Cluster,
        model: &mut Model,
        traffic: &Traffic,
    ) {
        if matches!(self, Change::Lose | Change::Crash | Change::Pause | Change::Partition) {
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
