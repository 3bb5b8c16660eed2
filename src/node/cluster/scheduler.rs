//! Connects the job scheduler to its node: data directory, HTTP listeners, capacity and shutdown.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use controlplane::api::{AdminToken, TOKEN_FILE};
use dataplane::shard::{RunState, ShardHandle};
use jobs::{JobService, Offer, OwnListeners, ServiceOptions, SharedFate};

use crate::node::config::listeners::Listeners;
use crate::node::config::upstream_tls;
use crate::node::options::ServeOptions;
use crate::node::random::{random, random_hex};
use crate::node::startup::budgets::available_memory;
use crate::node::startup::data_dir;

/// The log target of this module, which log filters and JSON logs depend on.
/// Maximum concurrent command jobs.
const COMMANDS: u32 = 256;
/// Maximum number of concurrent command jobs under `--worker-dry-run`.
const COMMANDS_DRY: u32 = 100 * COMMANDS;
/// Maximum concurrent HTTP jobs.
const REQUESTS: u32 = 1_024;

/// This node's proxy listeners. HTTP jobs send their requests through them, so that the node's
/// routes apply.
pub(crate) fn own_listeners(listeners: &Listeners) -> OwnListeners {
    OwnListeners { default: listeners.for_names(), all: listeners.bound().collect() }
}

/// Returns the full capacity of this machine for jobs: concurrency, CPU and memory.
pub(crate) fn machine_offer() -> Offer {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32);
    Offer {
        commands: COMMANDS,
        requests: REQUESTS,
        cpu: cores * 1_000,
        memory: available_memory(),
        containers: jobs::find_container_engine().is_some(),
        pipelines: true,
        tasks: true,
        ..Offer::default()
    }
}

/// The capacity that this node offers to jobs: the whole machine, unless flags limit it.
fn offer(options: &ServeOptions) -> Offer {
    let machine = machine_offer();
    Offer {
        commands: match (options.worker, options.worker_dry_run) {
            (false, _) => 0,
            (true, false) => COMMANDS,
            (true, true) => COMMANDS_DRY,
        },
        cpu: options.worker_cpu.unwrap_or(machine.cpu),
        memory: options.worker_memory.unwrap_or(machine.memory),
        labels: options.worker_label.iter().cloned().collect(),
        volumes: options.worker_volume.clone(),
        ..machine
    }
}

/// The flags of the node's scheduler and worker.
pub(crate) struct JobOptions {
    offer: Offer,
    shared_fate: Option<SharedFate>,
    worker_timeout: Duration,
    outage_factor: u32,
    upstream_ca: Option<PathBuf>,
    is_dry_run: bool,
    output_limit: u64,
    drain_timeout: Duration,
}

impl JobOptions {
    pub(crate) fn new(options: &ServeOptions) -> Self {
        let guards_commands = options.worker && options.memory_limit != Some(0);
        let shared_fate = guards_commands.then(SharedFate::detect).flatten();

        Self {
            offer: Offer { shares_fate: shared_fate.is_some(), ..offer(options) },
            shared_fate,
            worker_timeout: Duration::from_secs(options.worker_timeout.into()),
            outage_factor: options.worker_outage_factor,
            upstream_ca: options.upstream_ca.clone(),
            is_dry_run: options.worker_dry_run,
            output_limit: options.worker_output,
            drain_timeout: Duration::from_secs(options.drain_timeout.into()),
        }
    }
}

/// The node's job service and its shutdown state.
pub(crate) struct Jobs {
    pub(crate) service: Arc<JobService>,
    /// The token that authorizes writes on the admin port.
    pub(crate) token: Option<AdminToken>,
    /// Why a command can take this node with it, if one can.
    pub(crate) shared_fate: Option<SharedFate>,
    node: Arc<[Arc<ShardHandle>]>,
    /// How long running jobs may continue after shutdown begins (`--drain-timeout`).
    timeout: Duration,
    ending: Arc<OnceLock<Instant>>,
}

impl Jobs {
    /// Creates the job service, without jobs. `directory` is the node's data directory, if any.
    ///
    /// # Errors
    /// If the admin token cannot be created or read.
    pub(crate) fn new(
        options: &JobOptions,
        directory: Option<&Path>,
        listeners: &Listeners,
        node: &Arc<[Arc<ShardHandle>]>,
    ) -> Result<Self, String> {
        let ending: Arc<OnceLock<Instant>> = Arc::default();
        let (shards, since) = (node.clone(), ending.clone());
        let is_ending = move || {
            let is_ending = shards.iter().any(|shard| shard.run_state() != RunState::Run);
            if is_ending {
                since.get_or_init(Instant::now);
            }
            since.get().is_some()
        };
        let service = JobService::new(ServiceOptions {
            directory: directory.map(|path| path.join(jobs::DIR)),
            protected_paths: directory.map(data_dir::rewritten_paths).unwrap_or_default(),
            offer: options.offer.clone(),
            worker_timeout: options.worker_timeout,
            worker_outage_factor: options.outage_factor,
            trusted: upstream_tls::trusted(options.upstream_ca.clone()),
            starts_nothing: options.is_dry_run,
            output_limit: options.output_limit,
            random: u64::from_ne_bytes(random()?),
            is_ending: Arc::new(is_ending),
        });
        service.set_listeners(own_listeners(listeners));
        let token = directory.map(|path| {
            AdminToken::open(path, &random_hex()?)
                .map_err(|error| data_dir::explained(path, &path.join(TOKEN_FILE), &error))
        });
        let token = token.transpose()?;

        Ok(Self {
            service: Arc::new(service),
            token,
            shared_fate: options.shared_fate,
            node: node.clone(),
            timeout: options.drain_timeout,
            ending,
        })
    }

    /// Stops starting job runs, and gives running jobs the same time to finish as at shutdown.
    pub(crate) fn drain_for_upgrade(&self) {
        let since = *self.ending.get_or_init(Instant::now);
        let is_forced = || self.node.iter().any(|shard| shard.run_state() == RunState::Stop);
        self.service.wait_for_runs(|| !is_forced() && since.elapsed() < self.timeout);
    }

    /// Kills the jobs that [`Self::drain_for_upgrade`] has left, and stops the scheduler.
    pub(crate) fn close_for_upgrade(&self) {
        self.service.close(|| false);
    }

    /// Waits up to the drain timeout for running jobs, then kills them. Call after the shards stop.
    pub(crate) fn close(&self) {
        let since = *self.ending.get_or_init(Instant::now);
        let is_requested = || self.node.iter().all(|shard| shard.run_state() == RunState::Drain);
        self.service.close(|| is_requested() && since.elapsed() < self.timeout);
    }
}

/// Parses a path of `--worker-volume`.
pub(crate) fn volume_path(text: &str) -> Result<String, &'static str> {
    let is_valid = text.starts_with('/') && text.split('/').all(|part| part != "..");
    is_valid.then(|| text.into()).ok_or("expected an absolute path without .., as in /srv/shop")
}
