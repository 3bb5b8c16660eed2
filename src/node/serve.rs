//! `corelane serve`: the order in which a node starts.
//!
//! ```text
//! check           validates the flags and files, and binds the sockets
//! telemetry       the threads of the access log and of traces
//! data plane      the data directory and the shards; Redis clients get LOADING
//! control         the admin port, signals, and changes of the configuration
//! load            the keys, the cluster's membership and jobs; the keys last if memory is short
//! take over       the clients of the previous process, the Sentinel and ACME
//! announce        the banner; after it, the node runs until it is shut down
//! ```

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::room::{self, Need};
use controlplane::GrowthLimit;
use dataplane::publish::Publisher;
use dataplane::storage::loading::MAX_EXPANSION;
use driver::tls::TlsConfigs;

use crate::node::cluster::mesh::MeshInbox;
use crate::node::cluster::rejoin::{Rejoin, RejoinError};
use crate::node::config::acme;
use crate::node::observe::logging::Log;
use crate::node::options::ServeOptions;
use crate::node::random::random;
use crate::node::redis_server::{RedisServerSetup, RunningServer};
use crate::node::sentinel;
use crate::node::signals::EarlyHangup;
use crate::node::startup::announce::Announcement;
use crate::node::startup::budgets::MemoryBudgets;
use crate::node::startup::control_setup::{Control, ControlSetup, NodeServices};
use crate::node::startup::crashes::RunMarker;
use crate::node::startup::data_plane::{DataPlane, DataPlaneSetup};
use crate::node::startup::key_sources::KeySources;
use crate::node::startup::phase_options::{ControlOptions, PhaseOptions, TakeOverOptions};
use crate::node::startup::prepare::Prepared;
use crate::node::startup::storage::Journal;
use crate::node::startup::telemetry::Telemetry;
use crate::node::startup::{body_storage, data_dir, early_start};
use crate::node::upgrade::requests::Requests;
use crate::node::upgrade::{Inheritance, NodeFlags, RunningNode, SharedSocket};

const LOG_TARGET: &str = "corelane::serve";

/// Runs a node until it is shut down.
///
/// # Errors
/// Returns a one-line message that says what is wrong and what to do.
pub(crate) fn run(options: &ServeOptions, log: &Log, early: &EarlyHangup) -> Result<(), String> {
    MemoryBudgets::set_for_node(options.memory_limit);

    let mut inherited = Inheritance::receive(options)
        .map_err(|error| format!("cannot take over from the previous process: {error}"))?;
    let served = serve(options, log, early, &mut inherited);

    match served.inspect_err(|reason| inherited.report_failure(reason))? {
        Some(rejoin) => rejoin.finish(log).map_err(|error| error.to_string()),
        None => Ok(()),
    }
}

fn serve(
    options: &ServeOptions,
    log: &Log,
    early: &EarlyHangup,
    inherited: &mut Inheritance,
) -> Result<Option<Rejoin>, String> {
    let program = inherited.program();
    let prepared = check(options, inherited)?;
    if inherited.is_check() {
        return Ok(None);
    }

    let phases = PhaseOptions::new(options);
    let Prepared { shards, mut control, routes, max_connections, addresses, .. } = prepared;
    let cores = shards.cores.clone();
    let certificates = shards.certificates.clone();
    let (telemetry, ports) = Telemetry::start(phases.telemetry, cores.len())?;

    let setup = DataPlaneSetup { shards, routes, max_connections, telemetry: ports };
    let (data, keys) = setup.start(phases.data_plane, inherited, &mut control, &addresses, log)?;
    let clients = data.shards.settings.subscribe().get().maxclients;

    let mesh = Arc::new(MeshInbox::open(&phases.control, prepared.mesh_gateway, log)?);
    let marker = mark_running(&data, inherited)?;
    let mut node = StartingNode::start_control(
        &phases.control,
        control,
        data,
        mesh,
        &marker,
        &telemetry,
        early,
    )?;
    if let Some(reason) = &addresses.no_cluster {
        tracing::warn!(target: LOG_TARGET, "no cluster ports: {reason}");
    }

    let loaded = node.load(keys, phases.redis_server.as_deref(), inherited)?;

    node.take_over(inherited)?;
    node.start_sole_services(phases.take_over, prepared.sentinel, certificates)?;
    let rejoin = node.watch_initial_peers(&program).map_err(|error| error.to_string())?;

    // Flush so that all startup messages precede `ready`.
    log.flush();
    addresses.announce(&Announcement {
        choice: &node.data.shards.driver,
        shards: &cores,
        clients,
        password: phases.banner.password_file.as_deref(),
        format: phases.banner.format,
        to_stderr: phases.banner.to_stderr,
    });
    inherited.report_ready();

    node.run(loaded, prepared.sockets, program, NodeFlags::new(options.clone()))?;
    Ok(Some(rejoin))
}

