//! A real kube-apiserver with etcd, and containers that run as plain processes.
//!
//! These use fixed ports, so they must run on the first machine of a [`super::machines::Machines`].

mod api_server;
mod objects;
mod process;
mod stateful_set;

use std::time::Duration;

pub use api_server::ApiServer;
pub use objects::endpoint_slice;
pub use process::{Container, Process};
pub use stateful_set::StatefulSet;

/// Timeout of each wait, before scaling by [`super::BUSY`].
pub const LIMIT: Duration = Duration::from_secs(20);
/// The namespace of the chart's releases.
pub const SYSTEM: &str = "corelane-system";
