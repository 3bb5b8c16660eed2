//! Network clients of the control plane: HTTP, DNS, ACME, key sets, traces, and the link of a light
//! member to its node. It also has the parts that the cluster and the job scheduler share.
//!
//! It runs on background threads, never on a shard.

#![forbid(unsafe_code)]

pub mod acme;
pub mod dns;
pub mod http_client;
pub mod http_pool;
mod https_proxy;
pub mod instance_guard;
pub mod jwks;
pub mod light;
pub mod otlp;
pub mod peer_services;
pub mod percent;
pub mod runtime;
