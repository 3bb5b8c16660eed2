//! `maxmemory-clients` holds the producers of replies, and closes only clients that do not read.

use std::cell::Cell;

use shards::room::{Room, with_source};
use shards::settings::{ClientMemory, Settings};
use shards::time::Nanos;

use super::scene::{Peer, Placement, SHARDS, Scene, with_each_placement, with_placement};

const BUDGET_BYTES: usize = 256 << 10;

fn limit_clients(scene: &mut Scene<'_>, admin: &Peer) {
    let limit = format!("CONFIG SET maxmemory-clients {BUDGET_BYTES}");
    assert_eq!(scene.pipeline(admin, &[&limit, "CLIENT NO-EVICT ON"]), ["+OK"; 2]);
}

fn evicted_clients(scene: &mut Scene<'_>, admin: &Peer) -> String {
    let info = scene.call(admin, "INFO stats");
    let (_, rest) = info.split_once("evicted_clients:").unwrap();

    rest.chars().take_while(char::is_ascii_digit).collect()
}

/// Runs `test` with a list whose LRANGE has 100 KB, on a network that buffers a fraction of that.
fn with_long_list(test: impl Fn(&mut Scene<'_>, &Peer, &Peer)) {
    with_placement(Placement::OneShard, 0..2, |scene| {
        let [admin, reader, _] = scene.connect_to_each_shard();
        scene.pipeline(&admin, &vec![format!("RPUSH list {}", "v".repeat(1_000)); 100]);
        limit_clients(scene, &admin);
        scene.world.node.net.borrow_mut().rates.window = 16 << 10;

        scene.send(&reader, &["LRANGE list 0 -1"; 20]);
        test(scene, &admin, &reader);
    });
}

#[test]
fn a_burst_closes_no_subscriber_that_reads() {
    const MESSAGES: usize = 60;

    with_each_placement(0..2, |scene| {
        let publisher = scene.connect();
        let subscribers: Vec<Peer> = (0..4).flat_map(|_| scene.connect_to_each_shard()).collect();
        subscribers.iter().for_each(|subscriber| drop(scene.call(subscriber, "SUBSCRIBE news")));
        limit_clients(scene, &publisher);

        // The copies would have over five times the budget.
        scene.pipeline(&publisher, &vec![format!("PUBLISH news {}", "v".repeat(2_000)); MESSAGES]);

        subscribers.iter().for_each(|subscriber| drop(scene.receive(subscriber, MESSAGES)));
        assert_eq!(evicted_clients(scene, &publisher), "0", "{}", scene.label);
    });
}

#[test]
fn stuck_subscribers_delay_a_publisher_only_once() {
    with_placement(Placement::OneShard, 0..1, |scene| {
        let publisher = scene.connect();
        let subscribers: Vec<Peer> = (0..12).map(|_| scene.connect()).collect();
        subscribers.iter().for_each(|subscriber| drop(scene.call(subscriber, "SUBSCRIBE news")));
        limit_clients(scene, &publisher);
        scene.world.node.net.borrow_mut().rates.window = 4 << 10;

        let start = scene.world.node.net.borrow().now().mono;
        for _ in 0..100 {
            scene.call(&publisher, &format!("PUBLISH news {}", "v".repeat(1_000)));
        }

        let waited = scene.world.node.net.borrow().now().mono.since(start);
        assert!(waited < Nanos(600 * Nanos::MILLISECOND.0), "{waited:?}");
    });
}

#[test]
fn a_held_publisher_is_not_closed_for_its_waiting_requests() {
    with_placement(Placement::OneShard, 0..2, |scene| {
        let publishers: Vec<Peer> = (0..6).map(|_| scene.connect()).collect();
        let stuck = scene.connect();
        scene.call(&stuck, "SUBSCRIBE news");
        let admin = scene.connect();
        limit_clients(scene, &admin);

        let burst = vec![format!("PUBLISH news {}", "v".repeat(4_000)); 60];
        publishers.iter().for_each(|publisher| scene.send(publisher, &burst));
        scene.world.node.net.borrow_mut().rates.window = 16 << 10;

        publishers.iter().for_each(|publisher| drop(scene.receive(publisher, burst.len())));

        assert_eq!(evicted_clients(scene, &admin), "1", "{}", scene.label);
    });
}

#[test]
fn a_slow_subscriber_holds_the_publisher_as_long_as_it_reads() {
    const MESSAGES: usize = 150;

    with_placement(Placement::OneShard, 0..2, |scene| {
        let [admin, publisher, subscriber] = scene.connect_to_each_shard();
        scene.call(&subscriber, "SUBSCRIBE news");
        limit_clients(scene, &admin);

        scene.send(&publisher, &vec![format!("PUBLISH news {}", "v".repeat(4_000)); MESSAGES]);
        scene.world.node.net.borrow_mut().rates.window = 16 << 10;

        for _ in 0..MESSAGES {
            scene.world.node.net.borrow_mut().advance(Nanos(30 * Nanos::MILLISECOND.0));
            scene.receive(&subscriber, 1);
        }

        assert_eq!(evicted_clients(scene, &admin), "0", "{}", scene.label);
    });
}

/// Runs `test` with three subscribers of `news`, and a function that lets them read for 50 ms.
fn with_slow_subscribers(test: impl Fn(&mut Scene<'_>, &Peer, &dyn Fn(&mut Scene<'_>))) {
    with_each_placement(0..1, |scene| {
        let admin = scene.connect();
        let subscribers = scene.connect_to_each_shard();
        subscribers.iter().for_each(|subscriber| drop(scene.call(subscriber, "SUBSCRIBE news")));
        limit_clients(scene, &admin);

        let read = |scene: &mut Scene<'_>| {
            scene.world.node.net.borrow_mut().rates.window = 1 << 10;
            scene.world.settle();
            scene.world.node.net.borrow_mut().advance(Nanos(50 * Nanos::MILLISECOND.0));
            subscribers.iter().for_each(|subscriber| drop(scene.sent_to(subscriber)));
        };
        test(scene, &admin, &read);
    });
}

