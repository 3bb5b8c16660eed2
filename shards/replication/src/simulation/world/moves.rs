//! The simulated cluster with several primaries: changes of their number, and faults during moves.

use std::sync::Arc;

use base::link::MemberId;
use base::replica_map::{Acknowledge, ClusterSpec, MapChange, ReplicaMap, ReplicaSet};
use base::slot::slot_of;

use super::{Machine, World};
use crate::Health;
use crate::simulation::checker::Violation;
use crate::simulation::node::KEYS;

/// A fault injected during a hash slot migration. A variant's number selects the side: 0 for the
/// source, 1 for the target.
#[derive(Clone, Copy, Debug)]
pub(in crate::simulation) enum MoveFault {
    Crash(usize),
    Pause(usize),
    Isolation(usize),
    RaftCut(usize),
    Flush(usize),
    Handover(usize),
    LinkReset,
    /// The target's replicas receive no changes, and the target crashes once it owns the slots.
    StallThenCrash,
    /// The replicas of the migration's source receive no messages, so they miss the revocation of
    /// their read leases.
    DeafReplicas,
}

impl MoveFault {
    #[rustfmt::skip]
    pub(in crate::simulation) const ALL: [Self; 15] = [
        Self::DeafReplicas, Self::StallThenCrash, Self::Flush(1), Self::Flush(0), Self::Crash(0), Self::Crash(1), Self::Pause(0),
        Self::Pause(1), Self::Isolation(0), Self::Isolation(1), Self::RaftCut(0), Self::RaftCut(1),
        Self::Handover(0), Self::Handover(1), Self::LinkReset,
    ];
}

