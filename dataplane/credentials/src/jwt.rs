//! Verifies JSON Web Tokens (RFC 7519) in the compact form of RFC 7515, by the advice of RFC 8725.
//!
//! A token selects its key only by `kid`. Keys or URLs in its header are never used.

use std::ops::Range;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use routing::config::auth::{AcceptedIssuer, Issuer, Jwt};
use routing::identity::Pairs;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use crate::KeyStore;
use crate::jwk::Algorithm;

/// Maximum size of a token's claims after flattening, where each nested value is stored with its
/// full dotted name. A token of more than 8 KiB may have [`MAX_CLAIMS_FACTOR`] times its length.
const MAX_CLAIMS_BYTES: usize = 32 << 10;
const MAX_CLAIMS_FACTOR: usize = 4;
/// How far an issuer's clock may be ahead without `clockSkew`, since clients use a token at once.
const DEFAULT_NBF_SKEW_US: u64 = 5_000_000;
/// Maximum number of keys that are tried for one token.
const MAX_CANDIDATES: usize = 8;

/// Why a token is rejected. The messages go to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token's claims take too much memory with their full names.
    #[error("the token is too large")]
    TooLarge,
    /// The token is not a signed JWT, or a registered claim has the wrong type.
    #[error("the token is malformed")]
    Malformed,
    /// The token's `alg` is `none`, an HMAC, unknown, or not allowed for the key.
    #[error("the algorithm of the token is not allowed")]
    Algorithm,
    /// `iss` is none of the policy's issuers.
    #[error("the token has another issuer")]
    Issuer,
    /// `aud` has none of the policy's audiences.
    #[error("the token has another audience")]
    Audience,
    /// The issuer's key set lacks the token's key.
    #[error("the key of the token is unknown")]
    UnknownKey,
    /// The issuer's key set lacks the token's key, and is being fetched again.
    #[error("the keys of the issuer are not available yet")]
    KeysPending {
        /// The position of the token's issuer in the policy.
        issuer: usize,
    },
    /// No fetch of the issuer's key set has succeeded.
    #[error("the keys of the issuer could not be fetched")]
    NoKeys,
    /// The signature is wrong.
    #[error("the signature of the token is invalid")]
    Signature,
    /// The token has expired (`exp`).
    #[error("the token has expired")]
    Expired,
    /// The token is not valid yet (`nbf`).
    #[error("the token is not valid yet")]
    NotYetValid,
}

/// Verifies tokens for one AuthPolicy.
#[derive(Debug)]
pub struct TokenVerifier {
    settings: Jwt,
    /// The keys of each of `settings.issuers`.
    keys: Vec<Arc<KeyStore>>,
    id: u64,
}

/// The claims of a token whose signature, issuer and audience have been verified.
#[derive(Clone, Debug, Default)]
pub struct VerifiedToken {
    /// The `sub` claim; empty if there is none.
    pub subject: Box<[u8]>,
    /// All claims. Nested ones have names such as `realm_access.roles`.
    pub claims: Pairs,
    /// The version of the issuer's key set ([`KeyStore::epoch`]) when the token was verified. It
    /// changes when a key is withdrawn, and the token must then be verified again.
    epoch: u64,
    /// The position of the token's issuer in the policy.
    issuer: usize,
    /// When the token is valid, in microseconds of Unix time.
    validity: Range<u64>,
}

impl VerifiedToken {
    /// Checks `exp` and `nbf`.
    ///
    /// # Errors
    /// The token is not valid at this Unix time.
    pub fn check_time(&self, unix_us: u64) -> Result<(), TokenError> {
        if unix_us >= self.validity.end {
            return Err(TokenError::Expired);
        }
        if unix_us < self.validity.start { Err(TokenError::NotYetValid) } else { Ok(()) }
    }
}

