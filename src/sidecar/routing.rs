//! Configures a sidecar's proxy with the listeners, endpoints and certificates of each mesh update
//! from the control plane.

use std::sync::Arc;

use controlplane::mesh::{Affinities, Plan, PortKey, SIDECAR_PORTS, SidecarSpec, Snapshot, View};
use credentials::AuthInputs;
use driver::tls::TlsConfigs;
use net::dns::Names;
use proxy::{
    ActiveInputs, Departure, Direction, DispatchTable, ListenerRole, MeshInputs, TunnelListener,
    pod_server_name,
};

use super::pod;
use super::proxy::{ListenerKey, ListenerTable, MeshProxy};
use super::sockets::ProxySockets;
use super::tls::MeshTls;
use crate::node::config::listeners::Listeners;
use crate::node::config::upstream_tls::UpstreamCertificates;
use crate::node::config::{auth, dns};

/// The numbers of the IPv4 and IPv6 sockets that dispatch inbound connections to their listeners.
const INBOUND: [u16; 2] = [0, 3];
const INTERCEPTED: [u16; 2] = [1, 2];
const CALLERS: [u16; 2] = [4, 5];

/// The TLS server names under which callers reach an inbound listener.
fn server_names(spec: &SidecarSpec, view: &View, key: &PortKey) -> Vec<String> {
    let domain = &view.common.trust_domain;
    match (key, &view.pod) {
        (PortKey::Inbound(service_port), _) => vec![spec.name.server_name(*service_port, domain)],
        (PortKey::Pod(port), Some(pod)) => {
            let services = pod.ports.get(port).into_iter().flat_map(|port| &port.services);
            services.map(|(name, port)| name.server_name(*port, domain)).collect()
        }
        (PortKey::Tunnel(port), _) => vec![pod_server_name(*port, domain)],
        _ => Vec::new(),
    }
}

/// Builds the listener for mutual TLS tunnels to pod ports that have no listener of their own.
fn tunnel_listener(number: u16, plan: &Plan, view: &View) -> TunnelListener {
    let served = plan.ports.iter().filter_map(|(key, _)| match key {
        PortKey::Tunnel(port) => Some(*port),
        _ => None,
    });
    let excluded_ports = served.chain(SIDECAR_PORTS).collect();
    TunnelListener { number, trust_domain: view.common.trust_domain.clone(), excluded_ports }
}

/// Applies each mesh update from the control plane to the sidecar's proxy.
pub(super) struct Routing {
    pub(super) spec: SidecarSpec,
    pub(super) proxy: MeshProxy,
    pub(super) tls: Option<MeshTls>,
    /// Resolves the host names in EndpointSlices.
    pub(super) names: Names,
    affinities: Affinities,
    auth: AuthInputs,
    departure: Option<Arc<Departure>>,
}

impl Routing {
    pub(super) fn new(
        spec: SidecarSpec,
        mut proxy: MeshProxy,
        sockets: ProxySockets,
        names: Names,
    ) -> Self {
        let table = &mut proxy.listeners;
        for (number, socket) in INBOUND.into_iter().zip([sockets.inbound, sockets.inbound_v6]) {
            if let Some(socket) = socket {
                table.listen(ListenerKey::Dispatcher(number), socket);
            }
        }
        for (position, socket) in sockets.upstreams.into_iter().enumerate() {
            table.listen(ListenerKey::Planned(PortKey::Upstream(position)), socket);
        }
        let callers = CALLERS.into_iter().zip(sockets.callers);
        for (number, socket) in INTERCEPTED.into_iter().zip(sockets.intercepted).chain(callers) {
            table.listen(ListenerKey::Dispatcher(number), socket);
        }
        Self {
            spec,
            proxy,
            tls: None,
            names,
            affinities: Affinities::default(),
            auth: AuthInputs::default(),
            departure: None,
        }
    }

    /// Makes the next [`Self::serve`] close the inbound ports, and drain their connections.
    pub(super) fn depart(&mut self) {
        for number in INBOUND.into_iter().chain(CALLERS) {
            self.proxy.listeners.close(&ListenerKey::Dispatcher(number));
        }
        self.departure = Some(Arc::default());
    }

    /// Whether only idle HTTP connections of the program are left after [`Self::depart`].
    pub(super) fn has_departed(&self) -> bool {
        let stats = &self.proxy.handle.protocols;
        let is_http_idle = stats.http.connections.get() == 0
            || self.departure.as_ref().is_some_and(|departure| departure.is_idle());

        is_http_idle && stats.tcp.connections.get() == 0
    }

