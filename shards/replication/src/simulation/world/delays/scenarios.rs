//! What a replica set does about one lasting delay, and what it leaves alone.

use std::sync::Arc;

use base::link::MemberId;
use base::replica_map::{Acknowledge, ClusterSpec, SlowNodes};

use super::{Path, World};
use crate::Mutant;
use crate::simulation::MUTANT;
use crate::simulation::node::KEYS;

const FOREVER: usize = usize::MAX;
const HANGS: usize = usize::MAX;
const DISTANT: Path = Path { latency: 600, loss_percent: 0, until: FOREVER };
const BOTH: [Acknowledge; 2] = [Acknowledge::Replicas, Acknowledge::Primary];

impl World {
    /// Three nodes, of which the first is the primary.
    fn healthy(replicas: usize, acknowledge: Acknowledge, always: bool) -> Self {
        let mut world = Self { always, ..Self::formed(replicas, acknowledge, replicas + 1) };
        world.run_for(true, 1_000);
        world
    }

    fn in_sync(&self) -> Vec<MemberId> {
        self.map().sets[0].in_sync.keys().copied().collect()
    }

    fn reported(&self) -> Vec<MemberId> {
        let primary = &self.machines[self.map().sets[0].primary as usize];
        let delays = primary.process.as_ref().unwrap().replicator.replica_delays();
        delays.iter().filter(|replica| replica.is_slow).map(|replica| replica.node).collect()
    }

    #[track_caller]
    fn assert_stable(&mut self, has_clients: bool, seconds: usize) {
        let versions = self.maps.len();
        (0..seconds).for_each(|_| self.run_for(has_clients, 1_000));
        assert_eq!(self.maps.len(), versions, "the set has changed\n{}", self.trace());
    }

