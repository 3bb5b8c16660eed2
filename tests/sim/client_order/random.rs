//! Random runs in which writers, workers, tracking clients and TTLs meet connections that are reset,
//! half-closed and killed, shards that stall, and long commands.

use driver::sim::Rng;

use crate::client::{Client, Role};
use crate::plan::{Fault, Plan};
use crate::roles::{CachedCopies, CommandTime, Copies, InterruptedWrites, Jobs, Worker, Writes};
use crate::trace::Trace;
use crate::world::World;
use crate::{seeds, teardown};

/// How often the cases that the checks are about have occurred.
#[derive(Debug, Default)]
struct Coverage {
    interrupted_pipelines: usize,
    lost_pops: usize,
    compared_copies: usize,
    kills: usize,
}

/// The seed selects one shard, spread keys, one key shard, or key shards that change.
fn plan(seed: u64, rng: &mut Rng) -> Plan {
    let shards = if seed.is_multiple_of(4) { 1 } else { *rng.pick(&[2, 3, 4]) };
    let mut plan = Plan::quiet(shards, rng);
    plan.faults = vec![Fault::Delay, Fault::Reset, Fault::HalfClose, Fault::Stall];

    match seed % 4 {
        2 => {
            plan.settings.key_shards = 1;
            plan.settings.connection_shards = shards;
        }
        3 => plan.settings.has_dynamic_key_shards = true,
        _ => {}
    }
    plan
}

fn add_client(world: &mut World<'_>, role: impl Role + 'static, needs_resp3: bool) {
    let mut client = Client::new(world.clients.len(), Box::new(role), &mut world.rng);
    client.resp3 |= needs_resp3;
    world.clients.push(client);
}

fn run(seed: u64, trace: &mut Trace) -> Result<Coverage, String> {
    let mut rng = Rng::new(seed);
    let plan = plan(seed, &mut rng);
    let mut world = World::with(plan, rng, None, trace);

    let writes = Writes::default();
    let jobs = Jobs::default();
    let copies = [Copies::default(), Copies::default()];
    for copies in &copies {
        add_client(&mut world, CachedCopies::new(copies.clone()), true);
        add_client(&mut world, InterruptedWrites(writes.clone()), false);
    }
    for _ in 0..3 {
        add_client(&mut world, Worker::new(jobs.clone()), false);
    }
    for _ in 0..2 {
        add_client(&mut world, CommandTime::default(), false);
    }
    world.node.slow_down_sorts(CommandTime::SORT_TIME);

    world.trouble()?;
    world.heal()?;
    world.settle();

    let coverage = Coverage {
        interrupted_pipelines: writes.check(&mut world)?,
        lost_pops: jobs.check(&mut world)?,
        compared_copies: copies[0].check(&mut world)? + copies[1].check(&mut world)?,
        kills: world.checks.killed.len(),
    };
    teardown::leave_nothing(&mut world)?;
    Ok(coverage)
}

#[test]
#[ignore = "sampled: seeds"]
fn order_seeds() {
    let seeds = seeds::wanted(0..60);
    let is_broad = seeds.end - seeds.start >= 60;

    let mut sum = Coverage::default();
    for seed in seeds {
        let coverage = seeds::check(seed, "client_order::random::order_seeds", run);
        sum.interrupted_pipelines += coverage.interrupted_pipelines;
        sum.lost_pops += coverage.lost_pops;
        sum.compared_copies += coverage.compared_copies;
        sum.kills += coverage.kills;
    }

    let counts = [sum.interrupted_pipelines, sum.lost_pops, sum.compared_copies, sum.kills];
    assert!(!is_broad || !counts.contains(&0), "all seeds failed: {sum:?}");
}
