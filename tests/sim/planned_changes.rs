//! A planned change leaves no executed command without its reply at a client that reads.
//!
//! Clients pipeline counters, pops and long reads while the node stops, upgrades, hands over or moves
//! slots away. At the end, the node's keys must show exactly the commands whose replies have arrived.

use std::ops::Range;

use dataplane::replication::InlinePrimary;
use driver::sim::{Direction, Net, Read, Rng};
use shards::slot::slot_of;
use shards::stripes::StripeSet;
use shards::time::Nanos;

use super::cases::report;
use super::node::Node;
use super::plan::Plan;
use super::resp::{self, Value};
use super::seeds;
use super::trace::Trace;
use super::world::World;

const SEEDS: Range<u64> = 0..30;
const MAX_STEPS: u64 = 300_000;
/// Few enough that some workers block.
const JOBS: usize = 40;
const QUEUES: [&str; 3] = ["queue:a", "queue:b", "queue:c"];
const LONG_VALUE_BYTES: usize = 6_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Stop,
    Upgrade,
    Handover,
    /// Half of the slots move to another primary, unless the move is cancelled at its last step.
    SlotMove,
}

/// A client that never stops sending, and counts the effects that its replies confirm.
struct Worker {
    number: usize,
    link: usize,
    unsent: Vec<u8>,
    received: Vec<u8>,
    /// Number of requests without a reply.
    awaited: usize,
    depth: usize,
    pops: bool,
    /// Whether the node is one of several primaries, so that it redirects commands.
    is_sharded: bool,
    increments: usize,
    jobs: usize,
    has_ended: bool,
}

impl Worker {
    fn connect(number: usize, is_sharded: bool, net: &mut Net, rng: &mut Rng) -> Self {
        Self {
            number,
            link: net.connect().unwrap(),
            unsent: Vec::new(),
            received: Vec::new(),
            awaited: 0,
            depth: *rng.pick(&[1, 4, 60]),
            pops: rng.chance(50),
            is_sharded,
            increments: 0,
            jobs: 0,
            has_ended: false,
        }
    }

    /// The lists to which each confirmed command has added one element. They have different homes, unless
    /// transactions need one slot.
    fn logs(&self) -> [String; 2] {
        ["first", "second"].map(|name| match self.is_sharded {
            true => format!("{name}:{{{}}}", self.number),
            false => format!("{name}:{}", self.number),
        })
    }

    fn next_requests(&self, rng: &mut Rng) -> Vec<String> {
        let [first, second] = self.logs().map(|log| format!("RPUSH {log} x"));

        match rng.below(if self.pops { 7 } else { 5 }) {
            0 | 1 => vec![first],
            2 => vec![second],
            3 => vec!["MULTI".into(), first, second, "EXEC".into()],
            4 => vec!["GET long".into()],
            5 => vec![format!("BRPOP {} 0", rng.pick(&QUEUES))],
            _ => vec![format!("BRPOP {} 0", QUEUES.join(" "))],
        }
    }

    fn can_act(&self, net: &Net) -> bool {
        let can_write = !self.unsent.is_empty() && net.room(self.link) > 0;

        !self.has_ended && (net.is_readable(self.link) || can_write || self.awaited < self.depth)
    }

    fn act(&mut self, net: &mut Net, rng: &mut Rng) -> Result<(), String> {
        if self.awaited < self.depth {
            for request in self.next_requests(rng) {
                self.unsent.extend(resp::request(&request.split(' ').collect::<Vec<_>>()));
                self.awaited += 1;
            }
        }
        let written = net.write(self.link, &self.unsent);
        self.unsent.drain(..written);

        let state = net.read(self.link, rng.between(1, 3_000), &mut self.received);
        while let Some((reply, length)) = resp::parse(&self.received) {
            self.received.drain(..length);
            self.awaited -= 1;
            self.count(&reply)?;
        }

        if state != Read::Open {
            self.has_ended = true;
            net.finish(self.link);
        }
        match self.has_ended && !self.received.is_empty() {
            true => Err(format!("worker {} has only a part of a reply", self.number)),
            false => Ok(()),
        }
    }

