//! The state of each RemoteCluster, as the leader's polls find it.

use std::time::{Duration, Instant};

use documents::light_member::Right;
use net::light::LightError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::mesh::RemoteSpec;

/// How long polls must fail before a cluster counts as down. One dead node takes up to 4 s to skip.
const DOWN_AFTER: Duration = Duration::from_secs(6);

/// A RemoteCluster that has a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LinkedCluster {
    /// The name of the RemoteCluster.
    pub name: String,
    /// The other cluster's trust domain.
    pub trust_domain: String,
    /// The rights that its token claims.
    pub share: Vec<Right>,
    /// Why the cluster is down, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl LinkedCluster {
    /// Describes a cluster whose last poll had `error`, and whose last good one was at `reached`.
    pub(super) fn new(
        name: &str,
        spec: &RemoteSpec,
        error: Option<&LightError>,
        reached: Instant,
    ) -> Self {
        let is_claimed =
            |right: &Right| spec.token.as_ref().is_some_and(|it| it.claims_right(*right));
        Self {
            name: name.into(),
            trust_domain: spec.trust_domain.clone(),
            share: [Right::Limits, Right::Keys].into_iter().filter(is_claimed).collect(),
            error: error.filter(|_| reached.elapsed() >= DOWN_AFTER).map(ToString::to_string),
        }
    }
}
