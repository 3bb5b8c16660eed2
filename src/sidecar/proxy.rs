//! A proxy-only shard for a sidecar or a mesh gateway, and the table of its current and former
//! listeners.

use std::collections::HashMap;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use controlplane::mesh::{Plan, PortKey};
use dataplane::limits::{LimitService, LimitServiceSetup};
use dataplane::publish::{Publisher, UpdateError, publication};
use dataplane::shard::{ProtocolSetup, RunState, Setup, ShardHandle, ShardRunner, UpgradePhase};
use driver::peer::PeerLinks;
use driver::tls::TlsConfigs;
use driver::{Waker, select};
use proxy::{ActiveConfig, ActiveInputs, EndpointRegistry, LogSender, TraceSetup};
use routing::config::CompiledConfig;
use routing::config::input::ConfigInput;
use shards::memory_budget::MemoryBudget;
use shards::settings::Settings;
use shards::time::Nanos;

use crate::node::observe::logging::{self, Log, ShardLogs};
use crate::node::options::DriverFlag;
use crate::node::random::random;
use crate::node::startup::{body_storage, node_settings, shard_threads};

/// Pause between attempts to publish a configuration while the shard still uses older versions.
const PUBLISH_PAUSE: Duration = Duration::from_millis(5);
const PUBLISH_ATTEMPTS: usize = 1_000;

/// Identifies a listener of the mesh proxy.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ListenerKey {
    /// A listener that the mesh's routing configuration defines. It has its own socket, or gets its
    /// connections from a socket that dispatches them.
    Planned(PortKey),
    /// A socket that accepts connections and hands each to another listener. The value is the
    /// socket's index.
    Dispatcher(u16),
}

/// Assigns numbers to listeners. Open connections refer to these numbers, so they are never reused.
#[derive(Default)]
pub(crate) struct ListenerTable {
    numbers: HashMap<ListenerKey, u16>,
    sockets: Vec<Option<Arc<OwnedFd>>>,
}

impl ListenerTable {
    /// The number of a listener; `None` once all numbers are used up.
    pub(crate) fn number(&mut self, key: ListenerKey) -> Option<u16> {
        if let Some(number) = self.numbers.get(&key) {
            return Some(*number);
        }
        let number = u16::try_from(self.sockets.len()).ok().filter(|it| *it < u16::MAX)?;
        self.numbers.insert(key, number);
        self.sockets.push(None);
        Some(number)
    }

    pub(crate) fn listen(&mut self, key: ListenerKey, socket: TcpListener) {
        if let Some(number) = self.number(key) {
            self.sockets[usize::from(number)] = Some(Arc::new(socket.into()));
        }
    }

    /// Makes the next configuration stop listening on a listener's socket.
    pub(crate) fn close(&mut self, key: &ListenerKey) {
        if let Some(number) = self.numbers.get(key) {
            self.sockets[usize::from(*number)] = None;
        }
    }

    /// The placeholder port under which the proxy configuration lists socket number `dispatcher`,
    /// which hands its connections to other listeners. Placeholders count down from 65535, to avoid
    /// the ports of the mesh's routes, which count up from 1.
    pub(crate) const fn dispatcher_port(dispatcher: u16) -> u16 {
        u16::MAX - dispatcher
    }

    /// The port of each listener in the proxy configuration, by listener number. A listener that
    /// `plan` no longer has gets a port without routes.
    fn ports(&self, plan: &Plan) -> Vec<Option<u16>> {
        let planned: HashMap<_, _> = plan.ports.iter().map(|(key, port)| (key, *port)).collect();
        let mut ports = vec![None; self.sockets.len()];
        for (key, number) in &self.numbers {
            ports[usize::from(*number)] = match key {
                ListenerKey::Planned(key) => planned.get(key).copied(),
                ListenerKey::Dispatcher(dispatcher) => Some(Self::dispatcher_port(*dispatcher)),
            };
        }
        ports
    }
}

/// Startup options of a [`MeshProxy`].
pub(crate) struct ProxyOptions {
    pub(crate) thread_name: &'static str,
    pub(crate) driver: DriverFlag,
    pub(crate) drain_timeout: Duration,
    pub(crate) access_log: Option<LogSender>,
    pub(crate) traces: Option<TraceSetup>,
    /// Where quotas are saved.
    pub(crate) data_dir: Option<PathBuf>,
}

/// The running proxy shard of a sidecar or mesh gateway. It accepts no connections before the first
/// [`MeshProxy::serve`].
pub(crate) struct MeshProxy {
    pub(crate) handle: Arc<ShardHandle>,
    pub(crate) served: Publisher<ActiveConfig>,
    pub(crate) listeners: ListenerTable,
    tls: Publisher<TlsConfigs>,
    pub(crate) waker: Waker,
    endpoints: EndpointRegistry,
    config: CompiledConfig,
    thread: Option<JoinHandle<std::io::Result<()>>>,
    pub(crate) limits: Arc<LimitService>,
    _logs: ShardLogs,
}