fn elapsed_ms(scene: &mut Scene<'_>, work: impl FnOnce(&mut Scene<'_>)) -> u64 {
    let start = scene.world.node.net.borrow().now().mono;
    work(scene);

    scene.world.node.net.borrow().now().mono.since(start).0 / Nanos::MILLISECOND.0
}

#[test]
#[ignore = "ci: slow"]
fn slow_subscribers_hold_only_their_own_publishers_and_only_once() {
    const MESSAGES: usize = 200;

    with_slow_subscribers(|scene, other, read| {
        let publisher = scene.connect();
        scene.send(&publisher, &vec![format!("PUBLISH news {}", "v".repeat(4_000)); MESSAGES]);

        let held_ms = elapsed_ms(scene, |scene| {
            while scene.sent_to(&publisher).lines().count() < MESSAGES {
                read(scene);
                let waited_ms =
                    elapsed_ms(scene, |scene| drop(scene.call(other, "PUBLISH other v")));
                assert!(waited_ms < 10, "{}: {waited_ms} ms", scene.label);
            }
        });

        assert!((1_000..6_000).contains(&held_ms), "{}: {held_ms} ms", scene.label);
        assert_ne!(evicted_clients(scene, other), "0", "{}", scene.label);
    });
}

#[test]
#[ignore = "ci: slow"]
fn a_slow_subscriber_of_a_script_is_closed_and_holds_nobody() {
    let script = "EVAL return(redis.call('PUBLISH','news',('v'):rep(4000))) 0";

    with_slow_subscribers(|scene, publisher, read| {
        for _ in 0..15 {
            let waited_ms =
                elapsed_ms(scene, |scene| drop(scene.pipeline(publisher, &[script; 8])));
            assert!(waited_ms < 10, "{}: {waited_ms} ms", scene.label);
            read(scene);
        }

        assert_ne!(evicted_clients(scene, publisher), "0", "{}", scene.label);
    });
}