/// Validates all that an upgrade must know before the previous process stops, and binds the sockets.
fn check(options: &ServeOptions, inherited: &mut Inheritance) -> Result<Prepared, String> {
    let prepared = Prepared::new(options, inherited)?;
    body_storage::check_directory(options).map_err(|error| error.to_string())?;
    inherited.check_threads()?;

    inherited.report_checked();
    Ok(prepared)
}

/// Whether the contents of a data directory may need all of the node's memory.
fn may_fill_memory(directory: &Path) -> bool {
    let bytes = data_dir::stored_bytes(directory) as usize;

    !room::has(Need::Spare, bytes.saturating_mul(MAX_EXPANSION))
}

fn mark_running(data: &DataPlane, inherited: &Inheritance) -> Result<RunMarker, String> {
    let id = u64::from_ne_bytes(random()?);
    Ok(RunMarker::create(data.storage.path.as_deref(), inherited.has_predecessor(), id))
}

/// A node whose shards and admin port run. The fields are in the reverse order of their start.
struct StartingNode {
    control: Control,
    requests: Requests,
    mesh: Arc<MeshInbox>,
    data: DataPlane,
}

/// What stores the keys, once they are loaded.
struct LoadedKeys {
    redis_server: Option<RunningServer>,
    journal: Option<Journal>,
}

impl StartingNode {
    fn start_control(
        options: &ControlOptions,
        setup: ControlSetup,
        data: DataPlane,
        mesh: Arc<MeshInbox>,
        marker: &RunMarker,
        telemetry: &Telemetry,
        early: &EarlyHangup,
    ) -> Result<Self, String> {
        let requests = Requests::listen(data.served.clone(), setup.orders.0.clone());
        let services = NodeServices {
            options,
            shards: &data.shards,
            served: &data.served,
            configured: &data.configured,
            jobs: &data.jobs,
            tasks: &data.tasks,
            budgets: &data.budgets,
            storage: &data.storage,
            replication: &data.replication,
            limits: &data.limits,
            mesh: &mesh,
            crashes: marker.crashes.clone(),
            upgrades: &requests.requester,
        };
        let access_log = telemetry.access_log.as_ref();
        let control = setup.start(&services, data.awaited_revision, access_log, early)?;

        Ok(Self { control, requests, mesh, data })
    }

