//! `--key-shards auto` on a replica.

use support::{Client, Value, eventually};

use super::replica_reads::direct;
use super::{Cluster, SOON, isolated};

const COUNTERS: usize = 32;

fn has_key_shards(replica: &mut Client, count: usize) -> bool {
    replica.call("INFO everything").text().contains(&format!("\ncorelane_key_shards:{count}\r"))
}

fn for_each_counter(client: &mut Client, command: &str) -> Vec<Value> {
    let requests: String = (0..COUNTERS).map(|n| format!("{command} counter:{n}\r\n")).collect();
    client.send(requests.as_bytes());
    client.replies(COUNTERS)
}

/// Checks that the replica has applied each increment once.
fn increment_and_read(primary: &mut Client, replica: &mut Client) {
    let written = for_each_counter(primary, "INCR");
    let written: Vec<_> = written.iter().map(|value| value.int().to_string()).collect();

    let read: Vec<_> = for_each_counter(replica, "GET").iter().map(Value::text).collect();
    assert_eq!(read, written);
}

#[test]
fn a_replica_gathers_its_keys_for_readers_and_spreads_them_for_writes() {
    isolated(|| {
        let cluster = Cluster::start(|n, options| {
            options.arg("--key-shards=auto").arg("--resp-direct").arg(direct(n).to_string())
        });
        cluster.replicate("");
        let long_value = "v".repeat(4 << 20);

        cluster.undisturbed(|primary| {
            let replica = if primary == 2 { 1 } else { 2 };
            let shards = replica + 1;
            let mut primary = Client::connect(direct(primary));
            let mut replica = Client::connect(direct(replica));
            eventually("the keys are spread", SOON, || has_key_shards(&mut replica, shards));

            eventually("the keys gather", SOON, || {
                (0..10).for_each(|_| increment_and_read(&mut primary, &mut replica));
                has_key_shards(&mut replica, 1)
            });
            increment_and_read(&mut primary, &mut replica);

            eventually("the keys spread again", SOON, || {
                assert_eq!(primary.command(&["SET", "long", &long_value]), Value::ok());
                for_each_counter(&mut primary, "INCR");
                has_key_shards(&mut replica, shards)
            });
            increment_and_read(&mut primary, &mut replica);
        });
    });
}
