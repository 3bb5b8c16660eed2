//! Role tokens: a role and a name, signed with the key of the cluster's token anchor.
//!
//! ```text
//! role-HEX    HEX = fingerprint of the anchor (32), HMAC-SHA256 (16), claims as JSON
//! ```
//! Nodes store only the IDs of tokens. A name has a generation, which `cluster revoke` raises.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use aws_lc_rs::{constant_time, hmac};
use documents::light_member::{
    Claims, MemberName, Right, Role, SIGNATURE_BYTES, TOKEN_PREFIX, TokenParts,
};
use raft::peer::{Authority, Fingerprint, JoinToken, fingerprint};
use serde::{Deserialize, Serialize};

/// The environment variable that replaces `--join`.
pub const JOIN_VARIABLE: &str = "CORELANE_JOIN";

/// Why a node rejects a token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The signature or the anchor is wrong.
    #[error(
        "the token is invalid: it is not of this cluster, is from before `cluster rotate --token-key`, or was changed; `corelane cluster token` makes a new one, and `cluster export` one for a RemoteCluster"
    )]
    Invalid,
    /// The token's validity period (`--valid`) has ended.
    #[error("the token has expired; `corelane cluster token` makes a new one")]
    Expired,
    /// The token was revoked with `cluster revoke`.
    #[error("the token of {0} was revoked; `corelane cluster token` makes a new one")]
    Revoked(MemberName),
    /// The token of a RemoteCluster was revoked with `cluster revoke`.
    #[error(
        "the token of {0} was revoked; run `corelane cluster export` in that cluster, and apply its output here"
    )]
    ExportRevoked(MemberName),
    /// The token of a RemoteCluster lacks a right, or that right was revoked.
    #[error(
        "the token of {0} lacks the right to share {1}, or it was revoked; run `corelane cluster export {name} --share {1}` in that cluster, and apply its output here",
        name = .0.name()
    )]
    MissingRight(MemberName, Right),
}

/// A token whose claims are not verified yet.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RoleToken {
    anchor: Fingerprint,
    signature: [u8; SIGNATURE_BYTES],
    signed: Vec<u8>,
    claims: Claims,
}

impl RoleToken {
    /// Creates a token with these claims, signed by the token anchor.
    pub fn sign(anchor: &Authority, claims: Claims) -> Self {
        let signed = serde_json::to_vec(&claims).unwrap_or_default();
        let signature = signature(anchor, &signed);
        Self { anchor: fingerprint(&anchor.certificate()), signature, signed, claims }
    }

    /// A token that only tells a client in Kubernetes its name and the anchor's certificate.
    pub fn unsigned(anchor: &[u8], name: MemberName) -> Self {
        let claims = Claims {
            role: Role::Service,
            name,
            generation: 0,
            expires: Some(0),
            nodes: Vec::new(),
            rights: BTreeMap::new(),
            id: None,
            start_expires: None,
        };
        let signed = serde_json::to_vec(&claims).unwrap_or_default();
        Self { anchor: fingerprint(anchor), signature: [0; SIGNATURE_BYTES], signed, claims }
    }

    /// Checks signature and expiry, but not revocation.
    pub fn verify(&self, anchor: &Authority, now_ms: u64) -> Result<&Claims, TokenError> {
        constant_time::verify_slices_are_equal(&signature(anchor, &self.signed), &self.signature)
            .map_err(|_| TokenError::Invalid)?;
        match self.claims.expires {
            Some(expires) if now_ms / 1_000 >= expires => Err(TokenError::Expired),
            _ => Ok(&self.claims),
        }
    }

    /// The role that the token claims.
    pub fn role(&self) -> &Role {
        &self.claims.role
    }

    /// The name that the token claims.
    pub fn name(&self) -> &MemberName {
        &self.claims.name
    }

    /// Whether the token claims a right, which may have been revoked.
    pub fn claims_right(&self, right: Right) -> bool {
        self.claims.rights.contains_key(&right)
    }

    /// The token's content without its signature, which is not a secret.
    pub fn claims(&self) -> &Claims {
        &self.claims
    }

    pub(super) fn nodes(&self) -> &[String] {
        &self.claims.nodes
    }

    /// The fingerprint of the token anchor that has signed the token.
    pub fn anchor(&self) -> Fingerprint {
        self.anchor
    }

    fn decode(text: &str) -> Option<Self> {
        let TokenParts { anchor, signature, signed, claims } = TokenParts::decode(text)?;
        Some(Self { anchor, signature, signed, claims })
    }
}

