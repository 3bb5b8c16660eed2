//! Sidecars and workers ("light members"), which join the cluster with a token for their role and
//! only make outbound connections to nodes.
//!
//! They hold no Raft log, no CA key, and no Secret. This module has their tokens, the calls that
//! they can make, and their client. The nodes' side is `controlplane::cluster::light`.

pub mod calls;
pub mod client;
mod nearest;
mod token;

pub use client::{Backoff, Enrolment, LightClient, LightError};
pub use nearest::NEAR;
pub use token::{InvalidJoin, JOIN_VARIABLE, LightJoin, RoleToken, TokenError};