#[test]
fn a_pipeline_of_long_replies_waits_for_its_reader() {
    with_long_list(|scene, admin, reader| {
        assert_eq!(scene.receive(reader, 20).len(), 20);
        assert_eq!(evicted_clients(scene, admin), "0");
    });
}

/// Runs `test` with a list of 50 KB on each shard, and clients on the first shard.
fn with_spread_lists(readers: usize, test: impl Fn(&mut Scene<'_>, &[Peer], [String; SHARDS])) {
    with_placement(Placement::Spread, 0..2, |scene| {
        let admin = scene.connect();
        let connect = |_| scene.connect_to_each_shard().into_iter().next().unwrap();
        let readers: Vec<Peer> = (0..readers).map(connect).collect();

        let lists: [String; SHARDS] = std::array::from_fn(|shard| Scene::key_on("list", shard));
        for list in &lists {
            scene.pipeline(&admin, &vec![format!("RPUSH {list} {}", "v".repeat(5_000)); 10]);
        }
        limit_clients(scene, &admin);

        test(scene, &readers, lists.map(|list| format!("LRANGE {list} 0 -1")));
        assert_eq!(evicted_clients(scene, &admin), "0", "{}", scene.label);
    });
}

#[test]
#[ignore = "ci: slow"]
fn long_replies_of_other_shards_wait_for_their_reader() {
    with_spread_lists(1, |scene, readers, [_, second, third]| {
        // The first pipeline could travel in one group, and the second one in one batch.
        for pipeline in [[&second, &third].repeat(20), [&second].repeat(40)] {
            let replies = scene.pipeline(&readers[0], &pipeline);
            assert!(replies.iter().all(|reply| reply.len() > 50_000), "{}", scene.label);
        }
    });
}

#[test]
#[ignore = "ci: slow"]
fn many_readers_of_another_shard_take_turns() {
    with_spread_lists(40, |scene, readers, [_, second, _]| {
        readers.iter().for_each(|reader| scene.send(reader, &[&second]));

        for reader in readers {
            assert!(scene.receive(reader, 1)[0].len() > 50_000, "{}", scene.label);
        }
    });
}

#[test]
fn a_client_that_does_not_read_is_held_near_the_budget_and_closed_later() {
    with_long_list(|scene, admin, _| {
        let connections = scene.open_connections();
        let start = scene.world.node.net.borrow().now().mono;
        assert_eq!(scene.call(admin, "PING"), "+PONG");
        assert_eq!(scene.open_connections(), connections, "other clients do not wait for it");

        let peak = Cell::new(0);
        let is_closed = |world: &crate::world::World<'_>| {
            peak.set(peak.get().max(world.node.outstanding()[0].pending_output));
            world.node.net.borrow().served() < connections
        };
        scene.world.run(is_closed, false).unwrap();

        let waited = scene.world.node.net.borrow().now().mono.since(start);
        assert!(waited >= Nanos(200 * Nanos::MILLISECOND.0), "{waited:?}");
        assert!((BUDGET_BYTES..BUDGET_BYTES * 3 / 2).contains(&peak.get()), "{}", peak.get());
        assert_eq!(evicted_clients(scene, admin), "1");
    });
}

