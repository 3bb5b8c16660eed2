//! READONLY on the Redis port of a cache with one primary.

use support::resp::{render, request};
use support::{Client, Node, Value, eventually};

use super::{Cluster, SOON, call, counter, isolated};

fn local_reads(node: &Node) -> u64 {
    counter(node, "corelane_replica_reads_total", &[])
}

/// Sends `commands` in one pipeline, and returns the replies.
fn pipeline(client: &mut Client, commands: &str) -> String {
    client.send(format!("{commands};").replace(';', "\r\n").as_bytes());
    let replies = client.replies(commands.split(';').count());
    replies.iter().map(render).collect::<Vec<_>>().join(" ")
}

/// Checks that the replica serves reads with the client's user and database, in order with writes.
fn check_session(replica: &Node) {
    let mut client = Client::connect(replica.resp);
    call(replica, "ACL SETUSER app reset on >secret ~n +@all");
    let setup = "AUTH app secret;SELECT 2;SET n 1;READONLY";
    assert_eq!(pipeline(&mut client, setup), "+OK +OK +OK +OK");
    eventually("the replica serves a read itself", SOON, || {
        let before = local_reads(replica);
        assert_eq!(pipeline(&mut client, "GET n;INCR n;GET n;DECR n"), r#""1" :2 "2" :1"#);
        local_reads(replica) > before
    });
    assert!(client.call("GET other").text().starts_with("NOPERM"));
    assert_eq!(pipeline(&mut client, "SELECT 0"), "+OK");
    assert_eq!(pipeline(&mut client, "GET n;MULTI;GET n;EXEC"), "$-1 +OK +QUEUED [$-1]");
}

/// Checks a client that sends more than the sockets hold in both directions before it reads.
fn check_long_pipeline(replica: &Node) {
    let (mut client, value) = (Client::connect(replica.resp), "x".repeat(50_000));
    let (get, append) = (request(&["GET", "long"]), request(&["APPEND", "log", &value]));
    assert_eq!(client.command(&["SET", "long", &value]), Value::ok());
    assert_eq!(pipeline(&mut client, "SET log 0;READONLY"), "+OK +OK");
    eventually("the replica serves a read itself", SOON, || {
        let before = local_reads(replica);
        client.call("GET long").text() == value && local_reads(replica) > before
    });
    let before = local_reads(replica);
    client.send(&[get.repeat(1_000), append.repeat(400)].concat());
    assert!(local_reads(replica) < before + 800, "the primary takes over from a full buffer");
    assert!(client.replies(1_000).iter().all(|reply| reply.text() == value));
    assert_eq!(client.replies(400)[399].int(), 1 + 400 * 50_000);

    // A client that closes its sending side still gets its replies.
    client.send(b"STRLEN long\r\n");
    client.stream.shutdown(std::net::Shutdown::Write).expect("a connected socket");
    assert_eq!(client.until_closed(), b":50000\r\n");
}

/// Checks that a client sees its own writes although the replica may lag.
fn check_own_writes(replica: &Node) {
    let mut client = Client::connect(replica.resp);
    assert_eq!(client.call("READONLY"), Value::ok());
    for _ in 0..200 {
        let written = client.call("INCR own").int();
        assert_eq!(client.call("GET own").text(), written.to_string());
    }
    let before = local_reads(replica);
    eventually("reads return to the replica", SOON, || {
        !client.call("GET own").is_error() && local_reads(replica) > before
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_replica_serves_the_reads_of_a_relayed_client_after_readonly() {
    isolated(|| {
        let cluster = Cluster::start(|_, options| options);
        cluster.replicate("");
        cluster.undisturbed(|primary| {
            (1..3).for_each(|n| check_session(cluster.node((primary + n) % 3)));
            check_long_pipeline(cluster.node((primary + 1) % 3));
        });
    });
}

/// Checks that no read of a pipeline misses an MSET that an earlier one has seen.
fn check_read_order(primary: &Node, replica: &Node) {
    let mut writer = Client::connect(primary.resp);
    let mut reader = Client::connect(replica.resp);
    assert_eq!(reader.call("READONLY"), Value::ok());

    let write = |version: u32| {
        let pairs: Vec<_> = (0..8).map(|key| format!("order:{key} {version:03}")).collect();
        format!("MSET {}\r\n", pairs.join(" "))
    };
    let reads: String = (0..32).map(|read| format!("GET order:{}\r\n", read % 8)).collect();

    for version in 0..200 {
        writer.send(write(version).as_bytes());
        if version > 0 {
            reader.send(reads.as_bytes());
            let versions: Vec<_> = reader.replies(32).iter().map(render).collect();
            assert!(versions.is_sorted(), "{versions:?}");
        }
        assert_eq!(writer.replies(1), [Value::ok()]);
    }
}

/// Checks that the replica serves an MGET of several shards itself, and never shows a part of an MSET.
fn check_mget(primary: &Node, replica: &Node) {
    let mut writer = Client::connect(primary.resp);
    let mut reader = Client::connect(replica.resp);
    assert_eq!(reader.call("READONLY"), Value::ok());

    assert_eq!(writer.call("MSET a 0 b 0 c 0 d 0"), Value::ok());
    eventually("the replica serves MGETs that race with an MSET", SOON, || {
        let before = local_reads(replica);
        for version in 75..100 {
            let pairs = ["a", "b", "c", "d"].map(|key| format!("{key} {version}"));
            writer.send(format!("MSET {}\r\n", pairs.join(" ")).as_bytes());
            for _ in 0..4 {
                let values = reader.call("MGET a b c d");
                assert!(values.items().iter().all(|it| *it == values.items()[0]), "{values:?}");
            }
            assert_eq!(writer.replies(1), [Value::ok()]);
        }
        local_reads(replica) > before
    });

    eventually("the replica serves the MGET itself", SOON, || {
        let before = local_reads(replica);
        assert_eq!(pipeline(&mut reader, "MGET a b missing"), r#"["99" "99" $-1]"#);
        local_reads(replica) > before
    });
    let reads = "GET a;EXISTS a b missing;GET b;DBSIZE a;LLEN c;STRLEN d";
    assert_eq!(pipeline(&mut reader, reads), pipeline(&mut writer, reads));
}

/// Checks the reads behind an MGET that a replica with several shards declines for its second key.
fn check_repeated_reads(primary: &Node, replica: &Node) {
    let mut writer = Client::connect(primary.resp);
    let mut reader = Client::connect(replica.resp);
    assert_eq!(writer.call("MSET a 1 b 2 c 3 d 4"), Value::ok());
    assert_eq!(reader.call("READONLY"), Value::ok());

    eventually("some reads run twice", SOON, || {
        let before = local_reads(replica);
        for _ in 0..10 {
            let version = writer.call("INCR changing").int();
            let replies = pipeline(&mut reader, "GET a;GET b;MGET a changing;GET c;GET d;GET a");
            assert_eq!(replies, format!(r#""1" "2" ["1" "{version}"] "3" "4" "1""#));
        }
        local_reads(replica) > before + 10 * 6
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_pipeline_reads_in_order_on_a_replica() {
    isolated(|| {
        let cluster = Cluster::start(|n, options| options.arg(format!("--key-shards={}", n + 1)));
        cluster.replicate("");
        cluster.undisturbed(|primary| {
            for n in 1..3 {
                let replica = cluster.node((primary + n) % 3);
                check_read_order(cluster.node(primary), replica);
                check_mget(cluster.node(primary), replica);
            }

            let with_several_shards = cluster.node(if primary == 2 { 1 } else { 2 });
            check_repeated_reads(cluster.node(primary), with_several_shards);
        });
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_client_of_a_lagging_replica_reads_its_own_writes() {
    isolated(|| {
        let cluster = Cluster::start(|_, options| options);
        cluster.replicate("acknowledge: primary");
        cluster.undisturbed(|primary| check_own_writes(cluster.node((primary + 1) % 3)));
    });
}
