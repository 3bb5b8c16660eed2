//! Fixed fault scenarios with permanent faults, which the random simulation does not produce.

use super::*;
use crate::Mutant;
use crate::simulation::MUTANT;

impl World {
    /// Creates a simulated cluster with one replica set that has keys, and whose members are all in
    /// sync.
    pub(super) fn formed(replicas: usize, acknowledge: Acknowledge, nodes: usize) -> Self {
        let mut world = Self::new(1);
        let spec = ClusterSpec { replicas, acknowledge, ..ClusterSpec::default() };
        let machine = |_| Machine { clock_rate: 100, ..Machine::default() };
        world.machines = (0..nodes).map(machine).collect();
        // A process's incarnation is its start time, and resync IDs need one above 0.
        world.time = STEP;
        let first_set = ReplicaSet::new(0, (STEP as u64) << 16);
        world.maps = vec![Arc::new(ReplicaMap::new(0, spec, first_set))];
        (world.faults_end, world.checker.is_lossless) = (0, acknowledge == Acknowledge::Replicas);
        world.run_until(true, |world| {
            world.checker.replies > 200 && world.map().missing_copies() == 0
        });
        world
    }

    #[track_caller]
    pub(super) fn run_until(&mut self, has_clients: bool, is_done: impl Fn(&Self) -> bool) {
        let deadline = self.time + 20_000;
        while !is_done(self) {
            assert!(self.time < deadline, "the state was not reached\n{}", self.trace());
            self.commit_proposals().unwrap();
            (0..self.machines.len()).for_each(|node| self.step(node, has_clients).unwrap());
            self.time += STEP;
        }
    }

    pub(super) fn run_for(&mut self, has_clients: bool, millis: usize) {
        let end = self.time + millis;
        self.run_until(has_clients, |world| world.time >= end);
    }

    pub(super) fn crash_for_good(&mut self, node: usize) {
        self.crash(node);
        self.machines[node].down_until = usize::MAX;
    }

    fn has_keys(&self, node: usize) -> bool {
        !self.machines[node].process.as_ref().unwrap().is_empty()
    }
}

#[test]
fn a_replica_takes_over_from_a_blocked_primary_that_cannot_reach_raft() {
    let mut world = World::formed(2, Acknowledge::Replicas, 3);
    world.machines[0].raft_cut_until = 10 * RECOVERY_END;
    world.run_for(true, 5_000);
    assert_eq!(world.map().sets[0].primary, 0, "a primary that can serve stays");

    world.crash_for_good(1);
    world.run_until(true, |world| world.map().sets[0].primary == 2);
    let replies = world.checker.replies;
    world.run_until(true, |world| world.checker.replies > replies);
}

#[test]
fn a_replica_with_an_outdated_map_tells_a_takeover_from_a_handover() {
    for is_planned in [false, true] {
        let mut world = World::formed(2, Acknowledge::Replicas, 3);
        world.machines[2].raft_cut_until = 10 * RECOVERY_END;

        if is_planned {
            world.machines[0].unhealthy_until = world.time + 200;
            world.machines[0].process.as_mut().unwrap().successor = Some(Successor::Node(1));
        } else {
            world.crash_for_good(0);
        }

        fn replica(world: &World) -> &crate::Replicator {
            &world.machines[2].process.as_ref().unwrap().replicator
        }
        world.run_until(true, |world| replica(world).serving_primary() != Some((0, 1)));
        assert_eq!(replica(&world).is_primary_change_planned(), is_planned);
    }
}

#[test]
fn a_blocked_primary_stays_if_no_replica_reaches_raft() {
    let mut world = World::formed(2, Acknowledge::Replicas, 3);
    world.machines.iter_mut().for_each(|machine| machine.raft_cut_until = 10 * RECOVERY_END);
    world.machines[1].paused_until = world.time + 6_000;
    world.run_for(true, 6_000);
    let replies = world.checker.replies;
    world.run_until(true, |world| world.checker.replies > replies + 100);
}

#[test]
fn a_node_that_leaves_its_set_drops_its_copy() {
    let mut world = World::formed(2, Acknowledge::Replicas, 3);
    let mut map = world.map().clone();
    map.set_spec(ClusterSpec { replicas: 1, ..map.spec });
    world.maps.push(Arc::new(map));
    world.run_until(true, |world| {
        world.map().sets[0].members.len() == 2 && world.are_spares_empty()
    });
    assert_eq!((0..3).filter(|node| world.has_keys(*node)).count(), 2);
}

