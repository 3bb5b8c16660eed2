//! The claims of a role token, and the parser of its text. `net::light` signs and verifies tokens.

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{MemberName, Right};

/// The text before the hexadecimal digits of a role token.
pub const TOKEN_PREFIX: &str = "role-";
/// The length of a role token's signature.
pub const SIGNATURE_BYTES: usize = 16;

/// The role that a token grants to a light member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Role {
    /// A sidecar of the service with the token's name.
    Service,
    /// A worker for jobs.
    Worker(WorkerScope),
    /// Another cluster, which may ask for the exported services, and use the rights of its token.
    Cluster,
}

/// The jobs that a worker token is limited to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WorkerScope {
    /// Namespaces of the jobs; empty for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,
    /// Labels of the worker; empty if it chooses them itself.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Service => "service",
            Self::Worker(_) => "worker",
            Self::Cluster => "remote cluster",
        })
    }
}

/// The signed content of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The role that the token grants.
    pub role: Role,
    /// The name of the service, worker group or remote cluster.
    pub name: MemberName,
    /// The generation of the name, which `cluster revoke` raises.
    #[serde(rename = "gen")]
    pub generation: u64,
    /// The expiry in Unix seconds; `None` in the token that a member gets at its enrolment.
    #[serde(rename = "exp")]
    pub expires: Option<u64>,
    /// Addresses of nodes other than the issuer, so that a member can join while the issuer is
    /// down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The rights of another cluster, each with its generation, which `cluster revoke --share`
    /// raises.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rights: BTreeMap<Right, u64>,
    /// The ID by which the token is listed and revoked. Tokens of older releases have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// In the token that a member gets at its enrolment: the expiry of the one that it has started
    /// with, and needs for its next start.
    #[serde(default, rename = "startExp", skip_serializing_if = "Option::is_none")]
    pub start_expires: Option<u64>,
}

/// The decoded parts of a role token. Nothing in them is verified.
pub struct TokenParts {
    /// The fingerprint of the token anchor's certificate.
    pub anchor: [u8; 32],
    /// The truncated HMAC of `signed`.
    pub signature: [u8; SIGNATURE_BYTES],
    /// The claims as the JSON that was signed.
    pub signed: Vec<u8>,
    /// The parsed form of `signed`.
    pub claims: Claims,
}

impl TokenParts {
    /// Decodes a token. Returns `None` if the text is not a role token.
    pub fn decode(text: &str) -> Option<Self> {
        let bytes = hex::decode(text.strip_prefix(TOKEN_PREFIX)?).ok()?;
        let (&anchor, rest) = bytes.split_first_chunk()?;
        let (&signature, signed) = rest.split_first_chunk()?;
        let claims = serde_json::from_slice(signed).ok()?;
        Some(Self { anchor, signature, signed: signed.into(), claims })
    }
}
