//! The rights that the token of a RemoteCluster can have beyond reading the exported Services.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A value of `corelane cluster export --share`.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum Right {
    /// Spend, read and reset the limits that have `sharedWith`.
    Limits,
    /// Read all keys, users and functions of the cache, as its standby.
    Keys,
}

/// Error for a string that is not a [`Right`].
#[derive(Debug, thiserror::Error)]
#[error("expected limits or keys")]
pub struct InvalidRight;

impl FromStr for Right {
    type Err = InvalidRight;

    fn from_str(text: &str) -> Result<Self, InvalidRight> {
        match text {
            "limits" => Ok(Self::Limits),
            "keys" => Ok(Self::Keys),
            _ => Err(InvalidRight),
        }
    }
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Limits => "limits",
            Self::Keys => "keys",
        })
    }
}
