//! The main thread of a sidecar: handles mesh configuration updates, the application's health
//! checks and signals.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use controlplane::mesh::{Agent, AgentEvent, Instance, Prober, Snapshot};
use dataplane::shard::RunState;
use driver::tls::UpstreamTls;
use net::dns::Names;
use proxy::TraceSetup;
use sd_notify::NotifyState;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use super::metrics::Status;
use super::options::{SidecarOptions, probes_from_environment};
use super::proxy::{MeshProxy, ProxyOptions};
use super::routing::Routing;
use super::socket_balancer;
use super::sockets::{self, Sockets};
use crate::node::observe::access_log::{self, LogThread};
use crate::node::observe::logging::Log;
use crate::node::observe::{host, traces};

/// How long a sidecar keeps accepting connections after deregistering, so that all callers learn of
/// it.
const GRACE: Duration = Duration::from_secs(2);
/// Interval at which the sidecar polls the application's health and checks whether its proxy has
/// exited.
const TICK: Duration = Duration::from_millis(100);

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
    Draining,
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
    phase: Phase,
    /// Why the control plane has rejected the sidecar's token.
    rejection: Option<String>,
}

/// Runs a sidecar until a signal stops it or its token is rejected.
///
/// # Errors
/// Startup fails, the proxy fails, or the token is rejected.
pub(crate) fn run(options: &SidecarOptions, log: &Log) -> Result<(), String> {
    let (join, spec) = options.check().map_err(|error| error.to_string())?;
    let table = probes_from_environment().map_err(|error| error.to_string())?;
    let prober = Prober { table, tls: UpstreamTls::unverified()?.without_alpn() };
    let (sender, events) = mpsc::channel();
    forward_signals(sender.clone()).map_err(|error| format!("cannot catch signals: {error}"))?;
    host::check_for_sidecar();
    if spec.token_file.is_some() {
        socket_balancer::check(join.addresses.clone());
    }
    let sockets = Sockets::open(options, &spec)?;
    let (access_log, mut lines) = access_log::start(options.access_log.as_deref(), 1)?;
    let (_traces, mut spans) =
        traces::start_for(options.otlp.clone(), spec.name.to_string(), None, 1)?;
    let proxy_options = ProxyOptions {
        thread_name: "shard-0",
        driver: options.driver,
        drain_timeout: Duration::from_secs(options.drain_timeout.into()),
        access_log: lines.pop(),
        traces: spans.pop().map(|sender| TraceSetup { sender, percent: options.trace_percent }),
    };
    let proxy = MeshProxy::start(proxy_options, log)?;
    let status = Arc::new(Status::new(spec.name.clone(), &proxy));
    let (of_agent, of_names) = (sender.clone(), sender);
    let report = Box::new(move |event| drop(of_agent.send(Event::Agent(event))));
    let start_agent = || {
        let agent =
            Agent::start(&join, &spec, options.data_dir.as_deref(), status.clone(), report)?;
        sockets.admin.map_or(Ok(()), |socket| agent.serve_admin(socket, status.clone(), prober))?;
        sockets.dns.into_iter().try_for_each(|it| agent.serve_dns(it, spec.name.namespace()))?;
        let (delegate, link) = (proxy.limits.delegate(), agent.limit_link());
        let forward = move || super::limits::forward(&delegate, link);
        std::thread::Builder::new().name("limit-link".into()).spawn(forward)?;
        std::io::Result::Ok(agent)
    };
    let agent = start_agent().map_err(|error| error.to_string())?;
    let names = Names::new(Vec::new(), Box::new(move || drop(of_names.send(Event::Names))));
    let announce = |line: &str| match access_log::is_stdout(options.access_log.as_deref()) {
        true => eprintln!("{line}"),
        false => drop(crate::stdout::print_text(&format!("{line}\n"))),
    };
    announce(&format!("sidecar of {}", spec.name));
    sockets.described.iter().for_each(|line| announce(line));
    let sidecar = Sidecar {
        routing: Routing::new(spec, proxy, sockets.proxy, names),
        agent,
        status,
        access_log,
        advertised: sockets.advertised,
        snapshot: None,
        is_configured: false,
        registered: None,
        phase: Phase::Serving,
        rejection: None,
    };
    sidecar.follow(&events, || {
        announce("ready");
        let _ = sd_notify::notify(&[NotifyState::Ready]); // there may be no service manager
    })
}

fn forward_signals(events: mpsc::Sender<Event>) -> std::io::Result<()> {
    let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP])?;
    let forward = move || signals.forever().for_each(|it| drop(events.send(Event::Signal(it))));
    std::thread::Builder::new().name("signals".into()).spawn(forward).map(drop)
}

impl Sidecar {
    fn follow(
        mut self,
        events: &mpsc::Receiver<Event>,
        on_start: impl FnOnce(),
    ) -> Result<(), String> {
        let mut on_start = Some(on_start);
        while !self.routing.proxy.has_ended() {
            let mut has_changed = false;
            for event in events.recv_timeout(TICK).into_iter().chain(events.try_iter()) {
                has_changed |= self.handle(event);
            }
            if has_changed {
                self.serve();
            }
            crate::node::config::dns::refresh_failed(
                &self.routing.names,
                &self.routing.proxy.served,
            );
            match self.phase {
                Phase::Serving => self.follow_health(),
                Phase::Leaving(until) if until <= Instant::now() => {
                    self.phase = Phase::Draining;
                    self.routing.proxy.order(RunState::Drain);
                }
                Phase::Leaving(_) | Phase::Draining => {}
            }
            if self.has_started() {
                on_start.take().into_iter().for_each(|announce| announce());
            }
        }
        self.routing.proxy.join()?;
        self.rejection.map_or(Ok(()), Err)
    }

    /// Whether the sidecar is serving and known to its callers. A sidecar restored from saved state
    /// does not wait for the cluster.
    fn has_started(&self) -> bool {
        self.is_configured
            && (self.advertised.is_none() || self.registered.is_some() || self.agent.is_restored)
    }

    /// Handles an event, and returns whether the proxy needs a new configuration.
    fn handle(&mut self, event: Event) -> bool {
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
                self.phase = Phase::Draining;
            }
            Event::Signal(SIGHUP) => {
                self.access_log.iter().for_each(|log| log.handle().reopen());
                self.routing.names.refresh_all();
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

    fn serve(&mut self) {
        let Some(snapshot) = &self.snapshot else { return };
        match self.routing.serve(snapshot) {
            Ok(()) => self.is_configured = true,
            Err(reason) => tracing::error!("cannot serve the new view of the mesh: {reason}"),
        }
        self.status.set_view(&snapshot.view, self.routing.tls.as_ref().map(|tls| tls.expiry()));
    }

    /// Registers the instance with the result of its health check, once a result is available.
    fn follow_health(&mut self) {
        if !self.is_configured {
            return;
        }
        let Some(address) = self.advertised else { return self.status.set_unready(None) };
        let Some(ready) = self.routing.proxy.served.subscribe().get().passes_health_checks() else {
            return;
        };
        let ports =
            self.routing.spec.ports.iter().map(|it| (it.service_port, it.protocol)).collect();
        self.agent.register(Instance {
            address,
            ports,
            ready,
            zone: self.routing.spec.zone.clone(),
        });
        self.status.set_unready(match (ready, self.registered) {
            (false, _) => Some("the program fails its health check"),
            (true, Some(true)) => None,
            (true, None) if self.agent.is_restored => None,
            (true, _) => Some("the instance is not registered yet"),
        });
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
