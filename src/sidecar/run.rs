//! The main thread of a sidecar: handles mesh configuration updates, the application's health
//! checks and signals.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use controlplane::mesh::{Agent, AgentEvent, AgentHandover, Prober, Snapshot};
use dataplane::shard::{RunState, UpgradePhase};
use driver::tls::UpstreamTls;
use net::dns::Names;
use proxy::TraceSetup;
use sd_notify::NotifyState;
use shards::time::Nanos;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR2};
use signal_hook::iterator::Signals;

use super::metrics::Status;
use super::options::{SidecarOptions, probes_from_environment};
use super::proxy::{MeshProxy, ProxyOptions};
use super::routing::Routing;
use super::sockets::{self, Sockets};
use super::unreported::UsageKeeper;
use super::upgrade::Upgrader;
use super::{registration, socket_balancer};
use crate::node::observe::access_log::{self, LogThread};
use crate::node::observe::logging::Log;
use crate::node::observe::stalls::{self, StallWatch};
use crate::node::observe::{host, traces};
use crate::node::upgrade::UpgradeError;
use crate::node::upgrade::requests::{Client, Requests};
use crate::node::upgrade::sidecar::{Predecessor, SidecarError, UpgradeRequest, installed_program};

/// How long a sidecar keeps accepting connections after deregistering, so that all callers learn of
/// it.
const GRACE: Duration = Duration::from_secs(2);
/// Interval at which the sidecar polls the application's health and checks whether its proxy has
/// exited.
const TICK: Duration = Duration::from_millis(100);
/// How long a process stays only for the DNS queries that it has forwarded, and again for its last call
/// about rate limits.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

enum Event {
    Agent(AgentEvent),
    /// The addresses of a host name in an EndpointSlice have changed.
    Names,
    Signal(i32),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Serving,
    /// The sidecar has deregistered, and keeps serving until the given time.
    Leaving(Instant),
    /// Inbound connections drain, while outbound ones are served until the given time at most.
    Departing(Instant),
    /// The last connections drain, until the given time at most.
    Draining(Instant),
    /// The new process of an upgrade serves, and this one finishes its requests and streams.
    Retired,
}

/// The sockets that the agent's thread serves.
struct AgentSockets {
    admin: Option<TcpListener>,
    dns: Vec<UdpSocket>,
    prober: Prober,
}

struct Sidecar {
    routing: Routing,
    agent: Agent,
    status: Arc<Status>,
    access_log: Option<LogThread>,
    /// The address to register with the mesh; `None` if the application serves no port.
    advertised: Option<SocketAddr>,
    snapshot: Option<Arc<Snapshot>>,
    is_configured: bool,
    /// The instance's readiness as the cluster last recorded it.
    registered: Option<bool>,
    /// Whether an upgrade has started this process, which continues the old one's registration.
    is_successor: bool,
    phase: Phase,
    drain_timeout: Duration,
    /// Why the control plane has rejected the sidecar's token.
    rejection: Option<String>,
    upgrader: Upgrader,
    usage: UsageKeeper,
    /// The thread that passes the operations of cluster limits to a node.
    limit_link: JoinHandle<()>,
}

/// Runs a sidecar until a signal stops it, an upgrade replaces it, or its token is rejected.
///
/// # Errors
/// Startup fails, the proxy fails, or the token is rejected.
pub(crate) fn run(options: &SidecarOptions, log: &Log) -> Result<(), String> {
    let mut predecessor = Predecessor::receive()
        .map_err(|error| format!("cannot take over from the previous process: {error}"))?;

    let outcome = start(options, log, &mut predecessor);
    if let (Err(reason), Some(predecessor)) = (&outcome, &predecessor) {
        predecessor.report_failure(reason);
    }
    outcome
}

