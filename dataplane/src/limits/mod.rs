//! The limit service: one thread per node that runs `shards::limit::managed::Coordinator`.
//!
//! Shards decide hot buckets from leases, and send everything else here in one batch per turn.
//! The thread sleeps while no managed limit is in use.
//!
//! ```text
//! admin API --Command--> shard (LimitPort) <--rings--> service <--data links--> other nodes
//!                                                         \--> quota file
//! ```

#![forbid(unsafe_code)]

mod delegation;
mod file;
mod handover;
mod links;
mod port;
mod service;

pub use delegation::{Delegate, Delegated};
pub use port::{Command, LimitPort};
pub use service::{LimitService, LimitServiceSetup, PolicySource};
