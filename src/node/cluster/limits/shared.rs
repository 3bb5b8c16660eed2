//! Reports whether the other clusters of a shared limit take part in it.

use std::time::Duration;

use controlplane::admin::limits::Guarantee;
use dataplane::limits::{ClusterLinks, ClusterStatus};
use limit::{Algorithm, LimitRule, Policies};

/// The limits that a cluster in their `sharedWith` responds without, each with such clusters.
pub(crate) fn mismatched_limits(
    policies: &Policies,
    clusters: &ClusterLinks,
) -> impl Iterator<Item = (String, Vec<String>)> {
    policies.managed_rules().filter_map(move |rule| {
        let lacks_rule = |name: &&String| {
            matches!(clusters.status(name), Some(ClusterStatus::Responsive { limits, .. })
                if !limits.contains(&rule.fingerprint()))
        };

        let names: Vec<String> = rule.shared_with.iter().filter(lacks_rule).cloned().collect();
        (!names.is_empty()).then(|| (rule.name.clone(), names))
    })
}

/// Extends the guarantee within one cluster to all clusters of `sharedWith`.
pub(super) fn extend(
    guarantee: &mut Guarantee,
    rule: &LimitRule,
    status_of: impl Fn(&str) -> Option<ClusterStatus>,
) {
    let (clusters, timeout) =
        (rule.shared_with.len() + 1, Duration::from_nanos(rule.give_up_after.0));
    let excess = match clusters {
        2 if rule.algorithm != Algorithm::TokenBucket => "plus one request",
        _ => "plus one request for each other cluster, and up to about 10 %",
    };
    guarantee.summary += &format!(", shared with {}", rule.shared_with.join(", "));
    guarantee.normal += &format!(" in all {clusters} clusters together, {excess}");
    guarantee.partition = format!(
        "between clusters, the normal bound for {timeout:?} (giveUpAfter), and then for each side; \
         within a cluster, {}",
        guarantee.partition
    );
    for name in &rule.shared_with {
        guarantee.notes.push(match status_of(name) {
            Some(ClusterStatus::Responsive { limits, round_trip })
                if limits.contains(&rule.fingerprint()) =>
            {
                let millis = round_trip.as_secs_f64() * 1e3;
                format!("{name} confirms this limit's usage in {millis:.1} ms.")
            }
            Some(ClusterStatus::Responsive { .. }) => format!(
                "{name} counts as silent: it shares no limit with this name, algorithm and period."
            ),
            Some(ClusterStatus::Failed(error)) => format!("{name} counts as silent: {error}."),
            None => format!("{name} has not responded yet."),
        });
    }
}
