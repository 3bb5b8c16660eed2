//! A blocked client is served after each command or transaction, and affects only its own keys.

use super::scene::{Placement, Scene, with_each_placement, with_placement};

/// Pipelines after which the waiter on `@queue` must have got `job`.
const PIPELINES: [&[&str]; 7] = [
    &["SET @other 1", "RPUSH @queue job", "DEL @queue"],
    &["SET @other 1", "RPUSH @queue job", "DEL @queue @other"],
    &["SET @other 1", "RPUSH @queue job", "PEXPIREAT @queue 1"],
    &["GET @other", "LPUSH @queue job", "LPUSH @queue later", "DEL @queue"],
    &["SET @other 1", "RPUSH {@queue}new job", "RENAME {@queue}new @queue", "DEL @queue"],
    &["SET @other 1", "EVAL redis.call('RPUSH',KEYS[1],'job') 1 @queue", "DEL @queue"],
    &["DBSIZE", "MULTI", "RPUSH @queue job", "EXEC", "MULTI", "DEL @queue", "EXEC"],
];

#[test]
#[ignore = "ci: slow"]
fn a_waiter_is_served_between_the_commands_of_a_pipeline() {
    with_each_placement(0..12, |scene| {
        let home = scene.random_shard();
        let queue = Scene::key_on("queue", home);
        let other = Scene::key_on("other", home + 1);
        let second_queue = Scene::key_on("idle", home + 2);
        let worker = scene.connect();
        let producer = scene.connect();

        for wait in [format!("BLPOP {queue} 0"), format!("BLPOP {queue} {second_queue} 0")] {
            for pipeline in PIPELINES {
                let fill = |line: &&str| line.replace("@queue", &queue).replace("@other", &other);
                let requests: Vec<String> = pipeline.iter().map(fill).collect();
                scene.block(&worker, &wait);
                scene.pipeline(&producer, &requests);

                let popped = scene.receive(&worker, 1);
                let expected = format!("[\"{queue}\" \"job\"]");
                assert_eq!(popped, [expected], "{}: {pipeline:?}", scene.label);
                scene.world.settle();
            }
        }
    });
}

#[test]
fn the_readers_of_several_streams_get_an_entry_that_is_removed_at_once() {
    with_each_placement(0..8, |scene| {
        let home = scene.random_shard();
        let job = Scene::key_on("job", home);
        let control = Scene::key_on("control", home + 1);
        let [first, second, producer] = std::array::from_fn(|_| scene.connect());
        scene.call(&producer, &format!("XGROUP CREATE {control} workers $ MKSTREAM"));

        for removal in ["DEL @", "XTRIM @ MAXLEN 0", "XDEL @ 1-1", "DEL @ other"] {
            scene.call(&producer, &format!("DEL {job}"));
            scene.call(&producer, &format!("XGROUP CREATE {job} workers $ MKSTREAM"));
            let streams = format!("BLOCK 0 STREAMS {job} {control}");
            scene.block(&first, &format!("XREAD {streams} $ $"));
            scene.block(&second, &format!("XREADGROUP GROUP workers me {streams} > >"));

            let requests = [format!("XADD {job} 1-1 state done"), removal.replace('@', &job)];
            scene.pipeline(&producer, &requests);

            for reader in [&first, &second] {
                let reply = scene.receive(reader, 1).remove(0);
                assert!(reply.contains("done"), "{}: {removal}: {reply}", scene.label);
            }
        }
    });
}

#[test]
fn a_change_without_a_new_entry_leaves_the_readers_of_several_streams_at_rest() {
    with_placement(Placement::Spread, 0..6, |scene| {
        let [job, control] = [0, 1].map(|shard| Scene::key_on("stream", shard));
        let [first, second, producer] = scene.connect_to_each_shard();
        scene.pipeline(&producer, &[1, 2].map(|id| format!("XADD {job} {id}-1 state old")));
        for reader in [&first, &second] {
            scene.block(reader, &format!("XREAD BLOCK 0 STREAMS {job} {control} $ $"));
        }

        scene.call(&producer, &format!("XDEL {job} 1-1"));
        scene.world.settle();
        assert!(scene.world.node.outstanding().iter().all(|left| left.locks == 0));

        scene.call(&producer, &format!("XADD {job} 3-1 state new"));
        for reader in [&first, &second] {
            assert!(scene.receive(reader, 1)[0].contains("new"), "{}", scene.label);
        }
    });
}

