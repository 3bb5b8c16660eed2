//! The virtual hardware and kernel: cores with their clocks, connections, and the agenda of events.
//!
//! A shard's turn runs in one piece, so its core's clock gets ahead of the others. Therefore all that
//! the turn sends goes into the agenda, and takes effect when the other clocks have caught up.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use dataplane::shard::links::{DelayLine, Delivery};
use driver::{Event, HeapBuffers, RECEIVE_BUFFERS};
use shards::time::{Nanos, Now};

use crate::costs::Costs;
use crate::meter::Meter;
use crate::network::{ConnId, Connection, PeerError};
use crate::shared_lines::SharedLines;
use crate::totals::Counts;

/// The monotonic clock at the start.
pub(crate) const START: Nanos = Nanos::SECOND;
/// The wall clock when the monotonic clock was 0, in microseconds since 1970.
const BOOT_US: u64 = 1_700_000_000_000_000;
/// The time after which an entry tries again to enter a full log.
const FULL_LOG_RETRY: Nanos = Nanos(100_000);

pub(crate) fn clocks(mono: Nanos) -> Now {
    Now { mono, wall_us: BOOT_US + mono.0 / 1_000 }
}

/// An entry of the agenda.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Action {
    /// A core continues with its [`Phase`], unless it has been rescheduled.
    Step {
        core: usize,
    },
    Wake {
        core: usize,
    },
    DeliverBatches {
        from: usize,
        count: usize,
    },
    ReachPeer {
        conn: ConnId,
        len: usize,
    },
    ReachNode {
        conn: ConnId,
        len: usize,
    },
    /// The journal thread runs, unless it has been rescheduled.
    Journal,
    /// The limit service runs, unless it has been rescheduled.
    Limits,
}

/// What a core does at its next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Turn,
    /// The shard announces its sleep, and the kernel performs its sends.
    Park,
    /// The sends are done. The core sleeps, unless there is input.
    Wait {
        deadline: Option<Nanos>,
    },
    Asleep,
}

pub(crate) struct Core {
    pub(crate) clock: Nanos,
    pub(crate) cpu: Nanos,
    pub(crate) phase: Phase,
    /// The time of the core's next step.
    pub(crate) due: Option<Nanos>,
    /// Costs that have arisen between two steps.
    pub(crate) debt: Nanos,
    /// The events of the next turn.
    pub(crate) events: Vec<Event>,
    pub(crate) buffers: HeapBuffers,
    /// The connection of each key. Keys are not reused.
    pub(crate) conns: Vec<Option<ConnId>>,
    /// Connections at which bytes may have arrived.
    pub(crate) readable: VecDeque<ConnId>,
    /// Sends that the kernel has not performed yet, with their lengths.
    pub(crate) sends: Vec<(ConnId, usize)>,
    /// Set by the shard's waker.
    pub(crate) wake_request: Arc<AtomicBool>,
    batches: DelayLine,
}

impl Core {
    pub(crate) fn new(batches: DelayLine) -> Self {
        Self {
            clock: START,
            cpu: Nanos(0),
            phase: Phase::Turn,
            due: None,
            debt: Nanos(0),
            events: Vec::new(),
            buffers: HeapBuffers::default(),
            conns: Vec::new(),
            readable: VecDeque::new(),
            sends: Vec::new(),
            wake_request: Arc::default(),
            batches,
        }
    }

    pub(crate) fn spend(&mut self, time: Nanos) {
        (self.clock, self.cpu) = (self.clock.after(time), self.cpu.after(time));
    }

    pub(crate) fn has_input(&self) -> bool {
        !self.events.is_empty() || !self.readable.is_empty()
    }
}

/// Actions in the order of their times. Those with equal times keep their order.
#[derive(Default)]
pub(crate) struct Agenda {
    actions: BinaryHeap<Reverse<(Nanos, u64, Action)>>,
    added: u64,
}

