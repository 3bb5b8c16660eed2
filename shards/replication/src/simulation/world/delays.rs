//! Faults that make a node slow without stopping it: distance, one-way loss, and slow or stalled
//! disks.

mod scenarios;

use std::sync::Arc;

use super::{FAULTS_END, World};
use crate::simulation::node::Disk;
use crate::{DiskLatency, millis};

/// How long a lost segment holds up its connection, in milliseconds.
const RETRANSMISSION: usize = 240;
/// How long a completed sync is reported, in milliseconds.
const RECENT: usize = 5_000;

/// A machine's device while it is slow. All times are in milliseconds.
#[derive(Default)]
pub(super) struct SlowDevice {
    sync_time: usize,
    until: usize,
    /// The start of the running sync, and the number of batches that it covers.
    running: Option<(usize, usize)>,
    /// The end and the duration of the last sync.
    last: (usize, usize),
}

impl SlowDevice {
    /// Starts or completes a sync. Returns `false` if the device is healthy.
    pub(super) fn step(&mut self, disk: &mut Disk, time: usize) -> bool {
        let is_slow = time < self.until;
        let is_done = |(start, _): &mut (usize, usize)| !is_slow || time - *start >= self.sync_time;
        if let Some((start, covered)) = self.running.take_if(is_done) {
            (disk.synced, self.last) = (disk.synced.max(covered), (time, time - start));
        }
        if is_slow && disk.synced < disk.journal.len() {
            self.running.get_or_insert((time, disk.journal.len()));
        }
        is_slow
    }

    pub(super) fn crash(&mut self) {
        self.running = None;
    }

    pub(super) fn latency(&self, time: usize) -> DiskLatency {
        let pending = self.running.map_or(0, |(start, _)| time - start);
        let last = if time - self.last.0 < RECENT { self.last.1 } else { 0 };
        DiskLatency { pending: millis(pending as u64), recent: millis(pending.max(last) as u64) }
    }
}

/// The quality of one direction of a link, until a time.
#[derive(Clone, Copy, Default)]
pub(super) struct Path {
    latency: usize,
    loss_percent: usize,
    until: usize,
}

impl World {
    /// Creates a world with two replicas, in which half of the faults are delays. Faults are
    /// rarer, so that the nodes have time to notice these.
    pub(in crate::simulation) fn with_delays(seed: u64) -> Self {
        let mut world = Self { has_delays: true, faults_end: 2 * FAULTS_END, ..Self::new(seed) };
        Arc::make_mut(&mut world.maps[0]).spec.replicas = 2;
        world.machines[2].hides_disk = seed.is_multiple_of(4);
        world
    }

    /// The time at which a message that is sent now arrives, unless an earlier one holds it up.
    pub(super) fn arrival(&mut self, path: Path) -> usize {
        if self.time >= path.until {
            return self.time;
        }
        let is_lost = self.rng.chance(path.loss_percent);
        self.time + path.latency + if is_lost { RETRANSMISSION } else { 0 }
    }

    pub(super) fn inject_delay(&mut self) {
        let primary = self.map().sets[self.focus].primary as usize;
        let node = if self.rng.chance(50) { primary } else { self.rng.below(self.machines.len()) };
        let until = self.faults_end.min(self.time + self.rng.between(2_000, 12_000));
        let (kind, delay) = (self.rng.below(5), self.rng.between(100, 700));
        self.note(&format!("delay {kind} of node {node} by {delay} until {until}"));
        match kind {
            0 | 4 => self.slow_down_disk(node, usize::MAX, until),
            1 => self.slow_down_disk(node, 2 * delay, until),
            2 => self.impair_sends(node, Path { latency: delay, loss_percent: 0, until }),
            _ => self.impair_sends(node, Path { latency: 0, loss_percent: 30, until }),
        }
    }

    fn slow_down_disk(&mut self, node: usize, sync_time: usize, until: usize) {
        let device = &mut self.machines[node].device;
        (device.sync_time, device.until) = (sync_time, until);
    }

    fn impair_sends(&mut self, node: usize, path: Path) {
        for peer in 0..self.machines.len() {
            self.channels.entry((node, peer)).or_default().path = path;
        }
    }
}
