//! The simulated cluster: clocks, network, Raft and faults.

mod delays;
mod moves;
mod scenarios;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::checker::{Checker, Violation};
use super::node::{Disk, KEYS, Process};
use crate::{Action, Body, ClusterView, Counters, Health, Message, Role, Successor};
use base::link::MemberId;
use base::replica_map::{Acknowledge, ClusterSpec, MapChange, Proposal, ReplicaMap, ReplicaSet};
use base::rng::Rng;
use base::time::{Nanos, Now};
use delays::{Path, SlowDevice};
pub(super) use moves::MoveFault;
use moves::Sharding;

/// Length of one simulation step, in milliseconds of the world's true clock.
const STEP: usize = 20;
const FAULTS_END: usize = 20_000;
const RECOVERY_END: usize = 100_000;

/// A simulated machine. Each `*_until` field is the end time of a fault.
#[derive(Default)]
struct Machine {
    process: Option<Process>,
    disk: Disk,
    device: SlowDevice,
    /// Whether the node does not report the latency of its disk, like an older release.
    hides_disk: bool,
    /// Speed of the monotonic clock, in percent.
    clock_rate: usize,
    wall_offset_ms: usize,
    /// The version of the cluster's replica set configuration that this node has learned from the
    /// simulated Raft, as an index into all versions.
    knows: usize,
    down_until: usize,
    paused_until: usize,
    /// Until this time the node hears nothing from Raft, and its proposals do not commit.
    raft_cut_until: usize,
    unhealthy_until: usize,
    /// The last acknowledgement that the node sent, used to drop duplicates when the simulation
    /// runs without read leases.
    last_ack: Option<Message>,
}

/// One direction of a link, with one queue for control messages and one for bulk data.
#[derive(Default)]
struct Channel {
    /// The messages, each with the earliest time of its arrival.
    lanes: [VecDeque<(usize, Vec<u8>)>; 2],
    path: Path,
    blocked_until: [usize; 2],
}

