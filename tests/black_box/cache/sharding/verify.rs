//! `corelane cluster verify` on a sharded cache.

use serde_json::Value;
use support::commands::run_with;
use support::eventually;

use super::{Cluster, SOON, isolated};

const KEYS: u64 = 200;

#[test]
#[ignore = "ci: needs root"]
fn each_replica_is_compared_with_its_own_primary() {
    isolated(|| {
        let cluster = Cluster::start(4, 6381);
        let mut client = cluster.node(0).client();
        for key in 0..KEYS {
            client.call(&format!("SET key:{key} value"));
        }

        cluster.apply("cluster: {primaries: 2, replicas: 1}");
        cluster.wait_until_balanced(2, 1);

        // A busy machine can take a copy out of sync.
        let mut report = Value::Null;
        eventually("all copies are equal", 6 * SOON, || {
            let output = run_with(cluster.any().admin, &["cluster", "verify", "--json"], "");
            assert!(!output.err.contains("the copies differ"), "{}", output.out);
            println!("{}", output.err);

            report = serde_json::from_str(&output.out).unwrap_or_default();
            output.good
        });

        let copies = report["copies"].as_array().expect("copies");
        assert_eq!(copies.len(), 4, "{report:#}");
        assert!(copies.iter().all(|copy| copy["comparedSlots"] == 8_192), "{report:#}");

        let keys: u64 = copies.iter().filter_map(|copy| copy["keys"].as_u64()).sum();
        assert_eq!(keys, 2 * KEYS, "{report:#}");
    });
}
