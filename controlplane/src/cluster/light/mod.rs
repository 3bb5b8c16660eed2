//! The node-side support for light members (workers and sidecars): tokens, sessions, leases and
//! views.
//!
//! ```text
//! member --poll--> session --renewals, in batches--> leader --departures--> Raft
//!                     ^  \--arrivals, readiness, in batches---------------> Raft
//!                     \------------------ catalog <-------------------------/
//! ```
//! Sessions run on their own thread, with their own connection limit, so that thousands of
//! members cannot delay Raft or lock it out.

mod admin;
mod catalog;
mod expiring_tokens;
mod feed;
mod leases;
mod linked;
mod outdated_interception;
mod registrar;
mod remotes;
mod server;
mod session;
mod shared_limits;
mod sidecars;
mod skewed_clocks;
mod standby;
mod state;
mod token_key;
mod token_registry;

pub(crate) use admin::RoleError;
pub use admin::{
    ExportRequest, InstanceList, InstanceStatus, RevokeRequest, RevokeTokenRequest,
    RoleTokenRequest,
};
pub(super) use expiring_tokens::ExpiringTokens;
pub(super) use leases::Leases;
pub use linked::LinkedCluster;
pub(super) use outdated_interception::OutdatedInterception;
pub(super) use server::start;
pub use shared_limits::{CallCompletion, RemoteLimits};
pub(super) use skewed_clocks::SkewedClocks;
pub(super) use standby::PairedCluster;
pub use standby::{PullCompletion, RemoteKeys};
pub(super) use state::{MeshCommand, MeshState};
pub use token_registry::{TokenList, TokenState, TokenStatus};