#[test]
#[ignore = "ci: slow"]
fn a_spare_replaces_a_replica_only_once_that_is_no_longer_loading() {
    let mut world = World::formed(2, Acknowledge::Replicas, 4);
    let set = world.map().sets[0].clone();
    let replica = *set.members.iter().find(|node| **node != set.primary).unwrap();
    world.crash_for_good(replica as usize);
    for _ in 0..8 {
        world.run_for(false, 5_000);
        let now = world.now(set.primary as usize).mono;
        let primary = world.machines[set.primary as usize].process.as_mut().unwrap();
        primary.replicator.keep_member(replica, now);
    }
    assert_eq!(world.map().sets[0].members, set.members);
    world.run_for(false, 15_000);
    world.run_until(false, |world| !world.map().sets[0].members.contains(&replica));
}

#[test]
fn an_outdated_map_after_a_restart_drops_no_copy() {
    let mut world = World::formed(2, Acknowledge::Replicas, 3);
    world.machines[2].disk.synced = world.machines[2].disk.journal.len();
    world.crash(2);
    let machine = &mut world.machines[2];
    let as_spare = world.maps.iter().rposition(|map| map.set_of(2).is_none());
    (machine.knows, machine.raft_cut_until) = (as_spare.unwrap(), 10 * RECOVERY_END);
    world.run_for(false, 3_000);
    for _ in 0..200 {
        world.run_for(false, STEP);
        assert!(world.has_keys(2));
    }
}

