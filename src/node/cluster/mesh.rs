//! Connects the node to the service mesh: routes can reach mesh instances, and the node can act as
//! a mesh gateway.

use std::collections::HashSet;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use controlplane::mesh::{MeshBackend, Plan, PortKey, Snapshot};
use dataplane::shard::{RunState, ShardHandle, UpgradePhase};
use driver::Waker;
use proxy::{ActiveInputs, DispatchTable, EndpointGroup, ListenerRole, MeshInputs};
use routing::config::{BackendId, CompiledConfig, RuleId};
use shards::time::Nanos;

use crate::node::config::reload::Reload;
use crate::node::observe::logging::Log;
use crate::node::startup::phase_options::ControlOptions;
use crate::node::startup::sockets::address_of;
use crate::sidecar::proxy::{ListenerKey, ListenerTable, MeshProxy, ProxyOptions};
use crate::sidecar::tls::MeshTls;

/// The log target of this module, which log filters and JSON logs depend on.
const LOG_TARGET: &str = "corelane::node::mesh";

/// Passes the newest snapshot of the service mesh from the control plane to the control thread.
#[derive(Default)]
pub(crate) struct MeshInbox {
    snapshot: Mutex<Option<Arc<Snapshot>>>,
    gateway: Option<MeshGateway>,
}

/// The proxy of `--mesh-gateway`. It runs on its own thread, since its routes differ from the node's.
struct MeshGateway {
    address: SocketAddr,
    /// Locked for the whole drain, so orders use `handle` and `waker`.
    proxy: Mutex<MeshProxy>,
    handle: Arc<ShardHandle>,
    waker: Waker,
}

impl std::fmt::Debug for MeshInbox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MeshInbox")
    }
}

impl MeshInbox {
    /// Starts the mesh gateway on the socket of `--mesh-gateway`, if the flag is given.
    pub(crate) fn open(
        options: &ControlOptions,
        socket: Option<TcpListener>,
        log: &Log,
    ) -> Result<Self, String> {
        let Some(socket) = socket else { return Ok(Self::default()) };
        let address = address_of(&socket)?;
        let options = ProxyOptions {
            thread_name: "mesh-gateway",
            driver: options.driver,
            drain_timeout: Duration::from_secs(options.drain_seconds.into()),
            access_log: None,
            traces: None,
            data_dir: None,
        };
        let mut proxy = MeshProxy::start(options, log)?;
        proxy.listeners.listen(ListenerKey::Dispatcher(0), socket);
        tracing::info!(target: LOG_TARGET, "mesh gateway listening on {address}");

        let gateway = MeshGateway {
            address,
            handle: proxy.handle.clone(),
            waker: proxy.waker.clone(),
            proxy: Mutex::new(proxy),
        };
        Ok(Self { snapshot: Mutex::default(), gateway: Some(gateway) })
    }

    pub(crate) fn gateway_address(&self) -> Option<SocketAddr> {
        self.gateway.as_ref().map(|gateway| gateway.address)
    }

    pub(crate) fn put(&self, snapshot: Arc<Snapshot>) {
        *self.snapshot.lock().unwrap_or_else(PoisonError::into_inner) = Some(snapshot);
    }

