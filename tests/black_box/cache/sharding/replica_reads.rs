//! READONLY and CLUSTER FAILOVER on the replicas of a sharded cache.

use std::net::SocketAddr;

use support::http_node::counter;
use support::{Client, comes_about, eventually, resp};

use super::{Cluster, SOON, has_role, isolated};
use crate::cache::replication::try_call;

/// The primary and the replica of the key's slot.
fn owners(cluster: &Cluster, key: &str) -> Option<[SocketAddr; 2]> {
    let slot = i64::from(base::slot::slot_of(key.as_bytes()).get());
    let ranges = try_call(cluster.any().resp, "CLUSTER SLOTS")?;
    let mut ranges = ranges.items().iter().map(|range| range.items());
    let [_, _, primary, replica] = ranges.find(|it| (it[0].int()..=it[1].int()).contains(&slot))?
    else {
        return None;
    };
    Some([primary, replica].map(|node| ([127, 0, 0, 1], node.items()[1].int() as u16).into()))
}

/// The replies to GET before READONLY, after it, and after READWRITE; `None` after a failover.
fn read_around_readonly(replica: SocketAddr, key: &str) -> Option<[String; 3]> {
    let mut client = Client::try_connect(replica).ok()?;
    let get = resp::request(&["GET", key]);
    client.send(&[&get[..], b"READONLY\r\n", &get, b"READWRITE\r\n", &get].concat());
    let replies =
        (0..5).map(|_| Some(client.try_reply().ok()??.text())).collect::<Option<Vec<_>>>()?;
    Some([0, 2, 4].map(|n| replies[n].clone()))
}

#[test]
#[ignore = "ci: needs root"]
fn a_replica_serves_its_slots_after_readonly_and_takes_over_on_request() {
    isolated(|| {
        let cluster = Cluster::start(4, 6381);
        cluster.apply("cluster: {primaries: 2, replicas: 1}");
        cluster.wait_until_balanced(2, 1);
        let node = |address| cluster.node(cluster.index_of(address));
        for key in ["a", "b"] {
            eventually("the replica serves the key itself", SOON, || {
                let Some([primary, replica]) = owners(&cluster, key) else { return false };
                let reads = || counter(node(replica), "corelane_replica_reads_total", &[]);
                let (before, written) = (reads(), try_call(primary, &format!("SET {key} {key}")));
                written.and(read_around_readonly(replica, key)).is_some_and(
                    |[plain, read, last]| {
                        plain.starts_with("MOVED")
                            && read == key
                            && last == plain
                            && reads() > before
                    },
                )
            });
        }
        eventually("the replica has taken over", 3 * SOON, || {
            owners(&cluster, "a").is_some_and(|[_, replica]| {
                try_call(replica, "CLUSTER FAILOVER").is_some()
                    && comes_about(SOON / 20, || has_role(node(replica), "primary"))
            })
        });
        eventually("the former primary serves reads", SOON, || {
            let replies = owners(&cluster, "a").and_then(|[_, it]| read_around_readonly(it, "a"));
            replies.is_some_and(|[plain, read, _]| plain.starts_with("MOVED") && read == "a")
        });
    });
}