/// Takes `predecessor` once this process serves in its place.
fn start(
    options: &SidecarOptions,
    log: &Log,
    predecessor: &mut Option<Predecessor>,
) -> Result<(), String> {
    let (join, spec) = options.check().map_err(|error| error.to_string())?;
    let table = probes_from_environment().map_err(|error| error.to_string())?;
    let prober = Prober { table, tls: UpstreamTls::unverified()?.without_alpn() };

    let inherited = predecessor.as_ref().map(|it| serde_json::from_slice(&it.state)).transpose();
    let inherited: Option<AgentHandover> = inherited
        .map_err(|error| format!("cannot read the state of the previous process: {error}"))?;
    if let Some(predecessor) = predecessor.as_ref().filter(|it| it.is_check()) {
        predecessor.report_checked();
        return Ok(());
    }
    if options.upgrade_check {
        return Err("--upgrade-check is only for `corelane upgrade`".into());
    }

    let (sender, events) = mpsc::channel();
    let is_signalled = forward_signals(sender.clone())
        .map_err(|error| format!("cannot catch signals: {error}"))?;
    host::check_for_sidecar();
    if spec.token_file.is_some() {
        socket_balancer::check(join.addresses.clone());
    }

    let inherited_sockets = predecessor.as_ref().map_or(&[][..], |it| &it.sockets);
    let sockets = Sockets::open(options, &spec, inherited_sockets)?;
    let (access_log, mut lines) = access_log::start(options.access_log.as_deref(), 1)?;
    let (_traces, mut spans) =
        traces::start_for(options.otlp.clone(), spec.name.to_string(), None, 1)?;
    let drain_timeout = Duration::from_secs(options.drain_timeout.into());
    let proxy_options = ProxyOptions {
        thread_name: "shard-0",
        driver: options.driver,
        drain_timeout,
        access_log: lines.pop(),
        traces: spans.pop().map(|sender| TraceSetup { sender, percent: options.trace_percent }),
        data_dir: options.data_dir.clone(),
    };
    let proxy = MeshProxy::start(proxy_options, log)?;
    if predecessor.is_some() {
        proxy.set_upgrade_phase(UpgradePhase::Standby);
    }

    // Kubernetes replaces the pod instead.
    let requests = spec.token_file.is_none().then(|| Requests::listen(proxy.served.clone(), None));
    let status = Arc::new(Status::new(&spec, &proxy));
    let of_agent = sender.clone();
    let report = Box::new(move |event| drop(of_agent.send(Event::Agent(event))));
    let data_dir = options.data_dir.as_deref();
    let agent = Agent::start(&join, &spec, data_dir, inherited, status.clone(), report)
        .map_err(|error| error.to_string())?;
    let usage =
        UsageKeeper::open(data_dir, predecessor.as_mut().and_then(|it| it.unreported.take()));
    let limit_link = super::limits::start(&proxy, agent.limit_link(), usage.usage.clone())
        .map_err(|error| error.to_string())?;
    let names = Names::new(Vec::new(), Box::new(move || drop(sender.send(Event::Names))));

    let announce = |line: &str| match access_log::is_stdout(options.access_log.as_deref()) {
        true => eprintln!("{line}"),
        false => drop(crate::stdout::print_text(&format!("{line}\n"))),
    };
    announce(&format!("sidecar of {}", spec.name));
    sockets.described.iter().for_each(|line| announce(line));

    let mut sidecar = Sidecar {
        routing: Routing::new(spec, proxy, sockets.proxy, names),
        agent,
        status,
        access_log,
        advertised: sockets.advertised,
        snapshot: None,
        is_configured: false,
        registered: None,
        is_successor: predecessor.is_some(),
        phase: Phase::Serving,
        drain_timeout,
        rejection: None,
        upgrader: Upgrader {
            program: installed_program(predecessor.as_ref()),
            sockets: sockets.shared,
            keep_streams: options.keep_streams,
            is_interrupted: is_signalled,
            running: None,
        },
        usage,
        limit_link,
    };

    let agent_sockets = AgentSockets { admin: sockets.admin, dns: sockets.dns, prober };
    match predecessor {
        Some(old) => sidecar.take_over(old, &events, agent_sockets)?,
        None => sidecar.serve_from_agent(agent_sockets)?,
    }
    let is_successor = predecessor.take().is_some();

    sidecar.follow(&events, requests.as_ref(), || {
        announce("ready");
        if !is_successor {
            let _ = sd_notify::notify(&[NotifyState::Ready]); // there may be no service manager
        }
    })
}

/// Waits until `is_busy` is false, for at most [`EXIT_TIMEOUT`].
fn wait_while(is_busy: impl Fn() -> bool) {
    let deadline = Instant::now() + EXIT_TIMEOUT;

    while is_busy() && Instant::now() < deadline {
        std::thread::sleep(TICK / 10);
    }
}

/// Passes signals on as events. Returns a flag that is set by those that stop the sidecar.
fn forward_signals(events: mpsc::Sender<Event>) -> std::io::Result<Arc<AtomicBool>> {
    let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP, SIGUSR2])?;
    let is_signalled = Arc::<AtomicBool>::default();

    let flag = is_signalled.clone();
    let forward = move || {
        for signal in signals.forever() {
            flag.fetch_or(matches!(signal, SIGTERM | SIGINT), Ordering::Relaxed);
            drop(events.send(Event::Signal(signal)));
        }
    };
    std::thread::Builder::new().name("signals".into()).spawn(forward)?;
    Ok(is_signalled)
}

