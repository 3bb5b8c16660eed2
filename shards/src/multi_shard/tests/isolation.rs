//! Tests that concurrent clients see each other's operations whole or not at all.
//!
//! The same clients must also detect every kind of violation on a node without locks, which shows
//! that the checks work.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::actors::{ALL_WRONGS, Actor, FOLLOWERS, Names, ROLES, Role, TOTAL, Wrong};
use super::node::Node;
use super::seat::ClientNo;
use super::tree::Tree;

fn words(line: &str) -> Vec<Vec<u8>> {
    line.split(' ').map(Vec::from).collect()
}

/// Sends a command and waits for the reply.
pub(super) fn call(node: &mut Node, client: ClientNo, line: &str) -> Tree {
    node.ask(client, &words(line));
    loop {
        if let Some(reply) = node.take_reply(client) {
            return Tree::of(&reply);
        }
        assert!(node.step(), "never answered: {line}");
    }
}

/// Number of rounds that each simulated client runs in a test with all client roles.
const ROUNDS: usize = 8;
const ROUNDS_OF_FEW: usize = 24;

/// Average number of commands that one simulated client sends in a row before another is picked.
const EAGER_TURNS: usize = 8;

/// Runs a simulated client for each of `roles` concurrently on a new node, and returns the
/// isolation violations.
fn play(shards: u16, seed: u64, roles: &[Role], locks: bool) -> Vec<(Wrong, String)> {
    let mut node = Node::new(shards, seed);
    node.holds = locks;
    play_on(&mut node, roles)
}

/// Runs a simulated client for each of `roles` concurrently on `node`, and returns the isolation
/// violations.
pub(super) fn play_on(node: &mut Node, roles: &[Role]) -> Vec<(Wrong, String)> {
    let names = Names::new();
    let rounds = if roles.len() < ROLES.len() { ROUNDS_OF_FEW } else { ROUNDS };
    let host = node.connect();
    for line in names.setup() {
        call(node, host, &line);
    }
    let mut actors: Vec<Actor> =
        roles.iter().map(|role| Actor::new(node.connect(), *role, rounds)).collect();
    let mut eager = 0;
    loop {
        let random = node.random();
        let able: Vec<usize> = (0..actors.len()).filter(|i| !actors[*i].waits).collect();
        if able.is_empty() {
            if !node.step() {
                break;
            }
        } else if !random.is_multiple_of(3) {
            node.step_without_slow();
        } else {
            if random.is_multiple_of(EAGER_TURNS) || !able.contains(&eager) {
                eager = able[node.random() % able.len()];
            }
            let actor = &mut actors[eager];
            actor.waits = true; // stays set once the actor has finished
            if let Some(line) = actor.next(&names, node.random()) {
                node.ask(actor.client, &words(&line));
            }
        }
        for actor in &mut actors {
            if let Some(reply) = node.take_reply(actor.client) {
                actor.received.push(Tree::of(&reply));
                actor.waits = false;
            }
        }
    }
    finish(node, host, &names, &mut actors);
    actors.into_iter().flat_map(|actor| actor.wrongs).collect()
}

/// Checks that all actors have finished, nothing has leaked, and the final state is consistent.
fn finish(node: &mut Node, host: ClientNo, names: &Names, actors: &mut [Actor]) {
    for actor in actors.iter() {
        assert_eq!(actor.left, 0, "{:?} waits for ever at {:?}", actor.role, actor.lines);
    }
    node.drain();
    assert_eq!(node.stray_watches(), [], "marks of nobody");
    let mut updates = BTreeMap::new();
    for actor in actors.iter() {
        if let Role::Counts(copied) = actor.role {
            *updates.entry(copied).or_insert(0) += actor.updates;
        }
    }
    for (copied, updates) in updates {
        let name = if copied { &names.counter[0] } else { &names.solo };
        let lost = call(node, host, &format!("GET {name}")).number() != updates;
        actors[0].expect(!lost, Wrong::Update);
    }
    let sum = call(node, host, &format!("MGET {}", names.accounts.join(" ")));
    actors[0].expect(sum.numbers().iter().sum::<i64>() == TOTAL, Wrong::Sum);
    node.drain();
}

proptest! {
    #[test]
    #[ignore = "all: slow"]
    fn operations_of_several_clients_are_isolated_and_all_end(shards in 1..6u16, seed: u64) {
        for roles in [&ROLES[..], &FOLLOWERS] {
            let wrongs = play(shards, seed, roles, true);
            prop_assert!(wrongs.is_empty(), "{wrongs:?}");
        }
    }
}

/// Shows that the isolation checks detect each kind of violation when locking is disabled.
#[test]
#[ignore = "all: slow"]
fn without_locks_each_check_fails() {
    let mut seen: BTreeMap<Wrong, u64> = BTreeMap::new();
    for seed in 0..SEEDS_WITHOUT_HOLDS {
        for (wrong, _) in play(2 + (seed % 4) as u16, seed, &ROLES, false) {
            *seen.entry(wrong).or_default() += 1;
        }
    }
    for wrong in ALL_WRONGS {
        assert!(seen.contains_key(&wrong), "{wrong:?} is never seen: {seen:?}");
    }
}

/// Number of random seeds that the test with locking disabled tries: far more than are needed to
/// provoke each kind of isolation violation.
const SEEDS_WITHOUT_HOLDS: u64 = 64;
