//! The expiry of the cluster's CAs, for `corelane status` and the metrics.

use raft::peer::Validity;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Cluster;
use super::member::Member;

/// Remaining validity below which a generated CA is reported. It is valid for ten years.
const BUILTIN_WARNING_SECONDS: u64 = 90 * 86_400;

/// The expiry of a CA that signs now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CaExpiry {
    /// Whether this is the user's own CA for workloads, and not the cluster's.
    pub external: bool,
    /// When the CA expires, in Unix seconds.
    pub expires_at: u64,
    /// From when `corelane status` warns, in Unix seconds.
    pub warn_at: u64,
}

impl CaExpiry {
    fn builtin(validity: Validity) -> Self {
        let expires_at = u64::try_from(validity.not_after).unwrap_or(0);
        let warn_at = expires_at.saturating_sub(BUILTIN_WARNING_SECONDS);
        Self { external: false, expires_at, warn_at }
    }

    fn external(validity: Validity) -> Self {
        let expires_at = u64::try_from(validity.not_after).unwrap_or(0);
        let lifetime = validity.not_after.abs_diff(validity.not_before);
        Self { external: true, expires_at, warn_at: expires_at.saturating_sub(lifetime / 3) }
    }
}

impl Member {
    pub(super) fn ca_expiries(&self) -> Vec<CaExpiry> {
        let issuer = self.workload_issuer();

        // An inherited CA is older than the CA of the nodes, and the same rotation replaces both.
        let inherited = self.workload_authorities().into_iter().next().filter(|_| issuer.is_none());
        let generated = self.trusted().into_iter().take(1).chain(inherited);
        let periods = generated.filter_map(|der| Validity::of_certificate(&der));
        let builtin = periods.min_by_key(|period| period.not_after).map(CaExpiry::builtin);

        builtin.into_iter().chain(issuer.map(|it| CaExpiry::external(it.validity))).collect()
    }
}

impl Cluster {
    /// The expiry of the cluster's CA, and of the user's own CA if there is one.
    pub(crate) fn ca_expiries(&self) -> Vec<CaExpiry> {
        self.member.ca_expiries()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_external_ca_is_reported_in_its_last_third_and_a_generated_one_in_its_last_90_days() {
        let validity = Validity { not_before: 100 * 86_400, not_after: 1_000 * 86_400 };

        assert_eq!(CaExpiry::external(validity).warn_at, 700 * 86_400);
        assert_eq!(CaExpiry::builtin(validity).warn_at, 910 * 86_400);
    }
}
