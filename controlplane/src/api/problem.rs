//! The problems that `corelane status`, the console and the metric `corelane_problems` report.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A condition that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    /// The kind of the problem, such as `cache_full`. Later releases may add kinds.
    pub kind: String,
    /// How urgent the problem is.
    pub severity: Severity,
    /// The affected part, such as `Route shop` or `Node 2`.
    pub subject: String,
    /// What is wrong.
    pub cause: String,
    /// What to do about the problem.
    pub remedy: String,
    /// The nodes that report the problem; empty if it concerns the whole cluster.
    pub nodes: Vec<String>,
}

/// The urgency of a [`Problem`].
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Requests or changes fail now.
    Critical,
    /// Redundancy is reduced, a limit is near, or a job does not succeed.
    Warning,
}

impl Severity {
    /// The name in metrics and in the output of `corelane status`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
        }
    }
}
