//! How a connection to an endpoint is begun: in the clear, or over TLS where the endpoint has that.
//!
//! What was meant to be secured never goes in the clear.

#![forbid(unsafe_code)]

use std::net::SocketAddr;

use crate::driver::{ConnKey, Driver, Security};
use crate::proxy::active_config::ActiveConfig;
use crate::proxy::backend::target::Target;
use crate::proxy::error::ProxyError;
use crate::shard::{Context, Owner};
use crate::tls::UpstreamTls;

const LOG_TARGET: &str = "dataplane::proxy::dial";

/// Begins to connect to an endpoint; `security` is what the connection gets where that speaks TLS,
/// or none where its client does so itself.
pub(crate) fn dial<D: Driver>(
    cx: &mut Context<'_, D>,
    served: &ActiveConfig,
    target: &Target,
    owner: Owner,
    security: impl FnOnce(&UpstreamTls, SocketAddr) -> Option<Security>,
) -> Result<ConnKey, ProxyError> {
    let address = target.address;
    let security = match served.find(target) {
        Some(endpoint) => endpoint.tls.as_ref().and_then(|tls| security(tls, address)),
        None if target.secured => return Err(ProxyError::ConnectFailed),
        None => None,
    };
    let key = cx.connect(address, owner).map_err(|error| {
        tracing::debug!(target: LOG_TARGET, %error, %address, "a server cannot be called");
        match error.raw_os_error() {
            Some(libc::EMFILE | libc::ENFILE) => ProxyError::NoDescriptor,
            _ => ProxyError::ConnectFailed,
        }
    })?;
    if let Some(security) = security
        && let Err(error) = cx.driver.secure(key, security)
    {
        tracing::warn!(target: LOG_TARGET, %error, %address, "no TLS to a server");
        cx.driver.close(key);
        return Err(ProxyError::ConnectFailed);
    }
    Ok(key)
}
