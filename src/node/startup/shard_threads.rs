//! Starts the shard threads, selects their I/O driver and reports their exit.

use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use dataplane::limits::LimitPort;
use dataplane::publish::{Publisher, publication};
use dataplane::replication::ReplicationPort;
use dataplane::shard::links::{BATCHES_PER_LINK, MeshEndpoint, ShardLinkStats};
use dataplane::shard::{ProtocolSetup, Setup, ShardHandle, ShardRunner, ShardStorage};
use dataplane::storage::loading::LoadPort;
use driver::peer::ShardPeers;
use driver::select::{self, DriverPreference};
use driver::tls::{TlsConfigs, TlsProfile};
use driver::{DriverChoice, DriverKind, Listener, Service, Waker};
use shards::command::NodeInfo;
use shards::memory_budget::MemoryBudget;
use shards::session::ServerMode;
use shards::settings::Settings;
use shards::time::Nanos;
use store::Store;
use store::persistence::Persistence;

use crate::node::observe::logging::{self, Log, ShardLogs};
use crate::node::options::DriverFlag;
use crate::node::startup::cores::Placement;
use crate::node::startup::preload::LoadingThread;
use crate::node::startup::proxy_setup::ProxySetups;
use crate::node::startup::storage::NodeStorage;

const LOG_TARGET: &str = "corelane::shard_threads";

/// Everything needed to start the shards of a node.
pub(crate) struct ShardSetup {
    /// The CPU placement of each shard.
    pub(crate) cores: Vec<Placement>,
    pub(crate) driver: DriverFlag,
    /// How long a shard polls for work before it sleeps.
    pub(crate) spin: Nanos,
    pub(crate) handles: Arc<[Arc<ShardHandle>]>,
    pub(crate) info: NodeInfo,
    pub(crate) settings: Settings,
    /// The listener for Redis clients.
    pub(crate) resp: Option<TcpListener>,
    /// The listener for Redis clients with TLS.
    pub(crate) resp_tls: Option<TcpListener>,
    /// The Unix socket for Redis clients.
    pub(crate) resp_socket: Option<UnixListener>,
    /// Additional listeners of the first shard: the other addresses of `bind`, and the memcached
    /// port.
    pub(crate) further: Vec<(TcpListener, Listener)>,
    /// The listener for Envoy's rate limit service protocol.
    pub(crate) rls: Option<TcpListener>,
    /// The Redis Cluster listeners: one per shard, or none.
    pub(crate) cluster: Vec<TcpListener>,
    /// The Redis Cluster listeners with TLS: one per shard, or none.
    pub(crate) cluster_tls: Vec<TcpListener>,
    pub(crate) certificates: Publisher<TlsConfigs>,
    /// The cross-shard channels of each shard.
    pub(crate) peers: Vec<ShardPeers>,
    /// Each shard's channel to the node's rate limit service, once that service runs.
    pub(crate) limits: Vec<LimitPort>,
    /// Each shard's channel to the replication thread. Empty until replication has been set up
    /// during startup.
    pub(crate) replication: Vec<ReplicationPort>,
    /// The threads that have loaded the keys during an upgrade, and become the shards. Usually empty.
    pub(crate) preloaded: Vec<LoadingThread>,
}

/// The running shard threads.
pub(crate) struct ShardThreads {
    threads: Vec<JoinHandle<Result<(), String>>>,
    pub(crate) handles: Arc<[Arc<ShardHandle>]>,
    pub(crate) wakers: Vec<Waker>,
    /// The first shard's I/O driver (io_uring or epoll), and why it was chosen.
    pub(crate) driver: DriverChoice,
    pub(crate) settings: Publisher<Settings>,
    /// Statistics of each shard's channels to the other shards. Empty with one shard.
    pub(crate) mesh: Vec<Arc<ShardLinkStats>>,
    /// The state of snapshots, or `None` if keys are not persisted.
    pub(crate) snapshots: Option<Arc<Persistence>>,
    pub(crate) loaded_size: Arc<super::loaded_size::LoadedSize>,
    /// Flushes the shards' remaining log lines on drop.
    _logs: ShardLogs,
}

/// The setup of one shard thread.
struct ThreadSetup {
    shard: Setup,
    certificates: Publisher<TlsConfigs>,
    /// The shard's TLS sockets for Redis clients, each with the kind of port that it serves
    /// (standalone or cluster).
    tls_listeners: Vec<(OwnedFd, Listener)>,
    storage: Option<ShardStorage>,
    import: Option<LoadPort>,
    peers: Option<ShardPeers>,
    limits: Option<LimitPort>,
    replication: Option<ReplicationPort>,
}

/// A shard thread's startup result: its waker and driver, or the error.
type Started = Result<(Waker, DriverChoice), String>;