    /// Runs until `is_done`, and returns how many milliseconds that took.
    #[track_caller]
    fn time_until(&mut self, is_done: impl Fn(&Self) -> bool) -> usize {
        let start = self.time;
        self.run_until(true, is_done);
        self.time - start
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_primary_with_a_stalled_disk_hands_over_and_returns_as_a_replica() {
    for (acknowledge, always) in BOTH.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut world = World::healthy(2, acknowledge, always);
        world.slow_down_disk(0, HANGS, FOREVER);
        let took = world.time_until(|world| world.map().sets[0].primary != 0);
        assert!((2_000..3_000).contains(&took) && world.map().sets[0].is_handover, "{took}");
        let replies = world.checker.replies;
        world.assert_stable(true, 10);
        assert!(world.checker.replies > replies + 200);
        assert_eq!((world.in_sync(), world.reported()), (vec![1, 2], vec![0]));
        world.slow_down_disk(0, 0, 0);
        world.run_until(true, |world| world.in_sync().len() == 3);
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_replica_in_the_zone_of_the_primary_takes_over() {
    for (far, is_crash) in [(1, false), (1, true), (2, false), (2, true)] {
        let mut world = World::healthy(2, Acknowledge::Replicas, false);
        world.machines[far].process.as_mut().unwrap().domain.zone = 1;
        world.run_for(true, 1_000);
        match world.machines[0].process.as_mut().filter(|_| !is_crash) {
            Some(process) => {
                process.health = crate::Health::Leaving;
                world.machines[0].unhealthy_until = FOREVER;
            }
            None => world.crash_for_good(0),
        }
        assert!(world.time_until(|world| world.map().sets[0].primary != 0) < 1_500);
        assert_eq!(world.map().sets[0].primary, 3 - far as u64);
    }
}

#[test]
fn a_stalled_primary_resigns_if_its_proposals_do_not_reach_raft() {
    let mut world = World::healthy(2, Acknowledge::Replicas, true);
    world.slow_down_disk(0, HANGS, FOREVER);
    world.machines[0].raft_cut_until = FOREVER / 2;
    assert!(world.time_until(|world| world.map().sets[0].primary != 0) < 4_500);
}

#[test]
#[ignore = "ci: slow"]
fn older_replicas_take_over_only_if_their_disks_keep_up() {
    for is_shared in [false, true] {
        let mut world = World::healthy(2, Acknowledge::Replicas, true);
        (1..3).for_each(|node| world.machines[node].hides_disk = true);
        (0..if is_shared { 3 } else { 1 }).for_each(|it| world.slow_down_disk(it, HANGS, FOREVER));
        world.run_for(true, 2_900);
        assert_eq!(world.map().sets[0].primary == 0, is_shared);
    }
}

#[test]
#[ignore = "all: slow"]
fn a_slow_replica_leaves_and_returns_only_once_it_is_fast() {
    let faults: [fn(&mut World); 3] = [
        |world| world.slow_down_disk(2, 1_000, FOREVER),
        |world| world.impair_sends(2, DISTANT),
        |world| world.impair_sends(2, Path { latency: 400, loss_percent: 30, until: FOREVER }),
    ];
    for (acknowledge, fault) in BOTH.into_iter().flat_map(|it| faults.map(|fault| (it, fault))) {
        let mut world = World::healthy(2, acknowledge, true);
        fault(&mut world);
        assert!((2_500..10_000).contains(&world.time_until(|world| world.in_sync() == [0, 1])));
        world.assert_stable(true, 70);
        assert_eq!(world.reported(), [2]);
        world.slow_down_disk(2, 0, 0);
        world.impair_sends(2, Path::default());
        assert!(world.time_until(|world| world.in_sync().len() == 3) > 4_000);
        world.add_counters(0);
        assert_eq!((world.totals.slow_removals, world.totals.full_resyncs), (1, 2), "one each");
    }
}

#[test]
#[ignore = "ci: slow"]
fn heartbeats_show_the_speed_of_a_replica_while_there_are_no_writes() {
    let mut world = World::healthy(2, Acknowledge::Replicas, true);
    world.impair_sends(2, DISTANT);
    world.run_until(true, |world| world.in_sync() == [0, 1]);
    world.assert_stable(false, 70);
    world.impair_sends(2, Path::default());
    world.run_until(false, |world| world.in_sync().len() == 3);
}

#[test]
#[ignore = "ci: slow"]
fn a_slow_replica_returns_at_once_when_the_other_one_fails() {
    for acknowledge in BOTH {
        let mut world = World::healthy(2, acknowledge, true);
        world.slow_down_disk(2, 1_000, FOREVER);
        world.run_until(true, |world| world.in_sync() == [0, 1]);
        world.crash_for_good(1);
        assert!(world.time_until(|world| world.in_sync() == [0, 2]) < 4_000);
        world.assert_stable(true, 20);
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_slow_replica_returns_so_that_a_stalled_primary_can_hand_over() {
    let mut world = World::healthy(2, Acknowledge::Replicas, false);
    world.impair_sends(2, DISTANT);
    world.run_until(true, |world| world.in_sync() == [0, 1]);
    world.slow_down_disk(0, HANGS, FOREVER);
    world.run_until(true, |world| world.map().sets[0].primary == 1);
    world.run_for(true, 5_000);
    world.assert_stable(true, 20);
    assert_eq!(world.in_sync(), [1, 2]);
}

#[test]
#[ignore = "ci: slow"]
fn equally_slow_nodes_stay_as_they_are() {
    for (always, sync_time) in [(true, 1_000), (true, 2_500), (false, 2_500), (false, HANGS)] {
        let mut world = World::healthy(2, Acknowledge::Replicas, always);
        for node in 0..3 {
            world.slow_down_disk(node, sync_time, FOREVER);
            world.run_for(true, 200);
        }
        world.assert_stable(true, 20);
        assert_eq!((world.in_sync().len(), world.reported()), (3, vec![]), "{always} {sync_time}");
    }
    let mut world = World::healthy(2, Acknowledge::Replicas, true);
    (1..3).for_each(|node| world.impair_sends(node, Path { latency: 300, ..DISTANT }));
    world.assert_stable(true, 20);
}

#[test]
#[ignore = "ci: slow"]
fn with_one_replica_delay_is_only_reported() {
    for acknowledge in BOTH {
        let mut world = World::healthy(1, acknowledge, true);
        world.slow_down_disk(1, 1_000, FOREVER);
        world.assert_stable(true, 10);
        assert_eq!(world.reported(), [1]);
        world.slow_down_disk(1, 0, 0);
        world.slow_down_disk(0, HANGS, FOREVER);
        world.assert_stable(true, 10);
        assert!(world.reported().is_empty());
    }
}

#[test]
fn the_only_replica_stays_with_a_stalled_disk_until_writes_would_wait_for_it() {
    let mut world = World::healthy(1, Acknowledge::Primary, true);
    world.slow_down_disk(1, HANGS, FOREVER);
    world.run_for(true, 300);
    world.assert_stable(false, 10);
    assert_eq!((world.in_sync(), world.reported()), (vec![0, 1], vec![1]));
    world.run_until(true, |world| world.in_sync() == [0]);
}

#[test]
#[ignore = "ci: slow"]
fn a_spare_replaces_a_replica_whose_disk_stays_stalled() {
    let mut world = World { always: true, ..World::formed(2, Acknowledge::Replicas, 4) };
    world.run_for(true, 1_000);
    let stalled = world.in_sync()[2];
    world.slow_down_disk(stalled as usize, HANGS, FOREVER);
    world.run_until(true, |world| world.in_sync().len() == 2);
    world.assert_stable(true, 25);
    world.run_until(true, |world| world.in_sync().len() == 3);
    assert!(!world.map().sets[0].has(stalled));
    world.assert_stable(true, 10);
}

#[test]
#[ignore = "ci: slow"]
fn a_setting_turns_handovers_and_removals_off() {
    let mut world = World::healthy(2, Acknowledge::Replicas, true);
    let mut map = world.map().clone();
    map.set_spec(ClusterSpec { slow_nodes: SlowNodes::Report, ..map.spec });
    world.maps.push(Arc::new(map));
    world.slow_down_disk(2, 1_000, FOREVER);
    world.assert_stable(true, 10);
    assert_eq!(world.reported(), [2]);
    world.slow_down_disk(0, HANGS, FOREVER);
    world.assert_stable(true, 10);
}

/// The removal does not commit, and then the primary fails, so that the slow replica takes over.
#[test]
#[ignore = "ci: slow"]
fn replies_wait_for_a_slow_replica_until_its_removal_commits() {
    let loses_a_write = |mutant| {
        let mut world = World::healthy(2, Acknowledge::Replicas, true);
        world.has_read_leases = false;
        world.run_for(true, 1_000);
        MUTANT.set(mutant);
        (0..2).for_each(|node| world.machines[node].raft_cut_until = FOREVER / 2);
        world.channels.entry((0, 2)).or_default().path = DISTANT;
        world.run_until(true, |world| world.reported() == [2]);
        world.run_for(true, 500);
        (0..2).for_each(|node| world.isolate(node, FOREVER / 2));
        world.reset_links(2);
        world.run_until(false, |world| world.map().sets[0].primary == 2);
        let successor = world.machines[2].process.as_mut().unwrap();
        (0..KEYS).any(|key| successor.list(key).len() < world.checker.known(key, 0).0)
    };
    assert!(!loses_a_write(None));
    assert!(loses_a_write(Some(Mutant::RepliesWithoutSlowReplica)));
}
