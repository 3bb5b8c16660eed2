//! The order, the time and the tracking of requests that run on other shards.

use shards::time::Nanos;

use super::scene::{Placement, SHARDS, Scene, with_each_placement, with_placement};
use crate::node::preemption::Preemption;

#[test]
fn pipelined_reads_never_go_back_in_time() {
    with_placement(Placement::Spread, 0..24, |scene| {
        let version = Scene::key_on("version", 1);
        let data = Scene::key_on("data", 2);
        let reader = scene.connect();
        let writer = scene.connect();
        scene.call(&writer, &format!("MSET {version} 1 {data} 1"));

        scene.stall_home(&version);
        let reads = [format!("GET {version}"), format!("GET {data}")];
        if scene.world.rng.chance(50) {
            scene.send(&reader, &reads);
        } else {
            scene.send(&reader, &reads[..1]);
            scene.world.settle();
            scene.send(&reader, &reads[1..]);
        }
        scene.world.settle();
        scene.send(&writer, &[format!("MSET {version} 2 {data} 2")]);
        scene.world.settle();

        let seen = scene.receive(&reader, 2);
        assert!(seen[0] <= seen[1], "{}: {seen:?}", scene.label);
    });
}

#[test]
fn stream_reads_that_do_not_block_share_a_turn() {
    with_placement(Placement::OneShard, 0..3, |scene| {
        let client = scene.connect();
        scene.world.node.net.borrow_mut().rates.sends_at_once = true;
        scene.pipeline(&client, &["XADD s 1 a 1", "XADD s 2 a 2", "XGROUP CREATE s g 0"]);
        scene.world.settle();

        let read = "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s >";
        scene.send(&client, &[read, "XACK s g 1", read, "XREAD STREAMS s 2", "PING"]);
        scene.turn(0);

        let sent = scene.sent_to(&client);
        assert!(sent.ends_with("*-1\r\n+PONG\r\n"), "{}: {sent:?}", scene.label);

        let replies = scene.receive(&client, 5);
        assert!(replies[0].contains("1-0") && replies[2].contains("2-0"), "{replies:?}");
        assert_eq!(replies[1], ":1");
    });
}

#[test]
fn a_blocked_stream_read_holds_back_the_rest_of_its_pipeline() {
    with_each_placement(0..3, |scene| {
        let client = scene.connect();
        let writer = scene.connect();
        scene.pipeline(&writer, &["XADD s 1 a 1", "XGROUP CREATE s g 0"]);

        let read = "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s >";
        scene.send(&client, &[read, "INCR reads", read, "INCR reads"]);
        scene.world.settle();
        assert_eq!(scene.call(&writer, "INCRBY reads 0"), ":1", "{}", scene.label);

        scene.call(&writer, "XADD s 2 a 2");
        let replies = scene.receive(&client, 4);
        assert!(replies[0].contains("1-0") && replies[2].contains("2-0"), "{replies:?}");
        assert_eq!(replies[3], ":2");
    });
}

#[test]
fn a_noloop_client_stays_tracked_after_its_own_write() {
    with_each_placement(0..3, |scene| {
        let client = scene.connect();
        let writer = scene.connect();
        scene.pipeline(&client, &["HELLO 3", "CLIENT TRACKING ON NOLOOP"]);

        for shard in 0..SHARDS {
            let key = Scene::key_on("cached", shard);
            let other = format!("SET {} 1", Scene::key_on("other", shard + 1));
            let write = format!("SET {key} old");
            let read = format!("GET {key}");
            let transaction = ["MULTI", &other, &write, &read, "EXEC"];

            for requests in [&transaction[1..4], &transaction] {
                scene.pipeline(&client, requests);
                scene.world.settle();
                scene.call(&writer, &format!("SET {key} new"));

                assert_eq!(scene.receive(&client, 1), [format!(">[\"invalidate\" [\"{key}\"]]")]);
            }
        }
    });
}

/// The request reaches its home in the middle of a turn that has begun 300 ms before.
#[test]
fn the_ttl_of_a_forwarded_command_begins_after_its_request() {
    const TTL_MS: u64 = 60_000;

    with_placement(Placement::Spread, 0..1, |scene| {
        let [_, busy, client] = scene.connect_to_each_shard();
        let lock = Scene::key_on("lock", 0);
        let slow = format!("MSET {} 1 {} 1", Scene::key_on("a", 0), Scene::key_on("b", 1));

        for reads in 0..4 {
            scene.world.settle();
            scene.send(&busy, &[&slow]);
            scene.turn(1);
            scene.send(&client, &[format!("SET {lock} me PX {TTL_MS}")]);

            let delay = Nanos(300 * Nanos::MILLISECOND.0);
            scene.prepare_turn(0);
            scene.world.node.step_delayed(0, Preemption { other: 2, turns: 1, reads, delay });
            let received_ms = scene.world.node.net.borrow().now().wall_us / 1_000;

            assert_eq!(scene.receive(&client, 1), ["+OK"]);
            let expiry = scene.call(&client, &format!("PEXPIRETIME {lock}"));
            let expiry_ms: u64 = expiry[1..].parse().unwrap();
            assert!(expiry_ms >= received_ms + TTL_MS, "after {reads} clock reads");
        }
    });
}

#[test]
fn pipelined_subscriptions_share_round_trips() {
    const CHANNELS: usize = 300;

    with_each_placement(0..2, |scene| {
        let subscriber = scene.connect();
        let publisher = scene.connect();
        let requests: Vec<_> = (0..CHANNELS).map(|number| format!("SUBSCRIBE c{number}")).collect();
        let doorbells = scene.world.node.doorbells();

        let replies = scene.pipeline(&subscriber, &requests);

        let wake_ups = scene.world.node.doorbells() - doorbells;
        assert!(wake_ups < 40, "{}: {wake_ups} wake-ups", scene.label);
        for (number, reply) in replies.iter().enumerate() {
            assert_eq!(*reply, format!("[\"subscribe\" \"c{number}\" :{}]", number + 1));
        }
        assert_eq!(scene.call(&publisher, "PUBLISH c299 hello"), ":1");
        let stats = scene.call(&publisher, "INFO commandstats");
        assert!(stats.contains("cmdstat_subscribe:calls=300,"), "{stats}");
    });
}

#[test]
fn a_denied_subscription_fails_alone() {
    with_each_placement(0..1, |scene| {
        let client = scene.connect();
        scene.call(&client, "ACL SETUSER default resetchannels &ok*");

        let channels = ["ok1", "ok2", "ok3", "secret", "ok4"];
        let replies = scene.pipeline(&client, &channels.map(|name| format!("SUBSCRIBE {name}")));

        let denied: Vec<bool> = replies.iter().map(|it| it.starts_with("-NOPERM")).collect();
        assert_eq!(denied, [false, false, false, true, false], "{}", scene.label);
    });
}