    fn count(&mut self, reply: &Value) -> Result<(), String> {
        let text = resp::render(reply);

        let is_rejection =
            ["-MOVED ", "-CROSSSLOT ", "-EXECABORT "].iter().any(|it| text.starts_with(it));
        if self.is_sharded && is_rejection {
            return Ok(());
        }

        if text.starts_with(':') {
            self.increments += 1;
        } else if text.starts_with("[:") {
            self.increments += 2;
        } else if text.starts_with("[\"queue:") {
            self.jobs += 1;
        } else if !matches!(reply, Value::Bulk(_)) && text != "+OK" && text != "+QUEUED" {
            return Err(format!("worker {} got the invented reply {text}", self.number));
        }
        Ok(())
    }
}

/// A possible next step.
enum Step {
    Shard(usize),
    Wire(usize, Direction),
    Worker(usize),
}

struct Run<'a> {
    world: World<'a>,
    workers: Vec<Worker>,
    primary: Option<InlinePrimary>,
}

impl Run<'_> {
    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<(), String> {
        for _ in 0..MAX_STEPS {
            if is_done(self) {
                return Ok(());
            }
            self.step()?;
        }
        Err(format!("no end in sight: {:#?}", self.world.node.outstanding()))
    }

    fn step(&mut self) -> Result<(), String> {
        let mut steps = self.possible_steps();
        let World { node, rng, trace, .. } = &mut self.world;
        trace.steps += 1;

        // The replicas are slow, so that most replies are held.
        if let Some(primary) = self.primary.as_mut().filter(|_| steps.is_empty() || rng.chance(2)) {
            primary.confirm();
        }
        if steps.is_empty() {
            node.net.borrow_mut().advance(Nanos::MILLISECOND);
            return Ok(());
        }

        match steps.swap_remove(rng.below(steps.len())) {
            Step::Shard(shard) => {
                node.step(shard);
                node.net.borrow_mut().advance(Nanos(rng.between(1_000, 30_000) as u64));
            }
            Step::Wire(link, direction) => {
                node.net.borrow_mut().deliver(link, direction, rng.between(1, 5_000));
            }
            Step::Worker(number) => self.workers[number].act(&mut node.net.borrow_mut(), rng)?,
        }
        Ok(())
    }

    fn possible_steps(&self) -> Vec<Step> {
        let node = &self.world.node;
        let net = node.net.borrow();

        let shards = (0..node.len()).filter(|shard| node.is_runnable(*shard)).map(Step::Shard);
        let wires = net.moving().map(|(link, direction)| Step::Wire(link, direction));
        let workers = self.workers.iter().filter(|worker| worker.can_act(&net));

        shards.chain(wires).chain(workers.map(|worker| Step::Worker(worker.number))).collect()
    }

    fn make_change(&mut self, change: Change) -> Result<(), String> {
        match change {
            Change::Stop => {
                self.world.node.drain();
                self.run_until(|run| run.world.node.has_ended())
            }
            Change::Upgrade => {
                self.world.node.release_cache();
                self.run_until(|run| run.world.node.has_released_cache())
            }
            Change::Handover => {
                self.primary.iter().for_each(InlinePrimary::drain_clients);
                self.run_until(|run| run.primary.iter().all(InlinePrimary::has_drained_clients))?;
                self.primary.iter_mut().for_each(InlinePrimary::step_down);
                Ok(())
            }
            Change::SlotMove => {
                self.move_slots()?;
                self.make_change(Change::Stop)
            }
        }
    }

    /// Takes the source's steps of a move. The target would get the keys as they are at the seal.
    fn move_slots(&mut self) -> Result<(), String> {
        let parity = self.world.rng.below(2) as u8;
        let moving: StripeSet = (0..=u8::MAX).filter(|stripe| stripe % 2 == parity).collect();
        let staying = StripeSet::ALL - moving;

        self.reach_slot_plan(StripeSet::ALL, moving)?;
        self.reach_slot_plan(staying, moving)?;
        let sealed = self.list_lengths(moving);
        self.run_briefly()?;

        let is_cancelled = self.world.rng.chance(30);
        if !is_cancelled {
            self.reach_slot_plan(staying, StripeSet::EMPTY)?;
            self.run_briefly()?;
        }

        let later = self.list_lengths(moving);
        if later != sealed {
            return Err(format!("the sealed lists {sealed:?} have changed to {later:?}"));
        }

        if is_cancelled {
            self.reach_slot_plan(StripeSet::ALL, moving)?;
            self.reach_slot_plan(StripeSet::ALL, StripeSet::EMPTY)?;
            self.run_briefly()?;
        }
        Ok(())
    }

    fn reach_slot_plan(&mut self, executed: StripeSet, held: StripeSet) -> Result<(), String> {
        self.primary.iter_mut().for_each(|primary| primary.plan_slots(executed, held));
        self.run_until(|run| run.primary.iter().all(InlinePrimary::has_reached_slot_plan))
    }

    fn run_briefly(&mut self) -> Result<(), String> {
        let end = self.world.trace.steps + self.world.rng.between(1, 300) as u64;
        self.run_until(|run| run.world.trace.steps >= end)
    }

    fn list_lengths(&self, slots: StripeSet) -> Vec<usize> {
        let lists = self.workers.iter().flat_map(Worker::logs).chain(QUEUES.map(String::from));
        let chosen = lists.filter(|list| slots.contains(slot_of(list.as_bytes())));

        chosen.map(|list| self.world.node.list_len(&list)).collect()
    }
}

