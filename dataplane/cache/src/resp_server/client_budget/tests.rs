//! Tests of the sums of the budget, and of the holds and evictions that follow from them.

use std::sync::Arc;

use shards::ids::ClientId;
use shards::session::{Session, SharedLink, Topics};
use shards::time::Now;

use super::*;
use crate::resp_server::budget_hold::held_from;
use crate::shard::CacheHandle;

const ALONE: OtherShards =
    OtherShards { total: 0, referenced: 0, unstored: 0, popped: 0, candidate: 0 };

fn key(index: u32) -> ConnKey {
    ConnKey { index, generation: 0 }
}

fn evictable(bytes: usize) -> Charge {
    Charge { bytes, is_evictable: true, ..Charge::default() }
}

fn budget(shards: usize) -> ClientBudget {
    ClientBudget {
        limit: 1_000,
        configured: 1_000,
        share: 1_000 / shards,
        ..ClientBudget::default()
    }
}

fn proxied(bytes: usize, output: usize) -> ProxiedMemory {
    ProxiedMemory { bytes, output, has_popped_data: false }
}

#[test]
fn the_sum_of_all_clients_counts() {
    let mut budget = budget(1);
    budget.charge(key(0), evictable(600));
    budget.charge(key(7), evictable(400));
    assert!(!budget.must_evict(ALONE));

    budget.charge(key(7), evictable(401));
    assert!(budget.must_evict(ALONE));

    budget.release(key(0));
    assert_eq!(budget.total, 401);
    assert!(!budget.must_evict(ALONE));
}

#[test]
fn a_shard_exceeds_its_share_until_it_has_the_largest_client_of_a_full_node() {
    let mut budget = budget(4);
    budget.charge(key(0), evictable(500));

    assert!(!budget.must_evict(OtherShards { total: 500, candidate: 300, ..ALONE }));
    assert!(!budget.must_evict(OtherShards { total: 700, candidate: 700, ..ALONE }));
    assert!(budget.must_evict(OtherShards { total: 700, candidate: 400, ..ALONE }));
}

#[test]
fn the_receivers_of_one_value_share_it() {
    let mut budget = budget(1);
    for index in 0..10 {
        budget.charge(key(index), Charge { referenced: 500, ..evictable(510) });
    }

    budget.unstored = 500;
    assert_eq!(budget.usage(ALONE), 600);
    assert!(!budget.must_evict(ALONE));

    // Each client has a value of its own, which another shard has deleted.
    assert!(budget.must_evict(OtherShards { unstored: 5_000, ..ALONE }));
}

#[test]
fn the_ceiling_of_the_node_ignores_a_reply_with_a_stored_value() {
    let mut budget = budget(1);
    budget.charge(key(0), Charge { referenced: 5_000, ..evictable(5_010) });
    assert!(budget.must_evict(ALONE));

    budget.configured = 0;
    assert!(!budget.must_evict(ALONE));
}

#[test]
fn the_readers_of_one_stored_value_do_not_add_to_the_memory_of_the_node() {
    let node = [Arc::<CacheHandle>::default(), Arc::default()];
    for shard in &node {
        let mut budget = budget(2);
        budget.charge(key(0), Charge { referenced: 5_000, ..evictable(5_010) });
        budget.publish(&shard.client_memory);
        shard.loop_stats.pending_output_bytes.set(5_000);
    }

    assert_eq!(CacheHandle::redis_client_bytes(&node), 20);
}

#[test]
fn only_an_excess_that_grows_holds_all_commands() {
    let mut budget = budget(1);
    budget.charge(key(0), evictable(3_000));
    assert_eq!(budget.follow_excess(ALONE, Nanos(0)), Hold::LongReplies);

    budget.charge(key(1), evictable(200));
    assert_eq!(budget.follow_excess(ALONE, READ_TIME), Hold::All);

    budget.release(key(0));
    assert_eq!(budget.follow_excess(ALONE, READ_TIME), Hold::None);
}

