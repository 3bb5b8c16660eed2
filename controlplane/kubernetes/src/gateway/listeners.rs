//! Merges the listeners of all our Gateways onto the node's ports, and reports their status.

use std::collections::{HashMap, HashSet};

use documents::compile::{CertificateSource, HostClientAuth, ListenerCertificate};
use documents::resources::SourceLocation;
use documents::resources::model::Id;
use routing::config::input;

use super::listener::{ListenerState, ServerTls, Transport};
use super::{ProxyError, Settings, UnavailablePorts};
use crate::kind::Kind;
use crate::objects::{Content, Gateway, Object, Service};
use crate::status::{Condition, GATEWAY_CONTROLLER, ListenerStatus, Problem, Report, Status};
use crate::store::Resolver;

/// Maximum number of distinct Gateway ports that may be used over the life of the process. It stays
/// below the proxy's hard limit of 1,024.
const MAX_PORTS: usize = 1_000;

/// A Gateway served by this controller, with the state of its listeners.
pub(super) struct GatewayState<'s> {
    pub(super) object: &'s Object,
    spec: &'s Gateway,
    /// Why the whole Gateway is not served.
    pub(super) rejected: Option<Problem>,
    pub(super) listeners: Vec<ListenerState<'s>>,
}

/// The protocol and client certificate settings that all Gateway listeners on one port must share.
/// The oldest listener on the port sets them.
struct PortUse {
    transport: Transport,
    clients: Option<String>,
    owner: String,
}

/// The proxy's listeners, merged from all served Gateways.
#[derive(Default)]
pub(super) struct Listeners<'s> {
    pub(super) gateways: HashMap<&'s Id, GatewayState<'s>>,
    pub(super) inputs: Vec<input::Listener>,
    pub(super) certificates: Vec<ListenerCertificate>,
    pub(super) host_client_auth: Vec<HostClientAuth>,
    pub(super) passthrough_ports: Vec<u16>,
    ports: HashMap<u16, PortUse>,
    /// All listener ports that this configuration or an earlier one has used since the process
    /// started.
    pub(super) used_ports: HashSet<u16>,
    positions: HashMap<(u16, Option<&'s str>), usize>,
    /// The Service that exposes this gateway (`--publish-service`).
    service: Option<&'s Service>,
    /// The Service named by `--publish-service`, while that Service is missing or has no address.
    pending_service: Option<Id>,
}

impl<'s> Listeners<'s> {
    /// Builds the listeners of all served Gateways, and adds the status of our GatewayClasses to
    /// `reports`.
    pub(super) fn new(
        resolver: &Resolver<'s>,
        settings: &Settings,
        reports: &mut Vec<Report>,
    ) -> Self {
        let no_parameters = || Problem::new("InvalidParameters", "parametersRef is not supported");
        let mut classes = HashMap::new();
        for object in resolver.store.all(Kind::GatewayClass) {
            if let Content::GatewayClass(class) = &object.content
                && class.controller == GATEWAY_CONTROLLER
            {
                reports.push(Report::accepted(object, class.has_parameters.then(no_parameters)));
                classes.insert(&object.id.name, class);
            }
        }
        let service = settings.service.as_ref().and_then(|id| resolver.service(id).ok());
        let has_address = service.is_some_and(|service| !service.addresses.is_empty());
        let pending_service = settings.service.clone().filter(|_| !has_address);
        let used_ports = settings.used_ports.clone();
        let mut all = Self { service, pending_service, used_ports, ..Self::default() };
        let options = &settings.options;
        for object in resolver.store.oldest_first(&[Kind::Gateway]) {
            let Content::Gateway(spec) = &object.content else { continue };
            let Some(class) = classes.get(&spec.gateway_class_name) else { continue };
            if !options.only.is_empty() && !options.only.contains(&object.id) {
                continue;
            }
            let rejected = (class.has_parameters || spec.has_parameters).then(no_parameters);
            let rejected = rejected.or_else(|| Some(Problem::new("Invalid", spec.error.as_ref()?)));
            let check = |it| ListenerState::check((object, spec), it, resolver, &*options.proxy);
            let mut listeners: Vec<_> = spec.listeners.iter().map(check).collect();
            mark_conflicts(&mut listeners);
            for listener in listeners.iter_mut().filter(|_| rejected.is_none()) {
                all.serve(&object.id, listener, &options.fixed_ports);
            }
            all.gateways.insert(&object.id, GatewayState { object, spec, rejected, listeners });
        }
        all
    }