    pub(crate) fn latest(&self) -> Option<Arc<Snapshot>> {
        self.snapshot.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Tells the mesh gateway the current phase of the node's hot restart.
    pub(crate) fn set_upgrade_phase(&self, phase: UpgradePhase) {
        let Some(gateway) = &self.gateway else { return };
        gateway.handle.upgrade.set_phase(phase);
        gateway.waker.wake();
    }

    /// Sets how long the mesh gateway's connections may stay after an upgrade.
    pub(crate) fn keep_streams(&self, timeout: Nanos) {
        let Some(gateway) = &self.gateway else { return };
        gateway.handle.upgrade.keep_streams(timeout);
    }

    /// Makes the mesh gateway drain or stop, at the same time as the node's shards.
    pub(crate) fn order(&self, state: RunState) {
        let Some(gateway) = &self.gateway else { return };
        gateway.handle.order(state, &gateway.waker);
    }

    /// Waits until the mesh gateway has drained.
    pub(crate) fn close(&self) {
        let Some(gateway) = &self.gateway else { return };
        self.order(RunState::Drain);

        if let Err(reason) = gateway.proxy.lock().unwrap_or_else(PoisonError::into_inner).join() {
            tracing::error!(target: LOG_TARGET, "mesh gateway: {reason}");
        }
    }

    /// Makes the mesh gateway route connections by SNI to the ready instances of the services that
    /// it exposes, without terminating TLS.
    fn serve_gateway(&self, snapshot: &Snapshot) -> Result<(), String> {
        let Some(gateway) = &self.gateway else { return Ok(()) };
        let mut proxy = gateway.proxy.lock().unwrap_or_else(PoisonError::into_inner);
        let (mut plan, mut table) = (Plan::of_gateway(&snapshot.view), DispatchTable::default());
        for (key, _) in &plan.ports {
            if let PortKey::Export(name) = key
                && let Some(number) = proxy.listeners.number(ListenerKey::Planned(key.clone()))
            {
                table.by_server_name.insert(name.clone(), number);
            }
        }
        let local = |backend: MeshBackend| {
            let reserves = backend.reserves.into_iter();
            let reserves =
                reserves.filter(|it| it.trust_domain == snapshot.view.common.trust_domain);
            let tiers = backend.instances.into_iter().chain(reserves.map(|it| it.addresses));
            let group = |(tier, addresses)| EndpointGroup { addresses, tier, ..Default::default() };
            (backend.service.backend(backend.port), tiers.enumerate().map(group).collect())
        };
        let mesh = MeshInputs {
            roles: [(ListenerTable::dispatcher_port(0), ListenerRole::Dispatcher(Arc::new(table)))]
                .into(),
            endpoints: snapshot.view.backends().into_iter().map(local).collect(),
            ..MeshInputs::default()
        };
        let settings = proxy::sidecar_settings(&plan.settings);
        let inputs = ActiveInputs { mesh, settings, ..ActiveInputs::default() };
        proxy.compile(&mut plan)?;
        proxy.serve(&plan, &inputs, Default::default())
    }
}

/// The mesh instances that the node's routes can reach.
pub(crate) struct NodeMesh {
    pub(crate) inbox: Arc<MeshInbox>,
    /// The node's `--zone`.
    zone: String,
    tls: Option<MeshTls>,
    /// The snapshot of the service mesh's instances that the mesh gateway and the routes currently
    /// use.
    served: Option<Arc<Snapshot>>,
    /// The mesh backends from which the current proxy configuration was built; `None` if their TLS
    /// settings are outdated.
    backends: Option<Vec<MeshBackend>>,
}

/// Builds the mesh settings of a proxy with TLS passthrough listeners on `ports`, before any
/// instance is known.
pub(crate) fn passthrough_inputs(ports: &[u16]) -> MeshInputs {
    let roles = ports.iter().map(|port| (*port, ListenerRole::TlsPassthrough)).collect();
    MeshInputs { roles, ..MeshInputs::default() }
}

impl NodeMesh {
    pub(crate) fn new(inbox: Arc<MeshInbox>, zone: &[u8]) -> Self {
        let zone = String::from_utf8_lossy(zone).into_owned();
        Self { inbox, zone, tls: None, served: None, backends: Some(Vec::new()) }
    }

    /// Builds the mesh settings (backends and their TLS) for a new proxy configuration.
    pub(crate) fn inputs(
        &mut self,
        config: &CompiledConfig,
        passthrough_ports: &[u16],
    ) -> MeshInputs {
        let mut inputs = passthrough_inputs(passthrough_ports);
        let backends = self.routed_backends(config);
        if let Some(tls) = &mut self.tls {
            inputs.endpoints = tls.endpoints(&backends);
            inputs.trust = Some(tls.trust(false));
        }
        // The configuration may still be refused, so the next snapshot is served in any case.
        self.backends.take_if(|served| *served != backends);
        inputs
    }

    /// Returns the mesh backends that routes use. Changes to other services need no new proxy
    /// configuration.
    fn routed_backends(&self, config: &CompiledConfig) -> Vec<MeshBackend> {
        let mut backends =
            self.served.as_ref().map(|it| it.view.backends_for(&self.zone)).unwrap_or_default();
        if backends.is_empty() {
            return backends;
        }
        let mut routed = HashSet::new();
        for rule in (0..config.rules()).map(|n| config.rule(RuleId(n))) {
            let filters = rule.filters().unwrap_or_default();
            let mirror = filters.mirrors().map(BackendId);
            let ids = rule.weights().filter_map(|(_, backend)| backend).chain(mirror);
            routed.extend(ids.map(|id| config.backend(id).name()));
        }
        backends.retain(|backend| routed.contains(&*backend.service.backend(backend.port)));
        backends
    }
}

impl Reload {
    /// Applies the newest snapshot of the service mesh to the routes and the mesh gateway.
    pub(crate) fn follow_mesh(&mut self) {
        let Some(snapshot) = self.mesh.inbox.latest() else { return };
        if self.mesh.served.as_ref().is_some_and(|served| Arc::ptr_eq(served, &snapshot)) {
            return;
        }
        self.mesh.served = Some(snapshot.clone());
        if let Err(reason) =
            self.mesh.inbox.serve_gateway(&snapshot).and(self.serve_instances(&snapshot))
        {
            tracing::error!(target: LOG_TARGET, "cannot serve the instances of the mesh: {reason}");
        }
    }

    fn serve_instances(&mut self, snapshot: &Snapshot) -> Result<(), String> {
        let config = self.served.subscribe().get().config().clone();
        let (backends, last) = (self.mesh.routed_backends(&config), self.mesh.backends.take());
        let (tls, is_new) =
            MeshTls::follow(&mut self.mesh.tls, snapshot).map_err(|it| it.to_string())?;
        let trust = Some(tls.trust(false));
        if last.as_ref() != Some(&backends)
            || is_new && !backends.is_empty()
            || trust != self.inputs.mesh.trust
        {
            let mut inputs = self.inputs.clone();
            inputs.mesh.trust = trust;
            inputs.mesh.endpoints = tls.endpoints(&backends);
            self.serve_with(config, inputs)?;
        }
        self.mesh.backends = Some(backends);
        Ok(())
    }
}