#[test]
fn woken_readers_share_their_reply() {
    with_each_placement(0..2, |scene| {
        let producer = scene.connect();
        let readers: Vec<Peer> = (0..4).flat_map(|_| scene.connect_to_each_shard()).collect();
        readers.iter().for_each(|reader| scene.block(reader, "XREAD BLOCK 0 STREAMS feed $"));
        limit_clients(scene, &producer);

        let mut requests = vec![format!("XADD feed * text {}", "v".repeat(1_000)); 100];
        requests.insert(0, "MULTI".into());
        requests.push("EXEC".into());
        scene.send(&producer, &requests);
        scene.world.node.net.borrow_mut().rates.window = 16 << 10;
        scene.receive(&producer, requests.len());

        // Twelve copies would have four times the budget, and nobody reads for a second.
        for _ in 0..10 {
            scene.world.node.net.borrow_mut().advance(Nanos(100 * Nanos::MILLISECOND.0));
            scene.world.settle();
        }

        let replies: Vec<_> = readers.iter().map(|reader| scene.receive(reader, 1)).collect();
        assert!(replies.iter().all(|reply| *reply == replies[0]), "{}", scene.label);
        assert_eq!(replies[0][0].matches("text").count(), 100);
    });
}

#[test]
fn a_new_budget_holds_the_commands_of_the_turn_that_adopts_it() {
    with_placement(Placement::OneShard, 0..2, |scene| {
        let [reader, ..] = scene.connect_to_each_shard();
        scene.pipeline(&reader, &vec![format!("RPUSH list {}", "v".repeat(1_000)); 100]);

        let maxmemory_clients = ClientMemory::Bytes(BUDGET_BYTES as u64);
        scene.world.node.change_settings(|old| Settings { maxmemory_clients, ..old });
        scene.send(&reader, &["LRANGE list 0 -1"; 50]);
        scene.world.node.net.borrow_mut().rates.window = 16 << 10;

        let pending = |world: &crate::world::World<'_>| world.node.outstanding()[0].pending_output;
        scene.world.run(|world| pending(world) > 0, false).unwrap();

        assert!(pending(&scene.world) < 2 * BUDGET_BYTES, "{}", pending(&scene.world));
    });
}

/// Lets time pass on a network that buffers little, while no client reads.
fn pause(scene: &mut Scene<'_>, millis: u64) {
    scene.world.node.net.borrow_mut().rates.window = 16 << 10;

    for _ in 0..millis / 100 {
        scene.world.node.net.borrow_mut().advance(Nanos(100 * Nanos::MILLISECOND.0));
        scene.world.settle();
    }
}

/// Stores values of `len` bytes with twice the budget, each with `store`, and takes them in one pipeline of
/// `take`. All must arrive after a long pause. In the commands, `#` is a key of its own for each value.
fn pop_and_read_later(scene: &mut Scene<'_>, len: usize, store: &str, take: &[&str]) {
    let [admin, consumer, _] = scene.connect_to_each_shard();
    let key = |number: usize| Scene::key_on(&number.to_string(), number / 3);
    let keys: Vec<String> = (0..2 * BUDGET_BYTES / len).map(key).collect();
    for key in &keys {
        scene.call(&admin, &format!("{} {}", store.replace('#', key), "v".repeat(len)));
    }
    limit_clients(scene, &admin);

    let takes_of = |key| take.iter().map(move |request| request.replace('#', key));
    let requests: Vec<String> = keys.iter().map(String::as_str).flat_map(takes_of).collect();
    scene.send(&consumer, &requests);
    scene.send(&consumer, &["PING"]);

    pause(scene, 6_000);
    assert_eq!(evicted_clients(scene, &admin), "0", "{}: {take:?}", scene.label);

    let replies = scene.receive(&consumer, requests.len() + 1);
    let values = replies.iter().filter(|reply| reply.len() >= len);
    assert_eq!(values.count(), keys.len(), "{}: {take:?}", scene.label);
}

#[test]
fn pops_wait_for_a_consumer_that_reads_late() {
    let cases: [(usize, &str, &[&str]); 5] = [
        (10_000, "RPUSH queue", &["LPOP queue"]),
        (10_000, "RPUSH #", &["EVAL return(redis.call('LPOP',KEYS[1])) 1 #"]),
        (10_000, "RPUSH queue", &["MULTI", "LPOP queue", "EXEC"]),
        (10_000, "SET #", &["GETSET # new"]),
        (70_000, "SET #", &["GETDEL #"]),
    ];

    for (len, store, take) in cases {
        with_each_placement(0..1, |scene| pop_and_read_later(scene, len, store, take));
    }
}

