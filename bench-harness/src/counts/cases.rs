//! The requests that are counted, and how one of them is run.

use shards::time::Nanos;
use virtual_node::{CACHED_PATH, NodeSetup, PLAIN_PATH};

use crate::scaling::Workload;
use crate::simulation::{Interval, Load, Simulation, SimulationError};

/// The numbers of shards with which each case is counted. All of them own keys.
pub(crate) const SHARD_COUNTS: [u16; 2] = [1, 4];
/// Few enough that the cost of a turn shows in that of a request.
const CONNECTIONS: usize = 16;

/// A kind of request: a workload of `scaling`, or a variant of one.
#[derive(Clone, Copy)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    workload: &'static str,
    variant: Variant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Variant {
    Plain,
    OneClient,
    Pipelined,
    Journaled,
    Memcached,
    Path(&'static str),
    Http2,
}

const fn plain(name: &'static str) -> Case {
    Case { name, workload: name, variant: Variant::Plain }
}

const fn variant(name: &'static str, workload: &'static str, variant: Variant) -> Case {
    Case { name, workload, variant }
}

pub(crate) static CASES: [Case; 16] = [
    plain("get"),
    variant("get-one-client", "get", Variant::OneClient),
    plain("set"),
    variant("set-journaled", "set", Variant::Journaled),
    plain("get-pipelined"),
    plain("set-pipelined"),
    plain("mget"),
    plain("mset"),
    variant("mset-journaled", "mset", Variant::Journaled),
    plain("multi"),
    plain("script"),
    variant("memcached-get", "get", Variant::Memcached),
    variant("http1", "proxy", Variant::Path(PLAIN_PATH)),
    variant("http2", "proxy", Variant::Http2),
    variant("http1-limited", "proxy", Variant::Plain),
    variant("http1-cached", "proxy", Variant::Path(CACHED_PATH)),
];

/// Cases that have no baseline, and are counted only if they are named.
pub(crate) static OTHER_CASES: [Case; 5] = [
    plain("mixed"),
    plain("get-ports-pipelined"),
    plain("set-maxmemory"),
    variant("set-maxmemory-pipelined", "set-maxmemory", Variant::Pipelined),
    plain("proxy-leased"),
];

/// The size of a run.
#[derive(Clone, Copy)]
pub(super) struct Size {
    keys: u64,
    /// Round trips of each connection before the count, in which buffers reach their final sizes.
    warmup_rounds: u64,
    rounds: u64,
}

impl Size {
    pub(super) const BASELINE: Self = Self { keys: 10_000, warmup_rounds: 500, rounds: 250 };
}

impl Case {
    pub(super) fn run(&self, shards: u16, size: Size) -> Result<Interval, SimulationError> {
        // The yield points in Lua's core would move the pauses, and so the batches, between runs.
        shards::script::disable_core_yields();

        let has_journal = self.variant == Variant::Journaled;
        let setup = NodeSetup { has_journal, ..self.workload().node(shards) };
        let mut simulation = Simulation::start(&setup, &self.load(size.keys))?;
        let round = simulation.concurrency.max(CONNECTIONS as u64);
        simulation.run(size.warmup_rounds * round, Nanos(0))?;
        simulation.cluster.count_instructions();
        simulation.run(size.rounds * round, Nanos(0))
    }

    fn workload(&self) -> &'static Workload {
        Workload::named(self.workload).expect("each case names a workload")
    }

    fn load(&self, keys: u64) -> Load {
        let load = self.workload().simulated(CONNECTIONS, keys);
        let mut load = load.expect("each case names a workload that can be simulated");
        let requests = &mut load.requests;
        match self.variant {
            Variant::Plain | Variant::Journaled => {}
            Variant::OneClient => load.connections = 1,
            Variant::Pipelined => requests.pipeline = Some("32".into()),
            Variant::Memcached => requests.url = Some("memcached://127.0.0.1".into()),
            Variant::Path(path) => requests.path = vec![path.into()],
            Variant::Http2 => {
                (requests.path, requests.http2) = (vec![PLAIN_PATH.into()], true);
                (requests.pipeline, load.connections) = (Some("4".into()), CONNECTIONS / 4);
            }
        }
        load
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: Size = Size { keys: 100, warmup_rounds: 2, rounds: 2 };

    #[test]
    #[ignore = "ci: slow"]
    fn each_case_gets_correct_replies_and_repeats_its_driver_operations() {
        for case in CASES {
            for shards in SHARD_COUNTS {
                let run =
                    || case.run(shards, SMALL).unwrap_or_else(|it| panic!("{}: {it}", case.name));
                // A few tables have random hash seeds, and so grow at different times while they warm up.
                let counts = || virtual_node::Counts { allocations: 0, ..run().totals.counts };
                let first = counts();
                assert_eq!(first, counts(), "{} on {shards}", case.name);
                assert!(first.replies >= 32 && first.sends > 0, "{}: {first:?}", case.name);
                assert!(shards > 1 || first.messages == 0, "{}: {first:?}", case.name);
            }
        }
    }

    #[test]
    fn only_the_cached_route_spares_the_backend() {
        let sends = ["http1", "http1-limited", "http1-cached"].map(|name| {
            let case = CASES.iter().find(|case| case.name == name).unwrap();
            let interval = case.run(1, Size { rounds: 10, ..SMALL }).unwrap();
            interval.per_request(interval.totals.counts.sends).round()
        });
        assert_eq!(sends, [2.0, 2.0, 1.0]);
    }
}
