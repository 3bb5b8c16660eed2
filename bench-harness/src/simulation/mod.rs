//! Runs a load against a virtual node, for `counts` and for the predictions of `scaling`.
//!
//! The load has the same options and protocol clients as one against a real server, so both get the
//! same requests, and every reply is checked.

mod peers;
#[cfg(test)]
mod tests;

use shards::ids::ShardId;
use shards::partition::Partition;
use shards::time::Nanos;
use virtual_node::{NodeError, NodeSetup, Peer, Port, Totals, VirtualCluster};

use crate::arrivals::SequenceShare;
use crate::clients::http::h2::Http2;
use crate::clients::http::{Http, Picker};
use crate::clients::memcached::Memcached;
use crate::clients::redis::Redis;
use crate::options::{Driver, LoadOptions};
use crate::plan::{Pace, Plan, Work};
use crate::template::{Cursor, Renderer};
use peers::{ClosedLoop, Filler};

const VALUE_BYTES: usize = 64;

/// A closed loop of requests.
pub(crate) struct Load {
    /// The requests. Only the scheme of the URL matters.
    pub(crate) requests: LoadOptions,
    /// Number of replies that count as one request, such as those from MULTI to EXEC.
    pub(crate) replies_per_request: u32,
    /// Number of connections to each node.
    pub(crate) connections: usize,
    /// Number of keys, if `requests` asks to set them beforehand.
    pub(crate) keys: u64,
    /// Whether each Redis client uses the cluster port of one shard, and only that shard's keys.
    pub(crate) uses_cluster_ports: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SimulationError {
    #[error("{0}")]
    Load(String),
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error("{0} reads have found no key, although all keys were set")]
    Misses(u64),
}

/// A virtual node under load.
pub(crate) struct Simulation {
    pub(crate) cluster: VirtualCluster,
    replies_per_request: u32,
    /// Number of requests that all connections together have in flight.
    pub(crate) concurrency: u64,
}

/// The totals of a virtual node in a part of a simulation.
pub(crate) struct Interval {
    pub(crate) totals: Totals,
    requests: f64,
}

impl Interval {
    pub(crate) fn per_request(&self, count: u64) -> f64 {
        count as f64 / self.requests
    }

    /// Requests in a second of virtual time.
    pub(crate) fn rate(&self) -> f64 {
        1e9 / self.per_request(self.totals.elapsed.0)
    }
}

impl Simulation {
    /// Starts a node, sets its keys, and connects the clients.
    pub(crate) fn start(setup: &NodeSetup, load: &Load) -> Result<Self, SimulationError> {
        let mut options = LoadOptions { closed: true, ..load.requests.clone() };
        options.driver = Some(Driver::Epoll); // saves the probe for io_uring; no driver is opened
        if options.fill {
            options.keys = Some(load.keys.to_string());
            options.value_bytes = Some(VALUE_BYTES.to_string());
        }
        let plan = Plan::new(&options).map_err(SimulationError::Load)?;
        let batch = if let Pace::Closed { batch } = plan.pace { batch } else { 1 };
        let mut cluster = VirtualCluster::start(setup)?;
        if options.fill {
            cluster.connect(0, Port::Resp, Box::new(Filler::new(load.keys, VALUE_BYTES)));
            cluster.run(load.keys, Nanos(0))?;
        }

        let partition = Partition::new(setup.shards).ok_or(NodeError::ShardCount(setup.shards))?;
        for index in 0..cluster.size() * load.connections {
            if load.uses_cluster_ports
                && let Work::Redis { work, .. } = &plan.work
            {
                let shard = ShardId((index % usize::from(setup.shards)) as u16);
                let client =
                    Redis::new(work.clone(), index as u64).with_slots(partition.slots(shard));
                cluster.connect_to_shard(shard, ClosedLoop::boxed(client, batch));
                continue;
            }

            let (port, client) = client(&plan.work, batch, index as u64)?;
            cluster.connect(index / load.connections, port, client);
        }
        let concurrency = (load.connections * batch) as u64;
        Ok(Self { cluster, replies_per_request: load.replies_per_request, concurrency })
    }

    /// Runs until at least `requests` more requests are complete, and `duration` has passed.
    pub(crate) fn run(
        &mut self,
        requests: u64,
        duration: Nanos,
    ) -> Result<Interval, SimulationError> {
        let totals = self.cluster.run(requests * u64::from(self.replies_per_request), duration)?;
        if totals.counts.misses > 0 {
            return Err(SimulationError::Misses(totals.counts.misses));
        }
        let requests = totals.counts.replies as f64 / f64::from(self.replies_per_request);
        Ok(Interval { totals, requests })
    }
}

fn client(work: &Work, batch: usize, seed: u64) -> Result<(Port, Box<dyn Peer>), SimulationError> {
    let renderer = Renderer::new(&Cursor::default(), SequenceShare::WHOLE, seed);
    let picker = Picker::new(seed, None).with_renderer(renderer);
    Ok(match work {
        Work::Redis { work, .. } => {
            (Port::Resp, ClosedLoop::boxed(Redis::new(work.clone(), seed), batch))
        }
        Work::Memcached(work) => {
            (Port::Memcached, ClosedLoop::boxed(Memcached::new(work.clone(), seed), batch))
        }
        Work::Http(work) => (Port::Http, ClosedLoop::boxed(Http::new(work.clone(), picker), batch)),
        Work::Http2(work) => {
            (Port::Http, ClosedLoop::boxed(Http2::new(work.clone(), picker), batch))
        }
        Work::Http3(_) => return Err(SimulationError::Load("HTTP/3 is not simulated".into())),
        Work::Script(_) => return Err(SimulationError::Load("scripts are not simulated".into())),
    })
}