fn signature(anchor: &Authority, claims: &[u8]) -> [u8; SIGNATURE_BYTES] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, anchor.secret()), claims);
    std::array::from_fn(|n| tag.as_ref()[n])
}

impl fmt::Display for RoleToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = [&self.anchor[..], &self.signature, &self.signed].concat();
        write!(f, "{TOKEN_PREFIX}{}", hex::encode(bytes))
    }
}

/// Hides the signature from logs.
impl fmt::Debug for RoleToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "token of {} {}", self.role(), self.name())
    }
}

impl TryFrom<String> for RoleToken {
    type Error = InvalidJoin;

    fn try_from(text: String) -> Result<Self, InvalidJoin> {
        Self::decode(&text).ok_or(InvalidJoin::Malformed)
    }
}

impl From<RoleToken> for String {
    fn from(token: RoleToken) -> Self {
        token.to_string()
    }
}

/// The `--join` value of a light member: `TOKEN@HOST:PORT` with a role token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LightJoin {
    /// The role token before the `@`.
    pub token: RoleToken,
    /// The comma-separated node addresses after the `@`. There is at least one.
    pub addresses: Vec<String>,
}

/// Error for a string that is not a valid [`LightJoin`].
#[derive(Debug, thiserror::Error)]
pub enum InvalidJoin {
    /// The text is truncated or is not a token.
    #[error(
        "the token is invalid: expected TOKEN@HOST:PORT, as `corelane cluster token -q` prints it"
    )]
    Malformed,
    /// The token is for joining a full node.
    #[error(
        "this token is for a node; `corelane cluster token --service NAME` or `--worker` makes one with a role"
    )]
    NodeToken,
}

impl FromStr for LightJoin {
    type Err = InvalidJoin;

    fn from_str(text: &str) -> Result<Self, InvalidJoin> {
        let text = text.trim_start_matches('\u{feff}').trim();
        let (token, address) = text.split_once('@').ok_or(InvalidJoin::Malformed)?;
        if token.parse::<JoinToken>().is_ok() {
            return Err(InvalidJoin::NodeToken);
        }
        let has_port =
            |address: &str| address.rsplit_once(':').is_some_and(|it| it.1.parse::<u16>().is_ok());
        let token = RoleToken::decode(token).filter(|_| address.split(',').all(has_port));
        let addresses = address.split(',').map(String::from).collect();
        Ok(Self { token: token.ok_or(InvalidJoin::Malformed)?, addresses })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claims(name: &str) -> Claims {
        let name = name.parse().unwrap();
        Claims {
            role: Role::Service,
            name,
            generation: 0,
            expires: Some(100),
            nodes: Vec::new(),
            rights: BTreeMap::new(),
            id: None,
            start_expires: None,
        }
    }

    #[test]
    fn a_token_is_valid_for_its_anchor_until_it_expires() {
        let anchor = Authority::create().unwrap();
        let text = format!("{}@node:7900\r\n", RoleToken::sign(&anchor, claims("shop/api")));
        let token = text.parse::<LightJoin>().unwrap().token;
        assert_eq!(token.verify(&anchor, 99_999), Ok(&claims("shop/api")));
        assert_eq!(token.verify(&anchor, 100_000), Err(TokenError::Expired));
        assert_eq!(token.verify(&Authority::create().unwrap(), 0), Err(TokenError::Invalid));
    }

    #[test]
    fn a_changed_name_breaks_the_signature() {
        let anchor = Authority::create().unwrap();
        let signature = RoleToken::sign(&anchor, claims("web")).signature;
        let changed = RoleToken { signature, ..RoleToken::sign(&anchor, claims("api")) };
        assert_eq!(changed.verify(&anchor, 0), Err(TokenError::Invalid));
    }

    #[test]
    fn other_texts_are_rejected() {
        let anchor = Authority::create().unwrap();
        let token = RoleToken::sign(&anchor, claims("web")).to_string();
        for text in [
            token.clone(),
            format!("{token}@node"),
            format!("{token}@a,b:1"),
            format!("{}@a:1", &token[..99]),
        ] {
            assert!(matches!(text.parse::<LightJoin>(), Err(InvalidJoin::Malformed)), "{text}");
        }
        let of_node = format!("{}@a:1", JoinToken::create(&anchor, 0));
        assert!(matches!(of_node.parse::<LightJoin>(), Err(InvalidJoin::NodeToken)));
    }
}
