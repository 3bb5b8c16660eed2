//! Checks the virtual node by its counts, with fixed durations of the turns.

use virtual_node::{Costs, Counts, Placement, RouteLimit};

use super::*;
use crate::scaling::Workload;

fn setup(shards: u16) -> NodeSetup {
    NodeSetup {
        shards,
        placement: Placement::Spread,
        has_journal: false,
        has_maxmemory: false,
        limit: RouteLimit::Exact,
        costs: Costs::default(),
    }
}

fn load(name: &str, connections: usize) -> Load {
    Workload::named(name).and_then(|workload| workload.simulated(connections, 200)).unwrap()
}

/// Runs 200 requests after a warm-up.
fn run(setup: &NodeSetup, load: &Load) -> Interval {
    let mut simulation = Simulation::start(setup, load).unwrap();
    simulation.run(100, Nanos(0)).unwrap();
    simulation.run(200, Nanos(0)).unwrap()
}

fn command(text: &str) -> Load {
    let mut load = load("get", 1);
    load.requests.command = vec![text.into()];
    load
}

#[test]
fn a_lone_client_of_one_shard_costs_one_turn_and_no_message() {
    let expected =
        Counts { replies: 200, turns: 200, receives: 200, sends: 200, ..Counts::default() };
    assert_eq!(run(&setup(1), &load("get", 1)).totals.counts, expected);
}

#[test]
fn a_key_of_another_shard_costs_a_round_trip_and_two_wake_ups() {
    // The two keys have different homes, so exactly one of them is remote.
    let counts = ["a", "b"].map(|key| run(&setup(2), &command(&format!("SET {key} 1"))));
    let mut counts =
        counts.map(|it| it.totals.counts).map(|it| (it.round_trips, it.messages, it.wake_ups));
    counts.sort_unstable();
    assert_eq!(counts, [(0, 0, 0), (200, 200, 400)]);
}

#[test]
#[ignore = "ci: slow"]
fn only_writes_reach_the_journal_thread() {
    let setup = NodeSetup { has_journal: true, ..setup(2) };
    let writes = ["get", "set"].map(|name| {
        let mut simulation = Simulation::start(&setup, &load(name, 1)).unwrap();
        simulation.run(1, Nanos(20 * Nanos::MILLISECOND.0)).unwrap();
        simulation.run(1, Nanos(20 * Nanos::MILLISECOND.0)).unwrap().totals.counts.journal_writes
    });
    assert!(writes[0] == 0 && writes[1] > 0, "{writes:?}");
}

#[test]
#[ignore = "ci: slow"]
fn the_default_placement_keeps_a_light_load_on_one_shard() {
    let setup = NodeSetup { placement: Placement::Automatic, ..setup(4) };
    let mut simulation = Simulation::start(&setup, &load("mget", 2)).unwrap();
    simulation.run(1, Nanos(20 * Nanos::MILLISECOND.0)).unwrap();
    let counts = simulation.run(100, Nanos(0)).unwrap().totals.counts;
    assert_eq!((simulation.cluster.key_shards(), counts.messages, counts.wake_ups), (1, 0, 0));
}

#[test]
#[ignore = "ci: slow"]
fn sixty_four_shards_all_take_part() {
    let mut simulation = Simulation::start(&setup(64), &load("mset-zipf", 64)).unwrap();
    let totals = simulation.run(64, Nanos(0)).unwrap().totals;
    assert_eq!(simulation.cluster.key_shards(), 64);
    assert!(totals.shard_cpu.iter().all(|cpu| cpu.0 > 0) && totals.counts.round_trips > 0);
}

/// Two of three buckets have their home on another node. A node sends the requests for those, and as
/// many responses to the other nodes.
#[test]
#[ignore = "ci: slow"]
fn a_cluster_limit_asks_the_homes_on_other_nodes() {
    let setup = NodeSetup { limit: RouteLimit::Cluster, ..setup(2) };
    let load = Workload::named("proxy-cluster").and_then(|it| it.simulated(8, 100_000)).unwrap();
    let interval = run(&setup, &load);
    let frames = interval.per_request(interval.totals.counts.link_frames);
    assert!((1.1..3.0).contains(&frames) && interval.totals.limits_cpu.0 > 0, "{frames}");
}

#[test]
fn clients_of_cluster_ports_need_no_message() {
    let totals = run(&setup(4), &load("get-ports", 8)).totals;

    assert_eq!(totals.counts.messages, 0);
    assert!(totals.shard_cpu.iter().all(|cpu| cpu.0 > 0), "{totals:?}");
}

#[test]
#[ignore = "ci: slow"]
fn a_leased_limit_spares_the_checks_of_other_shards() {
    let messages = [RouteLimit::Exact, RouteLimit::Leased].map(|limit| {
        let interval = run(&NodeSetup { limit, ..setup(4) }, &load("proxy", 4));
        interval.per_request(interval.totals.counts.messages)
    });

    assert!(messages[0] - messages[1] > 0.4, "{messages:?}");
}

#[test]
fn mixed_pipelines_and_maxmemory_get_correct_replies() {
    for name in ["mixed", "mixed-scripts", "set-maxmemory"] {
        let setup = Workload::named(name).unwrap().node(4);

        assert!(run(&setup, &load(name, 4)).totals.counts.replies >= 200, "{name}");
    }
}

#[test]
fn maxmemory_is_charged_only_beside_other_shards() {
    let charged = |shards, has_maxmemory| {
        // Only cache lines have a price, and the clients of cluster ports need no others.
        let mut costs = Costs::default();
        for (_, cost) in costs.by_name().into_iter().filter(|(name, _)| *name != "cache-line") {
            *cost = Nanos(0);
        }

        let setup = NodeSetup { has_maxmemory, costs, ..setup(shards) };
        let totals = run(&setup, &load("set-ports", 4)).totals;
        totals.shard_cpu.iter().map(|cpu| cpu.0).sum::<u64>() - totals.measured_cpu.0
    };

    assert_eq!([charged(1, true), charged(4, false)], [0, 0]);
    assert!(charged(4, true) > 0);
}

#[test]
fn wrong_replies_and_missing_keys_end_a_run() {
    for (text, expected) in [("LPUSH {key} 1", "WRONGTYPE"), ("MGET {key} absent", "no key")] {
        let mut simulation = Simulation::start(&setup(2), &command(text)).unwrap();
        let error = simulation.run(10, Nanos(0)).err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