    /// Applies a mesh snapshot to the proxy.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot's view cannot be served. The previous configuration stays active.
    pub(super) fn serve(&mut self, snapshot: &Snapshot) -> Result<(), String> {
        let mut plan = Plan::of_sidecar(&self.spec, &snapshot.view)?;
        let (tls, _) =
            MeshTls::follow(&mut self.tls, snapshot).map_err(|error| error.to_string())?;
        let view = &snapshot.view;
        let mut endpoints = tls.endpoints(&view.backends_for(&self.spec.zone));
        if let Some(own) = &view.pod {
            pod::complete_endpoints(&mut endpoints, &plan, (view, own), &mut self.affinities);
        }
        let mut mesh =
            MeshInputs { endpoints, departure: self.departure.clone(), ..MeshInputs::default() };
        let (mut inbound, mut outbound) = (DispatchTable::default(), DispatchTable::default());
        let mut certificates = TlsConfigs::default();
        let is_exported =
            snapshot.view.services.get(&self.spec.name).is_some_and(|it| it.is_exported);
        mesh.trust = Some(tls.trust(is_exported));
        for (key, port) in &plan.ports {
            let table = &mut self.proxy.listeners;
            let Some(number) = table.number(ListenerKey::Planned(key.clone())) else { continue };
            if matches!(
                key,
                PortKey::Inbound(_) | PortKey::Pod(_) | PortKey::Tunnel(_) | PortKey::OtherPodPorts
            ) {
                let config = tls.server(plan.is_http(*port), is_exported);
                let (configs, at) = (&mut certificates.listeners, usize::from(number));
                configs.resize(configs.len().max(at + 1), None);
                configs[at] = Some(config.map_err(|error| error.to_string())?);
            }
            let role = match key {
                PortKey::Inbound(_) | PortKey::Pod(_) | PortKey::Tunnel(_) => {
                    let names = server_names(&self.spec, &snapshot.view, key).into_iter();
                    inbound.by_server_name.extend(names.map(|name| (name, number)));
                    ListenerRole::Sidecar(Direction::Inbound)
                }
                PortKey::OtherPodPorts => {
                    inbound.other_ports = Some(tunnel_listener(number, &plan, view));
                    ListenerRole::OriginalDestination
                }
                PortKey::OtherRedirected => {
                    inbound.other_destinations = Some(number);
                    ListenerRole::OriginalDestination
                }
                PortKey::Redirected(program_port) => {
                    inbound.by_port.insert(*program_port, number);
                    ListenerRole::Sidecar(Direction::Inbound)
                }
                PortKey::Virtual(address) => {
                    outbound.by_destination.insert(*address, number);
                    ListenerRole::Sidecar(Direction::Outbound)
                }
                PortKey::OtherDestinations => {
                    outbound.other_destinations = Some(number);
                    let tunnels = pod::tunnels(view, tls).map_err(|error| error.to_string())?;
                    ListenerRole::Tunnel(Arc::new(tunnels))
                }
                PortKey::Upstream(_) | PortKey::Export(_) => {
                    ListenerRole::Sidecar(Direction::Outbound)
                }
            };
            mesh.roles.insert(*port, role);
        }
        let callers = DispatchTable { by_port: inbound.by_port.clone(), ..Default::default() };
        let callers = ListenerRole::Dispatcher(Arc::new(callers));
        mesh.roles.extend(CALLERS.map(|it| (ListenerTable::dispatcher_port(it), callers.clone())));
        let (inbound, outbound) = (Arc::new(inbound), Arc::new(outbound));
        let tables = INTERCEPTED.map(|number| (number, outbound.clone())).into_iter();
        for (number, table) in tables.chain(INBOUND.map(|number| (number, inbound.clone()))) {
            mesh.roles
                .insert(ListenerTable::dispatcher_port(number), ListenerRole::Dispatcher(table));
        }
        let config = self.proxy.compile(&mut plan)?;
        let wanted = dns::of(config);
        self.names.follow(&wanted, dns::TIMEOUT).map_err(|error| format!("names: {error}"))?;
        self.names.retain(&wanted);
        let resolved = dns::resolved(config, &self.names.answers(), &Listeners::default());
        let settings = proxy::sidecar_settings(&plan.settings);
        self.auth = auth::inputs(&plan.auth, &self.auth, None);
        let (auth, tls) =
            (self.auth.clone(), UpstreamCertificates::default().of(&plan.auth.backend_tls)?);
        let inputs =
            ActiveInputs { mesh, resolved, settings, auth, tls, ..ActiveInputs::default() };
        self.proxy.serve(&plan, &inputs, certificates)
    }
}
