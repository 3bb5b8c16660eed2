//! The name of a service or of a group of workers.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const DEFAULT_NAMESPACE: &str = "default";
const MAX_LABEL_BYTES: usize = 63;

/// `[NAMESPACE/]NAME`. Both parts are DNS labels, because they appear in TLS server names.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(try_from = "String", into = "String")]
#[schemars(with = "String")]
pub struct MemberName {
    namespace: String,
    name: String,
}

/// Error for a string that is not a valid [`MemberName`].
#[derive(Debug, thiserror::Error)]
#[error(
    "expected [NAMESPACE/]NAME, each with at most 63 lowercase letters, digits and dashes, as in shop/api"
)]
pub struct InvalidName;

impl MemberName {
    /// Creates a member name after validating the namespace and the name.
    ///
    /// # Errors If one of them is not a DNS label.
    pub fn new(namespace: &str, name: &str) -> Result<Self, InvalidName> {
        let is_label = |text: &str| {
            (1..=MAX_LABEL_BYTES).contains(&text.len())
                && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
                && !text.starts_with('-')
                && !text.ends_with('-')
        };
        if !is_label(namespace) || !is_label(name) {
            return Err(InvalidName);
        }
        Ok(Self { namespace: namespace.into(), name: name.into() })
    }

    /// Parses a name whose namespace defaults to `namespace`.
    ///
    /// # Errors If the namespace or the name is not a DNS label.
    pub fn parse_in(namespace: &str, text: &str) -> Result<Self, InvalidName> {
        let (namespace, name) = text.split_once('/').unwrap_or((namespace, text));
        Self::new(namespace, name)
    }

    /// The reserved identity with which nodes call services.
    pub fn gateway() -> Self {
        Self { namespace: "corelane".into(), name: "gateway".into() }
    }

    /// The name under which the revocations of one right of this cluster's tokens are counted.
    #[must_use]
    pub fn of_right(&self, right: super::Right) -> Self {
        Self { namespace: format!("cluster-share-{right}"), name: self.name.clone() }
    }

    /// The namespace of the service or worker group.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The name within the namespace.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The SPIFFE ID of this service in a trust domain.
    pub fn spiffe_id(&self, trust_domain: &str) -> String {
        format!("spiffe://{trust_domain}/ns/{}/sa/{}", self.namespace, self.name)
    }

    /// The TLS server name of one port of this service.
    pub fn server_name(&self, port: u16, trust_domain: &str) -> String {
        format!("{port}.{}.{}.svc.{trust_domain}", self.name, self.namespace)
    }

    /// The name of one port's backend in a compiled configuration.
    pub fn backend(&self, port: u16) -> String {
        format!("{}/{}:{port}", self.namespace, self.name)
    }
}

impl FromStr for MemberName {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        Self::parse_in(DEFAULT_NAMESPACE, text)
    }
}

impl TryFrom<String> for MemberName {
    type Error = InvalidName;

    fn try_from(text: String) -> Result<Self, InvalidName> {
        text.parse()
    }
}

impl From<MemberName> for String {
    fn from(name: MemberName) -> Self {
        name.to_string()
    }
}

/// Formats the name, without the default namespace.
impl fmt::Display for MemberName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace != DEFAULT_NAMESPACE {
            write!(f, "{}/", self.namespace)?;
        }
        f.write_str(&self.name)
    }
}
