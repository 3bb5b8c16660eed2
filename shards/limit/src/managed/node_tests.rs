//! Tests how the shards of a node, its router and other nodes divide the work on buckets.

use std::collections::BTreeSet;

use base::link::MemberId;
use base::time::{Nanos, Now};

use super::protocol::{FEATURE_LEVEL, MAX_FRAME_BYTES};
use super::test_node::TestNode;
use super::{Barrier, MalformedFrame, Message, Operation, Outcome, Peer};
use crate::Algorithm::{Concurrency, FixedWindow};
use crate::{Algorithm, LimitRule, Policies, Quota, Scope, Verdict};

const HOUR_MS: u64 = 3_600_000;
const TAKE: Operation = Operation::Take { cost: 1, lease: 0 };
const LOOK: Operation = Operation::Take { cost: 0, lease: 0 };

type Node = TestNode<()>;

fn at(millis: u64) -> Now {
    Now { mono: Nanos(millis * Nanos::MILLISECOND.0), wall_us: millis * 1_000 }
}

fn hourly(algorithm: Algorithm, scope: Scope, rate: u32) -> LimitRule {
    let (quota, period) = (Quota { rate, burst: rate }, at(HOUR_MS).mono);
    LimitRule { name: "l".into(), algorithm, quota, period, scope, cost: 1, ..LimitRule::default() }
}

fn names(count: usize) -> impl Iterator<Item = Vec<u8>> {
    (0..count).map(|key| format!("l:{key}").into_bytes())
}

fn verdicts(node: &mut Node) -> Vec<Verdict> {
    node.take_outcomes().into_iter().map(|(_, outcome)| outcome.verdict).collect()
}

fn last_request(node: &Node) -> Option<(Peer, u64, Operation)> {
    let request = |(to, message)| match message {
        Message::Request(id, _, operation) => Some((to, id, operation)),
        _ => None,
    };
    node.messages().filter_map(request).last()
}

/// A bucket whose home is the member 2. The node has no operation in flight afterwards.
fn remote_bucket(node: &mut Node, now: Now) -> Vec<u8> {
    let is_remote = |name: &Vec<u8>| {
        node.submit((), name, LOOK, now);
        let Some((to, id, _)) = last_request(node) else { return false };
        node.receive(to, Message::Response(id, None), now);
        true
    };
    let name = names(100).find(is_remote).unwrap();
    node.sent.clear();
    node.take_outcomes();
    name
}

fn copies(node: &Node) -> Vec<(Peer, &[u8])> {
    let copy =
        |(to, message)| if let Message::Copy(name, _) = message { Some((to, name)) } else { None };
    node.messages().filter_map(copy).collect()
}

/// Keeps the members reachable until `now`.
fn hear_from(node: &mut Node, members: &[MemberId], now: Now) {
    for member in members {
        node.receive(Peer::Member(*member), Message::Pong(now.mono, FEATURE_LEVEL), now);
    }
}

#[test]
fn all_shards_share_one_bucket_without_the_router() {
    let mut node = Node::with_rule(hourly(FixedWindow, Scope::Node, 10), &[], at(0));
    for shard in (0..3).cycle().take(30) {
        node.shards[shard].submit((), b"l:key", TAKE, at(0));
    }
    // Only the shards run.
    (0..3).cycle().take(60).for_each(|shard| node.run_shard(shard, at(0)));
    let verdicts = verdicts(&mut node);
    let admitted = verdicts.iter().filter(|verdict| **verdict == Verdict::Admit).count();
    assert_eq!((verdicts.len(), admitted), (30, 10));
}

#[test]
fn the_memory_budget_is_that_of_the_node() {
    let policies =
        Policies::default().with_rules(vec![hourly(FixedWindow, Scope::Node, 10)]).into();
    for hash_tag in ["", "{tag}"] {
        let [one, several] = [1, 5].map(|shards| {
            let mut node = Node::new(shards, 500, 1);
            node.set_policies(&policies, Nanos(0));
            let tagged = names(2_000).map(|name| [&name, hash_tag.as_bytes()].concat());
            tagged.for_each(|name| node.submit((), &name, TAKE, at(0)));
            verdicts(&mut node).into_iter().filter(|verdict| *verdict == Verdict::Admit).count()
        });
        assert!((700..800).contains(&one) && one.abs_diff(several) <= 5, "{one}, {several}");
    }
}

