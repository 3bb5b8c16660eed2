//! ACL users, functions, streams with consumer groups, and Bloom filters survive a full resync and
//! a failover.

use super::*;

const LIBRARY: &str = "#!lua\tname=lib\nredis.register_function('peek',function(k,a)return(redis.call('get',a[1]))end)";

/// Writes an ACL user, a function, a stream and a Bloom filter. Every command is idempotent.
fn write(node: &Node, name: &str) {
    for command in [
        "ACL SETUSER NAME on >secret ~NAME* +@all".to_owned(),
        format!("FUNCTION LOAD REPLACE {}", LIBRARY.replace("lib", name).replace("peek", name)),
        "BF.MADD NAME:filter a b".to_owned(),
        "SET NAME:string value".to_owned(),
        "XADD NAME:stream * field value".to_owned(),
    ] {
        call(node, &command.replace("NAME", name));
    }
    eventually("an entry is pending", SOON, || {
        try_call(node.resp, &format!("XGROUP CREATE {name}:stream group 0"));
        try_call(node.resp, &format!("XREADGROUP GROUP group ada COUNT 1 STREAMS {name}:stream >"));
        call(node, &format!("XPENDING {name}:stream group")).items()[0].int() > 0
    });
}

fn check(node: &Node, name: &str) {
    let mut client = node.client();
    let mut report = |line: &str| resp::render(&client.call(&line.replace("NAME", name)));
    assert_eq!(report("AUTH NAME secret"), "+OK");
    assert!(report("GET other").starts_with("-NOPERM"));
    assert_eq!(report("FCALL NAME 0 NAME:string"), "\"value\"");
    assert!(report("FCALL NAME 0 other").starts_with("-ERR ACL failure in script"));
    assert_eq!(report("BF.MEXISTS NAME:filter a b c"), "[:1 :1 :0]");
    assert!(report("XPENDING NAME:stream group").contains("\"ada\""));
}

#[test]
#[ignore = "ci: needs root"]
fn definitions_survive_a_failover() {
    fail_over(|options| options);
}

#[test]
#[ignore = "ci: needs root"]
fn definitions_reach_shards_without_keys() {
    fail_over(|options| options.arg("--key-shards=1").arg("--connection-shards=3"));
}

#[test]
#[ignore = "ci: needs root"]
fn definitions_survive_a_failover_while_the_key_shards_change() {
    fail_over(|options| options.arg("--key-shards=auto").arg("--debug-cycle-key-shards"));
}

fn fail_over(adjust: fn(Options) -> Options) {
    isolated(|| {
        let mut cluster = Cluster::start(|_, options| adjust(options));
        write(cluster.node(0), "resynced");
        cluster.replicate("");
        write(cluster.node(1), "streamed");
        let primary = cluster.wait_until_in_sync();
        cluster.stop(primary, Signal::KILL);
        // One of the two nodes relays its clients.
        cluster.undisturbed(|_| {
            for (_, node) in cluster.running() {
                ["resynced", "streamed"].into_iter().for_each(|name| check(node, name));
            }
        });
    });
}
