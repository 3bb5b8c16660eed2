//! Mesh behavior of the proxies: sidecars, mesh gateways and services with registered instances.
//!
//! A sidecar has few sockets and many listeners: `shard::dispatch` passes each connection to the
//! listener of its server name or original destination.

#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use base::time::Nanos;
use driver::tls::UpstreamTls;
use http_codec::Fields;
use routing::config::{BackendId, RuleId};
use routing::route::RouteMatch;

use super::active_config::ActiveConfig;
use super::backend::connect::RetryReason;
use super::backend::endpoint_failure::Failure;
use super::backend::target::Target;
use super::departure::Departure;
use super::error::ProxyError;
use super::exchange::Exchange;
use super::peer::Peer;
use super::trust::TrustDomains;
use super::tunnels::{TunnelListener, Tunnels, is_pod_server_name};

/// Response header with which a sidecar reports that its application is unreachable, so that the
/// calling sidecar may retry on another instance (RFC 9209).
const UNREACHED: (&[u8], &[u8]) = (b"Proxy-Status", b"corelane-sidecar; error=connection_refused");
/// A further value of that header, if the application may have processed the request. The caller then
/// uses up its retry. Callers of release 0.4.0 know only the first value.
const LOST: &[u8] = b"corelane-sidecar; error=connection_terminated";
/// Maximum attempts of a request when the applications behind the destination sidecars refuse the
/// connection.
const MAX_UNREACHED_ATTEMPTS: u8 = 3;
/// How long a connection to another cluster takes new requests. Its mesh gateway sees only TLS, and
/// so cannot ask callers to reconnect before an upgrade.
const REMOTE_REUSE_TIME: Nanos = Nanos(10 * Nanos::SECOND.0);

/// The traffic direction of a sidecar's listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the local application to another service.
    Outbound,
    /// From a remote caller to the local application.
    Inbound,
}

/// The special handling of a service mesh listener's connections. Ordinary Gateway listeners have
/// no role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenerRole {
    /// The listener serves one port of a service in a sidecar, in the given direction.
    Sidecar(Direction),
    /// Routes by the server name in the ClientHello, without terminating TLS.
    TlsPassthrough,
    /// Connects each client to the address that it has dialled.
    OriginalDestination,
    /// Connects each client to its original destination, using mutual TLS if that pod has a
    /// sidecar.
    Tunnel(Arc<Tunnels>),
    /// Passes each connection on to another listener.
    Dispatcher(Arc<DispatchTable>),
}

/// Maps the connections of a dispatching listener to other listeners. The fields are in order of
/// precedence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DispatchTable {
    /// Listeners for redirected connections, by original destination address.
    pub by_destination: HashMap<SocketAddr, u16>,
    /// Listeners for redirected connections, by original destination port.
    pub by_port: HashMap<u16, u16>,
    /// The listener for redirected connections that match no address or port.
    pub other_destinations: Option<u16>,
    /// Listeners by TLS server name (SNI), for connections that no destination entry matches.
    pub by_server_name: HashMap<String, u16>,
    /// The listener for mutual TLS connections whose server name is not listed, but names a port of
    /// this pod.
    pub other_ports: Option<TunnelListener>,
}

/// Endpoints of a backend that are reached with the same TLS settings.
#[derive(Clone, Debug, Default)]
pub struct EndpointGroup {
    /// Inbound ports of sidecars, or mesh gateways of another cluster.
    pub addresses: Vec<SocketAddr>,
    /// The group's TLS settings. `None` uses the backend's own settings, if it has any.
    pub tls: Option<UpstreamTls>,
    /// Mutual TLS with the endpoints' sidecars. If the group or its backend has TLS settings, that
    /// session runs inside this one.
    pub tunnel: Option<UpstreamTls>,
    /// The group gets requests only while no endpoint of a lower tier works.
    pub tier: usize,
    /// Whether the addresses are mesh gateways of another cluster.
    pub is_remote: bool,
}

/// A backend with an endpoint that fails its health check.
#[derive(Clone, Copy, Debug)]
pub struct FailingBackend<'a> {
    /// The backend's name.
    pub name: &'a str,
    /// Whether the last check has timed out, so that the endpoint may only be busy.
    pub has_timed_out: bool,
}

