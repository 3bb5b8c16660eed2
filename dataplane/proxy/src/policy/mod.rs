//! Per-request policies: access control, filters, rate limits and concurrency limits.

pub(super) mod access;
pub(super) mod adaptive_concurrency;
mod body_decoder;
mod charge_source;
pub(super) mod circuit_breaker;
pub(super) mod destinations;
pub(super) mod dry_run;
mod json_field;
mod json_usage;
pub(super) mod judged_paths;
pub(super) mod late_charge;
pub(super) mod ledger;
pub(super) mod limit_check;
pub(super) mod limit_headers;
pub(super) mod limit_keys;
pub(super) mod limit_plan;
pub(super) mod limits;
pub(super) mod managed_limits;
pub(crate) mod named_siblings;
pub(super) mod pending_requests;
pub(super) mod rule_plan;
pub(super) mod session;
