//! A load generator thread, which runs its share of the connections.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};

use dataplane::driver::epoll::Epoll;
use dataplane::driver::uring::Uring;
use dataplane::driver::{Driver, DriverKind, Tls, clock};
use shards::time::Nanos;

use super::{Message, Shared, ThreadResult};
use crate::clients::Client;
use crate::clients::http::h2::Http2;
use crate::clients::http::{Http, Scripted};
use crate::clients::memcached::Memcached;
use crate::clients::redis::{Cluster, Redis};
use crate::engine::{Engine, ThreadLoad};
use crate::machine::LostTime;
use crate::options::Dialect;
use crate::plan::{Pace, Work};

/// Runs one share of the load on its own core, with an I/O driver, a protocol client and optionally
/// TLS.
pub(super) struct LoadThread<'a> {
    pub(super) shared: &'a Shared<'a>,
    /// Index of this thread in the run.
    pub(super) number: usize,
    /// Receives the start time once all threads are connected.
    pub(super) start: Receiver<Nanos>,
    pub(super) messages: Sender<Message>,
}

impl LoadThread<'_> {
    /// Runs this thread's share of the plan and sends the result.
    pub(super) fn run(self) {
        let core = self.shared.plan.cores[self.number];
        if !self.shared.plan.shares_cores && !core_affinity::set_for_current(core) {
            eprintln!("corelane-bench: not pinned to core {}; figures may be noisy", core.id);
        }
        let result = match self.shared.plan.driver.kind {
            DriverKind::Uring => self.with_driver(Uring::new),
            DriverKind::Epoll => self.with_driver(Epoll::new),
            DriverKind::Sim => Err("the simulated driver cannot generate load".into()),
        };
        // The receiver is gone when another thread has failed.
        let _ = self.messages.send(Message::Done(result));
    }

    fn with_driver<D: Driver>(
        &self,
        driver: fn() -> io::Result<D>,
    ) -> Result<Box<ThreadResult>, String> {
        let driver =
            driver().map_err(|error| format!("the driver could not be set up: {error}"))?;
        // Each thread gets its own seed, which is the same in every run.
        let seed = self.shared.plan.seed ^ 0x6b65_7973 ^ (self.number as u64) << 32;
        match &self.shared.plan.work {
            Work::Http(work) => self.with_client(driver, Http::new(work.clone(), seed)),
            Work::Http2(work) => self.with_client(driver, Http2::new(work.clone(), seed)),
            Work::Script(script) => {
                let thread = &self.shared.scripts[self.number];
                self.with_client(driver, Scripted::new(thread, script.status))
            }
            Work::Memcached(work) => self.with_client(driver, Memcached::new(work.clone(), seed)),
            Work::Redis { work, .. } => {
                let redis = Redis::new(work.clone(), seed);
                match self.shared.cluster.clone() {
                    Some(topology) => self.with_client(driver, Cluster::new(redis, topology)),
                    None => self.with_client(driver, redis),
                }
            }
        }
    }

    fn with_client<D: Driver, C: Client>(
        &self,
        driver: D,
        client: C,
    ) -> Result<Box<ThreadResult>, String> {
        match self.shared.plan.tls {
            Some(_) => self.load(Tls::new(driver, Arc::default()), client),
            None => self.load(driver, client),
        }
    }

    /// Connects, waits for the start time and runs the plan to completion.
    fn load<D: Driver, C: Client>(
        &self,
        driver: D,
        client: C,
    ) -> Result<Box<ThreadResult>, String> {
        let (shared, number) = (self.shared, self.number);
        let (plan, threads) = (shared.plan, shared.plan.cores.len());
        let nodes = match &shared.cluster {
            Some(topology) => topology.nodes().to_vec(),
            None => vec![client.address().unwrap_or(plan.target.address)],
        };
        let connections =
            plan.connections / threads + usize::from(number < plan.connections % threads);
        let load = ThreadLoad {
            connections: connections.max(nodes.len()),
            nodes,
            tls: plan.tls.clone(),
            closes_on_timeout: plan.dialect == Dialect::Native,
            may_spin: !plan.shares_cores,
            batch_latency: plan.batch_latency,
            depth: plan.depth,
            timeout: plan.timeout,
            measured: plan.measured(),
            keep: shared.keep,
        };
        let engine = Engine::connect(driver, client, load, &shared.stop, &shared.live[number])
            .map_err(|error| format!("{}: {error}", plan.url))?;
        let gone = "another load thread failed";
        self.messages.send(Message::Connected).map_err(|_| gone)?;
        let start = self.start.recv().map_err(|_| gone)?;
        let (cpu, lost, from) = (clock::thread_cpu_time(), LostTime::so_far(), clock::monotonic());
        let record = match &plan.pace {
            Pace::Open(arrivals) => {
                let times = arrivals.times().skip(number).step_by(threads);
                engine.run_open(times, start, arrivals.span())
            }
            Pace::Closed { batch } => engine.run_closed(*batch, start, plan.measured().to),
        }?;
        Ok(Box::new(ThreadResult {
            record,
            cpu: clock::thread_cpu_time().since(cpu),
            wall: clock::monotonic().since(from),
            waited: LostTime::so_far().since(lost).waited,
        }))
    }
}