impl Sidecar {
    fn serve_from_agent(&mut self, sockets: AgentSockets) -> Result<(), String> {
        if let Some(socket) = sockets.admin {
            (self.agent.serve_admin(socket, self.status.clone(), sockets.prober))
                .map_err(|error| format!("--admin: {error}"))?;
        }

        for socket in sockets.dns {
            (self.agent.serve_dns(socket, self.routing.spec.name.namespace()))
                .map_err(|error| format!("--transparent: {error}"))?;
        }
        Ok(())
    }

    /// Serves the inherited view, and begins to accept once the program's health is known.
    fn take_over(
        &mut self,
        predecessor: &Predecessor,
        events: &mpsc::Receiver<Event>,
        sockets: AgentSockets,
    ) -> Result<(), String> {
        predecessor.report_checked();
        while !self.follow_health() {
            match events.recv_timeout(TICK / 10) {
                Ok(Event::Agent(AgentEvent::Changed(snapshot))) => {
                    self.snapshot = Some(snapshot);
                    self.serve()?;
                }
                Ok(Event::Agent(AgentEvent::Rejected(reason))) => return Err(reason),
                Ok(Event::Signal(SIGTERM | SIGINT)) => return Err("it was told to stop".into()),
                Ok(Event::Signal(SIGHUP)) => _ = self.handle(Event::Signal(SIGHUP), None),
                Ok(Event::Names) => self.serve()?,
                _ => {}
            }
        }

        if let Some(quotas) = &predecessor.quotas {
            self.routing.proxy.limits.inherit(quotas.clone());
        }
        self.serve_from_agent(sockets)?;
        self.routing.proxy.set_upgrade_phase(UpgradePhase::Serve);
        predecessor.report_ready();
        Ok(())
    }

    fn follow(
        mut self,
        events: &mpsc::Receiver<Event>,
        requests: Option<&Requests>,
        on_start: impl FnOnce(),
    ) -> Result<(), String> {
        let mut on_start = Some(on_start);
        let mut stall_watch = StallWatch::new([self.routing.proxy.handle.clone()]);
        let mut last_stall_check = Instant::now();
        while !self.routing.proxy.has_ended() {
            let mut has_changed = false;
            for event in events.recv_timeout(TICK).into_iter().chain(events.try_iter()) {
                has_changed |= self.handle(event, requests);
            }
            if has_changed && let Err(reason) = self.serve() {
                tracing::error!("{reason}");
            }
            crate::node::config::dns::refresh_failed(
                &self.routing.names,
                &self.routing.proxy.served,
            );

            if last_stall_check.elapsed() >= stalls::CHECK_INTERVAL {
                last_stall_check = Instant::now();
                stall_watch.check(driver::clock::monotonic());
            }

            self.advance_phase();
            self.usage.tick();
            if self.has_started() {
                on_start.take().into_iter().for_each(|announce| announce());
            }
            if !self.upgrader.is_waiting() {
                self.conclude_upgrade();
            }
            if let Some(request) = requests.and_then(Requests::next_for_sidecar) {
                self.begin_upgrade(request);
            }
        }

        wait_while(|| self.agent.has_open_queries());
        let ended = self.routing.proxy.join();

        // The thread may still have reports in its queue. A kill meanwhile must not lose the others.
        self.usage.flush();
        wait_while(|| !self.limit_link.is_finished());
        self.usage.flush();

        ended?;
        self.rejection.map_or(Ok(()), Err)
    }

    fn advance_phase(&mut self) {
        let now = Instant::now();
        match self.phase {
            Phase::Serving => _ = self.follow_health(),
            Phase::Leaving(until) if until <= now => {
                self.routing.depart();
                let deadline = now + self.drain_timeout;
                match self.is_configured && self.serve().is_ok() {
                    true => self.phase = Phase::Departing(deadline),
                    false => self.drain(deadline),
                }
            }
            Phase::Departing(deadline) | Phase::Draining(deadline) if deadline <= now => {
                self.routing.proxy.order(RunState::Stop);
            }
            Phase::Departing(deadline) if self.routing.has_departed() => self.drain(deadline),
            Phase::Leaving(_) | Phase::Departing(_) | Phase::Draining(_) | Phase::Retired => {}
        }
    }

    fn drain(&mut self, deadline: Instant) {
        self.phase = Phase::Draining(deadline);
        self.routing.proxy.order(RunState::Drain);
    }

    fn begin_upgrade(&mut self, request: UpgradeRequest) {
        match self.phase {
            Phase::Serving => self.upgrader.begin(request, &self.routing.proxy, &self.agent),
            Phase::Retired => request.respond(&Err(UpgradeError::InProgress)),
            _ => request.respond(&Err(SidecarError::ShuttingDown.into())),
        }
    }