fn check_replies(node: &Node, workers: &[Worker]) -> Result<(), String> {
    for worker in workers {
        let executed: usize = worker.logs().iter().map(|log| node.list_len(log)).sum();
        if executed != worker.increments {
            let Worker { number, increments, .. } = worker;
            return Err(format!("worker {number}: {executed} pushes ran, {increments} replied"));
        }
    }

    let queued: usize = QUEUES.iter().map(|queue| node.list_len(queue)).sum();
    let delivered: usize = workers.iter().map(|worker| worker.jobs).sum();
    match queued + delivered == JOBS {
        true => Ok(()),
        false => Err(format!("of {JOBS} jobs, {queued} are queued and {delivered} delivered")),
    }
}

fn run(change: Change, seed: u64, trace: &mut Trace) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let shards = rng.between(1, 4) as u16;
    let mut plan = Plan::quiet(shards, &mut rng);
    if rng.chance(30) {
        plan.settings.key_shards = 1;
        plan.settings.connection_shards = shards;
    }
    let mut world = World::with(plan, rng, None, trace);

    report(&mut world, 0, &[&format!("SET long {}", "v".repeat(LONG_VALUE_BYTES))]);
    if seed.is_multiple_of(2) {
        // The homes then hold some forwarded commands.
        report(&mut world, 0, &["CONFIG SET maxmemory-clients 1mb"]);
    }
    for job in 0..JOBS {
        report(&mut world, 0, &[&format!("LPUSH {} {job}", QUEUES[job % QUEUES.len()])]);
    }

    let is_sharded = change == Change::SlotMove;
    let is_replicated = is_sharded || change == Change::Handover || world.rng.chance(50);
    let primary = is_replicated.then(|| world.node.become_primary());
    let mut run = Run { world, workers: Vec::new(), primary };
    if is_sharded {
        run.reach_slot_plan(StripeSet::ALL, StripeSet::EMPTY)?;
    }

    let World { node, rng, .. } = &mut run.world;
    let connect = |number| Worker::connect(number, is_sharded, &mut node.net.borrow_mut(), rng);
    run.workers = (0..6).map(connect).collect();

    let start = run.world.trace.steps + run.world.rng.between(300, 2_500) as u64;
    run.run_until(|run| run.world.trace.steps >= start)?;
    run.make_change(change)?;
    run.run_until(|run| run.workers.iter().all(|worker| worker.has_ended))?;

    check_replies(&run.world.node, &run.workers).map_err(|error| format!("{change:?}: {error}"))
}

#[test]
#[ignore = "sampled: seeds"]
fn planned_change_seeds() {
    for seed in seeds::wanted(SEEDS) {
        seeds::check(seed, "planned_changes::planned_change_seeds", |seed, trace| {
            let change = [Change::Stop, Change::Upgrade, Change::Handover][seed as usize % 3];
            run(change, seed, trace)
        });
    }
}

#[test]
#[ignore = "sampled: seeds"]
fn slot_move_seeds() {
    for seed in seeds::wanted(SEEDS) {
        seeds::check(seed, "planned_changes::slot_move_seeds", |seed, trace| {
            run(Change::SlotMove, seed, trace)
        });
    }
}
