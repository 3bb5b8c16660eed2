//! Two simulated clusters, the network between them, their faults, and the checks of each step.

use std::collections::BTreeMap;

use base::ids::SlotId;
use base::pairing::{PairRole, Pairing, PairingProposal};
use base::replica_map::Epoch;
use base::rng::Rng;
use base::time::Now;
use store::Section;
use store::snapshot::Walk;

use super::cluster::{Cluster, DiskSnapshot, KEYS, Keys};
use crate::log::{LogPosition, Offset};
use crate::millis;
use crate::standby::{
    Access, CallError, LocalCatalog, PairProblem, PullResult, SavedKeys, StandbyAction, Switched,
    SwitchoverError,
};

const STEP_MS: usize = 20;
const NAMES: [&str; 2] = ["east", "west"];
const CALL_TIMEOUT_MS: usize = 4_000;

/// Something that reaches a cluster later.
enum Event {
    Commit(PairingProposal),
    Request(u64, Vec<u8>),
    /// The response to a call of the primary of this epoch.
    Response(Epoch, u64, PullResult),
    Report(Option<Pairing>),
    Saved(Epoch),
}

/// How a cluster loses its primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// A replica with all committed batches takes over.
    Failover,
    /// All nodes restart with all batches, but without a backlog.
    Restart,
    /// All nodes restart, and lose some committed batches.
    Crash,
    /// All nodes restart without keys.
    Empty,
}

#[derive(Debug, Default)]
pub(super) struct Totals {
    pub(super) resyncs: usize,
    pub(super) lossless: usize,
    pub(super) forced: usize,
    pub(super) failed: usize,
}

pub(super) struct World {
    pub(super) rng: Rng,
    pub(super) time: usize,
    pub(super) clusters: [Cluster; 2],
    events: Vec<(usize, usize, Event)>,
    /// The epoch of the caller of each request in flight.
    callers: BTreeMap<u64, Epoch>,
    pub(super) cut_until: usize,
    /// Whether messages are lost, and proposals and replicas are late.
    pub(super) is_faulty: bool,
    pub(super) has_clients: bool,
    next_element: u32,
    /// The keys of each cluster at each position of its log.
    states: [BTreeMap<LogPosition, Keys>; 2],
    /// The RDB files of each cluster.
    pub(super) saved: [Vec<(SavedKeys, Keys)>; 2],
    pub(super) results: Vec<Result<Switched, SwitchoverError>>,
    /// Whether a cluster has lost committed batches, or has been promoted by force.
    may_lose_writes: bool,
    pub(super) totals: Totals,
}

impl World {
    /// East has keys, and west has keys of its own when it becomes the standby.
    pub(super) fn new(seed: u64) -> Self {
        let mut world = Self {
            rng: Rng::new(Rng::new(seed).draw()),
            time: 0,
            clusters: NAMES.map(|name| Cluster::new(name.as_bytes())),
            events: Vec::new(),
            callers: BTreeMap::new(),
            cut_until: 0,
            is_faulty: false,
            has_clients: true,
            next_element: 0,
            states: Default::default(),
            saved: Default::default(),
            results: Vec::new(),
            may_lose_writes: false,
            totals: Totals::default(),
        };
        for cluster in &mut world.clusters {
            cluster.map.has_unique_epochs = seed % 4 < 2;
        }

        world.run(500);
        world.clusters[1].pairings.push(Pairing::declare(None, Some("east"), 1));
        world
    }

    fn now(&self) -> Now {
        Now { mono: millis(self.time as u64), wall_us: self.time as u64 * 1_000 }
    }

    pub(super) fn run(&mut self, duration_ms: usize) {
        (0..duration_ms / STEP_MS).for_each(|_| self.step());
    }

    pub(super) fn step(&mut self) {
        self.time += STEP_MS;
        let time = self.time;
        for (_, to, event) in self.events.extract_if(.., |(at, ..)| *at <= time).collect::<Vec<_>>()
        {
            self.deliver(to, event);
        }
        (0..2).for_each(|index| self.turn(index));
        let writers = self.clusters.iter().filter(|it| it.access == Some(Access::ReadWrite));
        // A new standby may still be writing its own keys, which it saves before it copies any.
        let is_paired = |it: &&Cluster| it.pairing().is_some_and(|pairing| pairing.generation > 0);
        assert!(self.may_lose_writes || writers.filter(is_paired).count() < 2, "two sources");
    }

    pub(super) fn role(&self, index: usize) -> Option<PairRole> {
        self.clusters[index].pairing().map(|pairing| pairing.role)
    }

    pub(super) fn problem(&self, index: usize) -> Option<PairProblem> {
        self.clusters[index].pair.status(self.now().mono)?.problem
    }

    pub(super) fn switch_over(&mut self, index: usize, is_forced: bool) {
        let now = self.now().mono;
        let _ = self.clusters[index].pair.switch_over(is_forced, now); // one may be running
    }