/// Fills `queue` with elements of 10 KB.
fn fill_queue(scene: &mut Scene<'_>, admin: &Peer, elements: usize) {
    scene.pipeline(admin, &vec![format!("RPUSH queue {}", "v".repeat(10_000)); elements]);
}

#[test]
fn unread_pops_within_the_budget_all_run() {
    const ELEMENTS: usize = BUDGET_BYTES * 9 / 10 / 10_000;

    with_each_placement(0..1, |scene| {
        let [admin, consumer, _] = scene.connect_to_each_shard();
        fill_queue(scene, &admin, ELEMENTS);
        limit_clients(scene, &admin);

        scene.send(&consumer, &["LPOP queue"; ELEMENTS]);
        pause(scene, 1_000);

        assert_eq!(scene.call(&admin, "LLEN queue"), ":0", "{}", scene.label);
        assert_eq!(scene.receive(&consumer, ELEMENTS).len(), ELEMENTS);
    });
}

#[test]
fn unread_pops_of_an_exempt_client_run_beyond_the_budget() {
    const ELEMENTS: usize = 2 * BUDGET_BYTES / 10_000;

    with_placement(Placement::OneShard, 0..1, |scene| {
        let [admin, exempt, _] = scene.connect_to_each_shard();
        fill_queue(scene, &admin, ELEMENTS);
        limit_clients(scene, &exempt);

        scene.send(&exempt, &["LPOP queue"; ELEMENTS]);
        pause(scene, 1_000);

        assert_eq!(scene.call(&admin, "LLEN queue"), ":0");
    });
}

#[test]
fn unread_pops_continue_once_a_shortage_has_ended() {
    const ELEMENTS: usize = BUDGET_BYTES * 9 / 10 / 10_000;

    with_placement(Placement::OneShard, 0..1, |scene| {
        let [admin, consumer, _] = scene.connect_to_each_shard();
        fill_queue(scene, &admin, ELEMENTS);
        limit_clients(scene, &admin);

        scene.send(&consumer, &["LPOP queue"; ELEMENTS]);
        with_source(short_room, || pause(scene, 1_000));
        assert_ne!(scene.call(&admin, "LLEN queue"), ":0");

        pause(scene, 1_000);
        assert_eq!(scene.call(&admin, "LLEN queue"), ":0");
    });
}

