//! A load generator thread, which runs its share of the connections.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};

use driver::epoll::Epoll;
use driver::uring::Uring;
use driver::{Driver, DriverKind, Tls, clock};
use shards::time::Nanos;

use super::{Message, Shared, ThreadResult};
use crate::arrivals::SequenceShare;
use crate::clients::Client;
use crate::clients::http::h2::Http2;
use crate::clients::http::h3::Http3;
use crate::clients::http::{Http, Picker, Scripted};
use crate::clients::memcached::Memcached;
use crate::clients::redis::{Cluster, Redis};
use crate::engine::{Engine, ThreadLoad};
use crate::machine::LostTime;
use crate::options::Dialect;
use crate::plan::{Pace, Plan, Server, Servers, Work};
use crate::quic::Quic;
use crate::record::{Breakdown, Record};
use crate::template::Renderer;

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
    /// The index of this thread's server, and the number of servers.
    fn server_position(&self) -> (usize, usize) {
        let count = self.shared.plan.servers.as_ref().map_or(1, |servers| servers.len());
        (self.number % count, count)
    }

    /// This thread's server, if a targets file names several.
    fn server(&self) -> Option<&Server> {
        self.shared.plan.servers.as_ref().map(|servers| servers.all.get(self.server_position().0))
    }

    /// This thread's share of the scheduled requests, among the load threads of all machines in the
    /// run.
    fn lane(&self) -> SequenceShare {
        self.shared.plan.lane.divide(self.number, self.shared.plan.cores.len())
    }

    /// This thread's share of the requests for its server.
    fn server_lane(&self) -> SequenceShare {
        let (plan, (_, servers)) = (self.shared.plan, self.server_position());
        plan.lane.divide(self.number / servers, plan.cores.len() / servers)
    }

    /// Runs this thread's share of the plan and sends the result.
    pub(super) fn run(self) {
        let core = self.shared.plan.cores[self.number];
        if !self.shared.plan.shares_cores && !core_affinity::set_for_current(core) {
            errln!("corelane-bench: not pinned to core {}; results may be noisy", core.id);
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
        let plan = self.shared.plan;
        let seed = plan.seed ^ 0x6b65_7973 ^ (self.lane().index as u64) << 32;
        let renderer = Renderer::new(&plan.cursor, self.lane(), plan.seed);
        let picker = Picker::new(seed, plan.is_sequential.then(|| self.server_lane()))
            .with_renderer(renderer);
        match self.server().map_or(&plan.work, |server| &server.work) {
            Work::Http(work) => self.with_client(driver, Http::new(work.clone(), picker)),
            Work::Http2(work) => self.with_client(driver, Http2::new(work.clone(), picker)),
            Work::Http3(work) => {
                self.load(Quic::new(driver), Http3::new(Http2::new(work.clone(), picker)))
            }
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
        match self.server().map_or(&self.shared.plan.tls, |server| &server.tls) {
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
        let (url, target, tls, name_rows) = match self.server() {
            Some(server) => (&server.url, &server.target, &server.tls, &server.name_rows),
            None => (&plan.url, &plan.target, &plan.tls, &plan.names.row_of_request),
        };
        let nodes = match &shared.cluster {
            Some(topology) => topology.nodes().to_vec(),
            None => vec![client.address().unwrap_or(target.address)],
        };
        let connections =
            plan.connections / threads + usize::from(number < plan.connections % threads);
        let load = ThreadLoad {
            connections: connections.max(nodes.len()),
            nodes,
            unix_socket: target.unix_socket.clone(),
            tls: tls.clone(),
            closes_on_timeout: plan.dialect == Dialect::Native,
            may_spin: !plan.shares_cores,
            batch_latency: plan.batch_latency,
            depth: plan.depth,
            timeout: plan.timeout,
            send_deadline: plan.send_deadline,
            name_rows: name_rows.clone(),
            interrupt: plan.interrupt.clone(),
            shares_core_with_server: plan.turns.is_some()
                || plan.watch.as_ref().is_some_and(|watch| {
                    watch
                        .server_cores
                        .iter()
                        .any(|core| plan.shares_cores || *core == plan.cores[number].id)
                }),
        };
        let record = new_record(plan, shared.keep);
        let engine =
            Engine::connect(driver, client, load, record, &shared.stop, &shared.live[number])
                .map_err(|error| match &target.unix_socket {
                    Some(path) => format!("--unix-socket {}: {error}", path.display()),
                    None => format!("{url}: {error}"),
                })?;
        let gone = "another load thread failed";
        self.messages.send(Message::Connected).map_err(|_| gone)?;
        let start = self.start.recv().map_err(|_| gone)?;
        let (cpu, lost, from) = (clock::thread_cpu_time(), LostTime::so_far(), clock::monotonic());
        let record = match &plan.pace {
            Pace::Open(arrivals) => {
                engine.run_open(self.own_share(arrivals.times()), start, arrivals.span())
            }
            Pace::Closed { batch } => {
                let count = plan.count.map(|count| match plan.servers {
                    Some(_) if plan.is_sequential => self.own_share(0..count).count() as u64,
                    _ => self.lane().share_of(count),
                });
                engine.run_closed(*batch, count, start, plan.measured().to, plan.turns)
            }
        }?;
        Ok(Box::new(ThreadResult {
            record,
            cpu: clock::thread_cpu_time().since(cpu),
            wall: clock::monotonic().since(from),
            waited: LostTime::so_far().since(lost).waited,
        }))
    }

    /// Selects this thread's elements from those of all `requests`, such as their send times. With
    /// several target servers, a sequence shared by all threads assigns each request to one server. A
    /// thread sends to only one server, so a slow server does not delay the others.
    fn own_share<T>(&self, requests: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
        let (plan, server, lane) = (self.shared.plan, self.server_position().0, self.server_lane());
        let (mut rng, mut position) = (fastrand::Rng::with_seed(!plan.seed), 0);
        requests
            .filter(move |_| match &plan.servers {
                None => true,
                Some(Servers { of_request, .. }) if plan.is_sequential => {
                    position += 1;
                    *of_request.get(of_request.index_at(position - 1)) == server
                }
                Some(servers) => servers.all.pick_index(&mut rng) == server,
            })
            .skip(lane.index)
            .step_by(lane.count)
    }
}

/// Creates an empty record with a row for each of the plan's request names and rate steps.
pub(super) fn new_record(plan: &Plan, keep: bool) -> Record {
    let steps = plan.shape.iter().flat_map(|shape| &shape.steps);
    let mut record = match &plan.watch {
        Some(watch) => Record::watched(plan.measured(), watch.interval),
        None => Record::new(plan.measured(), keep),
    };
    record.step_ends = steps.map(|(window, _)| window.to.after(plan.warmup)).collect();
    record.breakdown = Breakdown::new(plan.names.rows.len(), record.step_ends.len());
    record.counts_late_replies = plan.count.is_some();
    record
}
