//! Statistics and key events are the same with each placement.

use super::scene::{SHARDS, Scene, with_each_placement};

#[test]
fn queue_commands_count_no_hits_or_misses() {
    with_each_placement(0..1, |scene| {
        let client = scene.connect();
        let writes = [
            "RPUSH a 1 2 3 4",
            "BRPOP none other a 1",
            "LMOVE a b LEFT RIGHT",
            "LPOP a",
            "ZADD z 1 m",
            "BZPOPMIN none z 1",
        ];
        scene.pipeline(&client, &writes);
        scene.pipeline(&client, &["LLEN a", "LLEN none"]);

        let stats = scene.call(&client, "INFO stats");
        assert!(stats.contains(r"keyspace_hits:1\r"), "{}: {stats}", scene.label);
        assert!(stats.contains(r"keyspace_misses:1\r"), "{}: {stats}", scene.label);
    });
}

#[test]
fn the_commands_of_a_script_are_counted() {
    with_each_placement(0..1, |scene| {
        let client = scene.connect();
        let script = "redis.call('INCR',KEYS[1]);redis.call('INCR',KEYS[2]);\
                      redis.pcall('LPOP',KEYS[1])";
        let keys = [0, 1].map(|shard| Scene::key_on("key", shard)).join(" ");
        scene.call(&client, &format!("EVAL {script} 2 {keys}"));

        let stats = scene.call(&client, "INFO commandstats");
        assert!(stats.contains("cmdstat_incr:calls=2,"), "{}: {stats}", scene.label);
        let lpop = stats.split(r"\r\n").find(|line| line.starts_with("cmdstat_lpop:calls=1,"));
        assert!(lpop.is_some_and(|line| line.ends_with("failed_calls=1")), "{stats}");
    });
}

#[test]
fn a_replaced_destination_is_a_new_key() {
    with_each_placement(0..1, |scene| {
        let client = scene.connect();
        let subscriber = scene.connect();
        let target = Scene::key_on("target", 0);
        let channel = format!("__keyspace@0__:{target}");
        scene.call(&client, &format!("SET {target} old"));
        scene.call(&client, "CONFIG SET notify-keyspace-events Kgn");
        scene.call(&subscriber, &format!("SUBSCRIBE {channel}"));

        for shard in 0..SHARDS {
            let source = Scene::key_on("source", shard);
            scene.call(&client, &format!("SET {source} value"));
            scene.call(&client, &format!("COPY {source} {target} REPLACE"));
            scene.call(&client, &format!("RENAME {source} {target}"));

            let expected = ["new", "copy_to", "new", "rename_to"]
                .map(|event| format!("[\"message\" \"{channel}\" \"{event}\"]"));
            assert_eq!(scene.receive(&subscriber, 4), expected, "{}", scene.label);
        }
    });
}