    pub(super) fn lose_primary(&mut self, index: usize, loss: Loss) {
        let (now, cluster) = (self.now().mono, &mut self.clusters[index]);
        let (committed, end) = (cluster.committed as usize, cluster.log.end() as usize);
        let kept = match loss {
            Loss::Failover => Some(self.rng.between(committed, end)),
            Loss::Restart => Some(end),
            Loss::Crash => Some(end.saturating_sub(self.rng.below(20)).max(1).min(end)),
            Loss::Empty => None,
        };
        cluster.replace_primary(kept.map(|it| it as Offset), loss == Loss::Failover, now);
        self.may_lose_writes |= matches!(loss, Loss::Crash | Loss::Empty);
        self.record_state(index);
    }

    /// Restarts a cluster without its last `count` batches.
    pub(super) fn lose_batches(&mut self, index: usize, count: Offset) {
        let (now, cluster) = (self.now().mono, &mut self.clusters[index]);
        cluster.replace_primary(Some(cluster.log.end() - count), false, now);
        self.may_lose_writes = true;
        self.record_state(index);
    }

    pub(super) fn restore(&mut self, index: usize, snapshot: DiskSnapshot) {
        let now = self.now().mono;
        self.clusters[index].restore(snapshot, now);

        self.may_lose_writes = true;
        self.record_state(index);
    }

    /// Promotes a standby with a complete copy. One with half a copy is linked again.
    pub(super) fn recover_from_empty_source(&mut self, standby: usize) {
        let cluster = &mut self.clusters[standby];
        if !cluster.pair.has_partial_copy() {
            return self.switch_over(standby, true);
        }
        let ended = cluster.pairing().map(|pairing| pairing.with_role(PairRole::Ended));
        cluster.pairings.push(Pairing::declare(ended.as_ref(), Some(NAMES[1 - standby]), 0));
    }

    pub(super) fn write_empty_batch(&mut self, index: usize) {
        self.clusters[index].write(Vec::new());
        self.record_state(index);
    }

    fn record_state(&mut self, index: usize) {
        let cluster = &mut self.clusters[index];
        self.states[index].insert(cluster.log.tail(), cluster.keys());
    }

    /// Sends an event over the link between the regions. Returns `false` if it is lost.
    fn transmit(&mut self, to: usize, event: Event) -> bool {
        let is_late = self.is_faulty && self.rng.chance(2);
        let delay = if is_late { self.rng.below(5_000) } else { 40 };
        let arrives = self.time >= self.cut_until && !(self.is_faulty && self.rng.chance(1));
        self.events.extend(arrives.then_some((self.time + delay, to, event)));
        arrives
    }

    fn deliver(&mut self, to: usize, event: Event) {
        let (now, cluster) = (self.now().mono, &mut self.clusters[to]);
        match event {
            Event::Commit(proposal) => self.commit(to, proposal),
            Event::Request(call, request) => cluster.pair.serve(call, &request, now),
            Event::Report(pairing) => {
                cluster.pair.record_peer(NAMES[1 - to].into(), Ok(pairing), now)
            }
            Event::Response(epoch, call, result) if epoch == cluster.epoch() => {
                cluster.pair.set_response(call, result, now);
            }
            Event::Saved(epoch) if epoch == cluster.epoch() => cluster.pair.set_saved(Ok(()), now),
            Event::Response(..) | Event::Saved(_) => {}
        }
    }

    fn commit(&mut self, index: usize, proposal: PairingProposal) {
        let (cluster, next) = (&mut self.clusters[index], proposal.next.clone());
        let (mut pairing, old) = (cluster.pairing().cloned(), cluster.pairing().map(|it| it.role));
        if !proposal.commit(&mut pairing, &cluster.map) {
            return;
        }
        let is_promotion = next.role == PairRole::Source
            && cluster.pairing().is_some_and(|old| old.generation < next.generation);
        cluster.pairings.push(pairing);
        if !is_promotion {
            return;
        }
        let keys = cluster.keys();
        if old.is_some_and(PairRole::is_standby) {
            let is_known = |states: &BTreeMap<_, Keys>| states.values().any(|it| *it == keys);
            assert!(is_known(&self.states[1 - index]), "half a copy is promoted");
        }
        self.may_lose_writes |= next.handover.is_none();
        assert!(self.may_lose_writes || keys == self.clusters[1 - index].keys(), "a write is lost");
    }

