//! A deterministic, single-threaded simulation of a multi-shard node.
//!
//! Each ordered pair of shards has a FIFO queue, and the seed picks which one delivers next. That
//! produces the interleavings of real threads. Messages are packed as they are between threads. The
//! log is one more queue for each shard, which the shard reads to its end before anything else.

use std::collections::VecDeque;

use store::lock_table::OpId;

use super::super::*;
use super::journal::Journal;
use super::seat::{
    Begun, Client, ClientNo, DATABASES, Message, NOW, SimulatedShard, Single, arguments, flat,
};
use crate::command::tests::Alone;
use crate::command::{
    CommandSpec, CommandTarget, Flow, IncrementalOp, OwnedArgs, RequestPolicy, STEP_ENTRIES,
    command_target, dispatch, learn_script, leave, lookup, needs_whole_shard, run_local,
    script_context,
};
use crate::ids::{ClientId, ShardId};
use crate::partition::Partition;
use crate::reply::Reply;
use crate::session::Session;

/// Average number of simulation steps for which one message queue between shards stays stalled.
const SLOW_STEPS: usize = 64;

/// Maximum number of events in a simulation run, far more than any test takes.
const MAX_TURNS: usize = 300_000;

const NONE_SLOW: (usize, usize) = (usize::MAX, usize::MAX);

/// An event that the simulation can run next.
#[derive(Clone, Copy)]
enum Turn {
    Deliver { from: usize, to: usize },
    CatchUp(usize),
    Run(usize, usize),
    GoOn(usize, usize),
}

/// A simulated node with its clients and in-flight messages.
pub(super) struct Node {
    pub(super) seats: Vec<SimulatedShard>,
    pub(super) clients: Vec<Client>,
    /// Message queues, indexed by sender and then receiver.
    queues: Vec<Vec<VecDeque<Message>>>,
    /// The unread lock requests of the log, for each shard.
    log: Vec<VecDeque<SendTask>>,
    pub(super) partition: Partition,
    node: Alone,
    random: u64,
    /// The sender and receiver of the currently stalled queue.
    slow: (usize, usize),
    turns: usize,
    /// Whether the simulation enforces locks. Without locks, the isolation checks must fail.
    pub(super) holds: bool,
    /// The node's journal, if it has one.
    pub(super) journal: Option<Journal>,
}

impl Node {
    pub(super) fn new(shards: u16, random: u64) -> Self {
        let partition = Partition::new(shards).unwrap();
        let queues = || (0..shards).map(|_| VecDeque::new()).collect();
        Self {
            seats: (0..shards).map(|n| SimulatedShard::new(ShardId(n), partition)).collect(),
            clients: Vec::new(),
            queues: (0..shards).map(|_| queues()).collect(),
            log: (0..shards).map(|_| VecDeque::new()).collect(),
            partition,
            node: Alone::default(),
            random,
            slow: NONE_SLOW,
            turns: 0,
            holds: true,
            journal: None,
        }
    }

    /// Connects a new client to one of the shards.
    pub(super) fn connect(&mut self) -> ClientNo {
        let number = self.clients.len();
        let seat = ShardId((self.random() % self.seats.len()) as u16);
        let session = Session::new(ClientId(number as u64 + 1), true, NOW);
        self.clients.push(Client { seat, session, reply: None, is_gone: false });
        ClientNo(number)
    }

    pub(super) fn random(&mut self) -> usize {
        self.random = self.random.wrapping_mul(6364136223846793005).wrapping_add(1);
        (self.random >> 33) as usize
    }

    pub(super) fn session(&mut self, client: ClientNo) -> &mut Session {
        &mut self.clients[client.0].session
    }

    pub(super) fn take_reply(&mut self, client: ClientNo) -> Option<Vec<u8>> {
        self.clients[client.0].reply.take()
    }

    /// Sends one command from a simulated client. The reply arrives after some simulation steps.
    pub(super) fn ask(&mut self, client: ClientNo, words: &[Vec<u8>]) {
        let Client { seat, session, .. } = &self.clients[client.0];
        let (own, db, caller) = (*seat, session.db, ClientInfo::of(session));
        self.catch_up(own);
        let session = &self.clients[client.0].session;
        let seat = &mut self.seats[usize::from(own.0)];
        let args = arguments(&seat.blobs, words);
        let Some(spec) = lookup(&words[0]) else { return self.run_own(client, None, &args) };
        learn_script(&mut seat.shard, spec, &args.as_args());
        let single = Single { client, caller, db, spec, args };
        match command_target(&seat.shard, session, spec, &single.args.as_args(), None) {
            CommandTarget::Local => self.run_own(client, Some(spec), &single.args),
            CommandTarget::Shard(home) if home == own => self.arrive(own, single),
            CommandTarget::Shard(home) => {
                let packer = self.seats[usize::from(own.0)].packer();
                let single = single.with(|args| packer.args(args));
                self.send(own, home, Message::Single(Box::new(single)));
            }
            CommandTarget::MultiShard => self.start(client, spec, &single.args),
        }
        self.end_turn();
    }