#[test]
fn any_node_can_ask_for_a_handover_to_a_replica() {
    let mut world = World::formed(2, Acknowledge::Replicas, 3);
    for (asked, to) in [(0, 2), (0, 1), (0, 0)] {
        world.machines[asked].unhealthy_until = world.time + 200;
        world.machines[asked].process.as_mut().unwrap().successor = Some(Successor::Node(to));
        world.run_for(true, 600);
        assert_eq!((world.map().sets[0].primary, world.map().sets[0].is_handover), (to, true));
        world.run_until(true, |world| world.map().missing_copies() == 0);
        world.run_for(true, 300);
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_planned_handover_replies_to_all_commands_of_proxy_ports() {
    let dropped_replies = |is_proxied| {
        let mut world = World::formed(2, Acknowledge::Replicas, 3);
        world.is_proxied = is_proxied;
        for to in (1..12).map(|round| round % 3) {
            let primary = world.map().sets[0].primary as usize;
            let machine = &mut world.machines[primary];
            machine.unhealthy_until = world.time + 2_000;
            machine.process.as_mut().unwrap().successor = Some(Successor::Node(to));
            world.run_until(true, |world| world.map().sets[0].primary == to);
            world.run_for(true, 2_000);
            world.run_until(true, |world| world.map().missing_copies() == 0);
        }
        let processes = world.machines.iter().filter_map(|machine| machine.process.as_ref());
        processes.map(|process| process.dropped_replies).sum::<usize>()
    };
    assert_eq!(dropped_replies(true), 0);
    assert!(dropped_replies(false) > 0, "other clients have commands in progress");
}

#[test]
#[ignore = "ci: slow"]
fn a_requested_failover_awaits_a_slow_command_or_is_cancelled() {
    fn first(world: &mut World) -> &mut Process {
        world.machines[0].process.as_mut().unwrap()
    }

    for does_command_end in [true, false] {
        let mut world = World::formed(2, Acknowledge::Replicas, 3);
        world.machines[0].unhealthy_until = world.time + 500; // when the request lapses
        first(&mut world).has_slow_command = true;
        first(&mut world).successor = Some(Successor::Node(2));
        world.run_for(false, 3_500);
        assert_eq!(world.map().sets[0].primary, 0);

        first(&mut world).has_slow_command = !does_command_end;
        world.run_for(false, if does_command_end { 400 } else { 1_000 });
        assert_eq!(world.map().sets[0].primary, if does_command_end { 2 } else { 0 });
        assert!(world.map().sets[0].is_handover);

        let former = &first(&mut world).replicator;
        assert!(!former.is_draining());
        assert_eq!(former.counters().cancelled_failovers, u64::from(!does_command_end));
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_resignation_hands_over_beside_a_command_that_never_ends() {
    let mut world = World::formed(2, Acknowledge::Replicas, 3);
    world.machines[0].unhealthy_until = world.time + 500; // when the request lapses

    let primary = world.machines[0].process.as_mut().unwrap();
    primary.has_slow_command = true;
    primary.successor = Some(Successor::Any);
    primary.is_resigning = true;
    world.run_for(false, 4_500);

    assert_ne!(world.map().sets[0].primary, 0);
    assert!(world.map().sets[0].is_handover);
}

/// Injects `fault` into a new simulated cluster up to `rounds` times. Returns whether any client
/// reply was inconsistent.
fn has_wrong_reply(mutant: Option<Mutant>, rounds: usize, fault: fn(&mut World)) -> bool {
    (0..rounds).any(|round| {
        MUTANT.set(None);
        let mut world = World::formed(2, Acknowledge::Replicas, 3);
        world.run_for(true, 200 + round * STEP);
        MUTANT.set(mutant);
        fault(&mut world);
        (0..200).any(|_| {
            let has_failed = world.commit_proposals().is_err()
                || (0..3).any(|node| world.step(node, true).is_err());
            world.time += STEP;
            has_failed
        })
    })
}

/// Cuts a replica off, and removes it from the replica set while it still has its read lease.
fn remove_unreachable_replica(world: &mut World) {
    world.isolate(2, world.time + 4_000);
    let mut set = world.map().sets[0].clone();
    set.version += 1;
    set.in_sync.remove(&2);
    set.members.remove(&2);
    let changes = [MapChange::Drain(2, true), MapChange::Set(set)];
    world.proposals.extend(changes.map(|change| (world.time, change)));
}

/// Cuts a replica off, and asks for a handover to the other one while the first has its read lease.
fn hand_over_without_replica(world: &mut World) {
    world.isolate(2, world.time + 4_000);
    world.machines[0].unhealthy_until = world.time + 200;
    world.machines[0].process.as_mut().unwrap().successor = Some(Successor::Node(1));
}

#[test]
#[ignore = "ci: slow"]
fn breaking_any_rule_of_replica_reads_is_noticed() {
    let pause: fn(&mut World) = |world| world.machines[2].paused_until = world.time + 3_000;
    let stall: fn(&mut World) = |world| {
        world.channels.entry((0, 2)).or_default().blocked_until[1] = world.time + 2_000;
    };
    for (mutant, fault) in [
        (Mutant::ReadsAfterLease, pause),
        (Mutant::ReadsUncommittedChange, stall),
        // The end of the stall delivers many batches at once.
        (Mutant::ReadsUnappliedSlot, stall),
        (Mutant::RemovesLeaseHolder, remove_unreachable_replica),
        (Mutant::HandsOverWithReadLease, hand_over_without_replica),
    ] {
        assert!(!has_wrong_reply(None, 1, fault), "the fault of {mutant:?}");
        assert!(has_wrong_reply(Some(mutant), 300, fault), "{mutant:?} was not noticed");
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_handover_waits_for_the_read_lease_of_an_unreachable_replica() {
    assert!(!has_wrong_reply(None, 3, |world| {
        remove_unreachable_replica(world);
        world.machines[0].unhealthy_until = usize::MAX;
        world.machines[0].process.as_mut().unwrap().health = Health::Leaving;
    }));
}

/// Returns one node to an earlier snapshot of its disk. The seed chooses the node, the times, and
/// whether another node has become the primary in between.
fn restore_disk(seed: u64, mutant: Option<Mutant>) -> Result<(), Violation> {
    MUTANT.set(None);
    let mut world = World::formed(2, Acknowledge::Replicas, 3);
    world.rng = Rng::new(Rng::new(seed).draw());
    let node = world.rng.below(3);
    let [before, after] = [(); 2].map(|()| world.rng.between(100, 1_500));

    world.run_for(true, before);
    let disk = world.machines[node].disk.clone();
    let knows = world.machines[node].knows;

    if world.rng.chance(50) {
        world.crash(0);
        world.run_until(true, |world| world.map().sets[0].primary != 0);
        world.run_until(true, |world| world.survives_crash() && world.map().missing_copies() == 0);
    }
    world.run_for(true, after);

    MUTANT.set(mutant);
    world.crash(node);
    world.machines[node].disk = disk;
    world.machines[node].knows = knows;
    world.machines[node].down_until = world.time + STEP;

    for _ in 0..250 {
        world.commit_proposals()?;
        (0..3).try_for_each(|node| world.step(node, true))?;
        world.time += STEP;
    }
    world.run()
}

#[test]
#[ignore = "sampled: seeds"]
fn a_restored_primary_or_replica_loses_no_write() {
    for seed in crate::simulation::seeds(0..12) {
        if let Err(violation) = restore_disk(seed, None) {
            panic!("seed {seed} failed: {violation}");
        }
    }
}

#[test]
#[ignore = "ci: slow"]
fn trusting_a_restored_node_is_noticed() {
    let is_noticed = |seed| {
        let violation = restore_disk(seed, Some(Mutant::TrustsRestartedNode)).err();
        violation.is_some_and(|violation| !matches!(violation, Violation::NoRecovery))
    };
    assert!((0..50).any(is_noticed));
}

#[test]
fn the_roomiest_replica_that_is_in_sync_bounds_the_keys() {
    let mut world = World::formed(2, Acknowledge::Replicas, 3);
    let bound = |world: &World| {
        world.machines[0].process.as_ref()?.replicator.limiting_room().map(|room| room.key_ceiling)
    };

    for (node, key_ceiling) in [(0, 9_000), (1, 1_000), (2, 2_000)] {
        let process = world.machines[node].process.as_mut().unwrap();
        process.room = Some(crate::NodeRoom { key_ceiling, free: 1 << 30 });
    }
    world.run_until(false, |world| bound(world) == Some(2_000));

    world.crash_for_good(2);
    world.run_until(false, |world| bound(world) == Some(1_000));

    // The set needs the last replica, even if that reports a lack of memory.
    world.machines[1].unhealthy_until = usize::MAX;
    world.machines[1].process.as_mut().unwrap().health = Health::Faulted;

    world.run_for(false, 3_000);
    assert_eq!(bound(&world), Some(1_000));
    assert!(world.machines[1].process.as_ref().unwrap().replicator.is_listed());
}

impl World {
    fn replicator(&mut self, node: usize) -> &mut crate::Replicator {
        &mut self.machines[node].process.as_mut().unwrap().replicator
    }

    /// Creates a set that needs its replica on node 1, which reports a fault.
    fn with_faulted_needed_replica() -> Self {
        let mut world = Self::formed(2, Acknowledge::Replicas, 3);
        world.crash_for_good(2);
        world.run_until(false, |world| world.map().sets[0].in_sync.len() == 2);
        assert!(!world.replicator(0).gate().admits_removals);

        world.machines[1].unhealthy_until = usize::MAX;
        world.machines[1].process.as_mut().unwrap().health = Health::Faulted;
        world.run_for(false, 500);
        world
    }
}

#[test]
fn removals_pass_the_writes_that_wait_for_a_faulted_replica() {
    let mut world = World::with_faulted_needed_replica();
    world.channels.entry((0, 1)).or_default().blocked_until[1] = usize::MAX;

    for element in 0..4_000 {
        let Machine { process, disk, .. } = &mut world.machines[0];
        let process = process.as_mut().unwrap();
        process.execute(disk, &world.checker, 0, Some(1_000_000 + element)).unwrap();

        if element % 100 == 0 {
            world.run_for(false, STEP);
        }
    }

    let gate = world.replicator(0).gate();
    assert!(gate.is_behind, "other writes must not grow the backlog");
    assert!(gate.admits_removals);
}

#[test]
fn a_replica_that_confirms_nothing_gets_no_more_than_a_window() {
    let mut world = World::formed(2, Acknowledge::Replicas, 3);
    let stuck_at = world.replicator(1).progress().offset;

    world.machines[1].unhealthy_until = usize::MAX;
    let replica = world.machines[1].process.as_mut().unwrap();
    replica.health = Health::Faulted;
    replica.stuck_at = stuck_at;
    let stored_batches = world.machines[1].disk.journal.len();

    // The backlog must move past the stuck offset, and then as far again.
    for element in 0..4_000 {
        let Machine { process, disk, .. } = &mut world.machines[0];
        let process = process.as_mut().unwrap();
        process.execute(disk, &world.checker, 0, Some(1_000_000 + element)).unwrap();

        if element % 10 == 0 {
            world.run_for(false, STEP);
        }
    }

    let received = &world.machines[1].disk.journal[stored_batches..];
    let received_bytes: usize = received.iter().map(Vec::len).sum();
    assert!((1..=crate::feed::WINDOW_BYTES).contains(&(received_bytes as u64)), "{received_bytes}");
}

#[test]
fn a_listed_replica_without_a_copy_can_give_up_its_resync() {
    let mut world = World::with_faulted_needed_replica();
    assert!(world.replicator(1).has_listed_copy());

    assert!(world.replicator(1).drop_copy());
    world.run_for(false, 4_000);

    let replica = world.replicator(1);
    assert!(replica.is_listed() && !replica.has_listed_copy());
    assert_eq!(replica.serving_primary(), None);
    assert!(replica.drop_copy());

    world.machines[1].unhealthy_until = 0;
    world.run_until(false, |world| world.has_keys(1));
}
