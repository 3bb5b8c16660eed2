//! Backend endpoints: membership, balancing, connecting, pooling and health checks.

mod acquire;
mod attempts;
mod backoff;
pub(super) mod balancer;
pub(super) mod connect;
pub(super) mod dial;
pub(super) mod endpoint_failure;
mod failover;
pub(super) mod handshakes;
pub(super) mod health_checks;
mod lenders;
pub(super) mod members;
pub(super) mod private_pool;
pub(super) mod probe;
pub(super) mod reuse;
pub(super) mod scarcity;
pub(super) mod selection;
pub(super) mod share;
pub(super) mod target;
pub(super) mod upstream_pool;