    /// Assigns a proxy listener to a Gateway listener, unless its port is already used with
    /// conflicting settings.
    fn serve(
        &mut self,
        gateway: &Id,
        listener: &mut ListenerState<'s>,
        fixed_ports: &[(u16, bool)],
    ) {
        let Some(transport) = listener.usable_transport() else { return };
        let (port, name) = (listener.spec.port, format!("{gateway}/{}", listener.spec.name));
        let fixed = fixed_ports.iter().find(|(fixed, _)| *fixed == port);
        let fixed =
            fixed.map(|(_, has_tls)| if *has_tls { Transport::Https } else { Transport::Http });
        if fixed.is_some_and(|fixed| fixed != transport) {
            let message = format!("--http or --https uses port {port} with another protocol");
            return listener.rejected = Some(Problem::new("PortUnavailable", message));
        }
        if self.used_ports.len() >= MAX_PORTS && !self.used_ports.contains(&port) {
            let message = format!("listeners have had {MAX_PORTS} ports; restart the gateway");
            return listener.rejected = Some(Problem::new("PortUnavailable", message));
        }
        let clients = listener.tls.as_ref().and_then(|tls| tls.clients.clone());
        let first_use = || PortUse { transport, clients: clients.clone(), owner: name.clone() };
        let used = self.ports.entry(port).or_insert_with(first_use);
        if (used.transport, &used.clients) != (transport, &clients) {
            let owner = &used.owner;
            let message = format!(
                "the listener {owner} uses port {port} with another protocol or other client CAs"
            );
            return listener.conflict = Some(Problem::new("ProtocolConflict", message));
        }
        let position =
            *self.positions.entry((port, listener.hostname())).or_insert(self.inputs.len());
        // Merging would give the routes of another namespace the older listener's certificate.
        let older = self.inputs.get(position).filter(|_| transport != Transport::Http);
        if let Some(older) =
            older.filter(|it| it.name.split('/').next() != Some(&gateway.namespace))
        {
            let message = format!("the listener {} has the same port and hostname", older.name);
            return listener.conflict = Some(Problem::new("HostnameConflict", message));
        }
        self.used_ports.insert(port);
        listener.position = Some(position);
        if position < self.inputs.len() {
            return;
        }
        let (hostname, protocol) = (listener.hostname().map(String::from), transport.protocol());
        self.add_certificate((port, protocol), &hostname, listener.tls.as_ref());
        self.passthrough_ports.extend((transport == Transport::TlsPassthrough).then_some(port));
        self.inputs.push(input::Listener { name, port, hostname, protocol });
    }

    /// Offers the certificate, if there is one, to clients that ask for `hostname`.
    pub(super) fn add_certificate(
        &mut self,
        (port, protocol): (u16, input::Protocol),
        hostname: &Option<String>,
        tls: Option<&ServerTls<'_>>,
    ) {
        if let Some(tls) = tls {
            let clients = tls.clients.clone();
            let location = SourceLocation::file(&format!("Secret {}", tls.secret));
            self.certificates.push(ListenerCertificate {
                port,
                protocol,
                hostname: hostname.clone(),
                certificate: tls.certificate.into(),
                key: tls.key.into(),
                source: CertificateSource::Secret(tls.secret.clone()),
                clients: clients.map(|pem| (pem, location.clone())),
                location,
            });
        }
    }

    /// Returns the index of the listener without a hostname that Ingresses use on `port`, adding it
    /// if necessary. A Gateway may share that listener. Fails if the port is in use with other
    /// settings.
    pub(super) fn share(
        &mut self,
        port: u16,
        transport: Transport,
        fixed_ports: &[(u16, bool)],
    ) -> Result<usize, Problem> {
        let taken = |owner: &str| {
            let message =
                format!("{owner} uses port {port} with another protocol or with client CAs");
            Err(Problem::new("PortUnavailable", message))
        };
        if fixed_ports.contains(&(port, transport != Transport::Https)) {
            return taken("--http or --https");
        }
        let name = format!("ingress/{port}");
        let first_use = || PortUse { transport, clients: None, owner: name.clone() };
        let used = self.ports.entry(port).or_insert_with(first_use);
        if used.transport != transport || used.clients.is_some() {
            return taken(&format!("the listener {}", used.owner));
        }
        self.used_ports.insert(port);
        let position = *self.positions.entry((port, None)).or_insert(self.inputs.len());
        if position == self.inputs.len() {
            let protocol = transport.protocol();
            self.inputs.push(input::Listener { name, port, hostname: None, protocol });
        }
        Ok(position)
    }

    /// The external addresses of the Service that exposes this gateway (`--publish-service`).
    pub(super) fn addresses(&self) -> Vec<String> {
        self.service.map(|service| service.addresses.clone()).unwrap_or_default()
    }

    /// The status of all Gateways, after the proxy has taken or rejected the configuration.
    pub(super) fn reports(&self, outcome: &Result<UnavailablePorts, ProxyError>) -> Vec<Report> {
        self.gateways.values().map(|gateway| self.report(gateway, outcome)).collect()
    }