impl Agenda {
    pub(crate) fn add(&mut self, at: Nanos, action: Action) {
        self.added += 1;
        self.actions.push(Reverse((at, self.added, action)));
    }

    pub(crate) fn next_time(&self) -> Option<Nanos> {
        self.actions.peek().map(|Reverse((at, ..))| *at)
    }

    pub(crate) fn pop(&mut self) -> Option<(Nanos, Action)> {
        self.actions.pop().map(|Reverse((at, _, action))| (at, action))
    }
}

pub(crate) struct Machine {
    /// The time of the current action. No clock is behind it, except those of sleeping cores.
    pub(crate) now: Nanos,
    pub(crate) costs: Costs,
    pub(crate) meter: Meter,
    pub(crate) cores: Vec<Core>,
    pub(crate) conns: Vec<Connection>,
    pub(crate) agenda: Agenda,
    pub(crate) counts: Counts,
    pub(crate) has_closed_client: bool,
    pub(crate) has_limit_service: bool,
    /// The part of all cores' CPU time that was measured, and not charged as a cost.
    pub(crate) measured_cpu: Nanos,
    shared_lines: SharedLines,
    peer_output: Vec<u8>,
    deliveries: Vec<Delivery>,
}

impl Machine {
    pub(crate) fn new(costs: Costs, cores: Vec<Core>, shared_lines: SharedLines) -> Self {
        Self {
            now: START,
            costs,
            meter: Meter::new(),
            cores,
            conns: Vec::new(),
            agenda: Agenda::default(),
            counts: Counts::default(),
            has_closed_client: false,
            has_limit_service: false,
            measured_cpu: Nanos(0),
            shared_lines,
            peer_output: Vec::new(),
            deliveries: Vec::new(),
        }
    }

    /// Sets a core's next step, in place of any other.
    pub(crate) fn schedule(&mut self, core: usize, phase: Phase, due: Option<Nanos>) {
        (self.cores[core].phase, self.cores[core].due) = (phase, due);
        if let Some(at) = due {
            self.agenda.add(at, Action::Step { core });
        }
    }

    /// Ends the core's sleep because it has input. Returns whether it was asleep.
    pub(crate) fn rouse(&mut self, core: usize) -> bool {
        let is_asleep = self.cores[core].phase == Phase::Asleep;
        if is_asleep {
            self.cores[core].cpu.0 += self.costs.wake.0; // a part of the latency
            self.schedule(core, Phase::Turn, Some(self.now.after(self.costs.wake_latency)));
        }
        is_asleep
    }

    /// Delivers a wake-up from another thread. Returns whether the core was asleep.
    pub(crate) fn wake(&mut self, core: usize) -> bool {
        self.counts.wake_ups += 1;
        self.cores[core].events.push(Event::Woken);
        self.rouse(core)
    }

    /// Puts the calls of wakers into the agenda, at the time `at` of the thread that has just run.
    /// Returns their cost for that thread.
    pub(crate) fn collect_wake_requests(&mut self, at: Nanos) -> Nanos {
        let mut cost = Nanos(0);
        for (core, Core { wake_request, phase, .. }) in self.cores.iter().enumerate() {
            if wake_request.load(Ordering::Relaxed) {
                wake_request.store(false, Ordering::Relaxed);
                self.agenda.add(at, Action::Wake { core });
                cost = cost.after(if *phase == Phase::Asleep {
                    self.costs.wake
                } else {
                    self.costs.turn
                });
            }
        }
        cost
    }

    /// Ends a stretch of a shard's code. Its batches and wake-ups leave at the core's new time.
    pub(crate) fn end_stretch(&mut self, from: usize) {
        let duration = self.meter.stop();
        self.measured_cpu = self.measured_cpu.after(duration);
        let core = &mut self.cores[from];
        core.spend(duration);
        let (at, count) = (core.clock, core.batches.collect());
        if count > 0 {
            self.agenda.add(at, Action::DeliverBatches { from, count });
        }
        let wake_ups = self.collect_wake_requests(at);
        if self.has_limit_service {
            self.cores[from].debt.0 += wake_ups.0; // for its mail to other shards
        }
    }

