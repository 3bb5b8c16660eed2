//! Tests of `maxmemory` and eviction.

use std::cell::Cell;

use base::room::{Room, with_source};
use store::NextTick;

use super::*;
use crate::ids::ShardId;
use crate::memory_budget::MemoryBudget;
use crate::partition::Partition;

#[test]
fn memory_limits() {
    let settings = Settings { maxmemory: 1 << 20, ..Settings::default() };
    let mut client = Client::new(settings);
    let value = "v".repeat(1_000);
    let mut refused = 0;
    for n in 0..2_000 {
        refused += usize::from(client.run_line(&format!("SET k{n} {value}")).starts_with("-OOM"));
    }
    assert!(refused > 900 && client.shard.store.memory_used() < (1 << 20) + 20_000, "{refused}");
    assert_eq!(client.run_line("GET k0").len(), 1_006);
    client.run_line("CONFIG SET maxmemory-policy allkeys-lru");
    for n in 0..2_000 {
        assert_eq!(client.run_line(&format!("SET k{n} {value}")), "+OK");
    }
    assert!(client.shard.stats.evicted_keys.get() > 900);
    assert!(client.shard.store.memory_used() < (1 << 20) + 20_000);
    assert_eq!(client.run_line("GET k1999").len(), 1_006);
}

#[test]
fn expired_keys_make_room_before_a_write_is_refused_or_a_key_evicted() {
    for policy in [EvictionPolicy::NoEviction, EvictionPolicy::AllKeysRandom] {
        let (mut client, value) = (limited(16, policy), "v".repeat(1_000));
        for n in 0..2_000 {
            client.run_line(&format!("SET old:{n} {value} PX 100"));
        }
        client.shard.settings.maxmemory = client.shard.memory_used() as u64 + 20_000;
        client.now.wall_us += 100_000;
        assert_eq!(client.shard.store.tick(client.now, 1), NextTick::Soon);
        for n in 0..1_900 {
            assert_eq!(client.run_line(&format!("SET new:{n} {value}")), "+OK");
        }
        assert_eq!(client.shard.stats.evicted_keys.get(), 0);
        assert!(client.shard.stats.expired_keys.get() > 1_800);
    }
}

/// Even an empty shard uses memory, so the lowest `maxmemory` leaves room for no key.
#[test]
fn nothing_fits_under_the_lowest_limit() {
    let mut client = Client::new(Settings { maxmemory: 1, ..Settings::default() });
    assert!(client.run_line("SET k v").starts_with("-OOM"));
    assert!(client.run_line("EVAL return(redis.call('set','k','v')) 0").starts_with("-OOM"));
    client.run_line("CONFIG SET maxmemory 0");
    assert_eq!(client.run_line("SET k v"), "+OK");
}

/// After large writes or a lowered limit, the excess is evicted in steps, even without further
/// writes.
#[test]
#[ignore = "ci: slow"]
fn excess_memory_is_evicted_in_steps() {
    let mut client = limited(16, EvictionPolicy::AllKeysLru);
    for n in 0..40_000 {
        client.run_line(&format!("SET small:{n} {n:060}"));
    }
    let long = "v".repeat(1 << 20);
    for n in 0..40 {
        client.run_line(&format!("SET long:{n} {long}"));
    }
    let limit = |client: &Client| client.shard.settings.maxmemory as usize;
    let used = |client: &Client| client.shard.store.memory_used();
    assert!(used(&client) > limit(&client), "more than 64 small keys a write would have to go");
    let shrink = |client: &mut Client| {
        let mut steps = 0;
        while client.shard.evict_excess(128, client.now) {
            steps += 1;
            assert!(steps < 100_000, "it ends");
        }
        steps
    };
    assert!(shrink(&mut client) > 1, "in steps");
    assert!(used(&client) <= limit(&client));
    client.shard.settings.maxmemory = 8 << 20;
    assert!(shrink(&mut client) > 0);
    assert!(used(&client) <= 8 << 20);
    client.shard.settings.policy = EvictionPolicy::NoEviction;
    client.shard.settings.maxmemory = 1;
    let before = used(&client);
    assert!(!client.shard.evict_excess(128, client.now));
    assert_eq!(used(&client), before, "noeviction lets nothing go");
}