    /// Disconnects a client, even if it awaits a reply.
    pub(super) fn disconnect(&mut self, number: ClientNo) {
        let client = &mut self.clients[number.0];
        client.is_gone = true;
        let at = client.seat;
        leave(&mut self.seats[usize::from(at.0)].shard, &mut client.session);
        self.send_unwatches(at);
    }

    /// Runs one random event. Returns `false` if there is none.
    pub(super) fn step(&mut self) -> bool {
        self.step_without_slow() || {
            self.slow = NONE_SLOW;
            self.take_turn()
        }
    }

    /// Runs one random event, other than a delivery from the message queue that is currently
    /// stalled.
    pub(super) fn step_without_slow(&mut self) -> bool {
        if self.random().is_multiple_of(SLOW_STEPS) {
            let (from, to) = (self.random(), self.random());
            self.slow = (from % self.seats.len(), to % self.seats.len());
        }
        self.take_turn()
    }

    fn take_turn(&mut self) -> bool {
        self.turns += 1;
        assert!(self.turns < MAX_TURNS, "it goes on for ever");
        let mut turns = Vec::new();
        for (n, seat) in self.seats.iter().enumerate() {
            let to = self.queues[n].iter().enumerate().filter(|(_, queue)| !queue.is_empty());
            let fast = to.filter(|(to, _)| (n, *to) != self.slow);
            turns.extend(fast.map(|(to, _)| Turn::Deliver { from: n, to }));
            turns.extend((!self.log[n].is_empty()).then_some(Turn::CatchUp(n)));
            turns.extend((0..seat.running.len()).map(|i| Turn::Run(n, i)));
            turns.extend((0..seat.long.len()).map(|i| Turn::GoOn(n, i)));
        }
        if turns.is_empty() {
            return false;
        }
        match turns[self.random() % turns.len()] {
            Turn::Deliver { from, to } => {
                if let Some(message) = self.queues[from][to].pop_front() {
                    self.deliver(ShardId(from as u16), ShardId(to as u16), message);
                }
            }
            Turn::CatchUp(n) => self.catch_up(ShardId(n as u16)),
            Turn::Run(n, i) => {
                let running = self.seats[n].running.swap_remove(i);
                self.run(ShardId(n as u16), running);
            }
            Turn::GoOn(n, i) => {
                let (client, op, reply) = self.seats[n].long.swap_remove(i);
                self.go_on(ShardId(n as u16), client, op, reply);
            }
        }
        self.end_turn();
        true
    }

    /// Runs the simulation until no event is left, and asserts that no state has leaked.
    pub(super) fn drain(&mut self) {
        while self.step() {}
        for (n, seat) in self.seats.iter().enumerate() {
            assert_eq!(seat.home.counts(), (0, 0), "shard {n}: granted and waiting");
            assert!(seat.home.is_idle() && seat.parked.is_empty(), "shard {n}: waits");
            assert!(seat.operations.is_empty(), "shard {n}: operations without an end");
            assert_eq!(seat.lender.outstanding(), 0, "shard {n}: lent values come back");
        }
    }

    /// Watches that remain on a shard although their client no longer has them.
    pub(super) fn stray_watches(&self) -> Vec<(ShardId, ClientNo)> {
        let mut strays = Vec::new();
        for (n, client) in self.clients.iter().enumerate() {
            let marked = |seat: &&SimulatedShard| {
                let marks = seat.shard.store.watches.of(client.session.id);
                marks.iter().any(|mark| !client.session.watched.contains(mark))
            };
            strays.extend(self.seats.iter().filter(marked).map(|s| (s.shard.id, ClientNo(n))));
        }
        strays
    }

    fn end_turn(&mut self) {
        self.return_lent();
        if let Some(journal) = &mut self.journal {
            journal.end_turn(&mut self.seats);
        }
    }

    fn send(&mut self, from: ShardId, to: ShardId, message: Message) {
        self.queues[usize::from(from.0)][usize::from(to.0)].push_back(message);
    }

    /// Returns large values that a shard has borrowed and no longer reads to their owning shards.
    fn return_lent(&mut self) {
        for n in 0..self.seats.len() {
            let mut ids = Vec::new();
            self.seats[n].returns.take(&mut ids);
            for id in ids {
                self.send(ShardId(n as u16), id.home(), Message::Back(id));
            }
        }
    }

