//! The commands of Lua filters in a sharded cache.

use support::commands::apply_soon;
use support::eventually;

use super::{Cluster, SOON, isolated, unreplicated};
use crate::proxy::lua::{COMMAND_ROUTE, through_script};

#[test]
#[ignore = "ci: needs root"]
fn scripts_reach_the_keys_of_all_primaries() {
    isolated(|| {
        let cluster = Cluster::start_with(3, 6_401, |_, options| {
            options.arg("--allow-lua").arg("default:default")
        });
        cluster.apply(&unreplicated(2));
        apply_soon(cluster.any().admin, COMMAND_ROUTE);
        cluster.wait_until_balanced(2, 0);

        // The keys are in the slots 15495, 3300 and 7365. The third node is a spare.
        for (n, node) in cluster.running().enumerate() {
            eventually("the keys are set", SOON, || {
                through_script(node, &format!("MSET a {n} b {n} c {n}")).is_some()
            });
            eventually("the next node reads them", SOON, || {
                through_script(cluster.node((n + 1) % 3), "MGET a b c")
                    == Some(format!("{n} {n} {n}"))
            });
        }
        assert_eq!(cluster.client().call("GET b").text(), "2");
    });
}
