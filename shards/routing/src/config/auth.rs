//! The settings of an AuthPolicy. The types are stored unchanged in the compiled configuration (an
//! rkyv archive).
//!
//! They refer to Secrets only by name, so a changed key does not require recompiling the routes.

#![forbid(unsafe_code)]

use rkyv::{Archive, Deserialize, Serialize};

use super::template::Template;

/// One compiled AuthPolicy. Without any method it denies all requests.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Auth {
    /// `namespace/name` of the policy.
    pub policy: String,
    /// Whether requests without credentials pass anonymously.
    pub is_optional: bool,
    /// Whether the rewrites of rules without this policy may lead to the paths that it protects.
    pub is_client_path_only: bool,
    /// The settings of JWT bearer authentication.
    pub jwt: Option<Jwt>,
    /// The settings of API key authentication.
    pub api_key: Option<ApiKey>,
    /// The settings of Basic authentication.
    pub basic: Option<Basic>,
    /// The settings of forward authentication by an external service.
    pub forward: Option<Forward>,
}

/// Authentication by JSON Web Tokens (RFC 7519).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Jwt {
    /// The issuers whose tokens are accepted. A token's `iss` selects one of them.
    pub issuers: Vec<AcceptedIssuer>,
    /// Tolerance for `exp` and `nbf`, in microseconds. By default, only `nbf` has a small one.
    pub clock_skew_us: Option<u64>,
    /// The token claims that are written to the access log. `None` logs the claims that the route
    /// rule's policies and filters use.
    pub logged_claims: Option<Vec<String>>,
}

/// An issuer whose tokens a policy accepts.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct AcceptedIssuer {
    /// The token's required `iss`, and the location of its keys.
    pub issuer: Issuer,
    /// The accepted audiences, one of which must be in the token's `aud`. Empty to accept any
    /// audience.
    pub audiences: Vec<String>,
}

/// An issuer of JSON Web Tokens, and the location of its signing keys.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Issuer {
    /// The value of `iss`.
    pub name: String,
    /// The URL of the issuer's key set. `None` for OpenID Connect discovery.
    pub jwks_uri: Option<String>,
}

/// Authentication by API keys.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ApiKey {
    /// The `namespace/name` of each Kubernetes Secret that holds API keys.
    pub secrets: Vec<String>,
    /// The name of the request header that carries the API key.
    pub header: String,
}

/// Basic authentication (RFC 7617).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Basic {
    /// `namespace/name` of the Secret with the htpasswd file.
    pub secret: String,
    /// The realm in `WWW-Authenticate`.
    pub realm: String,
}

/// Authentication by a subrequest to an external service.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Forward {
    /// The URL of the external authentication service, without a path. It also serves as the name
    /// of that service's backend.
    pub origin: String,
    /// The subrequest's `Host`.
    pub host: String,
    /// The subrequest's path and query, up to their first value from the request.
    pub target: String,
    /// The rest of the subrequest's path and query.
    pub target_rest: Vec<UrlPart>,
    /// Headers of the subrequest that replace the client's and the usual ones.
    pub request_headers: Vec<(String, Template)>,
    /// The headers that are copied from the authentication service's response to the original
    /// request.
    pub response_headers: Vec<String>,
    /// The header of the authentication service's response that holds the name of the authenticated
    /// caller.
    pub consumer_header: Option<String>,
    /// Timeout of the subrequest in nanoseconds.
    pub timeout_ns: u64,
    /// Whether the subrequest is an empty POST instead of a GET.
    pub is_post: bool,
    /// The URL to which a client is redirected if the authentication service responds with 401.
    pub sign_in: Option<Vec<UrlPart>>,
    /// Whether the client gets the cookies that the authentication service sets when it accepts a
    /// request.
    pub passes_cookies: bool,
    /// Whether the service judges only the path that the client sent, and not a rewritten one.
    pub is_client_path_only: bool,
}

/// One part of a URL template: fixed text, or a value taken from the request.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum UrlPart {
    /// Fixed text.
    Text(String),
    /// The request's scheme: `http` or `https`.
    Scheme,
    /// The request's authority.
    Host,
    /// The request's path and query.
    Target,
    /// The request's path and query, percent-encoded as the value of a query parameter.
    EscapedTarget,
    /// The request's path.
    Path,
    /// The request's query, without the question mark.
    Query,
    /// A question mark if the request has a query.
    QueryMark,
    /// The request's method.
    Method,
    /// The client's IP address.
    ClientAddress,
}

impl Auth {
    /// A policy that denies all requests.
    #[must_use]
    pub fn denying(policy: String) -> Self {
        Self { policy, ..Self::default() }
    }

    /// `namespace/name` of each Secret that the policy uses.
    pub fn secrets(&self) -> impl Iterator<Item = &String> {
        let of_keys = self.api_key.iter().flat_map(|it| &it.secrets);
        of_keys.chain(self.basic.as_ref().map(|it| &it.secret))
    }
}
