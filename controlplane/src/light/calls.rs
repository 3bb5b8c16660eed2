//! The codes of the calls that light members make, and their status codes. Both are part of the
//! protocol.
//!
//! `cluster::light::session` says which role may make which call.

use serde::{Deserialize, Serialize};

use super::RoleToken;

/// The first call of each connection: `Hello`, answered by [`super::Enrolment`].
pub(crate) const HELLO: u8 = 0;
/// The sidecar call that renews the lease and waits for a changed mesh view.
pub const POLL: u8 = 1;
/// The sidecar call that signs a public key for the service's identity.
pub const CERTIFY: u8 = 2;
/// The sidecar call that deregisters the instance.
pub const DEREGISTER: u8 = 3;
/// The sidecar call that decides operations on the buckets of the service's own rate limits.
pub const LIMITS: u8 = 4;
/// The call with which another cluster fetches the CAs, the mesh gateways and the exported
/// services.
pub const EXPORTS: u8 = 32;
/// The worker call that renews the lease and delivers results.
pub const WORKER_HEARTBEAT: u8 = 64;
/// The worker call that long-polls for the scheduler's orders.
pub const WORKER_POLL: u8 = 65;

/// Status code of a successful call. The body is the response.
pub(crate) const OK: u8 = 0;
/// Status code of a failed call. The body has the reason.
pub(crate) const FAILED: u8 = 1;
/// Status code for a token that is not accepted. The body has the reason.
pub(crate) const REJECTED: u8 = 2;
/// Status code of a call that another node may be able to serve. The body has the reason.
pub(crate) const UNAVAILABLE: u8 = 3;

/// The request of [`HELLO`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) token: RoleToken,
    /// The random instance ID of the member's process.
    pub(crate) instance: u64,
    /// In Kubernetes, the token that proves the sidecar's identity instead of `token`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) service_account_token: Option<String>,
}
