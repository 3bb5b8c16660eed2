//! Access log, traces and request metrics.

pub(super) mod access_log;
pub(super) mod access_writer;
pub(super) mod limit_counts;
pub(super) mod record;
mod recorder;
pub(super) mod request_counts;
pub(super) mod request_id;
mod tap;
pub(super) mod traces;