    fn conclude_upgrade(&mut self) {
        if self.upgrader.conclude(&self.routing.proxy, &mut self.agent, &mut self.usage) {
            self.phase = Phase::Retired;
        }
    }

    /// Whether the sidecar is serving and known to its callers. A sidecar restored from saved state
    /// does not wait for the cluster.
    fn has_started(&self) -> bool {
        self.is_configured
            && (self.advertised.is_none() || self.registered.is_some() || self.agent.is_restored)
    }

    /// Handles an event, and returns whether the proxy needs a new configuration.
    fn handle(&mut self, event: Event, requests: Option<&Requests>) -> bool {
        // How the sidecar stops depends on whether a new process has taken over.
        if matches!(event, Event::Signal(SIGTERM | SIGINT) | Event::Agent(AgentEvent::Rejected(_)))
        {
            self.upgrader.is_interrupted.store(true, Ordering::Relaxed);
            self.conclude_upgrade();
        }

        match event {
            Event::Agent(AgentEvent::Changed(snapshot)) => {
                self.snapshot = Some(snapshot);
                return true;
            }
            Event::Names => return true,
            Event::Agent(AgentEvent::Registered(address, is_ready)) => {
                if self.registered.replace(is_ready) != Some(is_ready) {
                    self.report_registration(address, is_ready);
                }
            }
            Event::Agent(AgentEvent::Rejected(reason)) => {
                self.status.set_unready(Some("the token is rejected"));
                self.rejection = Some(reason);
                self.routing.proxy.order(RunState::Stop);
                self.phase = Phase::Draining(Instant::now());
            }
            Event::Signal(SIGHUP) => {
                self.access_log.iter().for_each(|log| log.handle().reopen());
                self.routing.names.refresh_all();
            }
            Event::Signal(SIGUSR2) => match requests {
                Some(requests) => requests.requester.request(Client::default()),
                None => tracing::error!("a sidecar in a pod cannot be upgraded; replace the pod"),
            },
            Event::Signal(_) if self.phase == Phase::Retired => {
                // The streams get what is left of --drain-timeout.
                self.routing.proxy.handle.upgrade.keep_streams(Nanos(0));
                self.drain(Instant::now() + self.drain_timeout);
            }
            Event::Signal(_) if self.phase == Phase::Serving => {
                tracing::info!("draining");
                self.status.set_unready(Some("draining"));
                let grace = if self.agent.deregister() { GRACE } else { Duration::ZERO };
                self.phase = Phase::Leaving(Instant::now() + grace);
            }
            Event::Signal(_) => self.routing.proxy.order(RunState::Stop),
        }
        false
    }

    fn serve(&mut self) -> Result<(), String> {
        let Some(snapshot) = &self.snapshot else { return Ok(()) };
        let outcome = self.routing.serve(snapshot);

        self.is_configured |= outcome.is_ok();
        self.status.set_view(&snapshot.view, self.routing.tls.as_ref().map(|tls| tls.expiry()));
        outcome.map_err(|reason| format!("cannot serve the new view of the mesh: {reason}"))
    }

    /// Registers the instance with the results of its health checks. Returns `false` while they are
    /// not available.
    fn follow_health(&mut self) -> bool {
        if !self.is_configured {
            return false;
        }
        let Some(address) = self.advertised else {
            self.status.set_unready(None);
            return true;
        };

        let served = self.routing.proxy.served.subscribe();
        let Some(failing) = served.get().failing_backends() else { return false };
        let is_listed = self.registered.is_some() || self.is_successor;
        self.agent.register(registration::instance(
            &self.routing.spec,
            address,
            &failing,
            is_listed,
        ));

        self.status.set_unready(match (failing.is_empty(), self.registered) {
            (false, _) => Some("the program fails its health check"),
            (true, Some(true)) => None,
            (true, None) if self.agent.is_restored => None,
            (true, _) => Some("the instance is not registered yet"),
        });
        true
    }

    fn report_registration(&self, address: SocketAddr, is_ready: bool) {
        let spec = &self.routing.spec;
        let state = if is_ready { "ready" } else { "down" };
        tracing::info!("the instance {address} of {} is registered as {state}", spec.name);
        let ports =
            spec.ports.iter().map(|port| port.port).filter(|_| is_ready && !spec.is_transparent);
        for port in ports.filter(|port| sockets::is_exposed(*port)) {
            tracing::warn!(
                "the program listens on port {port} of all interfaces, where clients can bypass mutual TLS \
                 and policies; bind it to 127.0.0.1"
            );
        }
    }
}