impl TokenVerifier {
    /// Creates a verifier. `None` if `keys_of` has no key store for one of the issuers.
    pub fn new(settings: Jwt, keys_of: impl Fn(&Issuer) -> Option<Arc<KeyStore>>) -> Option<Self> {
        let Jwt { issuers, clock_skew_us, .. } = &settings;
        let keys = issuers.iter().map(|it| keys_of(&it.issuer)).collect::<Option<_>>()?;
        let digest = Sha256::digest(format!("{issuers:?} {clock_skew_us:?}"));
        let id = digest[..8].iter().fold(0, |id, byte| id << 8 | u64::from(*byte));
        Some(Self { settings, keys, id })
    }

    /// The verifier's ID, which is equal for verifiers that accept the same tokens.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Each issuer with its keys.
    pub fn keys(&self) -> impl Iterator<Item = (&Issuer, &KeyStore)> {
        self.settings.issuers.iter().zip(&self.keys).map(|(it, keys)| (&it.issuer, &**keys))
    }

    /// Whether no key of the issuer has been withdrawn since this verifier accepted `token`.
    #[inline]
    #[must_use]
    pub fn is_current(&self, token: &VerifiedToken) -> bool {
        self.keys.get(token.issuer).is_some_and(|keys| keys.epoch() == token.epoch)
    }

    /// Verifies everything except the time, which is left to [`VerifiedToken::check_time`]. Takes up to a
    /// millisecond and a lock, so shards must not call it. `may_refetch` lets an unknown key cause a fetch.
    ///
    /// # Errors
    /// See [`TokenError`].
    pub fn verify(&self, token: &[u8], may_refetch: bool) -> Result<VerifiedToken, TokenError> {
        let parts: Vec<_> = token.splitn(4, |byte| *byte == b'.').collect();
        let [header, payload, signature] = parts[..] else { return Err(TokenError::Malformed) };
        let signed = &token[..header.len() + 1 + payload.len()];
        let (header, claims) = (json_object(header)?, json_object(payload)?);
        let algorithm = header.get("alg").and_then(Value::as_str).and_then(Algorithm::named);
        let algorithm = algorithm.ok_or(TokenError::Algorithm)?;
        // RFC 7515 section 4.1.11: we know no extension.
        if header.contains_key("crit") {
            return Err(TokenError::Malformed);
        }
        let key_id = header.get("kid").map(|id| id.as_str().ok_or(TokenError::Malformed));
        // Before the signature, so that the tokens of other issuers cause no fetch.
        let issuer = self.check_parties(&claims)?;
        let epoch = self.check_signature(
            issuer,
            (key_id.transpose()?, algorithm),
            signed,
            &decode(signature)?,
            may_refetch,
        )?;
        self.content(
            &claims,
            (issuer, epoch),
            MAX_CLAIMS_BYTES.max(MAX_CLAIMS_FACTOR * token.len()),
        )
    }

    /// Checks `iss` and `aud`, and returns the position of the issuer.
    fn check_parties(&self, claims: &Map<String, Value>) -> Result<usize, TokenError> {
        let (issuers, name) = (&self.settings.issuers, claims.get("iss").and_then(Value::as_str));
        let position = issuers.iter().position(|it| name == Some(&it.issuer.name));
        let position = position.ok_or(TokenError::Issuer)?;
        let AcceptedIssuer { audiences, .. } = &issuers[position];
        let named = match claims.get("aud") {
            Some(Value::Array(list)) => list,
            other => other.map_or(&[][..], std::slice::from_ref),
        };
        let is_ours = |name: &Value| audiences.iter().any(|own| name == own);
        let is_accepted = audiences.is_empty() || named.iter().any(is_ours);
        is_accepted.then_some(position).ok_or(TokenError::Audience)
    }

