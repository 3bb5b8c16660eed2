//! Reports how much of the node's memory, descriptors and disk each consumer uses.
//!
//! The values are sums of gauges that the shards keep anyway, so requests pay nothing for them.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use controlplane::admin::exposition::Page;
use controlplane::stats::{Budget, Resources};
use dataplane::publish::Publisher;
use dataplane::replication::Replication;
use dataplane::shard::ShardHandle;
use dataplane::storage::directory::{JOURNAL, SNAPSHOTS};
use host_info::descriptors;
use jobs::{JobRefusals, JobService};
use proxy::{ActiveConfig, BodyStorage, ProxyError};
use shards::settings::Settings;

use crate::node::memory::{MemoryMonitor, MemoryReport};
use crate::node::startup::shard_threads::ShardThreads;

/// Reads the use of all budgets.
#[derive(Clone)]
pub(crate) struct BudgetMeter {
    shards: Vec<Arc<ShardHandle>>,
    settings: Publisher<Settings>,
    jobs: Arc<JobService>,
    bodies: Arc<BodyStorage>,
    served: Publisher<ActiveConfig>,
    memory: MemoryMonitor,
    replication: Arc<Replication>,
    /// Number of file descriptors left for connections.
    max_connections: u64,
}

/// How often each consumer has been refused since the start.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Refusals {
    keys: u64,
    redis_memory: u64,
    scripts: u64,
    http_memory: u64,
    tasks: u64,
    commands: u64,
    attempts: u64,
    /// New connections for which the kernel had no descriptor.
    accepts: u64,
    redis_clients: u64,
    http_clients: u64,
    tcp_clients: u64,
    backends: u64,
    spool: u64,
    job_output: u64,
    tasks_on_disk: u64,
}

impl BudgetMeter {
    pub(crate) fn new(
        threads: &ShardThreads,
        jobs: Arc<JobService>,
        bodies: Arc<BodyStorage>,
        served: Publisher<ActiveConfig>,
        memory: MemoryMonitor,
        replication: Arc<Replication>,
        max_connections: u64,
    ) -> Self {
        let shards = threads.handles.to_vec();
        let settings = threads.settings.clone();
        Self { shards, settings, jobs, bodies, served, memory, replication, max_connections }
    }

    pub(super) fn memory_report(&self) -> MemoryReport {
        self.memory.report()
    }

    fn sum(&self, read: impl Fn(&ShardHandle) -> u64) -> u64 {
        self.shards.iter().map(|shard| read(shard)).sum()
    }

    fn proxy_errors(&self, error: ProxyError) -> u64 {
        self.sum(|shard| {
            let mut causes = shard.protocols.http_errors.all();
            causes.find(|(cause, ..)| *cause == error.label()).map_or(0, |(.., count)| count)
        })
    }

    pub(super) fn refusals(&self) -> Refusals {
        let jobs = self.jobs.usage();

        Refusals {
            http_memory: self.proxy_errors(ProxyError::NoMemory)
                + self.sum(|it| it.protocols.tcp.closed_no_memory.get()),
            tasks: jobs.refused_tasks.count,
            commands: jobs.killed_commands.count,
            attempts: jobs.delayed_attempts.count,
            keys: self.sum(|it| it.shard_stats.refused_out_of_memory.get()),
            redis_memory: self.sum(|it| {
                it.loop_stats.closed_evicted.get() + it.shard_stats.refused_client_memory.get()
            }),
            scripts: self.sum(|it| it.shard_stats.refused_script_memory.get()),
            accepts: self.sum(|it| it.loop_stats.refused_descriptors.get()),
            redis_clients: self.sum(|it| it.loop_stats.refused_clients.get()),
            http_clients: self.proxy_errors(ProxyError::TooManyClients),
            tcp_clients: self.sum(|it| it.protocols.tcp.refused_clients.get()),
            backends: self.proxy_errors(ProxyError::NoDescriptor)
                + self.sum(|it| it.protocols.tcp.closed_no_descriptor.get()),
            spool: self.proxy_errors(ProxyError::SpoolFull),
            job_output: jobs.lost_outputs.count,
            tasks_on_disk: jobs.disk.refused_tasks.count,
        }
    }

    /// All budgets. Their recent refusals are those after `earlier`.
    pub(super) fn budgets(&self, resources: &Resources, earlier: &Refusals) -> Vec<Budget> {
        let mut budgets = self.rows(resources, &self.refusals());

        for (budget, before) in budgets.iter_mut().zip(self.rows(resources, earlier)) {
            let totals = budget.refused_total.zip(before.refused_total);
            budget.recently_refused = totals.map_or(0, |(new, old)| new.saturating_sub(old));
            if budget.recently_refused > 0 {
                budget.holder = self.holder(budget);
            }
        }
        budgets
    }

    /// The Service or job that holds most of a consumer's share.
    fn holder(&self, budget: &Budget) -> Option<String> {
        let named = |kind: &str, name: &str| {
            format!("{kind} {}", name.strip_prefix("default/").unwrap_or(name))
        };
        let job = |refusals: JobRefusals| Some(named("Job", &refusals.job?));
        let job_on = |refusals: JobRefusals, node: Option<u64>| {
            let place = node.map(|node| format!(" on node {node}"));
            Some(job(refusals)? + &place.unwrap_or_default())
        };

        match &*budget.consumer {
            "backends" => {
                Some(named("Service", self.served.subscribe().get().busiest_backend()?.0))
            }
            "tasks" if budget.resource == Budget::DISK => {
                let disk = self.jobs.usage().disk;
                job_on(disk.refused_tasks, disk.lacking_node)
            }
            "tasks" => {
                let usage = self.jobs.usage();
                job_on(usage.refused_tasks, usage.node_lacking_memory)
            }
            "commands" => job(self.jobs.usage().killed_commands),
            "attempts" => job(self.jobs.usage().delayed_attempts),
            "job_output" => job(self.jobs.usage().lost_outputs),
            _ => None,
        }
    }