/// The mesh-specific parts of the proxy's configuration: the roles of listeners, and the endpoint
/// groups of backends.
#[derive(Clone, Debug, Default)]
pub struct MeshInputs {
    /// The roles of listeners, by their port in the configuration.
    pub roles: HashMap<u16, ListenerRole>,
    /// Endpoint groups by backend name. A group of tier 0 replaces the backend's other endpoints.
    pub endpoints: HashMap<String, Vec<EndpointGroup>>,
    /// Makes a sidecar drain its inbound connections, while it serves outbound ones as before.
    pub departure: Option<Arc<Departure>>,
    /// The domains whose connections stay open. `None` outside the mesh, and in a mesh gateway, which
    /// sees no certificates.
    pub trust: Option<Arc<TrustDomains>>,
}

impl MeshInputs {
    pub(super) fn is_sidecar(&self) -> bool {
        self.roles.values().any(|role| {
            matches!(
                role,
                ListenerRole::Sidecar(_)
                    | ListenerRole::OriginalDestination
                    | ListenerRole::Tunnel(_)
            )
        })
    }
}

impl ActiveConfig {
    /// The role in the mesh of the listener with this index, if it has one.
    pub fn role(&self, listener: u16) -> Option<&ListenerRole> {
        self.roles.get(usize::from(listener))?.as_ref()
    }

    pub(super) fn direction(&self, listener: u16) -> Option<Direction> {
        match self.role(listener) {
            Some(ListenerRole::Sidecar(direction)) => Some(*direction),
            _ => None,
        }
    }

    pub(super) fn is_sidecar(&self) -> bool {
        self.roles.iter().any(|role| matches!(role, Some(ListenerRole::Sidecar(_))))
    }

    /// Whether the clients of a listener are a sidecar's own program, or prove an identity to it.
    pub(super) fn has_members(&self, listener: u16, uses_tls: bool) -> bool {
        match self.role(listener) {
            Some(ListenerRole::Sidecar(Direction::Outbound) | ListenerRole::Tunnel(_)) => true,
            Some(ListenerRole::Sidecar(Direction::Inbound) | ListenerRole::OriginalDestination) => {
                uses_tls
            }
            Some(ListenerRole::TlsPassthrough | ListenerRole::Dispatcher(_)) | None => false,
        }
    }

    /// The backends with an endpoint that fails its health check; `None` until each has been checked.
    pub fn failing_backends(&self) -> Option<Vec<FailingBackend<'_>>> {
        let backends = (0..self.config.backends()).map(BackendId);
        let mut failing = Vec::new();

        for id in backends.filter(|id| self.config.backend(*id).health_check().is_some()) {
            for place in self.members(id) {
                let state = &self.endpoints[place as usize].shared;
                if state.health.is_unchecked() {
                    return None;
                }

                if state.health.is_down() {
                    let has_timed_out = state.failed_check.get().is_some_and(Failure::is_timeout);
                    failing.push(FailingBackend {
                        name: self.config.backend(id).name(),
                        has_timed_out,
                    });
                }
            }
        }
        Some(failing)
    }

    /// Until when a shared connection to `target` that is opened `now` takes new requests, if that
    /// is limited.
    pub(super) fn reuse_deadline(&self, target: &Target, now: Nanos) -> Option<Nanos> {
        self.find(target)?.is_remote.then(|| now.after(REMOTE_REUSE_TIME))
    }

    /// Whether a sidecar forwards a request's path without normalizing it. `false` if a routing or
    /// policy decision depends on the normalized path, since the application might interpret the
    /// original one differently.
    #[cold]
    pub(super) fn forwards_path_unchanged(&self, peer: &Peer, found: RouteMatch) -> bool {
        let Some(direction) = peer.direction else { return false };
        // An inbound rule for a specific path may be exempt from the port's policies.
        let is_exemption = direction == Direction::Inbound && found.path(&self.config) != b"/";
        !is_exemption && self.rule_ignores_path(found.rule)
    }

    /// The backend that a request would have reached had the sidecar not responded itself. Used to
    /// attribute the error in metrics.
    pub(super) fn intended_backend(&self, peer: &Peer, rule: RuleId) -> Option<BackendId> {
        peer.direction?;
        self.config.rule(rule).weights().max_by_key(|(weight, _)| *weight)?.1
    }
}