#[test]
fn an_excess_of_popped_data_holds_only_pops_and_gives_time_to_read() {
    let mut budget = budget(1);
    let consumer = Charge { has_popped_data: true, ..evictable(3_000) };
    budget.charge(key(0), consumer);
    assert_eq!(budget.follow_excess(ALONE, Nanos(0)), Hold::LongReplies);

    budget.update_proxied(
        key(1),
        ProxiedMemory { has_popped_data: true, ..proxied(3_000, 3_000) },
        &Topics::default(),
    );
    assert_eq!(budget.follow_excess(ALONE, READ_TIME), Hold::Pops);
    assert!(budget.charge_of(key(1)).has_popped_data);

    assert!(budget.spares_pops(Hold::Pops, READ_TIME));
    assert!(!budget.spares_pops(Hold::All, READ_TIME), "all other clients would wait");
    assert!(!budget.spares_pops(Hold::Pops, pops::POP_READ_TIME));

    let no_room = || {
        Some(room::Room { free: 2 << 20, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
    };
    assert!(!room::with_source(no_room, || budget.spares_pops(Hold::Pops, READ_TIME)));
}

#[test]
fn only_popped_data_may_exceed_the_setting_and_only_by_half() {
    let is_exceeded = |own, popped_elsewhere| {
        let mut budget = budget(2);
        budget.charge(key(0), own);
        budget.is_exceeded(OtherShards {
            total: popped_elsewhere,
            popped: popped_elsewhere,
            ..ALONE
        })
    };
    let consumer = |bytes| Charge { has_popped_data: true, ..evictable(bytes) };

    assert!(!is_exceeded(consumer(1_500), 0));
    assert!(is_exceeded(consumer(1_501), 0));

    assert!(!is_exceeded(evictable(1_000), 100));
    assert!(is_exceeded(evictable(1_001), 100));
    assert!(is_exceeded(evictable(600), 901));
}

#[test]
fn a_shared_link_does_not_wait_for_its_pops() {
    let mut budget = budget(1);
    budget.charge(key(1), evictable(3_000));

    let mut conn = Conn::new(key(0), Session::new(ClientId(1), true, Now::default()));
    conn.session.awaits_pop = true;
    assert_eq!(held_from(&conn), Hold::Pops);

    conn.session.link = Some(SharedLink::Proxy { can_drain: true });
    assert_eq!(held_from(&conn), Hold::All);

    conn.reply.bytes = vec![0; LONG_REPLY_BYTES];
    assert!(!budget.may_wait_for_reader(&conn));

    conn.session.link = None;
    assert!(budget.may_wait_for_reader(&conn));
}

#[test]
fn pops_run_unread_only_if_their_waiting_requests_do_not_fit() {
    let budget = ClientBudget { limit: 8 << 20, ..ClientBudget::default() };
    let exemption = |input, max_input| budget.exemption(input, LONG_REPLY_BYTES, max_input);

    assert_eq!(exemption(10_000, u64::MAX), pops::BackpressureExemption::None);
    assert_eq!(exemption(2 << 20, u64::MAX), pops::BackpressureExemption::AllButPops);
    assert_eq!(exemption(3 << 20, u64::MAX), pops::BackpressureExemption::All);
    assert_eq!(exemption(10_000, 9_000), pops::BackpressureExemption::All);
}

#[test]
fn subscribers_hold_only_publishers() {
    let mut budget = budget(1);

    for bytes in [1_001, 3_000] {
        budget.charge(key(0), Charge { is_subscriber: true, ..evictable(bytes) });
        assert_eq!(budget.follow_excess(ALONE, Nanos(0)), Hold::Publishers);
    }
}

#[test]
fn clients_of_the_proxy_port_share_the_budget() {
    let mut budget = ClientBudget { limit: 20_000, share: 20_000, ..ClientBudget::default() };
    budget.charge(key(0), evictable(9_000));
    budget.update_proxied(key(1), proxied(11_000, 0), &Topics::default());
    assert!(!budget.must_evict(ALONE));

    budget.update_proxied(key(1), proxied(12_000, 0), &Topics::default());
    let order = budget.recount([(key(0), evictable(9_000))].into_iter());
    assert_eq!(order, [(key(1), 12_000), (key(0), 9_000)]);
    assert!(budget.must_evict(ALONE));

    assert!(!budget.release_proxied(ConnKey { index: 1, generation: 1 }));
    assert!(budget.release_proxied(key(1)));
    assert_eq!(budget.total, 9_000);
}

#[test]
fn a_client_of_the_proxy_port_has_time_to_read_its_replies() {
    let mut budget = budget(1);
    budget.update_proxied(key(0), proxied(9_000, 8_000), &Topics::default());
    budget.update_proxied(key(1), proxied(9_000, 8_000), &Topics::default());
    budget.update_proxied(key(2), proxied(9_000, 100), &Topics::default());
    budget.proxied.watch_outputs(Nanos(0));
    assert!(budget.proxied.may_still_read(key(0), Nanos(1)));
    assert!(!budget.proxied.may_still_read(key(2), Nanos(1)), "it mostly holds requests");

    budget.update_proxied(key(0), proxied(9_500, 8_500), &Topics::default());
    budget.update_proxied(key(1), proxied(8_000, 7_000), &Topics::default());
    assert!(!budget.proxied.may_still_read(key(0), READ_TIME));
    assert!(budget.proxied.may_still_read(key(1), READ_TIME));
}

#[test]
fn exempt_clients_count_but_are_no_candidates() {
    let mut budget = budget(1);
    let exempt = Charge { bytes: 2_000, ..Charge::default() };
    budget.charge(key(0), exempt);
    assert!(!budget.must_evict(ALONE));

    let clients = [(key(0), exempt), (key(1), evictable(10)), (key(2), evictable(20))];
    assert_eq!(budget.recount(clients.into_iter()), [(key(2), 20), (key(1), 10)]);
    assert!(budget.must_evict(ALONE));
}
