//! The job scheduler.

pub(crate) mod cluster;
pub(crate) mod recovery;
mod schedules;
pub(crate) mod single_node;
