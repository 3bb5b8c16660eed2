//! Closed, reset and killed connections lose no element and no write.

use shards::time::Nanos;

use super::scene::{Peer, Placement, Scene, with_each_placement, with_placement};

/// Requests that push one element to `queue`: alone, in a pipeline or in a transaction.
fn random_push(scene: &mut Scene<'_>, queue: &str) -> Vec<String> {
    let push = format!("RPUSH {queue} job");
    let set = format!("SET {} 1", Scene::key_on("other", scene.random_shard()));
    match scene.world.rng.below(3) {
        0 => vec![push],
        1 => vec![set, push],
        _ => vec!["MULTI".into(), set, push, "EXEC".into()],
    }
}

/// A worker leaves while the home of its queue is busy, and then a job is pushed.
fn leave_before_push(scene: &mut Scene<'_>, leave: fn(&mut Scene<'_>, &Peer)) {
    let queue = Scene::key_on("queue", scene.random_shard());
    let worker = scene.connect();
    let producer = scene.connect();
    scene.block(&worker, &format!("BLPOP {queue} 0"));

    scene.stall_home(&queue);
    leave(scene, &worker);
    scene.world.settle();

    let push = random_push(scene, &queue);
    scene.send(&producer, &push);
    scene.world.settle();

    scene.receive(&producer, push.len());
    scene.world.settle();
    assert_eq!(scene.call(&producer, &format!("LLEN {queue}")), ":1", "{}", scene.label);
}

#[test]
#[ignore = "ci: slow"]
fn no_element_is_popped_for_a_closed_connection() {
    with_each_placement(0..24, |scene| leave_before_push(scene, |scene, peer| scene.close(peer)));
}

#[test]
#[ignore = "ci: slow"]
fn no_element_is_popped_for_a_reset_connection() {
    with_each_placement(0..24, |scene| leave_before_push(scene, |scene, peer| scene.reset(peer)));
}

#[test]
fn no_element_is_popped_for_a_client_whose_shard_has_not_seen_it_leave() {
    with_placement(Placement::Spread, 0..12, |scene| {
        let [producer, worker, successor] = scene.connect_to_each_shard();
        let queue = Scene::key_on("queue", 0);
        let keys = match scene.world.rng.chance(50) {
            true => queue.clone(),
            false => format!("{queue} {}", Scene::key_on("queue", 2)),
        };
        scene.block(&worker, &format!("BLPOP {keys} 0"));
        scene.block(&successor, &format!("BLPOP {queue} 0"));

        scene.stall_home(&Scene::key_on("worker", 1));
        match scene.world.rng.chance(50) {
            true => scene.close(&worker),
            false => scene.reset(&worker),
        }
        scene.send(&producer, &[format!("RPUSH {queue} job")]);
        scene.world.settle();

        assert_eq!(scene.receive(&successor, 1), [format!("[\"{queue}\" \"job\"]")]);
    });
}

#[test]
fn a_forwarded_pop_is_dropped_if_its_connection_is_closed_before_it_runs() {
    with_placement(Placement::Spread, 0..12, |scene| {
        let [_, worker, producer] = scene.connect_to_each_shard();
        let queue = Scene::key_on("queue", 0);
        scene.call(&producer, &format!("RPUSH {queue} job"));
        let connections = scene.open_connections();

        scene.stall_home(&queue);
        scene.block(&worker, &format!("BLPOP {queue} 0"));
        scene.reset(&worker);
        scene.world.settle();
        assert_eq!(scene.open_connections(), connections - 1, "{}", scene.label);

        assert_eq!(scene.call(&producer, &format!("LLEN {queue}")), ":1", "{}", scene.label);
    });
}

#[test]
#[ignore = "ci: slow"]
fn a_forwarded_pop_is_dropped_if_its_client_has_sent_eof_while_the_home_was_busy() {
    with_placement(Placement::Spread, 0..12, |scene| {
        let [_, worker, producer] = scene.connect_to_each_shard();
        let queue = Scene::key_on("queue", 0);
        scene.call(&producer, &format!("RPUSH {queue} job"));

        scene.stall_home(&queue);
        scene.block(&worker, &format!("BLPOP {queue} 0"));
        scene.close(&worker);
        scene.world.settle();
        scene.world.node.net.borrow_mut().advance(Nanos(20 * Nanos::MILLISECOND.0));

        assert_eq!(scene.call(&producer, &format!("LLEN {queue}")), ":1", "{}", scene.label);
        scene.world.settle();
        assert_eq!(scene.sent_to(&worker), "", "{}", scene.label);
    });
}

