//! The `authenticate` phase: enforces the AuthPolicies of a request's rule.
//!
//! A shard decides API keys, known tokens and known passwords at once. For the rest the request waits:
//!
//! ```text
//! new token, new password --> workers ----+
//! forward                 --> subrequest -+--> outcome --> the request is routed again
//! ```

#![forbid(unsafe_code)]

mod earlier_rule;
mod forward;
mod inventory;
mod log_fields;
mod methods;
mod phase;
mod plan;
mod queue;
mod rewrites;
mod subrequest_head;
mod token_cache;
mod url;
mod workers;

use base::time::Nanos;
use credentials::TokenError;
use routing::identity::{ANONYMOUS, Identity, Pairs};

pub(super) use methods::{Attempt, Method};
pub(super) use phase::Authenticator;
pub(super) use plan::{AuthPlan, REALM, RuleAuth};

use super::error::ProxyError;
use super::exchange::{Exchange, ExchangeId, Exchanges};
use earlier_rule::EarlierRule;
use forward::{ForwardCall, ForwardResponse};
use rewrites::RewriteCheck;
use token_cache::TokenCache;
use workers::{Job, Workers};

/// Maximum number of finished [`Authentication`]s that are kept to reuse their buffers.
const MAX_SPARE: usize = 1_024;

/// A shard's resources for authentication.
#[derive(Debug)]
pub(super) struct AuthRuntime {
    tokens: TokenCache,
    workers: Workers,
    #[expect(clippy::vec_box, reason = "exchanges hold the boxes, which are reused")]
    spare: Vec<Box<Authentication>>,
}

/// The progress of one request through its AuthPolicies, and their result.
#[derive(Debug, Default)]
pub(super) struct Authentication {
    identity: Identity,
    /// The number of the rule's AuthPolicies that have accepted the request so far.
    passed: usize,
    progress: MethodProgress,
    /// The rule that has established `identity`, if the request has left it.
    earlier: Option<EarlierRule>,
    /// Whether the request is a CORS preflight that a filter will answer. Browsers send no
    /// credentials with it.
    is_preflight: bool,
    /// The request's token or password verification job, until it is submitted to a worker thread.
    job: Option<Job>,
    /// The latest call to a forward authentication service.
    call: Option<ForwardCall>,
    rewrite: RewriteCheck,
    response: ForwardResponse,
    /// The `Set-Cookie` headers for the client from forward authentication services that have
    /// accepted the request.
    cookies: Pairs,
    /// The fields for the request's line in the access log.
    log_fields: Vec<u8>,
    /// The names of the headers that identify the caller, and are dropped from request trailers.
    /// Copied from [`RuleAuth::identity_headers`], since trailers may arrive under a later
    /// configuration.
    identity_headers: Vec<u8>,
}

/// The progress of a request through the authentication methods of one AuthPolicy.
#[derive(Debug, Default)]
struct MethodProgress {
    /// Number of methods that were tried and did not accept the request.
    tried: usize,
    /// The outcome of the authentication method whose worker job or subrequest the request has
    /// waited for.
    outcome: Option<Outcome>,
    /// The first reason for which a method has rejected the request's credentials.
    rejection: Option<Rejection>,
    /// The position of the issuer whose JWKS the request waits for, and the deadline of that wait.
    keys_wait: Option<(usize, Nanos)>,
}

/// The decision of one authentication method about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Accepted,
    /// The request has no credentials for the method.
    Absent,
    Rejected(Rejection),
}

/// Why a request's credentials are not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejection {
    #[error(transparent)]
    Token(TokenError),
    #[error("the API key is unknown")]
    ApiKey,
    #[error("the user name or the password is wrong")]
    Password,
    #[error("a header with credentials is repeated")]
    Repeated,
    #[error("too many credentials wait for their verification")]
    Busy,
    /// The forward authentication service rejected the request. Its response is in
    /// [`Authentication::response`].
    #[error("the authentication service has rejected the request")]
    Forward,
    #[error("the authentication service has not responded")]
    ForwardFailed,
}

impl Rejection {
    /// The proxy's response to a request that is rejected for this reason.
    pub(super) fn error(self) -> ProxyError {
        match self {
            Self::Token(TokenError::NoKeys) => ProxyError::NoIssuerKeys,
            Self::Busy => ProxyError::AuthBusy,
            Self::ForwardFailed => ProxyError::AuthUnavailable,
            _ => ProxyError::BadCredentials,
        }
    }
}

impl AuthRuntime {
    /// Creates a shard's token cache and verification workers. `shards` is the node's shard count.
    pub(super) fn new(seed: u64, shards: u16) -> Self {
        Self { tokens: TokenCache::new(seed, shards), workers: Workers::new(), spare: Vec::new() }
    }

    /// Clears a finished request's authentication state, and pools it so that its buffers are
    /// reused.
    fn recycle(&mut self, mut auth: Box<Authentication>) {
        if self.spare.len() < MAX_SPARE {
            let Authentication {
                mut identity, mut log_fields, mut identity_headers, rewrite, ..
            } = std::mem::take(&mut *auth);
            auth.rewrite = rewrite.recycled();
            identity.clear();
            log_fields.clear();
            identity_headers.clear();
            (auth.identity, auth.log_fields, auth.identity_headers) =
                (identity, log_fields, identity_headers);
            self.spare.push(auth);
        }
    }
}

impl Exchanges {
    /// The authentication state of an open exchange.
    pub(super) fn authentication(&mut self, id: ExchangeId) -> Option<&mut Authentication> {
        self.get(id)?.routing.auth.as_deref_mut()
    }
}

impl Exchange {
    /// The client's identity as established by the AuthPolicies; anonymous if none has applied.
    #[inline]
    pub(super) fn identity(&self) -> &Identity {
        self.routing.auth.as_ref().map_or(&ANONYMOUS, |auth| &auth.identity)
    }

    /// Marks the headers that identify the caller to be dropped from the request's trailers, so
    /// that the client cannot forge them there.
    pub(super) fn forbid_identity_trailers(&mut self) {
        if let Some(auth) = &self.routing.auth {
            self.request.hop_headers.extend_from_slice(&auth.identity_headers);
        }
    }

    /// The cookies that forward authentication sets with the response.
    pub(super) fn auth_cookies(&self) -> impl Iterator<Item = &[u8]> {
        self.routing.auth.iter().flat_map(|auth| auth.cookies.iter()).map(|(_, value)| value)
    }

    /// Whether the request is a CORS preflight that has passed its AuthPolicies without credentials.
    pub(super) fn is_exempt_preflight(&self) -> bool {
        self.routing.auth.as_ref().is_some_and(|auth| auth.is_preflight)
    }
}

impl Authentication {
    /// The client's identity as established by the AuthPolicies evaluated so far.
    pub(super) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The request's `consumer`, `claims` and `denied_by`, as JSON members that each begin with a comma.
    pub(super) fn log_fields(&self) -> &[u8] {
        &self.log_fields
    }
}