pub(super) struct World {
    rng: Rng,
    time: usize,
    faults_end: usize,
    sharding: Option<Sharding>,
    /// The index of the replica set that random faults aim at.
    focus: usize,
    always: bool,
    /// Whether the simulated followers request read leases and planned primary handovers. False
    /// simulates older releases, which do neither.
    pub(super) has_read_leases: bool,
    /// Whether the clients come through proxy ports.
    pub(super) is_proxied: bool,
    /// Whether the random faults include delays.
    has_delays: bool,
    machines: Vec<Machine>,
    channels: BTreeMap<(usize, usize), Channel>,
    maps: Vec<Arc<ReplicaMap>>,
    /// Proposals with the time at which they reach Raft.
    proposals: Vec<(usize, MapChange)>,
    next_element: u32,
    trace: Vec<String>,
    pub(super) checker: Checker,
    pub(super) totals: Counters,
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1);
        let acknowledge = if rng.chance(75) { Acknowledge::Replicas } else { Acknowledge::Primary };
        let replicas = *rng.pick(&[1, 2, 2, 2]);
        let spec = ClusterSpec { replicas, acknowledge, ..ClusterSpec::default() };
        let (always, count) = (rng.chance(50), rng.between(3, 4));
        let machine = |n| Machine {
            clock_rate: rng.between(92, 108),
            wall_offset_ms: if n == 1 && rng.chance(20) { 60_000 } else { 0 },
            ..Machine::default()
        };
        let machines = (0..count).map(machine).collect();
        let mut checker = Checker::default();
        checker.is_lossless = acknowledge == Acknowledge::Replicas;

        let mut map = ReplicaMap::new(0, spec, ReplicaSet::new(0, 0));
        map.has_unique_epochs = seed % 2 == 1;

        Self {
            rng,
            time: 0,
            faults_end: FAULTS_END,
            sharding: None,
            focus: 0,
            always,
            has_read_leases: true,
            is_proxied: false,
            has_delays: false,
            machines,
            channels: BTreeMap::new(),
            maps: vec![Arc::new(map)],
            proposals: Vec::new(),
            next_element: 0,
            trace: vec![format!("{spec:?}, always: {always}, {count} nodes")],
            checker,
            totals: Counters::default(),
        }
    }

    pub(super) fn trace(&self) -> String {
        let processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        let states = processes.map(|process| format!("{:?}", process.replicator.progress()));
        self.trace.iter().cloned().chain(states).collect::<Vec<_>>().join("\n")
    }

    fn note(&mut self, text: &str) {
        self.trace.push(format!("{:>6} {text}", self.time));
    }

    fn map(&self) -> &ReplicaMap {
        self.maps.last().unwrap()
    }

    pub(super) fn run(&mut self) -> Result<(), Violation> {
        while self.time < RECOVERY_END {
            let is_faulty = self.time < self.faults_end;
            // Until the first replica is in sync there is one copy, as before the opt-in.
            let is_formed =
                self.maps.iter().any(|map| map.sets[0].in_sync.len() > map.spec.replicas.min(1));
            let percent = self
                .sharding
                .as_ref()
                .map_or(3, |sharding| usize::from(sharding.has_random_faults));
            if is_formed {
                self.steer()?;
            }
            if is_faulty && is_formed && self.rng.chance(percent) {
                match self.has_delays.then(|| self.rng.below(16)) {
                    None | Some(0) => self.inject_fault(),
                    Some(1) => self.inject_delay(),
                    Some(_) => {}
                }
            }
            self.commit_proposals()?;
            for node in 0..self.machines.len() {
                self.step(node, is_faulty)?;
            }
            self.time += STEP;
            if !is_faulty && self.has_recovered() {
                return self.finish();
            }
        }
        Err(Violation::NoRecovery)
    }

    fn now(&self, node: usize) -> Now {
        let machine = &self.machines[node];
        let mono = Nanos(((self.time + 1_000 * node) * machine.clock_rate * 10_000) as u64);
        Now { mono, wall_us: ((self.time + machine.wall_offset_ms) * 1_000) as u64 }
    }

    fn view(&self, node: usize) -> ClusterView {
        let map = self.maps[self.machines[node].knows].clone();
        let nodes = (0..self.machines.len() as MemberId).collect();
        let has_leader = self.machines[node].raft_cut_until < RECOVERY_END;
        ClusterView::new(map, node as MemberId, nodes, has_leader)
    }

    fn step(&mut self, node: usize, has_clients: bool) -> Result<(), Violation> {
        let (time, now) = (self.time, self.now(node));
        let machine = &mut self.machines[node];
        if time < machine.down_until || time < machine.paused_until {
            return Ok(());
        }
        if time >= machine.raft_cut_until && self.rng.chance(60) {
            machine.knows = self.maps.len() - 1;
        }
        let view = self.view(node);
        let mut process = match self.machines[node].process.take() {
            Some(process) => process,
            None => {
                self.reset_links(node);
                let id = (node as MemberId, (time as u64) << 16);
                Process::start(id, &mut self.machines[node].disk, view.clone(), now)?
            }
        };
        process.is_proxied = self.is_proxied;
        // Clients come first: after a pause the node does not know yet that it has been replaced.
        if has_clients && self.rng.chance(70) {
            self.next_element += 1;
            let element = self.rng.chance(60).then_some(self.next_element);
            let key = self.pick_key();
            process.execute(&mut self.machines[node].disk, &self.checker, key, element)?;
        }
        if has_clients && self.has_read_leases && process.replicator.role() != Role::Primary {
            process.read(self.pick_key(), &mut self.checker, now)?;
        }
        let Machine { disk, device, .. } = &mut self.machines[node];
        process.release(disk, &mut self.checker, self.always, now)?;
        if !device.step(disk, time) && self.rng.chance(if self.always { 70 } else { 4 }) {
            disk.synced = disk.journal.len();
        }
        process.disk_latency = device.latency(time);
        process.replicator.set_view(view, now.mono);
        self.deliver(node, &mut process);
        let machine = &mut self.machines[node];
        if time >= machine.unhealthy_until {
            (process.health, process.successor) = (Health::Good, None);
        }
        let actions = process.turn(&mut machine.disk, self.always, self.rng.chance(60), now)?;
        process.release(&machine.disk, &mut self.checker, self.always, now)?;
        machine.process = Some(process);
        actions.into_iter().for_each(|action| self.dispatch(node, action));
        Ok(())
    }

    fn deliver(&mut self, to: usize, process: &mut Process) {
        let now = self.now(to);
        for (&(from, _), channel) in self.channels.iter_mut().filter(|((_, it), _)| *it == to) {
            for (lane, blocked_until) in channel.lanes.iter_mut().zip(channel.blocked_until) {
                while self.time >= blocked_until
                    && self.rng.chance(95)
                    && lane.front().is_some_and(|(arrival, _)| *arrival <= self.time)
                    && let Some((_, bytes)) = lane.pop_front()
                {
                    let message = Message::decode(&bytes).unwrap();
                    process.replicator.receive(from as MemberId, message, now);
                }
            }
        }
    }

    fn dispatch(&mut self, from: usize, action: Action) {
        match action {
            Action::Send(to, mut message) => {
                if let (false, Body::Ack(ack)) = (self.has_read_leases, &mut message.body) {
                    ack.lease = None;
                    let last = self.machines[from].last_ack.replace(message.clone());
                    if last.as_ref() == Some(&message) {
                        return;
                    }
                }
                if let (true, Body::Status(status)) =
                    (self.machines[from].hides_disk, &mut message.body)
                {
                    status.disk = None;
                }
                let mut bytes = Vec::new();
                message.encode_head(&mut bytes);
                bytes.extend_from_slice(message.records());
                let link = (from, to as usize);
                let arrival =
                    self.arrival(self.channels.get(&link).map(|it| it.path).unwrap_or_default());
                let channel = self.channels.entry(link).or_default();
                channel.lanes[usize::from(message.is_bulk())].push_back((arrival, bytes));
            }
            Action::Propose(next) => {
                let sent = self.time.max(self.machines[from].raft_cut_until);
                let is_late = self.time < self.faults_end
                    && self.rng.chance(if self.sharding.is_some() { 4 } else { 30 });
                let delay = self.rng.below(if is_late { 3_000 } else { 60 });
                // A late proposal holds up the node's next ones, like a stalled connection.
                if is_late {
                    self.machines[from].raft_cut_until = sent.max(self.time + delay);
                }
                self.proposals.push((sent.max(self.time + delay), next));
            }
            _ => unreachable!("the process has done the others"),
        }
    }

    fn commit_proposals(&mut self) -> Result<(), Violation> {
        let time = self.time;
        let due: Vec<_> = self.proposals.extract_if(.., |(at, _)| *at <= time).collect();
        for (_, change) in due {
            let mut next = self.map().clone();
            if next.commit(Proposal { map_id: 0, change: change.clone() }) {
                self.note(&format!("{change:?}"));
                self.check_read_leases(&change, &next)?;
                let mut pairs = self.map().sets.iter().zip(&next.sets);
                let replaced = pairs
                    .find(|(old, new)| old.epoch != new.epoch)
                    .map(|(old, _)| old.primary as usize);
                // The worst moment for a partition: the old primary does not learn that it is replaced.
                if let Some(old) =
                    replaced.filter(|_| time < self.faults_end && self.rng.chance(40))
                {
                    let until = time + 1_000;
                    (0..self.machines.len()).for_each(|peer| self.block(peer, old, until));
                    self.machines[old].raft_cut_until = until;
                }
                self.maps.push(Arc::new(next));
            }
        }
        Ok(())
    }

    /// Checks that no replica can still read the slots that a handover or move gives a new primary,
    /// which may acknowledge writes at once.
    fn check_read_leases(&self, change: &MapChange, next: &ReplicaMap) -> Result<(), Violation> {
        let map = self.map();
        let passed_on = match change {
            MapChange::FinishMove(_) => map.moving().map(|moving| moving.transfer.stripes),
            MapChange::Set(_) => {
                let mut pairs = map.sets.iter().zip(&next.sets);
                let index = pairs.position(|(old, new)| old.epoch != new.epoch && new.is_handover);
                index.map(|index| map.owned_by(index))
            }
            _ => None,
        };
        let is_holder = |node: &usize| {
            self.machines[*node].process.as_ref().zip(passed_on).is_some_and(
                |(process, stripes)| {
                    !(process.reads.leased_stripes(self.now(*node).mono) & stripes).is_empty()
                },
            )
        };
        let holder = (0..self.machines.len()).find(is_holder);
        holder.map_or(Ok(()), |node| Err(Violation::OutdatedReadLease(node as MemberId)))
    }

    fn reset_link(&mut self, a: usize, b: usize) {
        for (node, peer) in [(a, b), (b, a)] {
            self.channels.entry((node, peer)).or_default().lanes = Default::default();
            if let Some(process) = &mut self.machines[node].process {
                process.replicator.link_reset(peer as MemberId);
            }
        }
    }

    fn reset_links(&mut self, node: usize) {
        (0..self.machines.len()).for_each(|peer| self.reset_link(node, peer));
    }

    fn block(&mut self, from: usize, to: usize, until: usize) {
        self.channels.entry((from, to)).or_default().blocked_until = [until; 2];
    }

    fn inject_fault(&mut self) {
        let count = self.machines.len();
        let primary = self.map().sets[self.focus].primary as usize;
        let node = if self.rng.chance(40) { primary } else { self.rng.below(count) };
        let other = (node + self.rng.between(1, count - 1)) % count;
        let until = self.time + self.rng.between(100, 3_000);
        let kind = self.rng.below(12 + usize::from(self.has_read_leases));
        self.note(&format!("fault {kind} of node {node} (and {other}) until {until}"));
        match kind {
            0 => self.machines[node].paused_until = until,
            1 => self.block(node, other, until),
            2 => (0..count).for_each(|peer| self.block(node, peer, until)),
            3 => self.isolate(node, until),
            4 => self.machines[node].raft_cut_until = until,
            5 => self.channels.entry((primary, other)).or_default().blocked_until[1] = until,
            6 => self.reset_link(node, other),
            7 => {
                let health = *self.rng.pick(&[Health::Leaving, Health::Leaving, Health::Faulted]);
                self.machines[node].unhealthy_until = until;
                self.machines[node].process.iter_mut().for_each(|process| process.health = health);
            }
            // A replica asks to take over, and grants leases again before its proposal commits.
            11 => {
                self.block(primary, other, self.time + 1_300);
                self.machines[other].raft_cut_until = self.time + 1_700;
                self.machines[primary].raft_cut_until = self.time + 2_500;
            }
            12 => {
                let to = *self.rng.pick(&[Successor::Any, Successor::Node(other as MemberId)]);
                self.machines[node].unhealthy_until = self.time + 200;
                self.machines[node].process.iter_mut().for_each(|it| it.successor = Some(to));
            }
            8 if self.always => (0..count).for_each(|node| self.crash(node)),
            _ => self.crash_if_survivable(node),
        }
    }

    fn isolate(&mut self, node: usize, until: usize) {
        for peer in 0..self.machines.len() {
            self.block(peer, node, until);
            self.block(node, peer, until);
        }
        self.machines[node].raft_cut_until = until;
    }

    fn crash_if_survivable(&mut self, node: usize) {
        if self.always || !self.checker.is_lossless || self.survives_crash() {
            self.crash(node);
        }
    }

    /// Whether the cache must survive one more crash: every replica that is in sync, or may become
    /// so, is alive. Without `durability: always`, it promises to survive only one crash at a time.
    fn survives_crash(&self) -> bool {
        let is_alive = |(node, incarnation): (&MemberId, &u64)| {
            let process = self.machines[*node as usize].process.as_ref();
            process.is_some_and(|process| process.replicator.incarnation() == *incarnation)
        };
        let sets = &self.map().sets;
        let possible = self.proposals.iter().filter_map(|(_, change)| match change {
            MapChange::Set(next) => sets
                .iter()
                .any(|set| set.id() == next.id() && next.version > set.version)
                .then_some(next),
            _ => None,
        });
        possible.chain(sets).all(|set| set.in_sync.iter().all(is_alive))
    }

    fn crash(&mut self, node: usize) {
        self.add_counters(node);
        let machine = &mut self.machines[node];
        machine.process = None;
        machine.device.crash();
        let disk = &mut machine.disk;
        disk.journal.truncate(self.rng.between(disk.synced, disk.journal.len()));
        machine.down_until = self.time + self.rng.between(50, 2_500);
        machine.paused_until = 0;
        self.reset_links(node);
    }

    fn add_counters(&mut self, node: usize) {
        let Some(process) = &self.machines[node].process else { return };
        let counters = process.replicator.progress().counters;
        self.totals.promotions += counters.promotions;
        self.totals.slow_removals += counters.slow_removals;
        self.totals.stall_handovers += counters.stall_handovers;
        self.totals.moves += counters.moves;
        self.totals.cancelled_moves += counters.cancelled_moves;
        self.totals.full_resyncs += counters.full_resyncs;
        self.totals.partial_resyncs += counters.partial_resyncs;
    }

    fn has_recovered(&self) -> bool {
        let map = self.map();
        map.is_balanced()
            && map.draining.is_empty()
            && self.are_spares_empty()
            && map.sets.iter().all(|set| self.is_healthy(set))
    }

    fn are_spares_empty(&self) -> bool {
        self.machines.iter().zip(0..).all(|(machine, node)| {
            self.map().set_of(node).is_some()
                || machine.process.as_ref().is_some_and(Process::is_empty)
        })
    }

    /// Whether a replica set is complete and serving, and its primary's clock is correct.
    fn is_healthy(&self, set: &ReplicaSet) -> bool {
        let process = |node: MemberId| self.machines[node as usize].process.as_ref();
        let Some(primary) = process(set.primary).map(|process| &process.replicator) else {
            return false;
        };
        let is_level = |node: &MemberId| {
            let progress = process(*node).map(|process| process.replicator.progress());
            progress.is_some_and(|it| it.is_in_sync && it.offset == primary.progress().offset)
        };
        let knows_map = self.machines[set.primary as usize].knows + 1 == self.maps.len();
        set.in_sync.len() == self.map().spec.replicas + 1
            && (self.sharding.is_none()
                || knows_map && process(set.primary).is_some_and(Process::has_settled_slots))
            && set.in_sync.keys().all(is_level)
            && primary.progress().role == Role::Primary
            && primary.serving_primary() == Some((set.primary, set.epoch))
            && primary.gate().lease_until > self.now(set.primary as usize).mono
            && self.machines[set.primary as usize].wall_offset_ms == 0
    }

    /// Reads every list once more, and compares the stores of all members.
    fn finish(&mut self) -> Result<(), Violation> {
        (0..self.machines.len()).for_each(|node| self.add_counters(node));
        let mut processes = self.machines.iter_mut().filter_map(|it| it.process.as_mut());
        processes.try_for_each(Process::apply_batches)?;
        self.map().sets.clone().iter().try_for_each(|set| self.check_set(set))
    }

    fn check_set(&mut self, set: &ReplicaSet) -> Result<(), Violation> {
        let now = self.now(set.primary as usize);
        let Machine { process: Some(primary), disk, .. } = &mut self.machines[set.primary as usize]
        else {
            return Err(Violation::NoRecovery);
        };
        (0..KEYS).try_for_each(|key| primary.execute(disk, &self.checker, key, None))?;
        primary.release(disk, &mut self.checker, false, now)?;
        if let Some(key) =
            (0..KEYS).find(|key| !primary.executes(*key) && !primary.list(*key).is_empty())
        {
            return Err(Violation::Duplicated(set.primary, key));
        }
        let lists =
            |process: &mut Process| (0..KEYS).map(|key| process.list(key)).collect::<Vec<_>>();
        let expected = Some(lists(primary));
        for &node in set.in_sync.keys() {
            if self.machines[node as usize].process.as_mut().map(lists) != expected {
                return Err(Violation::UnequalStores(node));
            }
        }
        Ok(())
    }
}
