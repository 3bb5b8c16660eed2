//! The job scheduler.

pub(crate) mod cluster;
pub(crate) mod schedules;
pub(crate) mod single_node;