    fn catch_up(&mut self, at: ShardId) {
        while let Some(task) = self.log[usize::from(at.0)].pop_front() {
            let seat = &mut self.seats[usize::from(at.0)];
            let mut task = seat.unpacker().task(task);
            task.lock.take_if(|_| !self.holds);
            if let Some(Granted::Task(task)) =
                seat.home.admit_task(task, self.partition, NOW.wall_us)
            {
                self.run(at, RunningTask::from(task));
            }
        }
    }

    fn deliver(&mut self, from: ShardId, at: ShardId, message: Message) {
        self.catch_up(at);
        let seat = &mut self.seats[usize::from(at.0)];
        match message {
            Message::Task(task) => {
                let mut task = seat.unpacker().task(task);
                if !self.holds {
                    task.lock = None;
                }
                if let Some(task) = seat.home.submit(task, NOW) {
                    self.run(at, RunningTask::from(task));
                }
            }
            Message::Response(op, sub_reply) => {
                let unpacker = seat.unpacker();
                let sub_reply = sub_reply.map(|reply| unpacker.task_reply(reply));
                let started = seat.operations.get_mut(&op.number).unwrap();
                let step = started.operation.task_reply(from, sub_reply);
                self.advance(op, step);
            }
            Message::Single(single) => {
                let unpacker = seat.unpacker();
                let single = single.with(|args| unpacker.args(args));
                self.arrive(at, single);
            }
            Message::Reply(client, reply) => {
                let reply = seat.unpacker().reply(reply);
                self.finish(client, &reply);
            }
            Message::Unwatch(client) => seat.shard.store.watches.unwatch(client),
            Message::Back(id) => seat.lender.release(id),
        }
    }

    /// Runs a command on the shard that owns its keys, or parks the command while a slot is locked.
    /// A command that needs its session becomes a multi-shard operation.
    fn arrive(&mut self, at: ShardId, single: Single<OwnedArgs>) {
        let seat = &mut self.seats[usize::from(at.0)];
        let client = &self.clients[single.client.0];
        let args = single.args.as_args();
        if !seat.home.is_idle()
            && needs_whole_shard(&seat.shard, &client.session, single.spec, &args)
        {
            return self.start(single.client, single.spec, &single.args);
        }
        if seat.blocks(client, &single) {
            if matches!(single.spec.request_policy, RequestPolicy::Exec | RequestPolicy::Watch) {
                return self.start(single.client, single.spec, &single.args);
            }
            return seat.parked.push(single);
        }
        if client.seat == at {
            return self.run_own(single.client, Some(single.spec), &single.args);
        }
        let ClientInfo { client, protocol, no_touch, .. } = single.caller;
        let mut reply = Reply::new(protocol);
        seat.guest.impersonate(client, protocol, single.db, no_touch);
        let (shard, session, node) = (&mut seat.shard, &mut seat.guest, &mut self.node);
        let (spec, args) = (Some(single.spec), single.args.as_args());
        match dispatch(shard, session, node, spec, &args, NOW, &mut reply) {
            Flow::Pending(op) => seat.long.push((single.client, op, reply)),
            Flow::Done | Flow::Close | Flow::Paused => self.reply(at, single.client, reply),
            Flow::Blocked | Flow::Export(_) => unreachable!("no script has a command that waits"),
        }
    }

    /// Runs a command on its client's shard.
    fn run_own(&mut self, number: ClientNo, spec: Option<&'static CommandSpec>, args: &OwnedArgs) {
        let Client { seat: at, session, .. } = &mut self.clients[number.0];
        let seat = &mut self.seats[usize::from(at.0)];
        let (mut reply, node) = (Reply::new(session.protocol), &mut self.node);
        let args = args.as_args();
        match dispatch(&mut seat.shard, session, node, spec, &args, NOW, &mut reply) {
            Flow::Pending(op) => seat.long.push((number, op, reply)),
            Flow::Done | Flow::Close | Flow::Paused => {
                let at = *at;
                self.send_unwatches(at);
                self.finish(number, &reply);
            }
            Flow::Blocked | Flow::Export(_) => unreachable!("no script has a command that waits"),
        }
    }

    fn send_unwatches(&mut self, at: ShardId) {
        for (home, client) in
            std::mem::take(&mut self.seats[usize::from(at.0)].shard.effects.unwatch)
        {
            self.send(at, home, Message::Unwatch(client));
        }
    }

