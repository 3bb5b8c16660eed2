//! Soak test: real nodes under verified load, with random faults, membership changes and
//! configuration changes.
//!
//! After each change, every node's keys, users, quota, job history and routes must match a model of
//! the expected state. Run it with `./test soak`; CONTRIBUTING.md lists its environment variables.

mod changes;
mod cluster;
mod model;
mod traffic;

use std::time::{Duration, Instant};

use support::notify;
use support::rng::Rng;

use self::changes::CHANGES;
use self::cluster::Cluster;
use self::model::Model;
use self::traffic::Traffic;

/// Timeout of each wait. Some waits include an election, a failover and a resync.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum time for a joining or restarted node to receive the usage of the quota buckets that it
/// owns. Until then, its counts may differ from those of the other nodes.
const QUOTA_HANDOVER: Duration = Duration::from_millis(1_500);

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a whole number"))
}

#[test]
#[ignore = "takes ten minutes"]
fn random_changes() {
    let (minutes, seed) = (variable("CORELANE_MINUTES", 10), variable("CORELANE_SEED", 1));
    let mut rng = Rng::new(seed);
    let mut cluster = Cluster::start();
    let backend = traffic::backend(&cluster);
    let mut model = Model::new(backend.addr);
    model.apply(&cluster);
    cluster.wait_until_settled(model.replicas);
    let traffic = Traffic::start(&cluster);

    let (end, mut count) = (Instant::now() + Duration::from_secs(60 * minutes), 0);
    while count == 0 || Instant::now() < end {
        let change = CHANGES[rng.below(CHANGES.len())];
        if !change.is_possible(&cluster, &model) {
            continue;
        }
        let machine = cluster.pick(&mut rng);
        model.advance(&cluster, cluster.pick(&mut rng));
        count += 1;
        notify(&format!("seed {seed}, step {count}: {change:?} on machine {machine}"));
        change.perform(machine, &mut cluster, &mut model, &traffic);
        cluster.wait_until_settled(model.replicas);
        traffic.wait_for_progress();
        std::thread::sleep(QUOTA_HANDOVER);
        cluster.members().for_each(|machine| model.check(&cluster, machine));
    }
    traffic.check(&cluster);
}