    fn rows(&self, resources: &Resources, refused: &Refusals) -> Vec<Budget> {
        let mut rows = self.memory(resources, refused);

        rows.extend(self.descriptors(refused));
        rows.extend(self.disk(resources, refused));
        rows
    }

    fn memory(&self, resources: &Resources, refused: &Refusals) -> Vec<Budget> {
        let row = |consumer, used| Budget::new(Budget::MEMORY, consumer, used);
        let Resources { process, cache, .. } = resources;
        let maxmemory_clients = self.settings.subscribe().get().client_memory_limit();
        let client_limit = self.shards[0].memory_pressure.client_limit(maxmemory_clients);
        let responses = self.shards[0].response_cache.usage();
        let shards = self.shards.len();
        let file_share =
            proxy::static_file_share(self.bodies.settings().static_file_memory, shards);
        let jobs = self.jobs.usage();
        let backlog = self.replication.status().map_or(0, |it| it.progress.backlog_bytes);

        vec![
            row(Budget::ALL, process.used_bytes).limit(process.limit_bytes),
            row("keys", self.sum(|shard| shard.key_bytes()))
                .limit(cache.limit_bytes)
                .refused(refused.keys),
            row("redis_clients", ShardHandle::redis_client_bytes(&self.shards))
                .limit(client_limit)
                .refused(refused.redis_memory),
            // The shards share the sources.
            row("scripts", self.shards[0].shard_stats.script_bytes.get()).refused(refused.scripts),
            row("http_clients", self.memory_report().http_bytes).refused(refused.http_memory),
            row("backlog", backlog),
            row("response_cache", responses.used_bytes).limit(responses.limit_bytes),
            row("static_files", self.sum(|it| it.protocols.http.static_file_memory.get()))
                .limit(file_share * shards as u64),
            row("spool", self.sum(|it| it.protocols.http.spool_memory.get()))
                .limit(self.bodies.settings().spool_memory),
            row("tasks", jobs.task_bytes).limit(jobs.max_task_bytes).refused(refused.tasks),
            row("job_history", jobs.history_bytes + jobs.outcome_bytes),
            row("commands", jobs.command_bytes).refused(refused.commands),
        ]
    }

    fn descriptors(&self, refused: &Refusals) -> Vec<Budget> {
        let row = |consumer, used| Budget::new(Budget::DESCRIPTORS, consumer, used);
        let maxclients = self.settings.subscribe().get().maxclients;
        let backends =
            self.sum(|it| it.protocols.http.upstreams.get() + it.protocols.tcp.upstreams.get());

        let consumers = [
            row("redis_clients", self.sum(|it| it.loop_stats.connections.get()))
                .limit(maxclients.into())
                .refused(refused.redis_clients),
            row("http_clients", self.sum(|it| it.protocols.http.connections.get()))
                .refused(refused.http_clients),
            row("tcp_clients", self.sum(|it| it.protocols.tcp.connections.get()))
                .refused(refused.tcp_clients),
            row("backends", backends).refused(refused.backends),
            row("spool", self.bodies.open_files()).limit(self.bodies.settings().max_files),
            row("attempts", self.jobs.usage().attempt_descriptors)
                .limit(descriptors::max_for_attempts(descriptors::limit()))
                .refused(refused.attempts),
        ];
        let all = row(Budget::ALL, consumers.iter().map(|it| it.used).sum())
            .limit(self.max_connections)
            .refused(refused.accepts);

        [all].into_iter().chain(consumers).collect()
    }

    fn disk(&self, resources: &Resources, refused: &Refusals) -> Vec<Budget> {
        let row = |consumer, used| Budget::new(Budget::DISK, consumer, used);
        let jobs = self.jobs.usage();

        vec![
            row(Budget::ALL, resources.disk.used_bytes).limit(resources.disk.limit_bytes),
            row("spool", self.sum(|it| it.protocols.http.spool_disk.get()))
                .limit(self.bodies.settings().max_node_bytes)
                .refused(refused.spool),
            row("job_output", jobs.output_bytes).refused(refused.job_output),
            row("tasks", jobs.disk.job_log_bytes).refused(refused.tasks_on_disk),
            row("raft_config", jobs.disk.config_log_bytes),
        ]
    }
}

/// The size of the journal and the snapshots in the data directory `root`.
pub(super) fn journal_bytes(root: &Path) -> u64 {
    let directories = [JOURNAL, SNAPSHOTS].map(|name| fs::read_dir(root.join(name)));
    let files = directories.into_iter().flatten().flatten();

    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
}

/// Writes the metrics `corelane_budget_*`.
pub(super) fn show_metrics(page: &mut Page, budgets: &[Budget]) {
    let mut show = |name, kind, help, read: fn(&Budget) -> Option<u64>| {
        page.family(name, kind, help);

        for budget in budgets {
            let labels = [("resource", &*budget.resource), ("consumer", &*budget.consumer)];
            read(budget).into_iter().for_each(|value| page.sample("", &labels, value));
        }
    };

    let help = "Use of a resource by each consumer, in bytes or descriptors.";
    show("corelane_budget_used", "gauge", help, |it| Some(it.used));
    let help = "The limit of each consumer that has one of its own.";
    show("corelane_budget_limit", "gauge", help, |it| it.limit);
    let help = "Times that a consumer was refused because the resource was used up.";
    show("corelane_budget_refused_total", "counter", help, |it| it.refused_total);
}
