//! Per-request policies: access control, filters, rate limits and concurrency limits.

pub(super) mod access;
pub(super) mod circuit_breaker;
pub(super) mod limit_headers;
pub(super) mod limits;
pub(super) mod managed_limits;
pub(super) mod pending_requests;
pub(super) mod rule_plan;
pub(super) mod session;