#[test]
fn a_shard_decides_no_cluster_limit_before_it_knows_the_members() {
    let mut node = Node::new(1, 16, 1);
    node.members = vec![1, 2];
    let slots = hourly(Concurrency, Scope::Strict, 1);
    node.set_policies(&Policies::default().with_rules(vec![slots]).into(), Nanos(0));
    names(20).for_each(|name| node.shards[0].submit((), &name, TAKE, at(0)));
    node.run_shard(0, at(0));
    assert!(node.take_outcomes().is_empty());
    node.settle(at(0));
    let forwarded = node.messages().filter(|it| matches!(it.1, Message::Request(..))).count();
    assert!(forwarded > 0 && forwarded + node.take_outcomes().len() == 20, "{forwarded}");
}

#[test]
fn a_stalled_shard_delays_only_its_own_buckets() {
    let mut node = Node::with_rule(hourly(Concurrency, Scope::Strict, 1), &[1, 2], at(0));
    node.stalled = Some(1);
    for (id, name) in (1..).zip(names(30)) {
        node.receive(Peer::Member(2), Message::Request(id, &name, TAKE), at(0));
    }
    node.receive(Peer::Member(2), Message::Ping(Nanos(7), FEATURE_LEVEL), at(0));
    assert!(node.messages().any(|(_, it)| it == Message::Pong(Nanos(7), FEATURE_LEVEL)));
    let responses =
        |node: &Node| node.messages().filter(|it| matches!(it.1, Message::Response(..))).count();
    assert_eq!(responses(&node), names(30).filter(|name| node.owner(name) != 1).count());
    node.stalled = None;
    node.settle(at(0));
    assert_eq!(responses(&node), 30);
}

#[test]
fn a_node_with_a_hung_shard_falls_silent_until_that_runs_again() {
    let mut node = Node::with_rule(hourly(Concurrency, Scope::Strict, 1), &[1, 2], at(0));
    node.stalled = Some(node.owner(b"l"));
    node.receive(Peer::Member(2), Message::Request(1, b"l", TAKE), at(0));
    let is_silent = |millis: &u64| {
        node.stalled = node.stalled.filter(|_| *millis < 2_000);
        node.sent.clear();
        node.receive(Peer::Member(2), Message::Ping(Nanos(0), FEATURE_LEVEL), at(*millis));
        !node.messages().any(|(_, message)| matches!(message, Message::Pong(..)))
    };
    let silent = Vec::from_iter((100..4_000).step_by(100).filter(is_silent));
    assert_eq!(silent, Vec::from_iter((1_300..2_500).step_by(100)));
}

#[test]
fn a_request_without_a_response_is_decided_by_the_owning_shard() {
    let mut node = Node::with_rule(hourly(Concurrency, Scope::Strict, 1), &[1, 2], at(0));
    let name = remote_bucket(&mut node, at(0));
    (0..3).for_each(|shard| node.shards[shard].submit((), &name, TAKE, at(0)));
    (100..=3_000).step_by(100).for_each(|millis| hear_from(&mut node, &[2], at(millis)));
    assert!(node.take_outcomes().is_empty());
    hear_from(&mut node, &[2], at(3_100));
    let verdicts = verdicts(&mut node);
    assert_eq!(
        (verdicts.len(), verdicts.iter().filter(|it| **it == Verdict::Admit).count()),
        (3, 1)
    );
}