    /// Delivers the next `count` batches and entries of a core.
    pub(crate) fn deliver(&mut self, from: usize, mut count: usize) {
        let mut deliveries = std::mem::take(&mut self.deliveries);
        while count > 0 && self.cores[from].batches.deliver(&mut deliveries) {
            count -= 1;
        }
        if count > 0 {
            self.agenda.add(self.now.after(FULL_LOG_RETRY), Action::DeliverBatches { from, count });
        }
        for delivery in deliveries.drain(..) {
            if delivery.is_logged {
                self.shared_lines.note_append();
            }

            let to = usize::from(delivery.to.0);
            if to == from {
                // A real shard reads its own part in the turn of the append, and does not sleep.
                self.wake_itself(from);
                self.cores[from].debt.0 += self.costs.of_append().0;
                continue;
            }
            self.counts.round_trips += u64::from(delivery.is_return);
            self.counts.messages += (delivery.requests + delivery.messages) as u64;
            self.cores[to].debt.0 += self.costs.of_delivery(&delivery).0;
            if delivery.needs_wakeup && self.wake(to) {
                self.cores[from].debt.0 += self.costs.wake.0;
            }
        }
        self.deliveries = deliveries;
    }

    fn wake_itself(&mut self, core: usize) {
        match self.cores[core].phase {
            Phase::Asleep => self.schedule(core, Phase::Turn, Some(self.now)),
            Phase::Wait { .. } => self.cores[core].phase = Phase::Turn,
            Phase::Turn | Phase::Park => {}
        }
    }

    /// Does the kernel's work before a turn: receives the bytes that have arrived.
    pub(crate) fn receive(&mut self, index: usize) {
        let core = &mut self.cores[index];
        self.counts.turns += 1;
        core.spend(self.costs.turn);
        core.spend(Nanos(self.shared_lines.begin_turn(index) as u64 * self.costs.cache_line.0));
        core.buffers.reclaim();
        let mut free_buffers = RECEIVE_BUFFERS;
        while free_buffers > 0
            && let Some(id) = core.readable.pop_front()
        {
            let conn = &mut self.conns[id];
            let Some((_, key)) = conn.owner.filter(|(owner, _)| *owner == index) else { continue };
            if conn.is_paused || conn.arrived == 0 {
                continue;
            }
            let len = conn.read(core.buffers.next());
            core.events.push(Event::Received(key, core.buffers.take(len)));
            if conn.arrived > 0 {
                core.readable.push_back(id);
            }
            core.spend(self.costs.receive);
            self.counts.receives += 1;
            free_buffers -= 1;
        }
    }

    /// Performs a core's queued sends, one after the other.
    pub(crate) fn send(&mut self, core: usize) {
        let core = &mut self.cores[core];
        for index in 0..core.sends.len() {
            let (conn, len) = core.sends[index];
            core.spend(self.costs.send);
            self.agenda.add(core.clock, Action::ReachPeer { conn, len });
        }
        self.counts.sends += core.sends.len() as u64;
        core.sends.clear();
    }

    pub(crate) fn reach_peer(&mut self, conn: ConnId, len: usize) -> Result<(), PeerError> {
        self.counts.replies += self.conns[conn].run_peer(len, &mut self.peer_output)?;
        if let len @ 1.. = self.peer_output.len() {
            self.agenda.add(self.now.after(self.costs.network), Action::ReachNode { conn, len });
        }
        Ok(())
    }

    pub(crate) fn reach_node(&mut self, id: ConnId, len: usize) {
        let conn = &mut self.conns[id];
        conn.arrived += len;
        if let Some((core, _)) = conn.owner.filter(|_| !conn.is_paused) {
            self.cores[core].readable.push_back(id);
            self.rouse(core);
        }
    }
}