    fn report(
        &self,
        gateway: &GatewayState<'_>,
        outcome: &Result<UnavailablePorts, ProxyError>,
    ) -> Report {
        let listeners: Vec<_> =
            gateway.listeners.iter().map(|it| self.listener_status(gateway, it, outcome)).collect();
        let failing = |name: &str| -> Vec<&str> {
            let fails = |it: &&ListenerStatus| {
                it.conditions.iter().any(|it| it.name == name && !it.is_true)
            };
            listeners.iter().filter(fails).map(|it| it.name.as_str()).collect()
        };
        let invalid = failing("Accepted");
        let mut accepted = Condition::new("Accepted", gateway.rejected.clone());
        if accepted.is_true && !invalid.is_empty() {
            accepted.is_true = invalid.len() < listeners.len();
            accepted.reason = "ListenersNotValid";
            accepted.message = format!("invalid listeners: {}", invalid.join(", "));
        }
        let addresses = self.addresses();
        let mut wanted = gateway.spec.addresses.iter().map(|it| &it.value);
        let foreign = wanted.find(|value| !value.is_empty() && !addresses.contains(value));
        let problem = match (outcome, foreign) {
            (Err(error), _) => Some(Problem::new("Pending", error.to_string())),
            _ if failing("Programmed").len() == listeners.len() => {
                Some(Problem::new("Invalid", "no listener is served"))
            }
            (_, Some(address)) => {
                let message = format!("{address} is no address of the published Service");
                Some(Problem::new("AddressNotUsable", message))
            }
            _ => self.pending_service.as_ref().map(|service| {
                Problem::new("AddressNotAssigned", format!("Service {service} has no address yet"))
            }),
        };
        let conditions = vec![accepted, Condition::new("Programmed", problem)];
        Report::new(gateway.object, Status::Gateway { conditions, addresses, listeners })
    }

    fn listener_status(
        &self,
        gateway: &GatewayState<'_>,
        listener: &ListenerState<'_>,
        outcome: &Result<UnavailablePorts, ProxyError>,
    ) -> ListenerStatus {
        let unbound = outcome.as_ref().ok().and_then(|ports| ports.get(&listener.spec.port));
        let unbound = unbound.map(|reason| Problem::new("PortUnavailable", reason));
        let rejected = listener.rejected.clone().or(listener.conflict.clone()).or(unbound);
        let obstacle = gateway.rejected.as_ref().or(rejected.as_ref());
        let obstacle =
            obstacle.or(listener.unresolved.as_ref().filter(|_| listener.position.is_none()));
        let pending =
            outcome.as_ref().err().map(|error| Problem::new("Pending", error.to_string()));
        let problem = obstacle.map(|it| Problem::new("Invalid", &it.message)).or(pending);
        let mut programmed = Condition::new("Programmed", problem);
        if programmed.is_true {
            programmed.message = self.advice(listener);
        }
        let mut conflicted = Condition::new("Conflicted", listener.conflict.clone());
        conflicted.is_true = listener.conflict.is_some();
        if !conflicted.is_true {
            conflicted.reason = "NoConflicts";
        }
        let resolved = Condition::new("ResolvedRefs", listener.unresolved.clone());
        ListenerStatus {
            name: listener.spec.name.clone(),
            supported_kinds: listener.route_kinds.clone(),
            attached_routes: listener.attached_routes,
            conditions: vec![
                Condition::new("Accepted", rejected),
                programmed,
                resolved,
                conflicted,
            ],
        }
    }

    /// A status message that warns if a served listener's port is missing from the gateway's
    /// Service, or if clients get an older Gateway's certificate. Empty otherwise.
    fn advice(&self, listener: &ListenerState<'_>) -> String {
        let port = listener.spec.port;
        if let Some(service) = self.service.map(|service| &service.model)
            && service.ports.iter().all(|it| it.port != port)
        {
            return format!(
                "Service {} has no port {port}, so clients may not reach the listener",
                service.id
            );
        }
        let is_offered = |it: &&ListenerCertificate| {
            it.port == port && it.hostname.as_deref() == listener.hostname()
        };
        match (&listener.tls, self.certificates.iter().find(is_offered)) {
            (Some(own), Some(offered))
                if offered.source != CertificateSource::Secret(own.secret.clone()) =>
            {
                "clients get the certificate of an older Gateway with the same port and hostname"
                    .into()
            }
            _ => String::new(),
        }
    }
}

/// Marks all conflicting listeners of one Gateway. They all have the same age, so the oldest-wins
/// rule picks no winner.
fn mark_conflicts(listeners: &mut [ListenerState<'_>]) {
    let keys: Vec<_> =
        listeners.iter().map(|it| (it.spec.port, it.transport, it.hostname())).collect();
    for (n, listener) in listeners.iter_mut().enumerate() {
        let (port, Some(transport), hostname) = keys[n] else { continue };
        let others = keys.iter().enumerate().filter(|(m, it)| *m != n && it.0 == port);
        listener.conflict = others.filter_map(|(_, it)| Some((it.1?, it.2))).find_map(|other| {
            let (reason, what) = match other {
                (other, _) if other != transport => ("ProtocolConflict", "another protocol"),
                (_, other) if other == hostname => ("HostnameConflict", "the same hostname"),
                _ => return None,
            };
            Some(Problem::new(reason, format!("another listener uses port {port} with {what}")))
        });
    }
}
