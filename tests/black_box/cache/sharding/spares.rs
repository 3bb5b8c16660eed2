//! A node that leaves its replica set discards that replica set's data.

use support::commands::run_with;
use support::{Node, eventually};

use super::super::replication::try_call;
use super::{Cluster, SOON, gauge, has_role, isolated, unreplicated};

const LIBRARY: &str = "#!lua name=old\nredis.register_function('old',function()return(1)end)";

fn knows_user(node: &Node) -> bool {
    try_call(node.resp, "AUTH former secret").is_some()
}

#[test]
#[ignore = "ci: needs root"]
fn a_former_replica_brings_back_no_key_user_or_function() {
    isolated(|| {
        let mut cluster = Cluster::start(3, 6381);
        let mut client = cluster.node(0).client();
        (0..40).for_each(|n| _ = client.call(&format!("SET session:{n} old")));
        client.call("ACL SETUSER former on >secret ~* &* +@all");
        assert_eq!(client.command(&["FUNCTION", "LOAD", LIBRARY]).text(), "old");
        cluster.apply("cluster: {primaries: 1, replicas: 2}");
        eventually("all nodes have a copy", SOON, || {
            cluster.running().all(|node| gauge(node, "in_sync") == 1)
        });
        cluster.apply(&unreplicated(2));
        cluster.wait_until_balanced(2, 0);
        let find = |is_it: &dyn Fn(&Node) -> bool| (0..3).find(|n| is_it(cluster.node(*n)));
        let spare = find(&|node| has_role(node, "spare")).expect("a spare");
        eventually("only the primaries know the user", SOON, || {
            cluster.running().filter(|node| knows_user(node)).count() == 2
                && !knows_user(cluster.node(spare))
        });

        let lost = find(&|node| has_role(node, "primary")).expect("a primary");
        for mut client in cluster.primaries().map(Node::client) {
            ["ACL DELUSER former", "FUNCTION FLUSH"].iter().for_each(|it| _ = client.call(it));
        }
        cluster.kill(lost);
        eventually("the lost primary is removed", SOON, || {
            let args = ["cluster", "remove", &(lost + 1).to_string()];
            let output = run_with(cluster.any().admin, &args, "");
            output.good || output.err.contains("there is no node")
        });
        cluster.wait_until_balanced(2, 0);
        let spare = cluster.node(spare);
        let mut replies = None;
        eventually("the spare serves the slots", SOON, || {
            replies = try_call(spare.resp, "DBSIZE").zip(try_call(spare.resp, "FUNCTION LIST"));
            replies.is_some()
        });
        let (keys, functions) = replies.expect("replies");
        assert_eq!((keys.int(), functions.items().len(), knows_user(spare)), (0, 0, false));
    });
}
