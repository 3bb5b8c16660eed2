//! A planned change of the primary leaves no executed command without its reply, on any node.

use std::time::{Duration, Instant};

use support::commands::run_with;
use support::http_node::Folder;
use support::{Node, eventually};

use super::standby::{ALONE, await_status, link, start_east, switch_over};
use super::{Cluster, SOON, apply_until, call, gauge, isolated};
use crate::cache::planned_changes::{Counter, Increment};

/// On a busy machine a change can turn into an unplanned failover, which leaves commands in doubt.
const ATTEMPTS: usize = 5;

/// Runs `change` with busy clients on all `nodes`, until an attempt leaves no command in doubt.
/// `change` returns whether it was quick. If it was also the only change of the primary, there is no
/// further attempt.
fn check_replies(nodes: &[&Node], change: impl Fn() -> bool) {
    let mut unanswered: Vec<usize> = Vec::new();

    for attempt in 0..ATTEMPTS {
        let first_epoch = gauge(nodes[0], "epoch");
        let start = |(number, node): (usize, &&Node)| {
            Counter::start(node.resp, &format!("{attempt}:{number}"), Increment::Redis)
        };
        let counters: Vec<Counter> = nodes.iter().chain(nodes).enumerate().map(start).collect();
        counters.iter().for_each(Counter::wait_for_progress);

        let was_quick = change();

        let difference = |(key, confirmed): (String, usize)| {
            let executed = call(nodes[0], &format!("GET {key}")).text().parse::<usize>();
            executed.expect("a number").checked_sub(confirmed).expect("no write is lost")
        };
        let counts: Vec<_> = counters.into_iter().map(Counter::stop).collect();
        let is_undisturbed = was_quick && gauge(nodes[0], "epoch") == first_epoch + 1;

        match counts.into_iter().map(difference).sum() {
            0 => return,
            count if is_undisturbed => panic!("{count} commands ran without a reply"),
            count => unanswered.push(count),
        }
    }

    panic!("commands that ran without a reply, in each attempt: {unanswered:?}");
}

#[test]
#[ignore = "ci: slow, needs root"]
fn a_failover_replies_to_direct_and_relayed_clients() {
    isolated(|| {
        let cluster = Cluster::start(|_, options| options);
        cluster.replicate("replicas: 2");
        let nodes = [0, 1, 2].map(|number| cluster.node(number));

        check_replies(&nodes, || {
            let mut start = Instant::now();
            eventually("a failover succeeds", 3 * SOON, || {
                let primary = cluster.node(cluster.wait_until_in_sync());
                start = Instant::now();
                run_with(primary.admin, &["cluster", "failover"], "").good
            });

            start.elapsed() < Duration::from_secs(1)
        });
    });
}

#[test]
#[ignore = "ci: slow, needs root"]
fn a_switchover_of_regions_replies_to_the_clients_of_the_old_source() {
    isolated(|| {
        let dir = Folder::new();
        let east = start_east(&dir);
        let west = Cluster::start(|_, options| options);
        link(&east, "east", west.node(0), &["--share", "keys"]);
        link(west.node(0), "west", &east, &["--share", "keys"]);
        apply_until(&east, ALONE, |output| output.good);
        west.replicate("standbyOf: east");
        await_status(west.node(0), "standby of east: generation 1, lag");
        switch_over(west.node(0));

        let nodes = [0, 1, 2].map(|number| west.node(number));
        check_replies(&nodes, || {
            let start = Instant::now();
            switch_over(&east);
            switch_over(nodes[0]);

            start.elapsed() < Duration::from_secs(1)
        });
    });
}
