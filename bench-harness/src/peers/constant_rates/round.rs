//! One round: freshly started proxies, which get the probe's load in turns.

use std::time::{Duration, Instant};

use driver::clock::thread_cpu_time;
use shards::time::Nanos;

use super::probe::{Clients, Probe, Turn};
use super::{Load, Sample};
use crate::compare::{Comparison, CoreWatch, ServerProcess, Setup, cpu_time, median, round_order};
use crate::interrupt::Interrupt;

/// Enough for the requests that a backend of 1 ms holds at the highest load.
const CONNECTIONS: usize = 128;
/// Short enough that a drift of the machine's speed affects all servers alike.
const TURN_LENGTH: Duration = Duration::from_millis(100);
/// Time between two turns, in which a proxy that polls falls asleep.
const TURN_PAUSE: Duration = Duration::from_millis(3);
/// One of the closed loops whose median is a proxy's highest rate.
const CLOSED_TURN: Turn =
    Turn { requests: 5_000, interval: Duration::ZERO, backend_time: Duration::ZERO };
const CLOSED_TURNS: usize = 5;
/// Maximum share of the probe's core that other programs may take.
const MAX_FOREIGN_PROBE_SHARE: f64 = 0.05;
/// The same for the proxies' core. It sleeps often and briefly, so `/proc/stat` can overstate its
/// use by a fifth.
const MAX_FOREIGN_PROXY_SHARE: f64 = 0.25;

/// A proxy, or the backend alone.
struct Target {
    name: String,
    clients: Clients,
    process: Option<ServerProcess>,
}

impl Target {
    fn cpu_time(&self) -> Nanos {
        self.process.as_ref().map_or(Nanos(0), |process| cpu_time(process.pid()))
    }
}

/// The samples of all targets under one load.
pub(super) struct Measured {
    pub(super) rate: f64,
    pub(super) samples: Vec<Sample>,
    /// Describes the work of other programs, if there was too much.
    pub(super) disturbance: Option<String>,
}

/// The running proxies. The last target is the backend alone.
pub(super) struct Round<'a> {
    probe: Probe,
    targets: Vec<Target>,
    proxy_cores: &'a [usize],
    probe_core: usize,
    interrupt: &'a Interrupt,
    /// Holds the proxies' files, so it is dropped after them.
    _setup: Setup,
}

impl<'a> Round<'a> {
    pub(super) fn start(
        comparison: &'a Comparison,
        probe_core: usize,
        interrupt: &'a Interrupt,
    ) -> Result<Self, String> {
        let probe_failed = |error: std::io::Error| format!("the load generator: {error}");
        let mut probe = Probe::new().map_err(probe_failed)?;
        let backend_port = probe.backend_port().map_err(probe_failed)?;

        let mut setup = Setup::new(&[], &[])?;
        setup.name_port("backend", backend_port);

        let mut targets = Vec::new();
        for server in &comparison.servers {
            let (process, port) = setup.start(server, &comparison.server_cores)?;
            let clients = probe.connect(port, CONNECTIONS).map_err(probe_failed)?;
            targets.push(Target { name: server.name.clone(), clients, process: Some(process) });
        }

        let clients = probe.connect(backend_port, CONNECTIONS).map_err(probe_failed)?;
        targets.push(Target { name: "the backend".into(), clients, process: None });

        let proxy_cores = &comparison.server_cores;
        let mut round = Self { probe, targets, proxy_cores, probe_core, interrupt, _setup: setup };

        // Uses each connection, and makes the proxies open theirs to the backend.
        let warm_up = Turn { requests: 8 * CONNECTIONS as u32, ..CLOSED_TURN };
        for target in 0..round.targets.len() {
            round.run(target, warm_up)?;
        }

        Ok(round)
    }

    /// The requests a second of the proxy with the index `target` in a closed loop.
    pub(super) fn highest_rate(&mut self, target: usize) -> Result<f64, String> {
        let mut rates = Vec::new();
        for _ in 0..CLOSED_TURNS {
            std::thread::sleep(TURN_PAUSE);
            let started = Instant::now();
            self.run(target, CLOSED_TURN)?;
            rates.push(f64::from(CLOSED_TURN.requests) / started.elapsed().as_secs_f64());
        }

        Ok(median(&mut rates))
    }

    /// Gives each target `load` for `duration` in all.
    pub(super) fn measure(&mut self, load: Load, duration: Duration) -> Result<Measured, String> {
        let passes = duration.div_duration_f64(TURN_LENGTH).round().max(1.0) as usize;
        let turn = Turn {
            requests: (load.rate * TURN_LENGTH.as_secs_f64()).ceil() as u32,
            interval: Duration::from_secs_f64(1.0 / load.rate),
            backend_time: load.backend_time,
        };

        let probe_cores = [self.probe_core];
        let probe_watch = CoreWatch::start(&probe_cores);
        let proxy_watch = CoreWatch::start(self.proxy_cores);
        let probe_cpu_before = thread_cpu_time();
        let cpu_before: Vec<Nanos> = self.targets.iter().map(Target::cpu_time).collect();

        let mut latencies = vec![Vec::new(); self.targets.len()];
        for pass in 0..passes {
            for target in round_order(self.targets.len(), pass) {
                std::thread::sleep(TURN_PAUSE);
                latencies[target].extend(self.run(target, turn)?);
            }
        }

        let mut own_work = vec![(&probe_cores[..], thread_cpu_time().since(probe_cpu_before))];
        let mut samples = Vec::new();
        for (index, latencies) in latencies.iter_mut().enumerate() {
            let cpu = self.targets[index].cpu_time().since(cpu_before[index]);
            own_work.push((self.proxy_cores, cpu));
            samples.push(Sample::new(latencies, cpu, load));
        }

        let probe_share = probe_watch.foreign_share(&own_work);
        let proxy_share = proxy_watch.foreign_share(&own_work);
        let is_disturbed =
            probe_share > MAX_FOREIGN_PROBE_SHARE || proxy_share > MAX_FOREIGN_PROXY_SHARE;
        let disturbance = is_disturbed.then(|| {
            format!(
                "other programs took {:.0} % of the proxies' core and {:.0} % of the load's",
                100.0 * proxy_share,
                100.0 * probe_share
            )
        });

        Ok(Measured { rate: load.rate, samples, disturbance })
    }

    fn run(&mut self, target: usize, turn: Turn) -> Result<Vec<f64>, String> {
        if self.interrupt.is_set() {
            return Err("interrupted".into());
        }

        let Target { name, clients, .. } = &mut self.targets[target];
        self.probe.run(clients, turn).map_err(|error| format!("{name}: {error}"))
    }
}