/// Replaces `X-Forwarded-Client-Cert` with the caller's verified identity, if it has one.
pub(super) fn set_client_cert(peer: &Peer, fields: &mut Fields, bytes: &[u8], out: &mut Vec<u8>) {
    fields.omit_where(bytes, |name| {
        let normal = |byte: &u8| if *byte == b'_' { b'-' } else { byte.to_ascii_lowercase() };
        name.iter().map(normal).eq(*b"x-forwarded-client-cert")
    });
    write_client_cert(peer, out);
}

/// Appends `X-Forwarded-Client-Cert` with the caller's verified identity, if it has one.
pub(super) fn write_client_cert(peer: &Peer, out: &mut Vec<u8>) {
    // The verifier admits only certificates with one SPIFFE ID of visible characters.
    if let Some(id) = peer.identities().iter().find(|name| name.starts_with("spiffe://")) {
        for part in [b"X-Forwarded-Client-Cert: URI=", id.as_bytes(), b"\r\n"] {
            out.extend_from_slice(part);
        }
    }
}

impl Exchange {
    /// Whether the backend may be a sidecar, which can ask for a retry of any method.
    #[inline]
    pub(super) fn may_call_sidecar(&self) -> bool {
        match self.peer.direction {
            Some(direction) => direction == Direction::Outbound,
            None => self.attempt.target.as_ref().is_some_and(|target| target.is_mesh),
        }
    }

    /// Whether a response's `Proxy-Status` says that the destination application was unreachable,
    /// so that another instance may be tried. Removes that header, which an application might pass
    /// on to its own caller.
    #[inline]
    pub(super) fn take_unreached(&mut self, fields: &mut Fields, bytes: &[u8]) -> bool {
        self.attempt.unreached = None;

        self.may_call_sidecar() && self.take_sidecar_status(fields, bytes)
    }

    #[inline(never)]
    fn take_sidecar_status(&mut self, fields: &mut Fields, bytes: &[u8]) -> bool {
        let has_value =
            |wanted: &[u8]| fields.named(bytes, UNREACHED.0).any(|it| it.of(bytes) == wanted);
        if !has_value(UNREACHED.1) {
            return false;
        }

        let reason = match has_value(LOST) {
            true => RetryReason::ConnectionLost { was_reused: true },
            false => RetryReason::Refused,
        };
        let may_retry = fields.omit(bytes, UNREACHED.0) > 0
            && self.attempt.count < MAX_UNREACHED_ATTEMPTS
            && self.attempt.replay.is_kept()
            && !self.attempt.is_final;

        self.attempt.unreached = may_retry.then_some(reason);
        may_retry
    }

    /// Whether a sidecar or gateway has sent this request. That repeats it after a lost connection, so
    /// this sidecar must not. A caller that has dialled the address of a pod may only relay bytes.
    pub(super) fn has_proxy_as_caller(&self) -> bool {
        self.peer.direction == Some(Direction::Inbound)
            && self.peer.server_name().is_some_and(|name| !is_pod_server_name(name))
    }

    /// Adds the `Proxy-Status` retry hint to a sidecar's error response, if the local application
    /// refused the connection or closed it without responding to an idempotent request.
    pub(super) fn mark_unreached(&mut self, error: ProxyError) {
        if self.peer.direction != Some(Direction::Inbound) || self.attempt.retries > 0 {
            return;
        }

        let values: &[&[u8]] = match error {
            ProxyError::ConnectFailed | ProxyError::NoPort => &[UNREACHED.1],
            ProxyError::UpstreamClosed | ProxyError::UpstreamReset
                if self.request.head.is_idempotent =>
            {
                &[UNREACHED.1, LOST]
            }
            _ => &[],
        };
        for &value in values {
            for part in [UNREACHED.0, b": ", value, b"\r\n"] {
                self.response.extra_headers.extend_from_slice(part);
            }
        }
    }
}