    fn go_on(&mut self, at: ShardId, client: ClientNo, mut op: IncrementalOp, mut reply: Reply) {
        let seat = &mut self.seats[usize::from(at.0)];
        if op.step(&seat.shard, NOW, STEP_ENTRIES, &mut reply) {
            self.reply(at, client, reply);
        } else {
            seat.long.push((client, op, reply));
        }
    }

    /// Delivers a reply to its client, local or remote.
    fn reply(&mut self, at: ShardId, client: ClientNo, reply: Reply) {
        let own = self.clients[client.0].seat;
        if own == at {
            return self.finish(client, &reply);
        }
        let reply = self.seats[usize::from(at.0)].packer().reply(reply);
        self.send(at, own, Message::Reply(client, reply));
    }

    fn finish(&mut self, client: ClientNo, reply: &Reply) {
        let before = self.clients[client.0].reply.replace(flat(reply));
        assert!(before.is_none(), "one reply to one command");
    }

    fn start(&mut self, number: ClientNo, spec: &'static CommandSpec, args: &OwnedArgs) {
        let random = self.random() as u64;
        let Client { seat: at, session, .. } = &mut self.clients[number.0];
        let seat = &mut self.seats[usize::from(at.0)];
        seat.started += 1;
        let id = OpId { shard: *at, number: seat.started };
        let start = OpStart {
            id,
            partition: self.partition,
            databases: DATABASES,
            random,
            port: None,
            journaled: self.journal.is_some(),
            scripts: Some(script_context(&mut seat.shard, NOW)),
            reservation: None,
        };
        let args = args.as_args();
        let (operation, step) = match spec.request_policy {
            RequestPolicy::Exec => MultiShardOp::from_exec(start, session, None),
            _ => MultiShardOp::from_command(start, session, spec, &args),
        };
        let watches = spec.request_policy == RequestPolicy::Watch;
        let watch = args.from(1).filter(|_| watches).map(|key| (session.db, key.into())).collect();
        seat.operations.insert(id.number, Begun { client: number, operation, watch });
        self.advance(id, step);
    }

    pub(super) fn advance(&mut self, op: OpId, step: Step) {
        let (tasks, done) = match step {
            Step::Go(tasks) => (tasks, false),
            Step::Lock(tasks) => {
                for (to, task) in tasks {
                    let task = self.seats[usize::from(op.shard.0)].packer().task(task);
                    self.log[usize::from(to.0)].push_back(task);
                }
                return;
            }
            Step::Done(tasks, mut changes) => {
                let recorder = &mut self.seats[usize::from(op.shard.0)].shard.store.recorder;
                recorder.iter_mut().for_each(|recorder| recorder.join(&mut changes));
                (tasks, true)
            }
        };
        for (to, task) in tasks {
            let task = self.seats[usize::from(op.shard.0)].packer().task(task);
            self.send(op.shard, to, Message::Task(task));
        }
        if !done {
            return;
        }
        let started = self.seats[usize::from(op.shard.0)].operations.remove(&op.number).unwrap();
        self.done(op.shard, started);
    }

    /// Completes a multi-shard operation and delivers its reply.
    fn done(&mut self, at: ShardId, started: Begun) {
        let SimulatedShard { shard, guest, .. } = &mut self.seats[usize::from(at.0)];
        let (client, node) = (&mut self.clients[started.client.0], &mut self.node);
        let session = if client.is_gone { guest } else { &mut client.session };
        let outcome = started.operation.finish(&mut |spec, args, reply| {
            run_local(shard, session, node, spec, args, NOW, reply)
        });
        if client.is_gone {
            shard.forget_watches(client.session.id, &started.watch);
            return self.send_unwatches(at);
        }
        self.finish(started.client, &outcome.reply);
    }

    /// Runs one step of a task.
    fn run(&mut self, at: ShardId, mut running: RunningTask) {
        let seat = &mut self.seats[usize::from(at.0)];
        if !running.step(&mut seat.shard, &mut seat.guest, &mut self.node, NOW) {
            return seat.running.push(running);
        }
        let (op, release) = (running.op, running.release);
        if running.wants_reply {
            let mut packer = seat.packer();
            let sub_reply = running.into_answer().map(|reply| packer.task_reply(reply));
            self.send(at, op.shard, Message::Response(op, sub_reply));
        }
        if release && self.holds {
            let seat = &mut self.seats[usize::from(at.0)];
            let (ready, parked) = (seat.home.release(op), std::mem::take(&mut seat.parked));
            for granted in ready {
                let Granted::Task(task) = granted else { unreachable!("no single has asked") };
                self.run(at, RunningTask::from(task));
            }
            parked.into_iter().for_each(|single| self.arrive(at, single));
        }
    }
}