    fn turn(&mut self, index: usize) {
        let (now, is_faulty) = (self.now(), self.is_faulty);
        let cluster = &mut self.clusters[index];
        if !is_faulty || self.rng.chance(50) {
            cluster.knows = cluster.pairings.len() - 1;
            cluster.committed = cluster.log.end();
        }
        cluster.pair.set_pairing(cluster.pairings[cluster.knows].clone(), now.mono);
        let wanted = Some(cluster.pair.access(now.mono));
        // Commands that are in progress still write while the shards are fenced.
        let may_write = cluster.access == Some(Access::ReadWrite);
        if cluster.access != wanted && self.rng.chance(50) {
            cluster.access = wanted.filter(|_| cluster.access.is_none());
        }
        if may_write && self.has_clients && self.rng.chance(20) {
            self.next_element += 1;
            cluster.execute([(); 2].map(|()| self.rng.below(KEYS.into()) as u8), self.next_element);
            self.record_state(index);
        }
        let cluster = &mut self.clusters[index];
        cluster.step_walk();
        let keys = cluster.local_keys();
        for action in cluster.with_view(|pair, view| pair.tick(Some(view), keys, now)) {
            self.perform(index, action);
        }
        if self.time.is_multiple_of(200) {
            // The node that responds may be far behind.
            let pairings = &self.clusters[1 - index].pairings;
            let behind =
                if is_faulty && self.rng.chance(20) { self.rng.below(pairings.len()) } else { 0 };
            self.transmit(index, Event::Report(pairings[pairings.len() - 1 - behind].clone()));
        }
    }

    fn perform(&mut self, index: usize, action: StandbyAction) {
        let (time, cluster) = (self.time, &mut self.clusters[index]);
        let epoch = cluster.epoch();
        match action {
            StandbyAction::Propose(next) => {
                let delay = self.rng.below(if self.is_faulty { 1_500 } else { 40 });
                let proposal = PairingProposal { map_id: 1, epoch, next };
                self.events.push((time + delay, index, Event::Commit(proposal)));
            }
            StandbyAction::ReadCatalog => {
                cluster.pair.set_catalog(LocalCatalog::read(&cluster.store.catalog))
            }
            StandbyAction::Save(kind) => {
                self.saved[index].push((kind, cluster.keys()));
                self.events.push((time + self.rng.below(300), index, Event::Saved(epoch)));
            }
            StandbyAction::Write(batch) => self.write_copy(index, batch),
            StandbyAction::Pull(call, request) => {
                self.callers.insert(call, epoch);
                self.transmit(1 - index, Event::Request(call, request));
                let timeout = Event::Response(epoch, call, Err(CallError::NoResponse));
                self.events.push((time + CALL_TIMEOUT_MS, index, timeout));
            }
            StandbyAction::Respond(call, response) => {
                let result = response.ok_or(CallError::Failed("unavailable".into()));
                self.transmit(1 - index, Event::Response(self.callers[&call], call, result));
            }
            StandbyAction::Walk(id) => {
                self.totals.resyncs += usize::from(id.is_some());
                cluster.walk =
                    id.map(|id| (id, Walk::new(SlotId::FIRST..=SlotId::LAST).with_catalog()));
            }
            StandbyAction::EndSwitchover(result) => {
                *match &result {
                    Ok(Switched { lost: None, .. }) => &mut self.totals.lossless,
                    Ok(_) => &mut self.totals.forced,
                    Err(_) => &mut self.totals.failed,
                } += 1;
                self.results.push(result);
            }
        }
    }

    /// Performs a standby's write, and checks the cursor against the history of the source.
    fn write_copy(&mut self, index: usize, batch: Vec<u8>) {
        let cluster = &mut self.clusters[index];
        assert!(cluster.local_keys().is_read_only, "the stream writes beside clients");
        let cursor = |it: &Cluster| LocalCatalog::read(&it.store.catalog).cursor;
        let setting =
            |it: &Cluster| it.store.catalog.get(Section::Setting, b"maxmemory").map(Vec::from);
        let (keys_before, cursor_before, setting_before) =
            (cluster.keys(), cursor(cluster), setting(cluster));
        cluster.write(batch);
        assert_eq!(setting(cluster), setting_before, "the source's settings are copied");
        let after = cursor(cluster).expect("each batch has a cursor");
        let was_partial =
            cursor_before.is_some_and(|it| it.term == after.term && it.position.is_none());
        cluster.is_full &= after.position.is_some();
        let is_saved = self.saved[index].iter().any(|(_, keys)| *keys == keys_before);
        match after.position {
            Some(at) => assert_eq!(
                cluster.keys(),
                self.states[1 - index][&at],
                "the copy differs at {at:?}"
            ),
            None => {
                assert!(was_partial || is_saved, "a full resync destroys keys that are not saved")
            }
        }
        self.record_state(index);
    }

    /// Runs without clients until both clusters have the same keys, and returns the source's index.
    pub(super) fn settle(&mut self) -> Option<usize> {
        self.has_clients = false;
        let source = (0..2_000).find_map(|_| {
            self.step();
            let source = (0..2).find(|it| self.role(*it) == Some(PairRole::Source))?;
            let status = self.clusters[1 - source].pair.status(self.now().mono)?;
            let is_current = status.role == PairRole::Standby
                && Some(status.generation)
                    == self.clusters[source].pairing().map(|it| it.generation)
                && status.resync_percent.is_none()
                && status.lag < Some(millis(300));
            (is_current && self.clusters[0].keys() == self.clusters[1].keys()).then_some(source)
        });
        self.has_clients = true;
        source
    }
}
