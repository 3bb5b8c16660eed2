//! The I/O of managed rate limits (`limit::managed`).
//!
//! Each shard keeps the buckets of its slots. The limit service, one thread per node, only has the
//! links to other nodes and the quota file. It sleeps while neither is needed.
//!
//! ```text
//! admin API --Command--> shard (LimitPort) <--mail--> service <--data links--> other nodes
//!                          ^                             \--> quota file
//!                          +--mail--> other shards
//! ```

#![forbid(unsafe_code)]

mod backup;
mod delegation;
mod engine;
mod file;
mod handover;
mod inline;
mod links;
mod mailbox;
mod port;
mod remote_clusters;
mod saves;
mod service;
mod worker;

pub use backup::{ExportStep, SkippedBuckets, import_steps};
pub use delegation::{Delegate, Delegated};
pub use inline::InlineLimitService;
pub use port::{Command, LimitPort};
pub use remote_clusters::{ClusterDialer, ClusterLinks, ClusterStatus, Completion};
pub use service::{LimitService, LimitServiceSetup};

const LOG_TARGET: &str = "dataplane::limits::service";