/// Two shards under one limit of `mib` MiB.
fn two_shards(mib: u64, policy: EvictionPolicy) -> [Client; 2] {
    let budget = Arc::new(MemoryBudget::new(2));
    [0, 1].map(|id| {
        let mut client = limited(mib, policy);
        client.shard =
            client.shard.in_node(ShardId(id), Partition::new(2).unwrap()).within(budget.clone());
        client
    })
}

#[test]
fn a_shard_far_below_the_limit_publishes_its_memory_rarely() {
    let [mut client, _] = two_shards(16, EvictionPolicy::NoEviction);
    let budget = client.shard.budget.clone().unwrap();
    let value = "v".repeat(100);

    let mut published = std::collections::BTreeSet::new();
    for number in 0..2_000 {
        assert_eq!(client.run_line(&format!("SET k{number} {value}")), "+OK");
        published.insert(budget.total());
    }

    assert!((2..20).contains(&published.len()), "{published:?}");
}

#[test]
fn allowances_keep_the_node_within_its_limit() {
    let mut shards = two_shards(4, EvictionPolicy::NoEviction);
    let value = "v".repeat(1_000);

    let mut refused = 0;
    for number in 0..6_000 {
        let reply = shards[number % 2].run_line(&format!("SET k{number} {value}"));
        refused += usize::from(reply.starts_with("-OOM"));
    }

    let used: usize = shards.iter().map(|client| client.shard.memory_used()).sum();
    assert!(refused > 1_000 && used.abs_diff(4 << 20) < 20_000, "{refused} refused, {used} bytes");
}

