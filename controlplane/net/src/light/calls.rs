//! The codes of the calls that workers and sidecars make to nodes, and their status codes. Both are
//! part of the protocol.
//!
//! `controlplane::cluster::light::session` says which role may make which call.

use serde::{Deserialize, Serialize};

use super::RoleToken;

/// The RPC code of the first call on each worker or sidecar connection. The request is a `Hello`,
/// and the response an [`super::Enrolment`].
pub const HELLO: u8 = 0;
/// The RPC code of a sidecar's long poll, which renews its lease and waits for a change of its mesh
/// configuration.
pub const POLL: u8 = 1;
/// The RPC code with which a sidecar asks a node to sign its public key, to get a certificate for
/// its service's identity.
pub const CERTIFY: u8 = 2;
/// The RPC code with which a sidecar deregisters its service instance.
pub const DEREGISTER: u8 = 3;
/// The RPC code with which a sidecar asks a node to evaluate operations on its own service's rate
/// limit buckets.
pub const LIMITS: u8 = 4;
/// The RPC code with which another cluster fetches this cluster's CAs, mesh gateways and exported
/// services.
pub const EXPORTS: u8 = 32;
/// The RPC code with which another cluster exchanges the buckets of shared limits. It needs the
/// right `limits`.
pub const SHARE_LIMITS: u8 = 33;
/// The RPC code with which another cluster asks for this cluster's standby pairing with it. It needs
/// the right `keys`.
pub const PAIRING: u8 = 34;
/// The RPC code with which a standby fetches the changes of the cache. It needs the right `keys`.
pub const PULL_KEYS: u8 = 35;
/// The RPC code with which the other cluster of a pairing runs `cluster verify` on this cluster's
/// nodes. It needs the right `keys`.
pub const VERIFY_KEYS: u8 = 36;
/// The RPC code of a worker's heartbeat, which renews its lease and delivers the results of job
/// attempts.
pub const WORKER_HEARTBEAT: u8 = 64;
/// The RPC code of a worker's long poll for the job scheduler's instructions.
pub const WORKER_POLL: u8 = 65;

/// Status code of a successful call. The body is the response.
pub const OK: u8 = 0;
/// Status code of a failed call. The body has the reason.
pub const FAILED: u8 = 1;
/// Status code for a token that is not accepted. The body has the reason.
pub const REJECTED: u8 = 2;
/// Status code of a call that another node may be able to serve. The body has the reason.
pub const UNAVAILABLE: u8 = 3;

/// The body of [`HELLO`], the first call on each worker or sidecar connection.
#[derive(Debug, Serialize, Deserialize)]
pub struct Hello {
    /// The member's role token.
    pub token: RoleToken,
    /// The random instance ID of the calling worker or sidecar process.
    pub instance: u64,
    /// In Kubernetes, the token that proves the sidecar's identity instead of `token`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account_token: Option<String>,
}