#[derive(Debug)]
pub(super) struct Sharding {
    /// The run's only fault, with the phase of the slot move in which to inject it. `None` once it
    /// is injected, or if faults are random.
    planned: Option<(&'static str, MoveFault)>,
    pub(super) has_random_faults: bool,
    /// A node that crashes when the move with this id has ended.
    doomed: Option<(u64, usize)>,
}

impl World {
    /// Creates a simulated cluster that has enough nodes for three primaries, but starts with one.
    pub(in crate::simulation) fn sharded(
        seed: u64,
        planned: Option<(&'static str, MoveFault)>,
    ) -> Self {
        let mut world = Self::new(seed);
        let replicas = *world.rng.pick(&[0, 1, 1, 1, 2]);
        let acknowledge = if replicas == 0 { Acknowledge::Primary } else { Acknowledge::Replicas };
        let spec = ClusterSpec { replicas, acknowledge, ..ClusterSpec::default() };
        let count = 3 * (1 + replicas) + world.rng.below(2);
        let machine = |_| Machine { clock_rate: world.rng.between(92, 108), ..Machine::default() };
        world.machines = (0..count).map(machine).collect();
        world.always |= replicas == 0;
        world.checker.is_lossless = true;
        world.maps = vec![Arc::new(ReplicaMap::new(0, spec, ReplicaSet::new(0, 0)))];
        world.faults_end = if planned.is_some() { 7_000 } else { 25_000 };
        world.sharding =
            Some(Sharding { planned, has_random_faults: planned.is_none(), doomed: None });
        world.trace = vec![format!(
            "seed {seed}, {spec:?}, always: {}, {count} nodes, {planned:?}",
            world.always
        )];
        world
    }

    pub(in crate::simulation) fn has_injected_planned_fault(&self) -> bool {
        self.sharding.as_ref().is_some_and(|sharding| sharding.planned.is_none())
    }

    fn change_map(&mut self, change: impl FnOnce(&mut ReplicaMap)) {
        let mut map = self.map().clone();
        change(&mut map);
        self.note(&format!("operator: {:?}, draining {:?}", map.spec, map.draining));
        self.maps.push(Arc::new(map));
    }

    /// Applies the simulated operator's changes, and injects faults that target a slot move.
    pub(super) fn steer(&mut self) -> Result<(), Violation> {
        let Some(sharding) = &self.sharding else { return Ok(()) };
        let (is_random, is_faulty) = (sharding.has_random_faults, self.time < self.faults_end);
        let is_first = self.time >= 1_000 && self.map().slots.is_none();
        if is_first || is_random && is_faulty && self.rng.below(200) == 0 {
            let primaries = if is_first { 2 } else { self.rng.between(1, 3) };
            self.change_map(|map| map.set_spec(ClusterSpec { primaries, ..map.spec }));
        }
        if is_random && is_faulty && self.rng.below(500) == 0 {
            let node = self.rng.below(self.machines.len()) as MemberId;
            self.proposals.push((self.time, MapChange::Drain(node, true)));
            self.proposals.push((self.time + 4_000, MapChange::Drain(node, false)));
        }
        self.focus = self.rng.below(self.map().sets.len());
        let moving = self.map().moving();
        let has_ended = |(id, _): &mut (u64, usize)| moving.is_none_or(|moving| moving.id != *id);
        if let Some((_, node)) = self.sharding.as_mut().and_then(|it| it.doomed.take_if(has_ended))
        {
            self.crash_if_survivable(node);
        }
        let Some(moving) = moving else { return Ok(()) };
        let sides = [moving.transfer.from, moving.transfer.to]
            .map(|set| self.map().sets[set].primary as usize);
        let step =
            self.machines[sides[0]].process.as_ref().and_then(|it| it.replicator.move_step());
        // A move without keys proves nothing.
        let has_keys = (0..KEYS).any(|key| moving.transfer.stripes.contains(slot_of(&[key])));
        let is_due = |(at, _): &mut (&str, MoveFault)| {
            has_keys && step.is_some_and(|step| step.starts_with(*at))
        };
        let fault = match self.sharding.as_mut().and_then(|it| it.planned.take_if(is_due)) {
            Some((_, fault)) => fault,
            None if is_random && is_faulty && self.rng.chance(1) => *self.rng.pick(&MoveFault::ALL),
            None => return Ok(()),
        };
        self.inject_move_fault(fault, moving.id, sides)
    }

    fn inject_move_fault(
        &mut self,
        fault: MoveFault,
        id: u64,
        sides: [usize; 2],
    ) -> Result<(), Violation> {
        let (until, count) = (self.time + self.rng.between(300, 3_000), self.machines.len());
        self.note(&format!("{fault:?} of {sides:?} until {until}"));
        match fault {
            MoveFault::Crash(side) => self.crash_if_survivable(sides[side]),
            MoveFault::Pause(side) => self.machines[sides[side]].paused_until = until,
            MoveFault::Isolation(side) => self.isolate(sides[side], until),
            MoveFault::RaftCut(side) => self.machines[sides[side]].raft_cut_until = until,
            MoveFault::Flush(side) => {
                let Machine { process, disk, .. } = &mut self.machines[sides[side]];
                process.iter_mut().try_for_each(|process| process.flush_and_rewrite(disk))?;
            }
            MoveFault::Handover(side) => {
                let machine = &mut self.machines[sides[side]];
                machine.unhealthy_until = until;
                machine.process.iter_mut().for_each(|process| process.health = Health::Leaving);
            }
            MoveFault::LinkReset => self.reset_link(sides[0], sides[1]),
            MoveFault::DeafReplicas => {
                let set = self.map().sets.iter().find(|set| set.primary == sides[0] as MemberId);
                for node in set.map(|set| set.members.clone()).unwrap_or_default() {
                    self.block(sides[0], node as usize, until);
                }
            }
            MoveFault::StallThenCrash => {
                (0..count).for_each(|peer| {
                    self.channels.entry((sides[1], peer)).or_default().blocked_until[1] = until
                });
                self.sharding
                    .iter_mut()
                    .for_each(|sharding| sharding.doomed = Some((id, sides[1])));
            }
        }
        Ok(())
    }

    /// The key of a client's next command. In a sharded cache, keys that move are preferred.
    pub(super) fn pick_key(&mut self) -> u8 {
        let first = self.rng.below(KEYS.into()) as u8;
        let Some(moving) = self.map().moving().filter(|_| !first.is_multiple_of(4)) else {
            return first;
        };
        let mut keys = (first..KEYS).chain(0..first);
        keys.find(|key| moving.transfer.stripes.contains(slot_of(&[*key]))).unwrap_or(first)
    }
}