#[test]
fn responses_to_unknown_requests_are_ignored_and_bad_frames_are_errors() {
    let mut node = Node::with_rule(hourly(Concurrency, Scope::Strict, 1), &[1, 2], at(0));
    let name = remote_bucket(&mut node, at(0));
    node.submit((), &name, TAKE, at(0));
    let (home, id, _) = last_request(&node).unwrap();
    let outcome = Some(Outcome::unlimited(Quota::default()));
    for unknown in [0, id ^ 1, id + 512, id + 1_024, id - 1_024, u64::MAX] {
        node.receive(home, Message::Response(unknown, outcome), at(0));
    }
    assert!(node.take_outcomes().is_empty());
    let mut frame = Vec::new();
    Message::Response(id, outcome).encode(&mut frame);
    assert_eq!(node.router.receive(home, &frame[..frame.len() - 1], Nanos(0)), Ok(0));
    assert_eq!(node.router.receive(home, &frame.repeat(2), Nanos(0)), Ok(2 * frame.len()));
    node.settle(at(0));
    assert_eq!(node.take_outcomes().len(), 1);
    for bad in [&[1, 0, 0, 0, 9][..], &(MAX_FRAME_BYTES as u32 + 1).to_le_bytes()] {
        assert_eq!(node.router.receive(home, bad, Nanos(0)), Err(MalformedFrame));
    }
}

#[test]
fn a_pause_awaits_responses_and_holds_operations_until_the_node_is_a_guest() {
    let mut node = Node::with_rule(hourly(Concurrency, Scope::Strict, 5), &[1, 2], at(0));
    let name = remote_bucket(&mut node, at(0));
    node.submit((), &name, TAKE, at(0));
    let first = last_request(&node).unwrap();
    node.router.begin(Barrier::Pause);
    node.settle(at(0));
    node.submit((), &name, TAKE, at(100));
    assert!(!node.router.is_reached() && last_request(&node) == Some(first));
    let outcome = Some(Outcome::unlimited(Quota::default()));
    node.receive(first.0, Message::Response(first.1, outcome), at(100));
    assert!(node.router.is_reached());
    node.router.become_guest(at(100).mono);
    node.settle(at(100));
    assert!(last_request(&node).is_some_and(|second| second != first));
}

#[test]
fn the_last_save_awaits_every_shard_and_proceeds_in_steps() {
    const KEYS: usize = 3_000;
    let mut node = Node::with_rule(hourly(FixedWindow, Scope::Node, 5), &[], at(0));
    let saved = |node: &Node| -> BTreeSet<Vec<u8>> {
        let buckets = node.shards.iter().flat_map(|shard| shard.output.saved.iter());
        buckets.map(|bucket| bucket.name.to_vec()).collect()
    };
    names(KEYS).for_each(|name| node.submit((), &name, TAKE, at(0)));
    node.run_shard(0, at(1_000));
    assert!((1..=64).contains(&saved(&node).len()));
    node.settle(at(1_000));
    assert_eq!(saved(&node), names(KEYS).collect());

    node.shards.iter_mut().for_each(|shard| shard.output.saved.clear());
    node.stalled = Some(2);
    node.router.begin(Barrier::SaveAll);
    node.settle(at(1_000));
    assert!(!node.router.is_reached());
    node.stalled = None;
    node.receive(Peer::Member(2), Message::Request(1, b"l:late", TAKE), at(1_000));
    assert!(node.router.is_reached() && node.sent.is_empty());
    assert_eq!(saved(&node), names(KEYS).collect());
}

#[test]
fn the_resync_rate_is_that_of_the_node() {
    const KEYS: usize = 6_000;
    let mut node = Node::with_rule(hourly(FixedWindow, Scope::Eventual, 5), &[1], at(0));
    names(KEYS).for_each(|name| node.submit((), &name, TAKE, at(0)));
    node.members = vec![1, 2];
    node.settle(at(10));
    hear_from(&mut node, &[2], at(20));
    node.settle(at(50));
    assert!((4_096..4_100).contains(&copies(&node).len()), "{}", copies(&node).len());
    node.settle(at(100));
    assert_eq!(copies(&node).into_iter().map(|it| it.1).collect::<BTreeSet<_>>().len(), KEYS);
}

