//! Opens a connection to an endpoint, with TLS if the endpoint requires it.
//!
//! A connection that requires TLS never falls back to plaintext.

#![forbid(unsafe_code)]

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;

use driver::net::endpoint::EndpointAddress;
use driver::tls::UpstreamTls;
use driver::{ConnKey, Driver, Owner, Security};

use crate::Context;
use crate::active_config::ActiveConfig;
use crate::backend::target::Target;
use crate::error::ProxyError;
use crate::heavy::cost;

const LOG_TARGET: &str = "dataplane::proxy::dial";

/// Starts connecting to an endpoint. For a TLS endpoint, `security` returns the TLS settings, or
/// `None` if the client's own TLS is passed through.
pub(crate) fn dial<D: Driver>(
    cx: &mut Context<'_, D>,
    served: &ActiveConfig,
    target: &Target,
    owner: Owner,
    security: impl FnOnce(&UpstreamTls, SocketAddr) -> Option<Security>,
) -> Result<ConnKey, ProxyError> {
    let address = target.address;
    let security = match served.find(target) {
        Some(endpoint) => {
            endpoint.tls.as_ref().and_then(|tls| security(tls, address.ip_or_loopback()))
        }
        None if target.uses_tls => return Err(ProxyError::ConnectFailed),
        None => None,
    };
    base::spend(cost::DIAL_NS + if security.is_some() { cost::HANDSHAKE_NS } else { 0 });

    // Each FastCGI request has its own connection. A TLS handshake would wait for the delayed ACKs.
    if let EndpointAddress::Ip(to) = address
        && target.is_fastcgi
        && security.is_none()
    {
        let key = cx.registry.connect_for_request(cx.driver, to, owner);
        return key.map_err(|error| immediate_error(&error, address));
    }

    match connect(cx, (address, served.socket_guard.pin(address)?), owner, security) {
        Err(ProxyError::BacklogFull) if !target.is_fastcgi => Err(ProxyError::ConnectFailed),
        result => result,
    }
}

/// Starts connecting to a sidecar's program, which sees `caller` as its client.
pub(crate) fn dial_as<D: Driver>(
    cx: &mut Context<'_, D>,
    caller: IpAddr,
    target: &Target,
    owner: Owner,
) -> Result<ConnKey, ProxyError> {
    base::spend(cost::DIAL_NS);

    let key = cx.registry.connect_as(cx.driver, caller, target.address.ip_or_loopback(), owner);
    key.map_err(|error| immediate_error(&error, target.address))
}

/// Starts connecting to an address, with TLS if `security` is set. For a Unix socket, `pinned` is a
/// descriptor of the socket file that the path policy has allowed.
pub(crate) fn connect<D: Driver>(
    cx: &mut Context<'_, D>,
    (address, pinned): (EndpointAddress, Option<OwnedFd>),
    owner: Owner,
    security: Option<Security>,
) -> Result<ConnKey, ProxyError> {
    let key = match pinned {
        Some(socket) => cx.connect_pinned(socket, owner),
        None => cx.connect(address, owner),
    };
    let key = key.map_err(|error| immediate_error(&error, address))?;
    if let Some(security) = security
        && let Err(error) = cx.driver.secure(key, security)
    {
        tracing::warn!(target: LOG_TARGET, %error, %address, "cannot start TLS to a backend");
        cx.driver.close(key);
        return Err(ProxyError::ConnectFailed);
    }
    Ok(key)
}

/// Logs and classifies an error with which a connect has failed at once.
fn immediate_error(error: &io::Error, address: EndpointAddress) -> ProxyError {
    tracing::debug!(target: LOG_TARGET, %error, %address, "cannot connect to a backend");

    match address {
        EndpointAddress::Unix(_) if error.kind() == io::ErrorKind::WouldBlock => {
            ProxyError::BacklogFull
        }
        _ => connect_error(error, address),
    }
}

/// The error for a connection to `address` that could not be opened.
pub(crate) fn connect_error(error: &io::Error, address: EndpointAddress) -> ProxyError {
    match error.raw_os_error() {
        Some(libc::EMFILE | libc::ENFILE) => ProxyError::NoDescriptor,
        Some(libc::EADDRNOTAVAIL) if has_source_address(address) => ProxyError::NoPort,
        _ if error.kind() == io::ErrorKind::InvalidData => ProxyError::UpstreamTls,
        _ => ProxyError::ConnectFailed,
    }
}

/// Whether the node has an address from which it can reach `address`. A machine without IPv6 also
/// reports `EADDRNOTAVAIL`. Connecting a UDP socket neither blocks nor sends anything.
fn has_source_address(address: EndpointAddress) -> bool {
    let to = address.ip_or_loopback();
    to.is_ipv4()
        || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).and_then(|it| it.connect(to)).is_ok()
}
