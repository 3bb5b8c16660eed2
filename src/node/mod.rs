//! `corelane serve`: starts a node, reloads its configuration and shuts it down.

pub(crate) mod cluster;
pub(crate) mod config;
pub(crate) mod enqueue;
mod fragmentation;
pub(crate) mod memory;
pub(crate) mod observe;
pub(crate) mod options;
pub(crate) mod random;
pub(crate) mod redis_server;
pub(crate) mod sentinel;
pub(crate) mod serve;
pub(crate) mod signals;
pub(crate) mod startup;
pub(crate) mod trim;
pub(crate) mod upgrade;
