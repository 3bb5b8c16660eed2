//! Makes one run of a comparison: starts its servers, loads them, and reads what that has cost.

use shards::time::Nanos;

use super::interference::{CoreWatch, ForeignShares, WaitWatch, disturbance};
use super::loads::{assign_turns, overrun, run_together};
use super::process::{ServerProcess, cpu_time};
use super::setup::Setup;
use super::system_calls::SystemCalls;
use super::{Comparison, Program, Sample};
use crate::interrupt::Interrupt;
use crate::pauses;
use crate::plan::Plan;
use crate::run::{self, Outcome};

/// The freshly started servers of a run. There is one, unless they take turns.
pub(super) struct Measurement<'a> {
    comparison: &'a Comparison,
    setup: &'a Setup,
    servers: Vec<Server<'a>>,
    /// The load of each server.
    plans: Vec<Plan>,
    load_cores: Vec<usize>,
}

struct Server<'a> {
    name: &'a str,
    process: ServerProcess,
    calls: Option<SystemCalls>,
}

/// The counters at the start of the load.
struct Counters<'a> {
    servers_cpu: Vec<Nanos>,
    helpers_cpu: Nanos,
    server_cores: CoreWatch<'a>,
    load_cores: CoreWatch<'a>,
    waits: WaitWatch<'a>,
}

/// Who has used the cores during the load.
struct Usage {
    servers_cpu: Vec<Nanos>,
    foreign: ForeignShares,
}

impl<'a> Measurement<'a> {
    /// Starts and fills the servers. They stop when the measurement is dropped.
    pub(super) fn start(
        comparison: &'a Comparison,
        setup: &'a Setup,
        programs: &[&'a Program],
    ) -> Result<Self, String> {
        let mut servers = Vec::new();
        let mut plans = Vec::new();

        for program in programs {
            let (process, port) = setup.start(program, &comparison.server_cores)?;
            let plan = comparison.plan(port)?;
            run::prepare(&plan)?;

            servers.push(Server { name: &program.name, process, calls: None });
            plans.push(plan);
        }

        if let Some(length) = comparison.turn.filter(|_| plans.len() > 1) {
            assign_turns(&mut plans, length);
        }

        let load_cores = plans[0].cores.iter().map(|core| core.id).collect();
        Ok(Self { comparison, setup, servers, plans, load_cores })
    }

    /// Counts the servers' system calls from now on, which slows them down.
    pub(super) fn count_calls(&mut self) -> Result<(), String> {
        for server in &mut self.servers {
            server.calls = Some(SystemCalls::count(server.process.pid())?);
        }

        Ok(())
    }

    /// Runs the load, and returns a sample for each server.
    pub(super) fn run(mut self, interrupt: &Interrupt) -> Result<Vec<Sample>, String> {
        let is_cpu_only = self.comparison.is_cpu_only;

        let mut at_start = self.read_counters();
        let outcomes = if is_cpu_only {
            // The CPU time cannot be split into intervals, so only whole runs are repeated.
            run_together(&self.plans, interrupt, || at_start = self.read_counters())
        } else if self.comparison.repeats == 0 {
            run::run(&self.plans[0], None, interrupt, true).map(|outcome| vec![outcome])
        } else {
            pauses::run(&self.plans[0], None, interrupt, true).map(|outcome| vec![outcome])
        };

        let outcomes = match outcomes {
            Ok(outcomes) => outcomes,
            Err(reason) => {
                let exit = self.servers.iter_mut().find_map(|server| server.describe_exit(&reason));
                return Err(exit.unwrap_or(reason));
            }
        };
        let usage = self.usage_since(&at_start, &outcomes);

        let mut samples = Vec::new();
        for (index, outcome) in outcomes.into_iter().enumerate() {
            let server = &mut self.servers[index];
            let plan = &self.plans[index];

            let disturbed = disturbance(&plan.pace, &outcome, usage.foreign, is_cpu_only)
                .map_err(|reason| server.describe_failure(&reason))?
                .or_else(|| overrun(plan, &outcome));
            let calls = server.calls.take().map(SystemCalls::finish).transpose()?;

            let requests = outcome.record.counts.sent.max(1) as f64;
            let latency = outcome.latency();

            samples.push(Sample {
                cpu_us: usage.servers_cpu[index].0 as f64 / 1e3 / requests,
                client_us: outcome.cpu.0 as f64 / 1e3 / requests,
                rate: outcome.record.counts.answered as f64 * 1e9
                    / outcome.measured.0.max(1) as f64,
                p50_us: latency.value_at_quantile(0.5) as f64 / 1e3,
                p99_us: latency.value_at_quantile(0.99) as f64 / 1e3,
                calls: calls.map(|calls| calls as f64 / requests),
                disturbed,
                repeats: outcome.pauses.repeats,
            });
        }

        Ok(samples)
    }

    fn pids(&self) -> impl Iterator<Item = u32> {
        self.servers.iter().map(|server| server.process.pid())
    }

    fn read_counters(&self) -> Counters<'_> {
        let server_cores = &self.comparison.server_cores;

        Counters {
            waits: WaitWatch::start(self.pids().collect(), server_cores),
            servers_cpu: self.pids().map(cpu_time).collect(),
            helpers_cpu: self.setup.cpu_time(),
            server_cores: CoreWatch::start(server_cores),
            load_cores: CoreWatch::start(&self.load_cores),
        }
    }

    fn usage_since(&self, start: &Counters<'_>, outcomes: &[Outcome]) -> Usage {
        let Comparison { server_cores, helper_cores, .. } = self.comparison;
        let helpers_cpu = self.setup.cpu_time().since(start.helpers_cpu);

        let mut servers_cpu = Vec::new();
        let mut own_work = vec![(&helper_cores[..], helpers_cpu)];
        for (index, pid) in self.pids().enumerate() {
            let cpu = cpu_time(pid).since(start.servers_cpu[index]);
            let outcome = &outcomes[index];

            servers_cpu.push(cpu);
            own_work.push((server_cores, cpu.after(outcome.pauses.discarded.cores)));
            own_work.push((&self.load_cores, outcome.cpu));
        }

        let foreign = ForeignShares {
            server: start.server_cores.foreign_share(&own_work),
            load: start.load_cores.foreign_share(&own_work),
            server_waited: start.waits.share(),
        };
        Usage { servers_cpu, foreign }
    }
}

impl Server<'_> {
    fn describe_failure(&mut self, reason: &str) -> String {
        self.describe_exit(reason).unwrap_or_else(|| format!("{}: {reason}", self.name))
    }

    /// Explains a failed load by the server's exit. `None` while the server runs.
    fn describe_exit(&mut self, reason: &str) -> Option<String> {
        let status = self.process.exit_status()?;
        let output = self.process.last_output();

        Some(format!("{} exited during the run ({status}): {reason}{output}", self.name))
    }
}