impl ShardSetup {
    /// Starts the shard threads one by one. All use the first shard's driver, unless the kernel
    /// denies it.
    ///
    /// # Errors
    /// Returns a one-line error message for the operator.
    pub(crate) fn start(
        mut self,
        proxies: ProxySetups,
        storage: &mut NodeStorage,
        log: &Log,
    ) -> Result<ShardThreads, String> {
        let (cores, preferred) = (self.cores.clone(), preference(self.driver));
        let (handles, durability) = (self.handles.clone(), storage.durability);
        let settings = publication(Settings { durability, ..self.settings.clone() });
        let (log_senders, logs) = log.shard_channels(cores.len())?;
        let links = match self.info.shards {
            1 => Vec::new(),
            shards => MeshEndpoint::between(shards, BATCHES_PER_LINK),
        };
        let mesh = links.iter().map(|links| links.stats.clone()).collect();
        let snapshots = storage.shards.first().map(|shard| shard.snapshots.persistence());
        let mut preloaded = std::mem::take(&mut self.preloaded).into_iter();
        let setups = self.threads(settings.clone(), links, proxies, storage);
        let (mut threads, mut wakers) = (Vec::new(), Vec::new());
        let mut first: Option<DriverChoice> = None;
        let setups = setups.into_iter().zip(log_senders).zip(cores);
        for (n, ((setup, log), placement)) in setups.enumerate() {
            let wanted = first.as_ref().map_or(preferred, |first| like(first, preferred));
            let (started, start) = mpsc::channel();
            let thread = spawn(n, preloaded.next(), setup, move |setup, store| {
                logging::send_by(log);
                run_thread((wanted, n), (setup, store), placement, &started)
            })
            .map_err(|error| format!("cannot start a thread: {error}"))?;
            let (waker, choice) =
                start.recv().map_err(|_| "a shard has ended before it began")??;
            if wanted == DriverPreference::Auto && choice.kind == DriverKind::Epoll {
                tracing::warn!(target: LOG_TARGET, "shard {n} runs on epoll: {}", choice.reason);
            }
            first.get_or_insert(choice);
            threads.push(thread);
            wakers.push(waker);
        }
        let driver = first.ok_or("no core to run on")?;
        Ok(ShardThreads {
            threads,
            handles,
            wakers,
            driver,
            settings,
            mesh,
            snapshots,
            loaded_size: Arc::default(),
            _logs: logs,
        })
    }

    /// Builds the setup of each thread. Listeners that exist once per node go to the first shard.
    fn threads(
        self,
        settings: Publisher<Settings>,
        links: Vec<MeshEndpoint>,
        mut proxies: ProxySetups,
        storage: &mut NodeStorage,
    ) -> Vec<ThreadSetup> {
        let (seed, budget) = (storage.seed, Arc::new(MemoryBudget::new(self.info.shards)));
        let (mut resp, mut resp_tls, mut rls) = (self.resp, self.resp_tls, self.rls);
        let mut unix = self.resp_socket;
        let (mut further_tls, mut further): (Vec<_>, Vec<_>) =
            self.further.into_iter().partition(|(_, listener)| listener.tls.is_some());
        let (mut cluster, mut links) = (self.cluster.into_iter(), links.into_iter());
        let mut cluster_tls = self.cluster_tls.into_iter();
        let (mut peers, mut replication) = (self.peers.into_iter(), self.replication.into_iter());
        let mut limits = self.limits.into_iter();
        let mut imports = std::mem::take(&mut storage.imports).into_iter();
        let mut storage = std::mem::take(&mut storage.shards).into_iter();
        let tls_listener =
            |mode| Listener { service: Service::Resp(mode), tls: Some(TlsProfile::Resp) };
        let setup = |handle: &Arc<ShardHandle>| {
            let standalone = resp.take().map(|socket| (socket, ServerMode::Standalone));
            let cluster = cluster.next().map(|socket| (socket, ServerMode::Cluster));
            let sockets = standalone.into_iter().chain(cluster);
            let sockets = sockets.map(|(it, mode)| (it.into(), Service::Resp(mode)));
            let local = unix.take().map(|it| (it.into(), Service::Resp(ServerMode::Standalone)));
            let further = further.drain(..).map(|(socket, it)| (socket.into(), it.service));
            let sockets = sockets.chain(further).chain(local);
            let standalone_tls = resp_tls.take().map(|socket| (socket, ServerMode::Standalone));
            let cluster_tls = cluster_tls.next().map(|socket| (socket, ServerMode::Cluster));
            let sockets_tls = standalone_tls.into_iter().chain(cluster_tls);
            let shard = Setup {
                protocols: ProtocolSetup { proxy: proxies.next() },
                listeners: sockets.chain(rls.take().map(|it| (it.into(), Service::Rls))).collect(),
                open_listeners: Vec::new(),
                mesh: links.next(),
                budget: budget.clone(),
                node: self.handles.clone(),
                settings: settings.clone(),
                seed,
                node_info: self.info.clone(),
                control: handle.clone(),
                spin: self.spin,
            };
            ThreadSetup {
                shard,
                certificates: self.certificates.clone(),
                tls_listeners: sockets_tls
                    .map(|(socket, mode)| (socket.into(), tls_listener(mode)))
                    .chain(further_tls.drain(..).map(|(socket, it)| (socket.into(), it)))
                    .collect(),
                storage: storage.next(),
                import: imports.next(),
                peers: peers.next(),
                limits: limits.next(),
                replication: replication.next(),
            }
        };
        self.handles.iter().map(setup).collect()
    }
}