#[test]
fn an_exhausted_eventual_bucket_is_copied_only_to_the_reporting_members() {
    let (rule, others) = (hourly(FixedWindow, Scope::Eventual, 2), [2, 3, 4, 5]);
    let mut node = Node::with_rule(rule, &[1, 2, 3, 4, 5], at(0));
    hear_from(&mut node, &others, at(0));
    for member in [3, 5, 5] {
        let report = Message::Request(0, b"l:key", Operation::Charge(2));
        node.receive(Peer::Member(member), report, at(10));
    }
    (100..=2_000).step_by(100).for_each(|millis| hear_from(&mut node, &others, at(millis)));
    assert_eq!(copies(&node), [3, 5].map(|member| (Peer::Member(member), &b"l:key"[..])));
}

#[test]
fn a_sidecar_decides_what_its_node_does_not() {
    let mut node = Node::with_rule(hourly(FixedWindow, Scope::Eventual, 1), &[], at(0));
    node.router.delegate();
    node.settle(at(0));
    let remote = Outcome { remaining: 7, ..Outcome::unlimited(Quota::default()) };
    for (response, remaining) in [(Some(remote), 7), (None, 0)] {
        node.submit((), b"l:key", TAKE, at(0));
        let (to, id, _) = last_request(&node).unwrap();
        assert_eq!(to, Peer::Delegate);
        node.receive(to, Message::Response(id, response), at(0));
        assert_eq!(node.take_outcomes()[0].1.remaining, remaining);
    }
}

#[test]
fn a_sidecar_releases_a_slot_where_it_is_held() {
    // A sidecar has one shard.
    let mut node = Node::new(1, 16, 1);
    let policies = Policies::default().with_rules(vec![hourly(Concurrency, Scope::Strict, 1)]);
    node.set_policies(&policies.into(), at(0).mono);
    node.router.delegate();
    node.settle(at(0));

    // Returns the outcome, and whether the operation is kept for a later report.
    let mut run = |operation, response| {
        node.submit((), b"l:key", operation, at(0));
        let (to, id, _) = last_request(&node).unwrap();
        node.receive(to, Message::Response(id, response), at(0));

        (node.take_outcomes()[0].1, last_request(&node) == Some((to, 0, operation)))
    };
    let release = |ticket| Operation::Release { cost: 1, ticket };
    let confirmed = Some(Outcome::unlimited(Quota::default()));

    for response in [confirmed, None, confirmed] {
        let (taken, _) = run(TAKE, None);
        assert_eq!(taken.verdict, Verdict::Admit);
        assert!(!run(release(taken.ticket), response).1);
    }

    assert!(!run(release(7), confirmed).1);
    assert!(run(release(7), None).1);
}

#[test]
fn a_home_that_has_paused_keeps_no_slot() {
    let [mut caller, mut home] = [1, 2].map(|me| {
        let mut node = Node::with_rule(hourly(Concurrency, Scope::Strict, 2), &[], at(0));
        (node.me, node.members) = (me, vec![1, 2]);
        node.settle(at(0));
        node
    });
    let name = remote_bucket(&mut caller, at(0));
    caller.submit((), &name, TAKE, at(0));
    caller.deliver(&mut home, at(0));
    home.deliver(&mut caller, at(0));
    let ticket = caller.take_outcomes()[0].1.ticket;

    // The home gets the second request and the release only after the caller has given up on it.
    caller.submit((), &name, TAKE, at(0));
    caller.router.link_failed(2, Nanos(0));
    caller.settle(at(0));
    caller.submit((), &name, Operation::Release { cost: 1, ticket }, at(1));
    caller.deliver(&mut home, at(1));
    home.deliver(&mut caller, at(1));
    caller.deliver(&mut home, at(1));
    home.submit((), &name, LOOK, at(1));
    assert_eq!(home.take_outcomes()[0].1.remaining, 2);
}

