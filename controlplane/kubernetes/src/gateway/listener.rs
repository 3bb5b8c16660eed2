//! Validates one listener of a Gateway by itself: its protocol, route kinds and certificates.

use documents::resources::formats::HOSTNAME;
use documents::resources::model::Id;
use routing::config::Protocol;

use super::Proxy;
use crate::kind::Kind;
use crate::objects::{Content, Gateway, Listener, NamespaceScope, Object, Reference};
use crate::status::Problem;
use crate::store::Resolver;

/// The protocol of a port, shared by all its listeners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Http,
    Https,
    Tcp,
    Tls,
    TlsPassthrough,
}

impl Transport {
    fn of(listener: &Listener) -> Option<Self> {
        Some(match (listener.protocol.as_str(), listener.tls.mode == "Passthrough") {
            ("HTTP", _) => Self::Http,
            ("HTTPS", false) => Self::Https,
            ("TCP", _) => Self::Tcp,
            ("TLS", false) => Self::Tls,
            ("TLS", true) => Self::TlsPassthrough,
            _ => return None,
        })
    }

    pub(super) fn protocol(self) -> Protocol {
        if matches!(self, Self::Http | Self::Https) { Protocol::Http } else { Protocol::Tcp }
    }

    fn route_kinds(self) -> &'static [Kind] {
        match self {
            Self::Http | Self::Https => &[Kind::HttpRoute, Kind::GrpcRoute],
            Self::Tcp => &[Kind::TcpRoute],
            Self::Tls => &[Kind::TlsRoute, Kind::TcpRoute],
            Self::TlsPassthrough => &[Kind::TlsRoute],
        }
    }
}

/// The certificates of a listener that terminates TLS.
pub(super) struct ServerTls<'s> {
    pub(super) secret: Id,
    pub(super) certificate: &'s [u8],
    pub(super) key: &'s [u8],
    /// CA certificates (PEM) for verifying clients, if client certificates are required.
    pub(super) clients: Option<String>,
}

/// A listener and everything that its status reports.
pub(super) struct ListenerState<'s> {
    pub(super) spec: &'s Listener,
    /// The listener's transport; `None` for an unsupported protocol.
    pub(super) transport: Option<Transport>,
    pub(super) route_kinds: Vec<Kind>,
    pub(super) tls: Option<ServerTls<'s>>,
    pub(super) rejected: Option<Problem>,
    pub(super) unresolved: Option<Problem>,
    pub(super) conflict: Option<Problem>,
    pub(super) attached_routes: u32,
    /// The listener's index in the proxy configuration, if it is served.
    pub(super) position: Option<usize>,
}

impl<'s> ListenerState<'s> {
    pub(super) fn check(
        (object, gateway): (&'s Object, &'s Gateway),
        spec: &'s Listener,
        resolver: &Resolver<'s>,
        proxy: &dyn Proxy,
    ) -> Self {
        let transport = Transport::of(spec);
        let mut state = Self {
            spec,
            transport,
            route_kinds: Vec::new(),
            tls: None,
            rejected: check_fields(spec, transport).err(),
            unresolved: None,
            conflict: None,
            attached_routes: 0,
            position: None,
        };
        let Some(transport) = transport else { return state };
        state.select_route_kinds(transport.route_kinds());
        if matches!(transport, Transport::Https | Transport::Tls) {
            let certificates = Certificates { gateway: object, resolver, proxy };
            state.resolve_tls(gateway, &certificates);
        }
        state
    }

    fn select_route_kinds(&mut self, supported: &[Kind]) {
        let wanted = &self.spec.allowed_routes.kinds;
        let is_wanted = |kind: &Kind| wanted.is_empty() || wanted.iter().any(|it| it.is(*kind));
        self.route_kinds = supported.iter().copied().filter(is_wanted).collect();
        if let Some(other) = wanted.iter().find(|it| !supported.iter().any(|kind| it.is(*kind))) {
            let (kind, protocol) = (other.kind.as_deref().unwrap_or_default(), &self.spec.protocol);
            let message = format!("a listener for {protocol} takes no routes of the kind {kind}");
            self.unresolved = Some(Problem::new("InvalidRouteKinds", message));
        }
    }

