//! The limit service of a virtual node: the real router, with its own clock. Its links to the other
//! nodes have the costs of sockets, but no TLS.

use std::collections::BTreeMap;

use dataplane::limits::{InlineLimitService, LimitPort};
use limit::DEFAULT_BUCKETS;
use limit::managed::{CoordinatorSetup, MalformedFrame, frames};
use shards::link::MemberId;
use shards::partition::Partition;
use shards::time::Nanos;

use crate::machine::{Action, Machine, START};
use crate::setup::SEED;

/// The frames of one send on a link between two nodes.
pub(crate) struct Packet {
    from: MemberId,
    pub(crate) to: MemberId,
    arrival: Nanos,
    frames: Vec<u8>,
}

pub(crate) struct LimitThread {
    service: InlineLimitService,
    me: MemberId,
    clock: Nanos,
    /// The time of the thread's next turn.
    due: Option<Nanos>,
    /// Whether a shard has woken the thread since its last turn.
    is_woken: bool,
    incoming: Vec<Packet>,
    /// The send buffer of the link to each other node.
    unsent: BTreeMap<MemberId, Vec<u8>>,
    /// Packets that the cluster has yet to pass to their nodes.
    pub(crate) outgoing: Vec<Packet>,
    pub(crate) cpu: Nanos,
}

impl LimitThread {
    /// Creates the service of the node `me`, one of the nodes from 1 to `members`.
    pub(crate) fn new(
        me: MemberId,
        members: MemberId,
        partition: Partition,
    ) -> (Self, Vec<LimitPort>) {
        let setup = CoordinatorSetup {
            partition,
            max_buckets: DEFAULT_BUCKETS,
            process: me << 48,
            seed: SEED,
        };
        let (service, ports) = InlineLimitService::new(setup, me, (1..=members).collect());
        let (incoming, unsent, outgoing) = Default::default();
        let (clock, cpu) = (START, Nanos(0));
        (
            Self {
                service,
                me,
                clock,
                due: None,
                is_woken: false,
                incoming,
                unsent,
                outgoing,
                cpu,
            },
            ports,
        )
    }

    /// Schedules a turn if the shard on `core` has just woken the thread.
    pub(crate) fn follow_wake_up(&mut self, machine: &mut Machine, core: usize) {
        if self.is_woken || !self.service.is_woken() {
            return;
        }
        self.is_woken = true;
        let (costs, core) = (machine.costs, &mut machine.cores[core]);
        // A thread that is still busy has not really parked, and finds the mail by itself.
        if core.clock > self.clock {
            machine.counts.wake_ups += 1;
            core.debt.0 += costs.wake.0;
        }
        let at = core.clock;
        self.wake(machine, at);
    }

    pub(crate) fn receive(&mut self, machine: &mut Machine, packet: Packet) {
        self.wake(machine, packet.arrival);
        self.incoming.push(packet);
    }

    /// Schedules a turn for input that is there from the time `at`, unless an earlier one is due.
    pub(crate) fn wake(&mut self, machine: &mut Machine, at: Nanos) {
        let at = if at > self.clock { at.after(machine.costs.wake_latency) } else { self.clock };
        self.schedule(machine, at);
    }

    fn schedule(&mut self, machine: &mut Machine, at: Nanos) {
        if self.due.is_none_or(|due| at < due) {
            self.due = Some(at);
            machine.agenda.add(at, Action::Limits);
        }
    }

    /// Runs a turn, if one is due now.
    pub(crate) fn step(&mut self, machine: &mut Machine) -> Result<(), MalformedFrame> {
        let (now, costs) = (machine.now, machine.costs);
        if self.due.take_if(|due| *due == now).is_none() {
            return Ok(());
        }
        let arrived: Vec<_> = self.incoming.extract_if(.., |it| it.arrival <= now).collect();
        let (service, unsent, mut result) = (&mut self.service, &mut self.unsent, Ok(None));
        let measured = machine.meter.time(|| {
            let queue = |to, frames: &[u8]| unsent.entry(to).or_default().extend_from_slice(frames);
            let received =
                arrived.iter().try_for_each(|it| service.receive(it.from, &it.frames, now));
            result = received.map(|()| service.turn(now, queue));
        });
        if now > self.clock {
            self.cpu = self.cpu.after(costs.wake); // a part of the latency
        }
        (self.clock, self.is_woken) = (now, false);
        self.spend(measured.after(costs.turn));
        for packet in &arrived {
            self.spend(costs.receive.after(costs.of_mail(packet.frames.len())));
        }
        let wake_ups = machine.collect_wake_requests(self.clock);
        self.spend(wake_ups);
        self.send(machine);
        if let Some(deadline) = result? {
            self.schedule(machine, deadline.max(self.clock));
        }
        if let Some(arrival) = self.incoming.iter().map(|packet| packet.arrival).min() {
            self.wake(machine, arrival);
        }
        Ok(())
    }

    fn send(&mut self, machine: &mut Machine) {
        let (costs, mut unsent) = (machine.costs, std::mem::take(&mut self.unsent));
        for (&to, buffer) in unsent.iter_mut().filter(|(_, buffer)| !buffer.is_empty()) {
            self.spend(costs.send.after(costs.of_mail(buffer.len())));
            machine.counts.link_frames += frames(buffer).count() as u64;
            let arrival = self.clock.after(Nanos(costs.network.0 / 2));
            self.outgoing.push(Packet { from: self.me, to, arrival, frames: buffer.clone() });
            buffer.clear();
        }
        self.unsent = unsent;
    }

    fn spend(&mut self, time: Nanos) {
        (self.clock, self.cpu) = (self.clock.after(time), self.cpu.after(time));
    }
}
