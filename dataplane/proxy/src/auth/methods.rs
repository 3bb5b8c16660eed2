//! Finds a request's credentials, and decides on those that need no worker thread or subrequest.

use credentials::{BasicCredentials, KeyDigest, TokenError, VerifiedToken, strip_scheme};
use http_codec::{Fields, KnownHeader, Span};
use routing::identity::Identity;

use super::token_cache::TokenCache;
use super::workers::Job;
use super::{AuthPlan, Outcome, Rejection};

/// An authentication method of an AuthPolicy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    Jwt,
    ApiKey,
    Basic,
    Forward,
}

/// The credentials in a request's headers.
#[derive(Clone, Copy)]
pub(crate) struct Presented<'a> {
    authorization: Option<&'a [u8]>,
    api_key: Option<&'a [u8]>,
}

/// The immediate result of trying an authentication method on the shard.
pub(crate) enum Attempt {
    Decided(Outcome),
    /// The credentials are too slow to verify on the shard, and need a worker thread.
    Verify(Job),
    /// The forward authentication service must be asked.
    NeedsSubrequest,
}

impl Method {
    /// All methods, in the order in which they are tried.
    pub(crate) const ALL: [Self; 4] = [Self::Jwt, Self::ApiKey, Self::Basic, Self::Forward];

    /// The name of the AuthPolicy field that configures this authentication method.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Jwt => "jwt",
            Self::ApiKey => "apiKey",
            Self::Basic => "basic",
            Self::Forward => "forward",
        }
    }
}

impl AuthPlan {
    /// Extracts the request's credentials for this policy. Repeated credential headers are
    /// rejected, since a backend might read a line other than the verified one.
    #[inline]
    pub(crate) fn presented<'a>(
        &self,
        bytes: &'a [u8],
        fields: &Fields,
    ) -> Result<Presented<'a>, Rejection> {
        let api_key = match &self.config.api_key {
            Some(config) => single_value(fields.named(bytes, config.header.as_bytes()), bytes)?,
            None => None,
        };
        Ok(Presented {
            authorization: single_value(fields.all(KnownHeader::Authorization), bytes)?,
            api_key,
        })
    }

    /// Tries one authentication method, and fills `identity` if it accepts the request. Without a
    /// token cache, every token must be verified anew.
    #[inline]
    pub(crate) fn attempt(
        &self,
        method: Method,
        presented: Presented<'_>,
        (tokens, unix_us): (Option<&TokenCache>, u64),
        identity: &mut Identity,
    ) -> Attempt {
        let authorization = |scheme| strip_scheme(presented.authorization?, scheme);
        let attempt = match method {
            Method::Jwt if self.config.jwt.is_some() => {
                authorization("Bearer").map(|it| self.check_token(it, (tokens, unix_us), identity))
            }
            Method::ApiKey => presented.api_key.map(|key| self.check_api_key(key, identity)),
            Method::Basic if self.config.basic.is_some() => {
                authorization("Basic").map(|encoded| self.check_password(encoded, identity))
            }
            Method::Forward if self.config.forward.is_some() => Some(Attempt::NeedsSubrequest),
            _ => None,
        };
        attempt.unwrap_or(Attempt::Decided(Outcome::Absent))
    }

    fn check_token(
        &self,
        token: &[u8],
        (tokens, unix_us): (Option<&TokenCache>, u64),
        identity: &mut Identity,
    ) -> Attempt {
        let error = match &self.verifier {
            None => TokenError::UnknownKey,
            Some(verifier) => match tokens.and_then(|tokens| tokens.get(verifier, token)) {
                Some(known) => return Attempt::Decided(accept_token(known, unix_us, identity)),
                // An API key in the same header is no reason to wait for a worker.
                None if token.iter().filter(|byte| **byte == b'.').count() != 2 => {
                    TokenError::Malformed
                }
                None => {
                    let (verifier, token) = (verifier.clone(), token.into());
                    return Attempt::Verify(Job::Token { verifier, token, may_refetch: true });
                }
            },
        };
        rejected(Rejection::Token(error))
    }

    fn check_api_key(&self, value: &[u8], identity: &mut Identity) -> Attempt {
        let digest = KeyDigest::of(strip_scheme(value, "Bearer").unwrap_or(value));
        match self.api_keys.iter().find_map(|secret| secret.api_keys.consumer(&digest)) {
            Some(consumer) => accepted(consumer.as_bytes(), identity),
            None => rejected(Rejection::ApiKey),
        }
    }

    fn check_password(&self, encoded: &[u8], identity: &mut Identity) -> Attempt {
        let decoded = BasicCredentials::decode(encoded);
        let user =
            decoded.as_ref().and_then(|it| self.users.as_ref()?.users.get_or_decoy(it.user()));
        match (decoded, user) {
            (Some(it), Some(user)) if user.is_verified(it.password()) => {
                accepted(it.user(), identity)
            }
            (Some(it), Some(user)) => {
                Attempt::Verify(Job::Password { user: user.clone(), credentials: Box::new(it) })
            }
            _ => rejected(Rejection::Password),
        }
    }
}

/// Fills `identity` from a verified token, if the token is valid now.
pub(super) fn accept_token(
    token: &VerifiedToken,
    unix_us: u64,
    identity: &mut Identity,
) -> Outcome {
    if let Err(error) = token.check_time(unix_us) {
        return Outcome::Rejected(Rejection::Token(error));
    }
    identity.authenticate(&token.subject);
    if identity.claims.bytes() == 0 {
        identity.claims.copy_from(&token.claims);
    }
    Outcome::Accepted
}

fn accepted(consumer: &[u8], identity: &mut Identity) -> Attempt {
    identity.authenticate(consumer);
    Attempt::Decided(Outcome::Accepted)
}

fn rejected(rejection: Rejection) -> Attempt {
    Attempt::Decided(Outcome::Rejected(rejection))
}

/// The value of a header that may occur once. An empty one counts as absent.
fn single_value(
    mut lines: impl Iterator<Item = Span>,
    bytes: &[u8],
) -> Result<Option<&[u8]>, Rejection> {
    let first = lines.next().filter(|value| !value.is_empty()).map(|value| value.of(bytes));
    if lines.next().is_some() { Err(Rejection::Repeated) } else { Ok(first) }
}