    /// Loads the keys, and then joins the cluster and starts the jobs. A member that loads for long
    /// does both meanwhile. If memory may run short, the stored jobs and documents are read first.
    fn load(
        &mut self,
        keys: KeySources,
        redis_server: Option<&RedisServerSetup>,
        inherited: &mut Inheritance,
    ) -> Result<LoadedKeys, String> {
        dataplane::trim::trim_heap(); // parsing needs far more memory than the result
        inherited.hold_mesh_gateway(&self.mesh);

        let DataPlane { shards, storage, replication, jobs, .. } = &mut self.data;
        let control = &self.control;
        let is_member = storage.path.as_deref().is_some_and(data_dir::is_of_cluster);
        let directory = storage.path.clone();
        let has_predecessor = inherited.has_predecessor();
        let start_control = || {
            // Before the jobs start, because in a cluster the leader decides where they run.
            let started = control.plane.start();
            started
                .and_then(|()| jobs.service.begin(control.jobs.clone(), control.revision))
                .map_err(|error| data_dir::with_remedy_if_damaged(directory.as_deref(), error))
        };
        let load = || keys.load(inherited, shards, storage, replication);

        // The keys adapt to the remaining memory. The replay of the other logs cannot.
        let loads_keys_last = !has_predecessor && directory.as_deref().is_some_and(may_fill_memory);
        let (journal, has_started) = if loads_keys_last {
            let _limit = GrowthLimit::start();
            if is_member {
                start_control()?;
                jobs.service.wait_until_settled();
            } else {
                jobs.service.preload();
            }

            dataplane::trim::trim_heap();
            (load()?, is_member)
        } else {
            early_start::load(is_member, load, start_control)?
        };

        let maxmemory = shards.settings.subscribe().get().maxmemory;
        if let Some(warning) = shards.loaded_size.check(&shards.handles, maxmemory) {
            self.requests.warn_about_load(warning);
        }

        let redis_server = redis_server.map(|server| server.start(shards, storage)).transpose()?;
        if !has_started {
            start_control()?;
        }
        Ok(LoadedKeys { redis_server, journal })
    }

    /// Begins to accept upgrades, and completes the one that has started this process.
    fn take_over(&mut self, inherited: &mut Inheritance) -> Result<(), String> {
        let DataPlane { shards, limits, served, tasks, .. } = &mut self.data;

        // Before the node is announced, since this needs a thread.
        self.requests.watch(shards)?;
        if let Some(socket) = inherited.task_socket.take() {
            tasks.serve_predecessor(socket.into());
        }
        inherited.take_over(shards, &self.mesh, &self.control.orders, limits, served);
        Ok(())
    }

    /// Starts the services that only one process of a node may run: the Sentinel and ACME.
    fn start_sole_services(
        &self,
        options: TakeOverOptions,
        sentinel: Option<TcpListener>,
        certificates: Publisher<TlsConfigs>,
    ) -> Result<(), String> {
        let DataPlane { replication, shards, storage, .. } = &self.data;

        if let Some(listener) = sentinel {
            sentinel::start(listener, &options.sentinel, replication, shards, certificates)
                .map_err(|error| format!("cannot start the Sentinel: {error}"))?;
        }
        acme::start(options.acme, &self.control.plane, storage.path.clone(), &self.control.orders)
    }

    fn watch_initial_peers(&self, program: &Path) -> Result<Rejoin, RejoinError> {
        let Control { plane, orders, .. } = &self.control;
        let DataPlane { shards, storage, .. } = &self.data;

        Rejoin::watch(plane, orders, shards, storage.path.as_deref(), program)
    }

    /// Serves until the node is shut down or upgraded.
    fn run(
        self,
        keys: LoadedKeys,
        sockets: Vec<SharedSocket>,
        program: PathBuf,
        flags: NodeFlags,
    ) -> Result<(), String> {
        let Self { control, requests, mesh, data } = self;
        let node = RunningNode {
            configured: data.configured,
            served: data.served,
            shards: data.shards,
            storage: data.storage,
            replication: data.replication,
            limits: data.limits,
            jobs: data.jobs,
            tasks: data.tasks,
            plane: control.plane,
            admin: control.admin,
            orders: control.orders,
            kubernetes: control.kubernetes,
            journal: keys.journal,
            mesh,
            sockets,
            program,
            flags,
        };
        let outcome = node.run(&requests);

        let saved = keys.redis_server.map_or(Ok(()), RunningServer::finish);
        outcome.and(saved.map_err(|error| error.to_string()))
    }
}
