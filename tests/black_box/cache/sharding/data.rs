//! Sample keys of every type, with expiry times and consumer groups, and a check of their exact
//! contents.

use base::slot::slot_of;
use support::Value;
use support::cluster_client::ClusterClient;
use support::resp::render;

/// The groups of hash slots that hold the sample keys. A group is all slots with the same number
/// modulo 256, and migrates as a unit. When a third primary is added, one of these groups leaves
/// each original primary and one stays.
const STRIPES: [u16; 4] = [10, 120, 140, 250];
/// An expiry time in the year 2100, in Unix milliseconds.
const LATER: &str = "4102444800000";

/// Commands that create the samples. `@` is replaced by the hash tag.
const SAMPLES: [&str; 19] = [
    "SET @string value PXAT LATER",
    "SETBIT @bitmap 70000 1",
    "PFADD @hll a b c",
    "GEOADD @geo 13.36 38.11 Palermo",
    "RPUSH @list a 2 c",
    "PEXPIREAT @list LATER",
    "SADD @set 1 2 x",
    "ZADD @zset 1.5 a -inf b",
    "HSET @hash a 1 b 2",
    "HPEXPIREAT @hash LATER FIELDS 1 a",
    "XADD @stream 1-1 f 1",
    "XADD @stream 2-1 f 2",
    "XADD @stream 3-1 f 3",
    "XGROUP CREATE @stream readers 0",
    "XGROUP CREATECONSUMER @stream readers idle",
    "XREADGROUP GROUP readers alice COUNT 2 STREAMS @stream >",
    "XCLAIM @stream readers bob 0 2-1 RETRYCOUNT 7",
    "XDEL @stream 3-1",
    "XGROUP CREATE @empty readers $ MKSTREAM",
];
const KEYS: [&str; 13] = [
    "string",
    "bitmap",
    "hll",
    "geo",
    "list",
    "set",
    "zset",
    "hash",
    "stream",
    "empty",
    "long",
    "large-hash",
    "large-list",
];

fn tags() -> impl Iterator<Item = String> {
    let tags = (0..).map(|n| format!("{{sample{n}}}"));
    STRIPES.into_iter().filter_map(move |stripe| {
        tags.clone().find(|tag| slot_of(tag.as_bytes()).get() % 256 == stripe)
    })
}

/// Writes the samples. A command that a failover interrupts may take effect twice, which does no harm.
pub(super) fn fill(client: &mut ClusterClient) {
    let (long, items) = (
        "x".repeat(300_000),
        (0..4_000).map(|n| format!("item-{n:020}")).collect::<Vec<_>>().join(" "),
    );
    let large = [
        format!("SET @long {long}"),
        format!("HSET @large-hash {items}"),
        format!("RPUSH @large-list {items}"),
    ];
    for tag in tags() {
        for command in SAMPLES.into_iter().chain(large.iter().map(String::as_str)) {
            let command = command.replace('@', &tag).replace("LATER", LATER);
            let reply = client.call_with_key(&tag, &command.split(' ').collect::<Vec<_>>());
            let is_repeated =
                || ["BUSYGROUP", "equal or smaller"].iter().any(|text| reply.text().contains(text));
            assert!(!reply.is_error() || is_repeated(), "{command:.60}: {reply:?}");
        }
    }
}

/// Describes the contents of all samples, one line per key.
pub(super) fn content(client: &mut ClusterClient) -> Vec<String> {
    let keys = tags().flat_map(|tag| KEYS.map(|name| format!("{tag}{name}")));
    keys.map(|key| describe(client, &key)).collect()
}

fn describe(client: &mut ClusterClient, key: &str) -> String {
    let mut ask = |words: &str| {
        client.call_with_key(key, &words.replace('@', key).split(' ').collect::<Vec<_>>())
    };
    let sorted = |reply: Value, size: usize| {
        let mut items: Vec<String> =
            reply.items().chunks(size).map(|item| format!("{item:?}")).collect();
        items.sort_unstable();
        items.join(" ")
    };
    let value = match &*ask("TYPE @").text() {
        "string" => render(&ask("GET @")),
        "list" => render(&ask("LRANGE @ 0 -1")),
        "set" => sorted(ask("SMEMBERS @"), 1),
        "zset" => render(&ask("ZRANGE @ 0 -1 WITHSCORES")),
        "hash" => render(&ask("HPEXPIRETIME @ FIELDS 2 a b")) + &sorted(ask("HGETALL @"), 2),
        "stream" => {
            // Omit the idle times, which vary.
            let pending = ask("XPENDING @ readers - + 100");
            let pending: Vec<_> = pending
                .items()
                .iter()
                .map(|it| [0, 1, 3].map(|n| render(&it.items()[n])))
                .collect();
            format!(
                "{} {} {pending:?}",
                render(&ask("XRANGE @ - +")),
                render(&ask("XINFO GROUPS @"))
            )
        }
        other => panic!("{key} is a {other}"),
    };
    format!("{key} {} {value}", ask("PEXPIRETIME @").int())
}

#[track_caller]
pub(super) fn assert_content(client: &mut ClusterClient, expected: &[String]) {
    for (found, expected) in content(client).iter().zip(expected) {
        assert!(found == expected, "{found:.400}\nis not\n{expected:.400}");
    }
}
