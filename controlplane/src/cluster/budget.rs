//! One consumer's use of a resource that the systems of a node share.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The use of a resource by one consumer.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Budget {
    /// `memory`, `descriptors` or `disk`. Later releases may add others.
    pub resource: String,
    /// The part of the node, such as `keys` or `backends`; `all` for the whole node.
    pub consumer: String,
    /// The bytes or descriptors in use.
    pub used: u64,
    /// The consumer's own limit, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// How often the consumer was refused since the node started, if that is counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused_total: Option<u64>,
    /// The same for the last ten seconds.
    pub recently_refused: u64,
    /// The Service or job that holds most, such as `Job mail`, while the consumer is refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
}

impl Budget {
    /// The resource that is counted in bytes of memory.
    pub const MEMORY: &str = "memory";
    /// The resource that is counted in file descriptors.
    pub const DESCRIPTORS: &str = "descriptors";
    /// The resource that is counted in bytes of disk space.
    pub const DISK: &str = "disk";
    /// The consumer that stands for the whole node.
    pub const ALL: &str = "all";

    /// Creates a budget without a limit.
    #[must_use]
    pub fn new(resource: &str, consumer: &str, used: u64) -> Self {
        Self { resource: resource.into(), consumer: consumer.into(), used, ..Self::default() }
    }

    /// Sets the limit; 0 is none.
    #[must_use]
    pub fn limit(self, limit: u64) -> Self {
        Self { limit: Some(limit).filter(|limit| *limit > 0), ..self }
    }

    /// Sets the number of refusals since the start.
    #[must_use]
    pub fn refused(self, total: u64) -> Self {
        Self { refused_total: Some(total), ..self }
    }

    /// Names the Service or job that holds most.
    #[must_use]
    pub fn held_by(self, holder: Option<String>) -> Self {
        Self { holder, ..self }
    }

    /// Formats an amount of this budget's resource.
    #[must_use]
    pub fn format(&self, amount: u64) -> String {
        match &*self.resource {
            Self::MEMORY | Self::DISK => format!("{:.1} MiB", amount as f64 / f64::from(1 << 20)),
            _ => amount.to_string(),
        }
    }
}