#[test]
fn a_waiter_is_served_between_the_transactions_of_a_group() {
    with_placement(Placement::Spread, 0..8, |scene| {
        let queue = Scene::key_on("queue", 1);
        let set = format!("SET {} 1", Scene::key_on("other", 2));
        let [producer, ..] = scene.connect_to_each_shard();
        let [deleter, ..] = scene.connect_to_each_shard();
        let worker = scene.connect();
        scene.pipeline(&producer, &["MULTI", &set, &format!("RPUSH {queue} job")]);
        scene.pipeline(&deleter, &["MULTI", &set, &format!("DEL {queue}")]);
        scene.block(&worker, &format!("BLPOP {queue} 0"));

        scene.send(&producer, &["EXEC"]);
        scene.send(&deleter, &["EXEC"]);

        assert_eq!(scene.receive(&deleter, 1), ["[+OK :0]"], "{}", scene.label);
        assert_eq!(scene.receive(&worker, 1), [format!("[\"{queue}\" \"job\"]")]);
    });
}

#[test]
fn an_idle_waiter_does_not_split_pipelines_for_other_keys() {
    with_placement(Placement::Spread, 0..3, |scene| {
        let feeds = (0..40).map(|number| Scene::key_on(&format!("feed{number}"), number + 1));
        let requests: Vec<String> =
            feeds.flat_map(|key| [format!("LPUSH {key} x"), format!("LTRIM {key} 0 9")]).collect();
        let [producer, worker, _] = scene.connect_to_each_shard();
        scene.block(&worker, "BLPOP unrelated 0");

        scene.pipeline(&producer, &requests);

        assert_eq!(scene.world.node.request_runs(), (1, 80), "{}", scene.label);
    });
}

#[test]
fn the_waiters_behind_an_emptied_key_keep_their_order() {
    with_each_placement(0..3, |scene| {
        let workers: [_; 4] = std::array::from_fn(|_| scene.connect());
        let producer = scene.connect();
        workers.iter().for_each(|worker| scene.block(worker, "BLPOP {q}a {q}b 0"));

        scene.pipeline(&producer, &["RPUSH {q}b 0", "RPUSH {q}a 1 2", "RPUSH {q}b 3"]);

        for (number, (worker, queue)) in workers.iter().zip(["b", "a", "a", "b"]).enumerate() {
            assert_eq!(scene.receive(worker, 1), [format!("[\"{{q}}{queue}\" \"{number}\"]")]);
        }
    });
}

#[test]
fn the_readers_of_a_group_get_one_entry_each_and_all_notice_its_end() {
    with_each_placement(0..3, |scene| {
        let readers: [_; 4] = std::array::from_fn(|_| scene.connect());
        let producer = scene.connect();
        scene.call(&producer, "XGROUP CREATE jobs workers $ MKSTREAM");
        for reader in &readers {
            scene.block(reader, "XREADGROUP GROUP workers me COUNT 1 BLOCK 0 STREAMS jobs >");
        }

        scene.pipeline(&producer, &["MULTI", "XADD jobs 1-1 n 1", "XADD jobs 2-1 n 2", "EXEC"]);
        assert!(scene.receive(&readers[0], 1)[0].contains("1-1"), "{}", scene.label);
        assert!(scene.receive(&readers[1], 1)[0].contains("2-1"), "{}", scene.label);

        scene.call(&producer, "XGROUP DESTROY jobs workers");
        for reader in &readers[2..] {
            assert!(scene.receive(reader, 1)[0].starts_with('-'), "{}", scene.label);
        }
    });
}
