//! The scheduler of a virtual node: it always performs the earliest action of the agenda.

use std::cell::Ref;
use std::io;

use dataplane::shard::{InlineShards, StartError};
use driver::sim::SimSocket;
use driver::{Event, Socket, Wait};
use limit::managed::MalformedFrame;
use shards::link::MemberId;
use shards::time::Nanos;
use store::stats::ShardStats;

use crate::journal::JournalThread;
use crate::limits::{LimitThread, Packet};
use crate::machine::{Action, Machine, Phase, START};
use crate::meter::Timing;
use crate::network::{Connection, Peer, PeerError};
use crate::setup::{NodeSetup, Port, SEED, Shards};
use crate::totals::{Counts, Totals};

/// The reason why a simulation has ended early.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The number of shards is 0 or too large.
    #[error("a node cannot have {0} shards")]
    ShardCount(u16),
    /// An event loop has failed.
    #[error("a shard has failed: {0}")]
    Shard(#[from] io::Error),
    /// The journal could not be started.
    #[error(transparent)]
    Storage(#[from] StartError),
    /// A limit service has received a wrong frame.
    #[error("a link between nodes has failed: {0}")]
    Link(#[from] MalformedFrame),
    /// A client has received a wrong reply.
    #[error("wrong reply: {0}")]
    Reply(#[from] PeerError),
    /// The node has closed a client's connection.
    #[error("the node has closed a connection")]
    Closed,
    /// No client gets replies any more.
    #[error("the node has stopped replying")]
    Stalled,
}

/// A node whose shards run in virtual time.
pub(crate) struct VirtualNode {
    shards: Shards,
    journal: Option<JournalThread>,
    limits: Option<LimitThread>,
}

impl VirtualNode {
    /// Creates the node `me`, without keys or clients.
    pub(crate) fn start(setup: &NodeSetup, me: MemberId) -> Result<Self, NodeError> {
        let mut shards = Shards::new(setup)?;
        let journal = setup.has_journal.then(|| JournalThread::start(SEED, &mut shards));
        for core in 0..shards.loops.len() {
            shards.machine.borrow_mut().schedule(core, Phase::Park, Some(START));
        }
        shards.machine.borrow_mut().has_limit_service = setup.limit.is_managed();
        let limits = setup.limit.is_managed().then(|| {
            let (mut thread, ports) =
                LimitThread::new(me, setup.limit.members(), shards.partition());
            shards.loops.iter_mut().zip(ports).for_each(|(shard, port)| shard.with_limits(port));
            thread.wake(&mut shards.machine.borrow_mut(), START);
            thread
        });
        Ok(Self { shards, journal: journal.transpose()?, limits })
    }

    pub(crate) fn set_timing(&mut self, timing: Timing) {
        self.shards.machine.borrow_mut().meter.set_timing(timing);
    }

    pub(crate) fn set_quota_time(&mut self, time: Nanos) {
        self.shards.loops.iter_mut().for_each(|shard| shard.set_quota_time(time));
    }

    pub(crate) fn count_instructions(&mut self) {
        self.shards.machine.borrow_mut().meter.count_instructions();
    }

    pub(crate) fn on_poll(&mut self, observer: Box<dyn FnMut()>) {
        self.shards.machine.borrow_mut().meter.poll_observer = Some(observer);
    }

    /// Makes the shard on `core` accept a client.
    pub(crate) fn connect(&mut self, core: usize, port: Port, client: Box<dyn Peer>) {
        let machine = &mut *self.shards.machine.borrow_mut();
        let conn = machine.conns.len();
        machine.conns.push(Connection::new(client, true));
        let socket = Socket::Simulated(SimSocket::numbered(conn as u32));
        machine.cores[core].events.push(Event::Accepted(port.listener(), socket));
        machine.rouse(core);
        machine.agenda.add(machine.now, Action::ReachPeer { conn, len: 0 });
    }

    pub(crate) fn machine(&self) -> Ref<'_, Machine> {
        self.shards.machine.borrow()
    }

    /// Takes the packets that the limit service has sent to other nodes.
    pub(crate) fn take_packets(&mut self) -> Vec<Packet> {
        self.limits.as_mut().map(|limits| std::mem::take(&mut limits.outgoing)).unwrap_or_default()
    }

    pub(crate) fn receive_packet(&mut self, packet: Packet) {
        if let Some(limits) = &mut self.limits {
            limits.receive(&mut self.shards.machine.borrow_mut(), packet);
        }
    }

    pub(crate) fn key_shards(&self) -> u64 {
        self.sum(|stats| stats.key_shards.get())
    }

    fn sum(&self, counter: fn(&ShardStats) -> u64) -> u64 {
        self.shards.handles.iter().map(|handle| counter(&handle.shard_stats)).sum()
    }

    pub(crate) fn totals(&self) -> Totals {
        let machine = self.shards.machine.borrow();
        let misses = self.sum(|stats| stats.keyspace_misses.get());
        Totals {
            counts: Counts { allocations: machine.meter.allocations, misses, ..machine.counts },
            elapsed: machine.now.since(START),
            shard_cpu: machine.cores.iter().map(|core| core.cpu).collect(),
            measured_cpu: machine.measured_cpu,
            journal_cpu: self.journal.as_ref().map_or(Nanos(0), |journal| journal.cpu),
            journal_blocked: self.journal.as_ref().map_or(Nanos(0), |journal| journal.blocked),
            limits_cpu: self.limits.as_ref().map_or(Nanos(0), |limits| limits.cpu),
        }
    }

    pub(crate) fn perform_next_action(&mut self) -> Result<(), NodeError> {
        let mut machine = self.shards.machine.borrow_mut();
        let (now, action) = machine.agenda.pop().ok_or(NodeError::Stalled)?;
        debug_assert!(now >= machine.now, "nothing happens in the past");
        machine.now = now;
        match action {
            Action::Step { core } if machine.cores[core].due == Some(now) => {
                drop(machine);
                self.step(core)?;
            }
            Action::Step { .. } => {}
            Action::Wake { core } => _ = machine.wake(core),
            Action::DeliverBatches { from, count } => machine.deliver(from, count),
            Action::ReachPeer { conn, len } => machine.reach_peer(conn, len)?,
            Action::ReachNode { conn, len } => machine.reach_node(conn, len),
            Action::Journal => self.journal.iter_mut().for_each(|it| it.step(&mut machine)),
            Action::Limits => self.limits.iter_mut().try_for_each(|it| it.step(&mut machine))?,
        }
        Ok(())
    }

    fn step(&mut self, index: usize) -> io::Result<()> {
        let mut machine = self.shards.machine.borrow_mut();
        let (now, wake_cost) = (machine.now, machine.costs.wake);
        let core = &mut machine.cores[index];
        core.clock = now;
        match core.phase {
            Phase::Wait { deadline } if !core.has_input() && deadline.is_none_or(|at| at > now) => {
                machine.schedule(index, Phase::Asleep, deadline);
                return Ok(());
            }
            Phase::Asleep => core.spend(wake_cost), // by its timer
            Phase::Turn | Phase::Park | Phase::Wait { .. } => {}
        }
        let (debt, parks) = (std::mem::take(&mut core.debt), core.phase == Phase::Park);
        core.spend(debt);
        drop(machine);
        let next = if parks { self.park(index)? } else { self.turn(index)? };
        let machine = &mut *self.shards.machine.borrow_mut();
        machine.schedule(index, next, Some(machine.cores[index].clock));
        self.journal.iter_mut().for_each(|journal| journal.follow_wake_up(machine, index));
        self.limits.iter_mut().for_each(|limits| limits.follow_wake_up(machine, index));
        Ok(())
    }

    fn turn(&mut self, core: usize) -> io::Result<Phase> {
        let machine = &self.shards.machine;
        machine.borrow_mut().receive(core);
        self.shards.loops[core].under_quota(|event_loop| {
            machine.borrow_mut().meter.start();
            event_loop.poll()?;
            machine.borrow_mut().end_stretch(core);
            Ok(Phase::Park)
        })
    }

    fn park(&mut self, core: usize) -> io::Result<Phase> {
        self.shards.machine.borrow_mut().meter.start();
        let wait = self.shards.loops[core].prepare_wait()?;
        let mut machine = self.shards.machine.borrow_mut();
        machine.end_stretch(core);
        machine.send(core);
        Ok(match wait {
            None | Some(Wait::Poll) => Phase::Turn,
            Some(Wait::AtMost(ns)) => {
                Phase::Wait { deadline: Some(machine.cores[core].clock.after(Nanos(ns))) }
            }
            Some(Wait::Forever) => Phase::Wait { deadline: None },
        })
    }
}