impl ShardThreads {
    /// Calls `report` with the first error, if any, once all shards have ended.
    pub(crate) fn on_end(
        &mut self,
        report: impl FnOnce(Result<(), String>) + Send + 'static,
    ) -> Result<(), String> {
        let threads = std::mem::take(&mut self.threads);
        let thread = std::thread::Builder::new().name("supervisor".into());
        let spawned = thread.spawn(move || report(join(threads)));
        spawned.map(drop).map_err(|error| format!("cannot start a thread: {error}"))
    }
}

/// Runs `main` on the thread of shard `number`, which exists already if it has `preloaded` its keys.
fn spawn(
    number: usize,
    preloaded: Option<LoadingThread>,
    mut setup: ThreadSetup,
    main: impl FnOnce(ThreadSetup, Option<Store>) -> Result<(), String> + Send + 'static,
) -> std::io::Result<JoinHandle<Result<(), String>>> {
    let Some(thread) = preloaded else {
        let thread = std::thread::Builder::new().name(format!("shard-{number}"));
        return thread.spawn(move || main(setup, None));
    };
    Ok(thread.run(move |store, load| {
        setup.storage = setup.storage.map(|storage| ShardStorage { load, ..storage });
        main(setup, Some(store))
    }))
}

fn join(threads: Vec<JoinHandle<Result<(), String>>>) -> Result<(), String> {
    let mut outcome = Ok(());
    for thread in threads {
        let ended = thread.join().map_err(|_| "a shard's thread has panicked")?;
        outcome = outcome.and(ended);
    }
    outcome
}

pub(crate) fn preference(flag: DriverFlag) -> DriverPreference {
    match flag {
        DriverFlag::Auto => DriverPreference::Auto,
        DriverFlag::Epoll => DriverPreference::Only(DriverKind::Epoll),
        DriverFlag::Uring => DriverPreference::Only(DriverKind::Uring),
    }
}

/// The I/O driver preference for the remaining shards: epoll if the first shard uses it, otherwise
/// `preferred`.
fn like(first: &DriverChoice, preferred: DriverPreference) -> DriverPreference {
    match first.kind {
        DriverKind::Epoll => DriverPreference::Only(DriverKind::Epoll),
        _ => preferred,
    }
}

/// The main function of a shard thread.
fn run_thread(
    (preferred, number): (DriverPreference, usize),
    (mut setup, store): (ThreadSetup, Option<Store>),
    placement: Placement,
    started: &mpsc::Sender<Started>,
) -> Result<(), String> {
    if let Placement::Pinned(core) = placement
        && !core_affinity::set_for_current(core)
    {
        tracing::warn!(target: LOG_TARGET, "the shard could not be pinned to core {}; it runs unpinned", core.id);
    }
    let (opened, choice) = match select::open_for_shard(preferred, number) {
        Ok(opened) => opened,
        Err(reason) => {
            let text = match preferred {
                DriverPreference::Only(kind) => format!("--driver {kind}: {reason}"),
                DriverPreference::Auto => reason,
            };
            // The main thread waits for this; if it is gone, so is the process.
            let _ = started.send(Err(text.clone()));
            return Err(text);
        }
    };
    setup.shard.node_info.driver = choice.kind.name();
    let opened = ShardRunner::with_store(opened, setup.shard, store).and_then(|mut server| {
        server.with_tls(&setup.certificates, setup.tls_listeners)?;
        Ok(server)
    });
    let mut server = match opened {
        Ok(server) => server,
        Err(error) => {
            let text = format!("the driver could not be set up: {error}");
            let _ = started.send(Err(text.clone()));
            return Err(text);
        }
    };
    if let Some(port) = setup.replication {
        server.with_replication(port);
    }
    if let Some(port) = setup.limits {
        server.with_limits(port);
    }
    if let Some(peers) = setup.peers {
        server.with_peers(peers);
    }
    if let Some(storage) = setup.storage {
        server.with_storage(storage);
    }
    if let Some(port) = setup.import {
        server.with_imported_keys(port);
    }
    let _ = started.send(Ok((server.waker(), choice)));
    if let Err(error) = server.run() {
        fatal::exit(format_args!("the event loop has failed: {error}"));
    }
    Ok(())
}