#[test]
fn a_restarted_node_holds_quotas_until_it_has_caught_up_or_times_out() {
    for (members, released_at) in [(&[][..], 4_000), (&[1], 1_000), (&[1, 2], 1_500)] {
        let mut node = Node::with_rule(hourly(FixedWindow, Scope::Strict, 5), &[], at(0));
        node.await_members(at(0));
        node.submit((), b"l", TAKE, at(0));
        let is_released = |millis: &u64| {
            node.members = if *millis < 1_000 { Vec::new() } else { members.to_vec() };
            node.settle(at(*millis));
            !node.take_outcomes().is_empty() || last_request(&node).is_some()
        };
        assert_eq!((0..10_000).step_by(100).find(is_released), Some(released_at));
    }
}

#[test]
fn a_slow_start_does_not_use_up_the_wait_for_the_members() {
    let mut node = Node::with_rule(hourly(FixedWindow, Scope::Strict, 5), &[], at(0));
    node.await_members(at(0));
    node.settle(at(HOUR_MS));
    node.submit((), b"l", TAKE, at(HOUR_MS));
    let is_decided = [3_000, 4_000].map(|millis| {
        node.settle(at(HOUR_MS + millis));
        !node.take_outcomes().is_empty()
    });
    assert_eq!(is_decided, [false, true]);
}

#[test]
fn a_release_is_repeated_until_the_home_has_it() {
    let mut node = Node::with_rule(hourly(Concurrency, Scope::Strict, 1), &[1, 2], at(0));
    node.router.link_failed(2, Nanos(0));
    node.settle(at(0));
    let release = Operation::Release { cost: 1, ticket: 7 };
    node.submit((), b"l", release, at(0));
    let request_after = |node: &mut Node, seconds: u64| {
        hear_from(node, &[2], at(seconds * 1_000 - 600));
        node.sent.clear(); // lost
        hear_from(node, &[2], at(seconds * 1_000));
        last_request(node)
    };
    let (to, id, operation) = request_after(&mut node, 1).expect("the release");
    assert_eq!((to, operation), (Peer::Member(2), release));
    assert_eq!(request_after(&mut node, 2), Some((to, id, release)));
    node.router.begin(Barrier::Pause);
    node.settle(at(2_000));
    assert!(!node.router.is_reached());
    node.receive(to, Message::Response(id, None), at(2_000));
    assert_eq!((request_after(&mut node, 3), node.router.is_reached()), (None, true));
}

#[test]
fn the_old_process_of_an_upgrade_releases_its_slots_at_the_members() {
    let mut node = Node::with_rule(hourly(Concurrency, Scope::Strict, 1), &[1, 2], at(0));
    node.router.become_guest(Nanos(0));
    hear_from(&mut node, &[2], at(0));
    // About half of these buckets had their home on the node itself.
    for (ticket, name) in (0..).zip(names(10)) {
        node.submit((), &name, Operation::Release { cost: 1, ticket }, at(0));
    }
    let released = node.messages().filter_map(|sent| match sent {
        (Peer::Member(2), Message::Request(_, _, Operation::Release { ticket, .. })) => {
            Some(ticket)
        }
        _ => None,
    });
    // A release may be sent more than once.
    assert_eq!(released.collect::<BTreeSet<_>>(), (0..10).collect());
}

#[test]
fn a_rerouted_request_is_refunded_at_the_home_that_responds_late() {
    let mut node = Node::with_rule(hourly(FixedWindow, Scope::Strict, 1_000), &[1, 2], at(0));
    let name = remote_bucket(&mut node, at(1_000));
    node.submit((), &name, Operation::Take { cost: 3, lease: 0 }, at(1_000));
    let (home, id, _) = last_request(&node).unwrap();
    node.router.link_failed(2, at(1_000).mono);
    node.settle(at(1_000));
    let late = Outcome { ticket: 7, leased: 2, ..Outcome::unlimited(Quota::default()) };
    node.receive(home, Message::Response(id, Some(late)), at(1_000));
    assert_eq!(last_request(&node), Some((home, 0, Operation::Release { cost: 5, ticket: 7 })));
}
