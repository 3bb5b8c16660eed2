//! Stands in for the replication thread, in simulations that run all shards in one thread.
//!
//! The simulation decides when the replicas confirm, and when a handover or a slot move takes its steps.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use driver::Waker;
use replication::{Endpoint, SlotPlan};
use shards::partition::Partition;
use shards::replica_map::{ClusterSpec, ReplicaMap, ReplicaSet};
use shards::slot_map::{SlotMap, Transfer};
use shards::slot_routing::{ClusterTopology, KnownNode};
use shards::stripes::StripeSet;
use store::journal::{BatchHead, Position};

use super::batch_index::{BatchIndex, SharedRecords};
use super::port::{
    Command, Directive, Mode, PinnedCommand, Route, ShardRings, SlotDirective, ThreadPorts,
};

/// Directs simulated shards as a primary whose lease never ends.
pub struct InlinePrimary {
    ports: ThreadPorts,
    wakers: Vec<Waker>,
    generation: u64,
    slots: Option<SlotDirective>,
}

impl InlinePrimary {
    /// Makes the shards behind `ports` those of a primary.
    pub fn new(ports: ThreadPorts, wakers: Vec<Waker>) -> Self {
        let mut primary = Self { ports, wakers, generation: 0, slots: None };

        primary.ports.shared.lease_until.store(u64::MAX, Ordering::Release);
        primary.direct(Mode::Primary, Route::Local);
        primary.confirm();
        primary
    }

    /// Takes the shards' changes, and confirms them for the replicas.
    pub fn confirm(&mut self) {
        for rings in &mut self.ports.rings {
            while rings.buffers.pop().is_some() {}
        }

        let shared = &self.ports.shared;
        let first_unconfirmed = shared.last_batch.load(Ordering::Acquire) + 1;
        if shared.first_unconfirmed.swap(first_unconfirmed, Ordering::AcqRel) != first_unconfirmed {
            self.wake_shards();
        }
    }

    /// Like [`Self::confirm`], but first sends the changes to `replica`. This primary must have one shard.
    pub fn replicate_to(&mut self, replica: &mut InlineReplica) {
        let [rings] = &mut self.ports.rings[..] else { panic!("several shards send fragments") };

        while let Some(buffer) = rings.buffers.pop() {
            replica.apply(&Arc::new(buffer.bytes), &buffer.marks);
        }
        self.confirm();
    }

    /// Begins a handover: the shards drain their clients.
    pub fn drain_clients(&self) {
        self.ports.shared.drains_clients.store(true, Ordering::Release);
        self.wake_shards();
    }

    /// Whether the handover may go on.
    pub fn has_drained_clients(&self) -> bool {
        let mut shards = self.ports.shared.shards.iter();

        shards.all(|flags| flags.has_drained_clients.load(Ordering::Acquire))
    }

    /// Makes the node one of two primaries. It executes the commands for the slots `executed`, holds new
    /// ones for `held`, and redirects all others.
    pub fn plan_slots(&mut self, executed: StripeSet, held: StripeSet) {
        self.slots = Some(SlotDirective {
            generation: self.generation + 1,
            plan: SlotPlan { executed, held, ..SlotPlan::default() },
            admitted: executed - held,
            held,
            topology: Arc::new(two_primaries(executed)),
        });
        self.direct(Mode::Primary, Route::Local);
    }

    /// Whether all shards follow the last [`Self::plan_slots`].
    pub fn has_reached_slot_plan(&self) -> bool {
        let generation = self.slots.as_ref().map_or(0, |slots| slots.generation);
        let mut shards = self.ports.shared.shards.iter();

        shards.all(|flags| flags.slots_settled.load(Ordering::Acquire) == generation)
    }

    /// Ends the primary's role. Held replies are dropped, and remaining clients are closed.
    pub fn step_down(&mut self) {
        self.ports.shared.lease_until.store(0, Ordering::Release);
        self.direct(Mode::Fencing, Route::Wait);
    }

    fn direct(&mut self, mode: Mode, route: Route) {
        self.generation += 1;
        let directive = Directive {
            generation: self.generation,
            mode,
            route,
            is_planned: true,
            end: Position(self.ports.shared.last_batch.load(Ordering::Acquire)),
            topology: None,
            slots: self.slots.clone(),
            upstream: None,
        };

        for rings in &mut self.ports.rings {
            send(rings, Command::Direct(Box::new(directive.clone())));
        }
        self.wake_shards();
    }

    fn wake_shards(&self) {
        self.wakers.iter().for_each(Waker::wake);
    }
}

/// Lets simulated shards apply the changes of an [`InlinePrimary`]. All shards must own keys.
pub struct InlineReplica {
    ports: ThreadPorts,
    wakers: Vec<Waker>,
}

impl InlineReplica {
    /// The shards behind `ports` must start as replicas.
    pub fn new(ports: ThreadPorts, wakers: Vec<Waker>) -> Self {
        Self { ports, wakers }
    }

    /// Makes the shards those of a primary.
    pub fn promote(self) -> InlinePrimary {
        InlinePrimary::new(self.ports, self.wakers)
    }

    /// Sends each shard its records. `marks` has the position and the end of each batch in `block`.
    fn apply(&mut self, block: &Arc<Vec<u8>>, marks: &[(Position, usize)]) {
        let partition = Partition::new(self.wakers.len() as u16).unwrap_or(Partition::SINGLE);
        let mut by_shard: Vec<_> = self.wakers.iter().map(|_| BatchIndex::default()).collect();

        let mut start = 0;
        for &(position, end) in marks {
            let records = SharedRecords { block, range: start + BatchHead::BYTES..end };
            let add = |shard: u16, run: &SharedRecords<'_>| {
                by_shard[usize::from(shard)].push(position, run);
            };
            assert!(records.split(partition, 0, |_| {}, add).is_ok(), "a malformed batch");
            start = end;
        }

        for (rings, batches) in self.ports.rings.iter_mut().zip(by_shard) {
            send(rings, Command::Apply(batches));
        }
        self.wakers.iter().for_each(Waker::wake);
    }
}

fn send(rings: &mut ShardRings, command: Command) {
    let pushed = rings.commands.push(Box::new(PinnedCommand { command, _pin: None }));
    assert!(pushed.is_ok(), "a simulation sends few commands");
}

/// A cluster in which node 1 has the slots `own`, and node 2 all others.
fn two_primaries(own: StripeSet) -> ClusterTopology {
    let mut slots = SlotMap::default();
    slots.reassign(Transfer { from: 0, to: 1, stripes: StripeSet::ALL - own });

    let spec = ClusterSpec { primaries: 2, ..ClusterSpec::default() };
    let mut map = ReplicaMap::new(1, spec, ReplicaSet::new(1, 0));
    map.sets.push(ReplicaSet::new(2, 0));
    map.slots = Some(slots);

    let endpoint = Endpoint { host: "other".into(), port: 6379, ..Endpoint::default() };
    let nodes = [(2, KnownNode { endpoint, is_connected: false })].into();
    ClusterTopology { map: Arc::new(map), me: 1, nodes }
}
