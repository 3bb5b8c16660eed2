//! Applies configuration to a running node: reloads, listeners, certificates and DNS names.

pub(crate) mod acme;
pub(crate) mod auth;
pub(crate) mod certificates;
pub(crate) mod control;
pub(crate) mod dns;
pub(crate) mod flag_file;
pub(crate) mod keyspace;
pub(crate) mod kubernetes;
pub(crate) mod listeners;
pub(crate) mod load;
pub(crate) mod lua_syntax;
pub(crate) mod paths;
pub(crate) mod quic_ports;
pub(crate) mod reload;
pub(crate) mod reload_request;
pub(crate) mod session_key;
pub(crate) mod upstream_tls;