    /// Verifies a token's signature, and returns the version (epoch) of the key set that verified
    /// it.
    fn check_signature(
        &self,
        issuer: usize,
        (key_id, algorithm): (Option<&str>, Algorithm),
        signed: &[u8],
        signature: &[u8],
        may_refetch: bool,
    ) -> Result<u64, TokenError> {
        let store = &self.keys[issuer];
        let (keys, epoch) = store.keys();
        let mut candidates = keys.candidates(key_id, algorithm).take(MAX_CANDIDATES).peekable();
        let has_candidate = candidates.peek().is_some();
        if candidates.any(|key| key.verifies(algorithm, signed, signature)) {
            return Ok(epoch);
        }
        let is_known = key_id.is_some_and(|id| keys.has(id));
        let may_be_outdated = !is_known || !store.is_recent();
        Err(match (is_known, has_candidate) {
            _ if may_be_outdated && may_refetch && store.refetch(&keys) => {
                TokenError::KeysPending { issuer }
            }
            _ if keys.json.is_none() => TokenError::NoKeys,
            (_, true) => TokenError::Signature,
            (true, false) => TokenError::Algorithm,
            (false, false) => TokenError::UnknownKey,
        })
    }

    fn content(
        &self,
        claims: &Map<String, Value>,
        (issuer, epoch): (usize, u64),
        max_bytes: usize,
    ) -> Result<VerifiedToken, TokenError> {
        let time = |name: &str, default: u64| match claims.get(name) {
            Some(value) => value.as_f64().map(|it| (it * 1e6) as u64).ok_or(TokenError::Malformed),
            None => Ok(default),
        };
        let skew = self.settings.clock_skew_us;
        let validity = time("nbf", 0)?.saturating_sub(skew.unwrap_or(DEFAULT_NBF_SKEW_US))
            ..time("exp", u64::MAX)?.saturating_add(skew.unwrap_or(0));
        let subject = match claims.get("sub") {
            Some(Value::String(text)) => text.clone(),
            Some(Value::Number(number)) => number.to_string(),
            None => String::new(),
            Some(_) => return Err(TokenError::Malformed),
        };
        let mut pairs = Pairs::default();
        claims.iter().try_for_each(|(name, value)| flatten(name, value, max_bytes, &mut pairs))?;
        Ok(VerifiedToken {
            subject: subject.into_bytes().into(),
            claims: pairs,
            epoch,
            issuer,
            validity,
        })
    }
}

fn decode(part: &[u8]) -> Result<Vec<u8>, TokenError> {
    URL_SAFE_NO_PAD.decode(part).map_err(|_| TokenError::Malformed)
}

fn json_object(part: &[u8]) -> Result<Map<String, Value>, TokenError> {
    serde_json::from_slice(&decode(part)?).map_err(|_| TokenError::Malformed)
}

/// Appends a JWT claim to `out` as name and text pairs: one per array item, with dotted names for
/// nested objects. The JSON parser has bounded the recursion depth.
fn flatten(name: &str, value: &Value, max_bytes: usize, out: &mut Pairs) -> Result<(), TokenError> {
    match value {
        Value::Null => {}
        Value::String(text) => out.push(name.as_bytes(), text.as_bytes()),
        Value::Bool(_) | Value::Number(_) => {
            out.push(name.as_bytes(), value.to_string().as_bytes())
        }
        Value::Array(items) => {
            items.iter().try_for_each(|item| flatten(name, item, max_bytes, out))?
        }
        Value::Object(members) => {
            members
                .iter()
                .try_for_each(|(key, it)| flatten(&format!("{name}.{key}"), it, max_bytes, out))?;
        }
    }
    if out.bytes() > max_bytes { Err(TokenError::TooLarge) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_keys_name_the_issuer_of_the_token() {
        let accepted = |name: &str| AcceptedIssuer {
            issuer: Issuer { name: name.into(), jwks_uri: None },
            audiences: Vec::new(),
        };
        let settings = Jwt { issuers: vec![accepted("a"), accepted("b")], ..Jwt::default() };
        let verifier = TokenVerifier::new(settings, |_| Some(KeyStore::new(|| {}).into())).unwrap();
        for (issuer, claims) in [r#"{"iss":"a"}"#, r#"{"iss":"b"}"#].into_iter().enumerate() {
            let parts = [r#"{"alg":"RS256"}"#, claims, "x"].map(|it| URL_SAFE_NO_PAD.encode(it));
            let result = verifier.verify(parts.join(".").as_bytes(), true);
            assert_eq!(result.err(), Some(TokenError::KeysPending { issuer }));
        }
    }
}
