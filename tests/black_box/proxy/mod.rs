//! The HTTP and TCP proxies, their policies and TLS.

pub(crate) mod access;
pub(crate) mod access_log;
mod acme;
pub(crate) mod certificate_lifetime;
pub(crate) mod conversations;
mod convert;
pub(crate) mod costs;
pub(crate) mod failing_backend;
pub(crate) mod faults;
pub(crate) mod filters;
mod http2;
pub(crate) mod limits;
pub(crate) mod listeners;
mod misbehaving_peers;
pub(crate) mod names;
pub(crate) mod nginx;
pub(crate) mod policies;
mod rls;
mod services;
pub(crate) mod settings;
mod short_configurations;
pub(crate) mod smuggling;
pub(crate) mod tls;
pub(crate) mod tls_routes;
pub(crate) mod traces;
pub(crate) mod trusted_proxies;