    fn resolve_tls(&mut self, gateway: &Gateway, certificates: &Certificates<'_, 's>) {
        let mut tls = match certificates.key_pair(self.spec.tls.certificate_refs.first()) {
            Ok(tls) => tls,
            Err(problem) => return self.unresolved = Some(problem),
        };
        if let Some(validation) = gateway.client_validation(self.spec) {
            if !matches!(validation.mode.as_str(), "" | "AllowValidOnly") {
                let message = format!("the validation mode {} is not supported", validation.mode);
                return self.rejected = Some(Problem::new("UnsupportedValue", message));
            }
            match certificates.authorities(&validation.ca_certificate_refs) {
                Ok(pem) => tls.clients = Some(pem),
                Err(problem) => {
                    self.rejected = Some(Problem::new("NoValidCACertificate", &problem.message));
                    return self.unresolved = Some(problem);
                }
            }
        }
        self.tls = Some(tls);
    }

    /// The listener's protocol, or `None` if the listener cannot be served because it is invalid,
    /// conflicts or lacks a certificate.
    pub(super) fn usable_transport(&self) -> Option<Transport> {
        let lacks_tls =
            |it: &Transport| matches!(it, Transport::Https | Transport::Tls) && self.tls.is_none();
        self.transport
            .filter(|it| self.rejected.is_none() && self.conflict.is_none() && !lacks_tls(it))
    }

    /// The listener's hostname, which is ignored for TCP.
    pub(super) fn hostname(&self) -> Option<&'s str> {
        self.spec.hostname.as_deref().filter(|_| self.transport != Some(Transport::Tcp))
    }

    /// Whether `allowedRoutes` admits this route to a Gateway in `namespace`.
    pub(super) fn allows(&self, route: &Object, namespace: &str, resolver: &Resolver<'_>) -> bool {
        let NamespaceScope { from, selector } = &self.spec.allowed_routes.namespaces;
        let is_selected = || {
            let id = Id { namespace: String::new(), name: route.id.namespace.clone() };
            let content = resolver.get(Kind::Namespace, &id).map(|object| &object.content);
            matches!((selector, content), (Some(selector), Some(Content::Namespace { labels, .. })) if selector.matches(labels))
        };
        self.route_kinds.contains(&route.kind)
            && match from.as_str() {
                "" | "Same" => route.id.namespace == namespace,
                "All" => true,
                "Selector" => is_selected(),
                _ => false,
            }
    }
}

fn check_fields(listener: &Listener, transport: Option<Transport>) -> Result<(), Problem> {
    if transport.is_none() {
        let message = "expected the protocol HTTP, HTTPS, TCP or TLS; only TLS has Passthrough";
        return Err(Problem::new("UnsupportedProtocol", message));
    }
    if listener.port == 0 {
        return Err(Problem::new("PortUnavailable", "expected a port from 1 to 65535"));
    }
    if listener.hostname.as_deref().is_some_and(|name| !(HOSTNAME.accepts)(name)) {
        let message = format!("hostname: expected {}", HOSTNAME.expect);
        return Err(Problem::new("UnsupportedValue", message));
    }
    Ok(())
}

/// Resolves the certificate references of one Gateway.
struct Certificates<'a, 's> {
    gateway: &'s Object,
    resolver: &'a Resolver<'s>,
    proxy: &'a dyn Proxy,
}

impl<'s> Certificates<'_, 's> {
    fn key_pair(&self, reference: Option<&Reference>) -> Result<ServerTls<'s>, Problem> {
        let invalid = |message: String| Problem::new("InvalidCertificateRef", message);
        let reference = reference.filter(|it| it.is(Kind::Secret));
        let reference =
            reference.ok_or_else(|| invalid("tls.certificateRefs: expected a Secret".into()))?;
        let secret = reference.id(&self.gateway.id.namespace);
        self.resolver.permit(self.gateway, Kind::Secret, &secret)?;
        let content = self.resolver.get(Kind::Secret, &secret).map(|object| &object.content);
        let Some(Content::KeyPair { certificate, key, .. }) = content else {
            return Err(invalid(format!("there is no Secret {secret} of type kubernetes.io/tls")));
        };
        (self.proxy.check_key_pair(certificate, key))
            .map_err(|error| invalid(format!("Secret {secret}: {error}")))?;
        Ok(ServerTls { secret, certificate, key, clients: None })
    }

    fn authorities(&self, references: &[Reference]) -> Result<String, Problem> {
        let mut all = String::new();
        for reference in references {
            if !reference.is(Kind::ConfigMap) {
                let message = "caCertificateRefs: expected a ConfigMap";
                return Err(Problem::new("InvalidCACertificateKind", message));
            }
            let id = reference.id(&self.gateway.id.namespace);
            self.resolver.permit(self.gateway, Kind::ConfigMap, &id)?;
            all.extend([self.resolver.authorities(&id)?, "\n"]);
        }
        let invalid = |error| Problem::new("InvalidCACertificateRef", format!("ca.crt: {error}"));
        self.proxy.check_authorities(&all).map_err(invalid)?;
        Ok(all)
    }
}
