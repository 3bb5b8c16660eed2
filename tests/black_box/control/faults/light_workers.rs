//! Two standalone workers (`corelane worker`) on a separate machine run jobs during the faults.

use rustix::process::Signal;
use support::eventually;
use support::light_worker::{LightWorker, worker_token};

use super::history::History;
use super::{Cluster, LIGHT, SOON};

const AT_LEAST_ONCE: &str = "light";
const AT_MOST_ONCE: &str = "light-once";

impl Cluster {
    pub(super) fn start_light_workers(&mut self) {
        (0..2).for_each(|n| self.start_light_worker(n));
        let selector = "nodeSelector: {light: 'yes'}";
        self.schedule(AT_LEAST_ONCE, selector);
        self.schedule(AT_MOST_ONCE, &format!("{selector}\n  delivery: atMostOnce"));
    }

    /// Starts a standalone worker (`corelane worker`) that first connects to node `n`.
    fn start_light_worker(&mut self, n: usize) {
        let token = self.on(n, |node| worker_token(node, &["--label", "light=yes"]));
        let worker = self.machines.on(LIGHT, || LightWorker::start(&token, &[]));
        self.light_workers.push(worker);
    }

    /// The IDs of the standalone workers that the scheduler lists.
    fn listed_light_workers(&self) -> Option<Vec<u64>> {
        let api = self.api(0);
        let list = self.machines.on(0, || api.get("/api/v1/jobs/workers")).ok()?;
        let light = list["workers"].as_array()?.iter().filter(|it| it["offer"]["name"].is_string());
        light.map(|worker| worker["node"].as_u64()).collect()
    }

    /// Kills one `corelane worker` process and cuts the other off the network, and waits until the
    /// job scheduler has expired both.
    pub(super) fn lose_light_workers(&mut self, history: &History) {
        let killed = self.light_workers.remove(0);
        killed.signal(Signal::KILL);
        self.machines.cut(LIGHT);
        eventually("the light workers expire", SOON, || {
            self.listed_light_workers().is_some_and(|listed| listed.is_empty())
        });
        history.more_writes(3);
        self.machines.heal(LIGHT);
        self.start_light_worker(0);
        let survivor = self.light_workers[0].number();
        eventually("the light worker returns", SOON, || {
            self.listed_light_workers().is_some_and(|listed| listed.contains(&survivor))
        });
    }

    pub(super) fn check_light_runs(&self, faults: usize) {
        self.check_runs_of(AT_LEAST_ONCE, faults);
        let runs = self.runs_of(AT_MOST_ONCE);
        assert!(runs.len() > 1 && runs.values().all(|tokens| tokens.len() == 1), "{runs:?}");
    }
}
