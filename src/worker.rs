//! `corelane worker`: its flags and signals.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use jobs::{LightWorker, LightWorkerError, LightWorkerOptions, Offer, StopHandle};
use net::light::LightJoin;
use sd_notify::NotifyState;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::node::cluster::scheduler::{machine_offer, volume_path};
use crate::node::config::upstream_tls;
use crate::node::observe::host;
use crate::node::observe::log_options::LogOptions;
use crate::node::options::join_from_environment;
use crate::node::options::{bytes, label, processors};

const MAX_NAME_BYTES: usize = 253;

/// Flags of `corelane worker`.
#[derive(Clone, Debug, Args)]
pub(crate) struct WorkerOptions {
    /// Token from `corelane cluster token --worker -q`. Default: the variable CORELANE_JOIN, which hides
    /// the token from other users.
    #[arg(long, value_name = "TOKEN@HOST:PORT")]
    join: Option<LightJoin>,
    /// Directory that keeps the worker's number and the output of its runs across restarts. Default: a
    /// temporary one.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Name in `corelane job workers`. Default: the host name.
    #[arg(long, value_parser = name)]
    name: Option<String>,
    /// Label for the nodeSelector of jobs, such as disk=ssd. Can be repeated.
    #[arg(long, visible_alias = "worker-label", value_name = "NAME=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// Path that the containers of jobs may mount with command.volumes, with everything below it. Can be
    /// repeated. Default: none.
    #[arg(long, visible_alias = "worker-volume", value_name = "PATH", value_parser = volume_path)]
    volume: Vec<String>,
    /// CPUs that the limits of commands can reserve, such as 2 or 500m. Default: all.
    #[arg(long, visible_alias = "worker-cpu", value_name = "N", value_parser = processors)]
    cpu: Option<u32>,
    /// Memory that the limits of commands can reserve, such as 4gb. Default: all.
    #[arg(long, visible_alias = "worker-memory", value_name = "BYTES", value_parser = bytes)]
    memory: Option<u64>,
    /// Output that the worker stores from the beginning of each attempt. It also stores the last 64 KiB.
    #[arg(long, visible_alias = "worker-output", value_name = "BYTES", default_value = "1mb", value_parser = bytes)]
    max_output: u64,
    /// PEM file with CA certificates for the https:// URLs of jobs, in addition to the CAs of the system.
    #[arg(long, value_name = "FILE")]
    upstream_ca: Option<PathBuf>,
    /// Time that running commands have to finish after SIGTERM.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = crate::durations::seconds_in(0..=86_400_u32))]
    drain_timeout: u32,
    #[command(flatten)]
    pub(crate) log: LogOptions,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum WorkerError {
    #[error("expected --join or CORELANE_JOIN; `corelane cluster token --worker` makes a token")]
    NoToken,
    #[error("cannot handle signals: {0}")]
    Signals(#[from] io::Error),
    #[error(transparent)]
    Worker(#[from] LightWorkerError),
}

/// Runs the worker until a signal stops it, or its token is rejected.
pub(crate) fn run(options: &WorkerOptions) -> Result<(), WorkerError> {
    let join = options.join.clone().or_else(join_from_environment).ok_or(WorkerError::NoToken)?;
    let stop = stop_on_signals()?;
    host::check_for_worker();
    let (name, machine) =
        (options.name.clone().unwrap_or_else(host_info::hostname), machine_offer());
    let worker = LightWorker::open(LightWorkerOptions {
        join,
        data_dir: options.data_dir.clone(),
        offer: Offer {
            cpu: options.cpu.unwrap_or(machine.cpu),
            memory: options.memory.unwrap_or(machine.memory),
            labels: options.label.iter().cloned().collect(),
            name: Some(name.clone()),
            volumes: options.volume.clone(),
            ..machine
        },
        trusted: upstream_tls::trusted(options.upstream_ca.clone()),
        output_limit: options.max_output,
        drain_timeout: Duration::from_secs(options.drain_timeout.into()),
    })?;
    Ok(worker.run(&stop, |id| {
        tracing::info!("{id} ({name}) is ready");
        let _ = sd_notify::notify(&[NotifyState::Ready]);
    })?)
}

fn stop_on_signals() -> io::Result<StopHandle> {
    let (stop, mut signals) = (StopHandle::default(), Signals::new([SIGTERM, SIGINT, SIGHUP])?);
    let handle = stop.clone();
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        // A worker has nothing to reload.
        signals.forever().filter(|signal| *signal != SIGHUP).for_each(|_| handle.stop());
    })?;
    Ok(stop)
}

/// Parses a worker name. It must not be a number, since commands accept either.
fn name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    let is_valid = (1..=MAX_NAME_BYTES).contains(&text.len())
        && text.chars().all(is_allowed)
        && text.parse::<u64>().is_err();
    is_valid.then(|| text.into()).ok_or("expected letters, digits and -._, as in build-7")
}