fn room_of(free: u64) -> Option<Room> {
    Some(Room { free, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
}

fn four_units() -> Option<Room> {
    room_of(8 << 20)
}

#[test]
fn the_ceiling_refuses_writes_and_evicts_nothing() {
    for maxmemory in [0, 16] {
        let [mut client, _] = two_shards(maxmemory, EvictionPolicy::AllKeysLru);
        client.shard.memory_ceiling = 2 << 20;
        let long = with_source(four_units, || client.run_line("SETRANGE long 8000000 x"));
        assert!(long.starts_with("-OOM"));

        let value = "v".repeat(1_000);
        let replies = (0..3_000).map(|n| client.run_line(&format!("SET k{n} {value}")));
        assert!(replies.filter(|reply| reply.starts_with("-OOM")).count() > 900);
        assert!(client.shard.memory_used().abs_diff(2 << 20) < 100_000);
        assert_eq!(client.shard.stats.evicted_keys.get(), 0);

        (0..500).for_each(|n| assert_eq!(client.run_line(&format!("DEL k{n}")), ":1"));
        assert_eq!(client.run_line("SET again 1"), "+OK");
    }
}

#[test]
fn an_evicting_cache_goes_on_below_a_ceiling_close_to_maxmemory() {
    let mut client = limited(4, EvictionPolicy::AllKeysLru);
    client.shard.memory_ceiling = 3_500_000;
    let value = "v".repeat(1_000);

    (0..6_000).for_each(|n| assert_eq!(client.run_line(&format!("SET k{n} {value}")), "+OK"));
    assert!(client.shard.memory_used() < 3_600_000);

    for n in 0..200 {
        client.shard.memory_ceiling -= 5_000;
        assert_eq!(client.run_line(&format!("SET later{n} {value}")), "+OK");
    }
    assert!(client.shard.memory_used() < 2_600_000);
}

#[test]
fn a_sudden_fall_of_the_ceiling_slows_writers_down_and_refuses_none() {
    let mut client = limited(4, EvictionPolicy::AllKeysLru);
    let value = "v".repeat(1_000);
    (0..3_000).for_each(|n| assert_eq!(client.run_line(&format!("SET k{n} {value}")), "+OK"));

    client.shard.memory_ceiling = 2_500_000;
    client.shard.publish_memory_usage();
    assert_eq!(client.run_line(&format!("SET first {value}")), "+OK");
    assert!(client.shard.eviction_backlog().is_some());

    while client.shard.evict_excess(128, client.now) {}
    assert_eq!(client.shard.eviction_backlog(), None);
    assert!(client.shard.memory_for_limit() <= 2_500_000);
}

#[test]
fn writes_that_outgrow_eviction_are_refused_at_the_ceiling() {
    let mut client = limited(2, EvictionPolicy::AllKeysLru);
    (0..20_000).for_each(|n| assert_eq!(client.run_line(&format!("SET k{n} 1")), "+OK"));
    client.shard.memory_ceiling = client.shard.memory_for_limit().max(1 << 20);

    let value = "v".repeat(15_000);
    let mut replies = (0..60).map(|n| client.run_line(&format!("SET long{n} {value}")));
    assert!(replies.any(|reply| reply.starts_with("-OOM")));
    assert!(client.shard.memory_for_limit() < client.shard.memory_ceiling + 100_000);
}

#[test]
fn only_a_large_script_fails_for_lack_of_room() {
    let mut client = limited(0, EvictionPolicy::NoEviction);
    client.shard.memory_ceiling = 100 << 20;

    with_source(four_units, || {
        let reply = client.run_atomically("EVAL return(string.rep('x',2e7)) 0");
        assert!(reply.contains("not enough memory"), "{reply:.100}");
        assert_eq!(client.run_line("EVAL return(redis.call('incr','small')) 0"), ":1");
    });
}

#[test]
fn a_node_without_room_loses_no_element_and_can_be_emptied() {
    let just_below_the_mark = || room_of(4 << 20);
    let mut client = limited(0, EvictionPolicy::NoEviction);
    let long = "x".repeat(200_000);
    client.run_line(&format!("RPUSH queue a {long} {long}"));
    client.run_line(&format!("HSET job payload {long}"));
    client.shard.memory_ceiling = 100 << 20;

    with_source(just_below_the_mark, || {
        assert!(client.run_line("LPOP queue 3").starts_with("-OOM"));
        assert_eq!(client.run_line("LLEN queue"), ":3");

        let script = r"redis.call('lpop','queue')return#redis.call('hget','job','payload')";
        assert_eq!(client.run_atomically(&format!("EVAL {script} 0")), "*1 :200000");

        assert!(client.run_line("SCAN 0").contains("job"));
        assert_eq!(client.run_line("DEL job"), ":1");
        assert_eq!(client.run_line("FLUSHALL"), "+OK");
    });
}

#[test]
fn a_script_without_room_to_end_is_refused_before_its_first_write() {
    let last_unit = || room_of(2 << 20);
    let mut client = limited(0, EvictionPolicy::NoEviction);
    client.run_line("RPUSH queue a");
    client.shard.memory_ceiling = 1 << 20;
    client.shard.publish_memory_usage();

    with_source(last_unit, || {
        let reply = client.run_atomically("EVAL return(redis.call('lpop','queue')) 0");
        assert!(reply.contains("OOM"), "{reply}");
        assert_eq!(client.run_line("EVAL return(redis.call('llen','queue')) 0"), ":1");

        assert!(client.run_line("SCRIPT LOAD return(2)").starts_with("-OOM"));
        assert_eq!(client.run_line("LPOP queue"), "$1 a");
    });

    let stats = &client.shard.stats;
    assert_eq!([stats.refused_script_memory.get(), stats.refused_out_of_memory.get()], [1, 0]);
}

#[test]
fn a_small_script_that_has_popped_ends_even_if_the_room_does() {
    thread_local! {
        static NEXT_FREE: Cell<u64> = const { Cell::new(0) };
        static LATER_FREE: Cell<u64> = const { Cell::new(0) };
    }
    let only_at_first = || room_of(NEXT_FREE.replace(LATER_FREE.get()));

    // Only a script below a quarter of a unit may take the last unit.
    for (copies, later_free) in [(2, 0), (4, 3 << 20), (8, 4 << 20)] {
        let mut client = limited(0, EvictionPolicy::NoEviction);
        client.run_line(&format!("RPUSH queue {}", "x".repeat(50_000)));
        client.shard.memory_ceiling = 100 << 20;
        client.shard.publish_memory_usage();
        NEXT_FREE.set(8 << 20);
        LATER_FREE.set(later_free);

        let script =
            format!("return(redis.call('rpush','done',redis.call('lpop','queue'):rep({copies})))");
        let reply =
            with_source(only_at_first, || client.run_atomically(&format!("EVAL {script} 0")));
        assert_eq!(reply, "*1 :1", "{copies} copies");
    }
}

#[test]
fn below_the_reserve_only_short_values_are_read() {
    let mut client = limited(0, EvictionPolicy::NoEviction);
    client.run_line(&format!("MSET short 1 long {}", "x".repeat(10_000)));
    client.shard.memory_ceiling = 100 << 20;

    let mut read =
        |source: base::room::Source, line: &str| with_source(source, || client.run_line(line));
    assert!(read(|| room_of(4 << 20), "GET long").starts_with("$10000"));
    assert!(read(|| room_of(2 << 20), "GET long").starts_with("-OOM"));
    assert_eq!(read(|| room_of(2 << 20), "GET short"), "$1 1");
}

#[test]
fn entries_that_are_never_acknowledged_stop_at_the_end_of_the_room() {
    let mut client = limited(0, EvictionPolicy::NoEviction);
    (1..=3).for_each(|n| _ = client.run_line(&format!("XADD s {n}-1 field value")));
    client.run_line("XGROUP CREATE s g 0");
    client.run_line("XREADGROUP GROUP g c COUNT 1 STREAMS s >");
    client.shard.memory_ceiling = 100 << 20;

    let mut run = |line: &str| with_source(|| room_of(3 << 20), || client.run_line(line));
    assert!(run("XREADGROUP GROUP g c STREAMS s >").starts_with("-OOM"));
    assert!(run("XREADGROUP GROUP g c STREAMS s 0").contains("1-1"));
    assert_eq!(run("XACK s g 1-1"), ":1");
    assert!(run("XREADGROUP GROUP g c COUNT 1 NOACK STREAMS s >").contains("2-1"));
}

#[test]
fn commands_that_maxmemory_allows_stop_growing_at_the_end_of_the_room() {
    let mut client = limited(0, EvictionPolicy::NoEviction);
    client.run_line("SADD s a b");
    client.run_line("HSET h f v");
    client.shard.memory_ceiling = 1;

    let lines = ["EXPIRE s 99", "HEXPIRE h 99 FIELDS 1 f", "SMOVE s t a", "RENAME t u", "MOVE u 1"];
    for line in lines {
        let reply = with_source(|| room_of(3 << 20), || client.run_line(line));
        assert!(reply.starts_with("-OOM"), "{line}: {reply}");

        client.run_line("MULTI");
        client.run_line(line);
        let reply = with_source(|| room_of(3 << 20), || client.run_line("EXEC"));
        assert!(reply.starts_with("-EXECABORT"), "{line}: {reply}");

        let reply = with_source(four_units, || client.run_line(line));
        assert!(!reply.starts_with('-'), "{line}: {reply}");
    }
}

#[test]
fn a_long_deletion_on_several_shards_may_use_the_reserve() {
    let mut client = limited(0, EvictionPolicy::NoEviction);
    client.shard.memory_ceiling = 100 << 20;
    let keys: Vec<_> = (0..5_000).map(|n| format!("key:{n:016}")).collect();

    let has_room = |name: &'static str| {
        let words: Vec<_> = [name].into_iter().chain(keys.iter().map(String::as_str)).collect();
        let args = OwnedArgs::of(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>());
        let spec = lookup(name.as_bytes()).unwrap();

        let reserve =
            || reserve_for_operation(&client.shard, &client.session, spec, &args.as_args());
        with_source(|| room_of(4 << 20), reserve).is_ok()
    };

    assert_eq!(["del", "unlink", "mget", "mset"].map(has_room), [true, true, false, false]);
}

#[test]
fn a_removal_that_is_too_long_for_the_journal_keeps_the_rest_and_its_expiry() {
    let mut client = limited(0, EvictionPolicy::NoEviction);
    let padding = "x".repeat(5_000);
    for key in ["some", "all"] {
        (0..1_000).for_each(|n| _ = client.run_line(&format!("ZADD {key} {n} {n}{padding}")));
        client.run_line(&format!("EXPIRE {key} 100"));
    }

    let recorder = store::journal::Recorder::new(crate::ids::ShardId(0));
    client
        .shard
        .store
        .record_changes(recorder, crate::ids::SlotId::FIRST..=crate::ids::SlotId::LAST);
    client.shard.memory_ceiling = 100 << 20;

    with_source(four_units, || {
        assert_eq!(client.run_line("ZREMRANGEBYRANK some 1 -3"), ":997");
        assert_eq!(client.run_line("ZREMRANGEBYSCORE all -inf inf"), ":1000");
    });
    assert_eq!(client.run_line("ZCOUNT some 1 997"), ":0");
    assert_eq!(client.run_line("ZCARD some"), ":3");
    assert_eq!(client.run_line("TTL some"), ":100");
    assert_eq!(client.run_line("EXISTS all"), ":0");
}

#[test]
fn parts_share_the_allowance_and_evict_once_it_has_ended() {
    let [mut client, _] = two_shards(16, EvictionPolicy::AllKeysLru);
    let budget = client.shard.budget.clone().unwrap();
    assert_eq!(client.run_line("SET first 1"), "+OK");
    client.shard.publish_memory_usage();

    client.shard.evict_for_part(8, client.now);
    let published = budget.total();
    assert_eq!(client.run_line(&format!("SET second {}", "v".repeat(1_000))), "+OK");
    client.shard.evict_for_part(8, client.now);
    assert_eq!(budget.total(), published);

    client.shard.settings.maxmemory = 1;
    client.shard.evict_for_part(8, client.now);
    assert_eq!(client.run_line("DBSIZE"), ":0");
}

#[test]
fn a_lower_limit_ends_the_allowance() {
    let [mut client, _] = two_shards(16, EvictionPolicy::NoEviction);
    assert_eq!(client.run_line("SET k 1"), "+OK");
    assert_eq!(client.run_line("SET k 2"), "+OK");

    client.shard.settings.maxmemory = 1;

    assert!(client.run_line("SET k 3").starts_with("-OOM"));
}

/// Runs a command on the first shard, and then runs eviction on each shard that was asked to evict.
fn say_and_evict(shards: &mut [Client; 2], line: &str) -> String {
    let reply = shards[0].run_line(line);
    let now = shards[0].now;
    for round in 0.. {
        let Some(woken) = shards.iter_mut().find_map(|client| client.shard.effects.evict.pop())
        else {
            break;
        };
        while shards[usize::from(woken.0)].shard.evict_excess(128, now) {}
        assert!(round < 1_000, "the shards wake each other without end");
    }
    reply
}

#[test]
#[ignore = "ci: slow"]
fn the_coldest_keys_of_the_node_are_evicted_whichever_shard_is_fuller() {
    let value = "v".repeat(1_000);
    for policy in [EvictionPolicy::AllKeysLru, EvictionPolicy::AllKeysLfu] {
        let mut shards = two_shards(4, policy);
        (0..2_000).for_each(|n| drop(shards[1].run_line(&format!("SET idle:{n} {value}"))));
        shards[0].now.mono.0 += 3_000_000_000;
        for n in 1..=2_800 {
            assert_eq!(say_and_evict(&mut shards, &format!("RPUSH hot {value}")), format!(":{n}"));
        }
        assert!(shards[1].shard.stats.evicted_keys.get() > 500);
    }
}

#[test]
fn writes_are_refused_once_no_shard_has_a_key_to_evict() {
    let value = "v".repeat(1_000);
    let mut shards = two_shards(2, EvictionPolicy::VolatileLru);
    (0..200).for_each(|n| drop(shards[1].run_line(&format!("SET k{n} {value} EX 999"))));
    let push = format!("RPUSH list {value}");
    let accepted =
        (0..5_000).take_while(|_| say_and_evict(&mut shards, &push).starts_with(':')).count();
    assert!((500..2_100).contains(&accepted), "{accepted}");
    assert_eq!(shards[1].shard.store.len(DbId(0)), 0);
}

#[test]
#[ignore = "ci: slow"]
fn idle_keys_with_one_hash_tag_are_evicted() {
    let value = "v".repeat(1_000);
    for policy in [EvictionPolicy::AllKeysLru, EvictionPolicy::VolatileLru] {
        let mut client = limited(6, policy);
        (0..4_500).for_each(|n| drop(client.run_line(&format!("SET {{old}}{n} {value} EX 999"))));
        client.now.mono.0 += 3_000_000_000;
        (0..3_000).for_each(|n| drop(client.run_line(&format!("SET new{n} {value} EX 999"))));
        let kept =
            (0..3_000).filter(|n| client.run_line(&format!("EXISTS new{n}")) == ":1").count();
        assert!(kept > 2_850, "{policy:?}: {kept}");
    }
}

#[test]
fn a_script_in_a_transaction_evicts_nothing() {
    let mut client = limited(1, EvictionPolicy::AllKeysLru);
    for line in
        ["MULTI", "SETRANGE big 2000000 x", "EVAL return(redis.call('incr','n')) 0", "STRLEN big"]
    {
        client.run_line(line);
    }
    assert_eq!(client.run_line("EXEC"), "*3 :2000001 :1 :2000001");
}

#[test]
fn the_memory_of_a_script_grows_with_the_data() {
    let mut client = Client::new(Settings { script_memory_limit: 2 << 20, ..Settings::default() });

    // A script does not yield within a transaction.
    client.run_line("MULTI");
    client.run_line("EVAL return#string.rep('x',2e7) 0");
    let reply = client.run_line("EXEC");
    assert!(reply.contains("not enough memory"), "{reply}");

    client.run_line("SETRANGE big 19999999 x");
    assert_eq!(client.run_line("EVAL return#redis.call('get','big') 0"), ":20000000");
}

#[test]
#[ignore = "ci: slow"]
fn a_sorted_set_shrinks_with_its_members() {
    let mut client = Client::new(Settings::default());
    (0..20_000).for_each(|n| drop(client.run_line(&format!("ZADD z {n} {n:020}"))));
    let usage =
        |client: &mut Client| client.run_line("MEMORY USAGE z")[1..].parse::<usize>().unwrap();
    let full = usage(&mut client);
    (0..20_000)
        .filter(|n| n % 100 != 0)
        .for_each(|n| drop(client.run_line(&format!("ZREM z {n:020}"))));
    assert!(usage(&mut client) < full / 10, "{} of {full}", usage(&mut client));
    (0..20_000).for_each(|n| drop(client.run_line(&format!("ZADD z {n} {n:020}"))));
    assert_eq!(client.run_line("ZCARD z"), ":20000");
    assert!(usage(&mut client) < full * 5 / 4, "the places of removed members are used again");
}

#[test]
fn freed_heap_memory_is_reported_for_trimming() {
    let mut client = Client::new(Settings::default());
    let settle = |client: &mut Client| {
        while client.shard.store.tick(client.now, 256) == NextTick::Soon {}
        client.shard.stats.heap_trim_requests.get()
    };
    (0..400).for_each(|n| drop(client.run_line(&format!("SETRANGE k{n} 50000 x"))));
    assert_eq!(settle(&mut client), 0);
    client.run_line("FLUSHALL");
    assert_eq!(settle(&mut client), 1);
    client.run_line("MEMORY PURGE");
    assert_eq!(settle(&mut client), 2);
}

#[test]
#[ignore = "ci: slow"]
fn a_script_with_a_large_heap_requests_a_trim() {
    let mut client = Client::new(Settings::default());
    for (bytes, requests) in [(100, 0), (16 << 20, 1), (100, 1)] {
        // A script does not yield within a transaction.
        for line in ["MULTI", &format!("EVAL return#string.rep('x',{bytes}) 0"), "EXEC"] {
            client.run_line(line);
        }
        client.shard.measure(client.now, [0, 0]);
        assert_eq!(client.shard.stats.heap_trim_requests.get(), requests);
    }
}

#[test]
fn lazily_freed_memory_does_not_count_towards_the_limit() {
    let mut client = limited(8, EvictionPolicy::AllKeysLru);
    for n in 0..1_000 {
        client.run_line(&format!("SET k{n} {}", "v".repeat(10_000)));
    }
    let evicted = client.shard.stats.evicted_keys.get();
    assert!(evicted > 0, "full");
    assert_eq!(client.run_line("FLUSHALL"), "+OK");
    assert_eq!(client.run_line("SET a 1"), "+OK");
    assert_eq!(client.run_line("SET b 2"), "+OK");
    assert_eq!(client.run_line("MGET a b"), "*2 $1 1 $1 2");
    assert_eq!(client.shard.stats.evicted_keys.get(), evicted);

    let mut client = limited(8, EvictionPolicy::NoEviction);
    assert_eq!(client.run_line(&format!("SET big {}", "v".repeat(9 << 20))), "+OK");
    assert!(client.run_line("SET x 1").starts_with("-OOM"));
    assert_eq!(client.run_line("DEL big"), ":1");
    assert_eq!(client.run_line("SET x 1"), "+OK");
}

#[test]
fn evicting_a_large_value_frees_memory_at_once() {
    let mut client = limited(8, EvictionPolicy::AllKeysLru);
    for n in 0..4 {
        client.run_line(&format!("SETRANGE long{n} {} x", 3 << 20));
        client.shard.settings.maxmemory = u64::MAX;
    }
    client.now.mono.0 += 60_000_000_000;
    (0..70).for_each(|n| assert_eq!(client.run_line(&format!("SET k{n} v")), "+OK"));
    (client.shard.settings.maxmemory, client.shard.settings.samples) = (8 << 20, 64);
    assert_eq!(client.run_line("SET one more"), "+OK");
    assert_eq!(client.shard.stats.evicted_keys.get(), 2, "of 12 MiB so many are too much");
}

#[test]
fn restore_sets_the_usage_that_the_policy_tracks() {
    let payload = store::rdb::value_payload(&store::rdb::Value::String(b"v".to_vec())).unwrap();
    let restore = |client: &mut Client, option: &[u8], number: &[u8]| {
        client.run(&[b"RESTORE", b"k", b"0", &payload, b"REPLACE", option, number], false);
    };

    let mut client = limited(4, EvictionPolicy::AllKeysLru);
    restore(&mut client, b"IDLETIME", b"1000");
    assert_eq!(client.run_line("OBJECT IDLETIME k"), ":1000");

    let mut client = limited(4, EvictionPolicy::AllKeysLfu);
    restore(&mut client, b"FREQ", b"100");
    assert_eq!(client.run_line("OBJECT FREQ k"), ":100");
}

#[test]
fn tracked_keys_are_used_memory_that_evicts_nothing() {
    let field = |client: &mut Client, name: &str| -> u64 {
        let info = client.run_line("INFO memory");
        info.split(' ').find_map(|line| line.strip_prefix(name)).unwrap().parse().unwrap()
    };

    let mut client = limited(1, EvictionPolicy::NoEviction);
    for n in 0..10_000_u32 {
        client.shard.tracking.remember(1, &n.to_le_bytes());
    }
    assert_eq!(client.run_line("SET k v"), "+OK");

    let used = field(&mut client, "used_memory:");
    let not_counted = field(&mut client, "mem_not_counted_for_evict:");
    assert!(not_counted > 1 << 20, "{not_counted}");
    assert_eq!(used - not_counted, client.shard.memory_used() as u64);
}

#[test]
#[ignore = "ci: slow"]
fn lfu_keeps_frequently_used_keys() {
    let mut client = limited(4, EvictionPolicy::AllKeysLfu);
    let value = "v".repeat(1_000);
    for n in 0..100 {
        client.run_line(&format!("SET hot:{n} {value}"));
        (0..50).for_each(|_| drop(client.run_line(&format!("GET hot:{n}"))));
    }
    for n in 0..20_000 {
        assert_eq!(client.run_line(&format!("SET cold:{n} {value}")), "+OK");
    }
    assert!(client.shard.stats.evicted_keys.get() > 10_000);
    let left = (0..100).filter(|n| client.run_line(&format!("EXISTS hot:{n}")) == ":1").count();
    assert_eq!(left, 100);
}

#[test]
fn an_offset_beyond_maxmemory_is_refused() {
    let mut client = limited(16, EvictionPolicy::NoEviction);
    for line in ["SETBIT k 800000000 1", "BITFIELD k SET u8 800000000 1"] {
        assert!(client.run_line(line).starts_with("-OOM"), "{line}");
    }
    assert_eq!(client.run_line("EXISTS k"), ":0");
    assert_eq!(client.run_line("BITFIELD k GET u8 800000000"), "*1 :0");
    assert_eq!(client.run_line("SETBIT k 16000000 1"), ":0");
}

#[test]
fn memory_stats_and_info_report_the_same_total() {
    let mut client = Client::new(Settings::default());
    client.run_line("SET k v");
    client.run_line(&format!("SCRIPT LOAD return'{}'", "s".repeat(10_000)));

    let number_after = |text: &str, name: &str| -> u64 {
        let rest = text.split_once(name).unwrap().1.chars();
        let digits = rest.skip_while(|it| *it != ':').skip(1).take_while(char::is_ascii_digit);
        digits.collect::<String>().parse().unwrap()
    };
    let info = client.run_line("INFO memory");
    let stats = client.run_line("MEMORY STATS");

    for (field, statistic) in [
        ("used_memory", "total.allocated"),
        ("used_memory_dataset", "dataset.bytes"),
        ("used_memory_overhead", "overhead.total"),
    ] {
        assert_eq!(number_after(&info, field), number_after(&stats, statistic), "{field}");
    }
}

#[test]
fn integers_in_lists_and_sets_are_stored_in_binary() {
    let mut client = Client::new(Settings::default());
    let numbers: Vec<String> = (0..100).map(|n| (2_000_000_000 - n).to_string()).collect();
    let numbers = numbers.join(" ");

    for (command, bytes_each) in [("RPUSH", 6), ("SADD", 4)] {
        client.run_line(&format!("{command} {command} {numbers}"));
        let usage: usize =
            client.run_line(&format!("MEMORY USAGE {command}"))[1..].parse().unwrap();
        assert!(usage < 100 * bytes_each + 100, "{command}: {usage}");
    }

    assert_eq!(client.run_line("LINDEX RPUSH 1"), "$10 1999999999");
    assert_eq!(client.run_line("SMISMEMBER SADD 1999999999 01999999999 7"), "*3 :1 :0 :0");
    assert_eq!(client.run_line("OBJECT ENCODING SADD"), "$6 intset");
    assert_eq!(client.run_line("SADD SADD text 1999999999"), ":1");
    assert_eq!(client.run_line("OBJECT ENCODING SADD"), "$8 listpack");
}

#[test]
fn the_encoding_of_a_list_depends_on_the_text_of_its_integers() {
    let mut client = Client::new(Settings::default());

    // Each element counts as 16 bytes, and the limit is 8 KiB.
    for _ in 0..512 {
        client.run_line("RPUSH l 10000000000000");
    }
    client.run_line("LPOP l");
    client.run_line("LPUSH l 10000000000001");
    assert_eq!(client.run_line("OBJECT ENCODING l"), "$8 listpack");

    client.run_line("RPUSH l 1");
    client.run_line("LTRIM l 0 256");
    assert_eq!(client.run_line("OBJECT ENCODING l"), "$9 quicklist");

    client.run_line("RPOP l");
    assert_eq!(client.run_line("OBJECT ENCODING l"), "$8 listpack");
}

#[test]
fn a_refused_read_of_the_old_value_protects_its_key() {
    let spec = |name: &str| lookup(name.as_bytes()).unwrap();
    let key_use = |line: &str| {
        let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        let args = OwnedArgs::of(&words);

        KeyUse::of(spec(line.split(' ').next().unwrap()), &args.as_args(), || unreachable!())
    };
    let protects = |line: &str| {
        let mut barrier = WriteBarrier::default();

        barrier.protect(&key_use(line));
        barrier.blocks(&key_use("DEL k"))
    };

    assert_eq!(["GETSET k v", "SET k v GET", "SET k v EX 9 get"].map(protects), [true; 3]);
    assert_eq!(["SET k v", "SET k get", "GETSET other v"].map(protects), [false; 3]);
}
