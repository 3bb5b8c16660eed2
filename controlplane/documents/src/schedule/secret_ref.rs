//! References from jobs to Secrets of their namespace. They never contain a secret value.

use serde::{Deserialize, Serialize};

/// One key of a Secret.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SecretKeyRef {
    /// The name of the Secret.
    pub name: String,
    /// The key in the Secret's `data` or `stringData`.
    pub key: String,
}

/// An environment variable or header whose value is in a Secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretValue {
    /// The name of the variable or header.
    pub name: String,
    /// The Secret and key that hold the value.
    pub source: SecretKeyRef,
}

/// An entry of `command.envFrom`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum EnvSource {
    /// One variable for each key of a Secret.
    Secret {
        /// The name of the Secret.
        name: String,
        /// Prefix of each variable name.
        prefix: String,
    },
    /// A single variable.
    Key(SecretValue),
}