/// A node that still takes writes, but on which unread pops wait from half of a shard's share.
fn short_room() -> Option<Room> {
    Some(Room { free: 12 << 20, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
}

/// Runs `test` on one key shard of a node with [`short_room`].
fn with_short_room(test: impl Fn(&mut Scene<'_>)) {
    with_placement(Placement::OneShard, 0..1, |scene| with_source(short_room, || test(scene)));
}

#[test]
fn reads_behind_a_pop_do_not_get_its_client_closed() {
    with_placement(Placement::OneShard, 0..1, |scene| {
        let [admin, consumer, _] = scene.connect_to_each_shard();
        scene.pipeline(&admin, &vec![format!("RPUSH list {}", "v".repeat(1_000)); 50]);
        limit_clients(scene, &admin);

        scene.send(&consumer, &[&["LPOP list"][..], &["LRANGE list 0 -1"; 20]].concat());
        pause(scene, 6_000);

        assert_eq!(scene.receive(&consumer, 21).len(), 21);
    });
}

#[test]
fn consumers_that_together_exceed_the_budget_have_five_seconds_to_read() {
    const CONSUMERS: usize = 12;

    for (pause_ms, are_closed) in [(4_000, false), (8_000, true)] {
        with_each_placement(0..1, |scene| {
            let admin = scene.connect();
            let consumers: Vec<Peer> = (0..CONSUMERS).map(|_| scene.connect()).collect();
            for _ in 0..CONSUMERS {
                scene.call(&admin, &format!("RPUSH queue {}", "v".repeat(80_000)));
            }
            limit_clients(scene, &admin);

            consumers.iter().for_each(|consumer| scene.send(consumer, &["LPOP queue"]));
            pause(scene, pause_ms);

            let mut evicted = String::new();
            let waited_ms = elapsed_ms(scene, |scene| evicted = evicted_clients(scene, &admin));
            assert!(waited_ms < 10, "{}: other clients wait {waited_ms} ms", scene.label);
            assert_eq!(evicted != "0", are_closed, "{}", scene.label);
        });
    }
}

#[test]
fn a_long_pipeline_of_writes_behind_a_pop_runs_before_its_client_reads() {
    const WRITES: usize = 100;

    with_short_room(|scene| {
        let [admin, client, _] = scene.connect_to_each_shard();
        scene.call(&admin, &format!("RPUSH queue {}", "v".repeat(BUDGET_BYTES * 5 / 8)));
        limit_clients(scene, &admin);

        scene.send(&client, &["LPOP queue"]);
        for _ in 0..WRITES {
            pause(scene, 100);
            scene.send(&client, &[format!("RPUSH done {}", "v".repeat(5_000))]);
        }
        pause(scene, 100);

        assert_eq!(scene.call(&admin, "LLEN done"), format!(":{WRITES}"));
        assert_eq!(scene.receive(&client, WRITES + 1).len(), WRITES + 1);
    });
}

#[test]
fn a_long_pipeline_of_pops_waits_for_its_reader() {
    const ELEMENTS: usize = 60;
    const POPS: usize = 3_200;

    with_short_room(|scene| {
        let [admin, consumer, _] = scene.connect_to_each_shard();
        scene.pipeline(&admin, &vec![format!("RPUSH queue {}", "v".repeat(10_000)); ELEMENTS]);
        limit_clients(scene, &admin);

        // The waiting requests have more than half the size of the replies.
        scene.send(&consumer, &vec!["LPOP queue"; POPS]);
        pause(scene, 6_000);
        assert_eq!(evicted_clients(scene, &admin), "0");

        let replies = scene.receive(&consumer, POPS);
        assert_eq!(replies.iter().filter(|reply| reply.len() >= 10_000).count(), ELEMENTS);
    });
}

#[test]
fn writes_behind_a_pop_run_if_their_input_has_no_room_to_wait() {
    const WRITES: usize = 400;
    let no_room =
        || Some(Room { free: 0, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 });

    with_short_room(|scene| {
        let [admin, client, _] = scene.connect_to_each_shard();
        scene.call(&admin, &format!("RPUSH queue {}", "v".repeat(BUDGET_BYTES * 5 / 8)));
        scene.call(&admin, "SET marker v");
        limit_clients(scene, &admin);

        scene.send(&client, &["LPOP queue", "PING"]);
        pause(scene, 100);
        scene.send(&client, &vec!["DEL marker"; WRITES]);
        pause(scene, 1_000);
        assert_eq!(scene.call(&admin, "EXISTS marker"), ":1");

        with_source(no_room, || pause(scene, 1_000));
        assert_eq!(scene.call(&admin, "EXISTS marker"), ":0");
        assert_eq!(scene.receive(&client, WRITES + 2).len(), WRITES + 2);
    });
}

#[test]
fn set_with_get_waits_at_the_budget() {
    const KEYS: usize = 50;

    with_placement(Placement::OneShard, 0..1, |scene| {
        let [admin, client, _] = scene.connect_to_each_shard();
        for key in 0..KEYS {
            scene.call(&admin, &format!("SET {key} {}", "v".repeat(10_000)));
        }
        limit_clients(scene, &admin);

        for key in 0..KEYS {
            scene.send(&client, &[format!("SET {key} new GET")]);
            pause(scene, 100);
        }
        pause(scene, 6_000);

        assert!(scene.receive(&client, KEYS).iter().all(|reply| reply.len() >= 10_000));
    });
}