impl MeshProxy {
    /// Starts the proxy's shard and its limit service.
    ///
    /// # Errors
    /// If either cannot be started.
    pub(crate) fn start(options: ProxyOptions, log: &Log) -> Result<Self, String> {
        let config = ConfigInput::default().compile().map_err(|error| error.to_string())?;
        let mut endpoints = EndpointRegistry::new(1);
        let served = publication(endpoints.activate(config.clone(), &[])?);
        let (handle, tls) = (Arc::<ShardHandle>::default(), publication(TlsConfigs::default()));
        handle.limit_drain(Nanos(options.drain_timeout.as_nanos() as u64));
        let mut settings = Settings::default();
        let descriptors = node_settings::limit_clients(&mut settings, 1)?;
        let bodies = body_storage::default_settings(descriptors, u64::from_ne_bytes(random()?));
        let proxy = proxy::Setup {
            served: served.clone(),
            tasks: None,
            stats: handle.protocols.http.clone(),
            causes: handle.protocols.http_errors.clone(),
            log: options.access_log,
            traces: options.traces,
            descriptors,
            body_storage: body_storage::create(bodies),
            seed: u64::from_ne_bytes(random()?),
        };
        let (limits, mut limit_ports) = LimitService::start(LimitServiceSetup {
            shards: 1,
            max_buckets: settings.limit_buckets,
            directory: PeerLinks::new(1).0.directory().clone(),
            data_dir: options.data_dir,
            is_rejoining: false,
        })
        .map_err(|error| format!("cannot start the limit service: {error}"))?;
        let setup = shard_setup(proxy, &handle, settings)?;
        let (mut log_senders, logs) = log.shard_channels(1)?;
        let ((started, start), certificates) = (mpsc::channel(), tls.clone());
        let run = move || {
            log_senders.pop().into_iter().for_each(logging::send_by);
            let preference = shard_threads::preference(options.driver);
            let (driver, _) = select::open(preference).map_err(std::io::Error::other)?;
            let mut runner = ShardRunner::new(driver, setup)?;
            runner.with_tls(&certificates, Vec::new())?;
            limit_ports.pop().into_iter().for_each(|port| runner.with_limits(port));
            let _ = started.send(runner.waker());
            runner.run().or_else(|error| fatal::exit(format_args!("the proxy has failed: {error}")))
        };
        let thread = std::thread::Builder::new().name(options.thread_name.into()).spawn(run);
        let thread = thread.map_err(|error| format!("cannot start a thread: {error}"))?;
        let Ok(waker) = start.recv() else {
            return Err(outcome(thread).err().unwrap_or_default());
        };
        let (listeners, thread) = (ListenerTable::default(), Some(thread));
        Ok(Self {
            handle,
            served,
            listeners,
            tls,
            waker,
            endpoints,
            config,
            thread,
            limits: Arc::new(limits),
            _logs: logs,
        })
    }

    /// Compiles the mesh's routing configuration `plan`. If only service instances have changed,
    /// the current compiled configuration is kept, so that requests in flight can still be retried
    /// and are still counted in the route metrics.
    pub(crate) fn compile(&mut self, plan: &mut Plan) -> Result<&CompiledConfig, String> {
        plan.input.generation = self.config.generation();
        let config = plan.input.compile().map_err(|error| error.to_string())?;
        if config.as_bytes() != self.config.as_bytes() {
            self.config = config.with_generation(plan.input.generation + 1);
        }
        Ok(&self.config)
    }

    /// Publishes the most recently compiled routing configuration to the proxy shard.
    pub(crate) fn serve(
        &mut self,
        plan: &Plan,
        inputs: &ActiveInputs,
        tls: TlsConfigs,
    ) -> Result<(), String> {
        let uses_tls = tls.listeners.iter().map(Option::is_some).collect();
        let ports = self.listeners.ports(plan);
        let active = self.endpoints.activate_with(self.config.clone(), &ports, inputs)?;
        let active = active.listening(self.listeners.sockets.clone()).securing(uses_tls);
        self.publish(&self.tls, tls)?;
        self.publish(&self.served, active)
    }

    fn publish<T: Send + Sync + 'static>(&self, to: &Publisher<T>, value: T) -> Result<(), String> {
        let mut value = Some(value);
        for _ in 0..PUBLISH_ATTEMPTS {
            let outcome = to.update(|_| value.take().ok_or(()));
            self.waker.wake();
            if !matches!(outcome, Err(UpdateError::TooManyLive)) {
                return Ok(());
            }
            std::thread::sleep(PUBLISH_PAUSE);
        }
        Err("the proxy has not taken the earlier configurations yet".into())
    }

    pub(crate) fn order(&self, state: RunState) {
        self.handle.order(state, &self.waker);
    }

    pub(crate) fn set_upgrade_phase(&self, phase: UpgradePhase) {
        self.handle.upgrade.set_phase(phase);
        self.waker.wake();
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Waits for the shard's thread, which must have been ordered to stop.
    pub(crate) fn join(&mut self) -> Result<(), String> {
        let ended = self.thread.take().map_or(Ok(()), outcome);
        self.limits.close();
        ended
    }
}

fn shard_setup(
    proxy: proxy::Setup,
    handle: &Arc<ShardHandle>,
    settings: Settings,
) -> Result<Setup, String> {
    Ok(Setup {
        protocols: ProtocolSetup { proxy: Some(proxy) },
        listeners: Vec::new(),
        open_listeners: Vec::new(),
        mesh: None,
        budget: Arc::new(MemoryBudget::new(1)),
        node: [handle.clone()].into(),
        settings: publication(settings),
        seed: u64::from_ne_bytes(random()?),
        node_info: node_settings::info(0, 1, [].into())?,
        control: handle.clone(),
        spin: Nanos(0),
    })
}

fn outcome(thread: JoinHandle<std::io::Result<()>>) -> Result<(), String> {
    let ended = thread.join().map_err(|_| "the proxy's thread has panicked")?;
    ended.map_err(|error| format!("the proxy has failed: {error}"))
}