#[test]
#[ignore = "ci: slow"]
fn a_pop_does_not_run_after_its_waiting_client_has_left() {
    with_placement(Placement::Spread, 0..12, |scene| {
        let [_, worker, producer] = scene.connect_to_each_shard();
        let queue = Scene::key_on("queue", 0);
        let keys = match scene.world.rng.chance(66) {
            true => format!("{} {queue}", Scene::key_on("empty", 2)),
            false => queue.clone(),
        };
        scene.call(&producer, &format!("RPUSH {queue} job"));

        scene.stall_home(&queue);
        scene.block(&worker, &format!("BLPOP {keys} 0"));
        if scene.world.rng.chance(50) {
            scene.reset(&worker);
        } else {
            scene.world.node.net.borrow_mut().advance(Nanos(20 * Nanos::MILLISECOND.0));
            scene.close(&worker);
        }
        scene.world.settle();

        // The home continues right after the client has left.
        scene.call(&producer, "PING");
        scene.world.settle();
        assert_eq!(scene.call(&producer, &format!("LLEN {queue}")), ":1", "{}", scene.label);
    });
}

#[test]
#[ignore = "ci: slow"]
fn a_client_that_half_closes_behind_a_pop_gets_a_present_element() {
    with_each_placement(0..6, |scene| {
        let queue = Scene::key_on("queue", scene.random_shard());
        let worker = scene.connect();
        scene.call(&worker, &format!("RPUSH {queue} job"));

        let others = if scene.world.rng.chance(50) { " a b c" } else { "" };
        scene.send(&worker, &[format!("BLPOP {queue}{others} 0")]);
        scene.close(&worker);

        assert_eq!(scene.receive(&worker, 1), [format!("[\"{queue}\" \"job\"]")]);
    });
}

#[test]
#[ignore = "ci: slow"]
fn the_next_worker_gets_the_element_after_kill_or_unblock() {
    for command in ["CLIENT KILL ID", "CLIENT UNBLOCK"] {
        with_each_placement(0..16, |scene| {
            let queue = Scene::key_on("queue", scene.random_shard());
            let [first, second, producer] = std::array::from_fn(|_| scene.connect());
            let id = scene.call(&first, "CLIENT ID");
            scene.block(&first, &format!("BLPOP {queue} 0"));
            scene.block(&second, &format!("BLPOP {queue} 0"));

            let mut requests = vec![format!("{command} {}", &id[1..])];
            requests.extend(random_push(scene, &queue));
            assert_eq!(scene.pipeline(&producer, &requests)[0], ":1", "{}", scene.label);

            assert_eq!(scene.receive(&second, 1), [format!("[\"{queue}\" \"job\"]")]);
        });
    }
}

#[test]
#[ignore = "ci: slow"]
fn received_requests_run_after_a_reset() {
    with_each_placement(0..12, |scene| {
        let keys = [0, 1, 2].map(|shard| Scene::key_on("count", shard));
        let [a, b, c] = keys.each_ref().map(|key| format!("INCR {key}"));
        let round = ["MULTI", &a, &b, "EXEC", "KEYS none*", "SELECT 0", &c];
        let mut requests = round.repeat(5);
        if scene.world.rng.chance(50) {
            requests.push("QUIT");
        }
        let sender = scene.connect();
        let reader = scene.connect();
        let connections = scene.open_connections();

        scene.send(&sender, &requests);
        for _ in 0..scene.world.rng.below(6) {
            let shard = scene.world.rng.below(scene.world.node.len());
            scene.turn(shard);
        }
        scene.reset(&sender);
        scene.await_connections(connections - 1);
        scene.world.settle();

        let counts = scene.call(&reader, &format!("MGET {}", keys.join(" ")));
        assert_eq!(counts, r#"["5" "5" "5"]"#, "{}", scene.label);
    });
}

#[test]
fn the_requests_of_a_reset_connection_end_at_one_that_blocks() {
    with_each_placement(0..6, |scene| {
        let [before, queue, after] = [0, 1, 2].map(|shard| Scene::key_on("key", shard));
        let sender = scene.connect();
        let reader = scene.connect();
        let connections = scene.open_connections();

        let requests = [
            "KEYS none*".into(),
            format!("INCR {before}"),
            format!("BLPOP {queue} 0"),
            format!("INCR {after}"),
        ];
        scene.send(&sender, &requests);
        scene.reset(&sender);
        scene.await_connections(connections - 1);

        scene.call(&reader, &format!("RPUSH {queue} job"));
        let state = [format!("MGET {before} {after}"), format!("LLEN {queue}")];
        assert_eq!(scene.pipeline(&reader, &state), [r#"["1" $-1]"#, ":1"], "{}", scene.label);
    });
}

#[test]
fn a_pop_that_waits_for_a_lock_is_dropped_with_its_connection() {
    const SLOW_PUSH: &str = "EVAL for\ti=1,20000\tdo\tredis.call('EXISTS',KEYS[1])end;\
                             redis.call('RPUSH',KEYS[1],'job') 1 queue";

    with_placement(Placement::OneShard, 0..1, |scene| {
        let [producer, worker, _] = scene.connect_to_each_shard();
        scene.send(&producer, &[SLOW_PUSH]);
        scene.turn(0);
        scene.send(&worker, &["BLPOP queue 0"]);
        scene.turn(0);
        assert_eq!(scene.world.node.outstanding()[0].waiting, 1);

        scene.reset(&worker);
        scene.receive(&producer, 1);

        assert_eq!(scene.call(&producer, "LLEN queue"), ":1");
    });
}
