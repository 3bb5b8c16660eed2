//! The clusters with which each limit is shared, and whether they confirm its usage.

use std::sync::Arc;

use base::time::Nanos;

use super::mail::ClusterId;
use super::view::View;
use crate::{LimitRule, Policies};

/// How long requests may wait for a cluster that has never confirmed a new limit.
const FIRST_CONTACT_TIME: Nanos = Nanos(3 * Nanos::SECOND.0);

pub(super) fn cluster_id(name: &str) -> ClusterId {
    rapidhash::v3::rapidhash_v3(name.as_bytes())
}

impl LimitRule {
    /// Whether other clusters enforce the limit together with this one (`sharedWith`).
    pub fn is_shared(&self) -> bool {
        !self.shared_with.is_empty()
    }

    /// A hash of the settings in which clusters must agree to share the limit. All releases must
    /// agree on it.
    pub fn fingerprint(&self) -> u64 {
        let calendar = self.calendar.as_ref().map(|it| it.describe()).unwrap_or_default();
        let (name, algorithm, period) = (&self.name, self.algorithm as u8, self.period.0);
        rapidhash::v3::rapidhash_v3(format!("{name}:{algorithm}:{period}:{calendar}").as_bytes())
    }
}

/// What the limit service needs to know about the shared limits.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SharedConfig {
    /// The sorted names of all clusters that a limit is shared with.
    pub(super) clusters: Vec<String>,
    /// The fingerprints of the shared limits.
    pub(super) limits: Vec<u64>,
}

impl SharedConfig {
    pub(super) fn of(policies: &Policies) -> Arc<Self> {
        let rules = || policies.managed_rules().filter(|rule| rule.is_shared());
        let mut clusters: Vec<_> = rules().flat_map(|rule| rule.shared_with.clone()).collect();
        clusters.sort();
        clusters.dedup();
        Arc::new(Self { clusters, limits: rules().map(LimitRule::fingerprint).collect() })
    }
}

#[derive(Clone, Copy, Debug)]
struct Partner {
    id: ClusterId,
    /// Since when the cluster has not confirmed the limit's usage.
    silent_since: Option<Nanos>,
    has_responded: bool,
}

/// The other clusters of one shared limit.
#[derive(Debug)]
pub(super) struct Partners {
    name: String,
    fingerprint: u64,
    give_up_after: Nanos,
    all: Vec<Partner>,
    /// The clusters for which tokens are reserved: all that have not been given up.
    pub(super) counted: Vec<ClusterId>,
    /// Whether all counted clusters can be expected to confirm soon.
    pub(super) may_wait: bool,
}

impl Partners {
    /// The clusters that confirm the limit's usage.
    pub(super) fn responsive(&self) -> impl Iterator<Item = ClusterId> {
        self.all.iter().filter(|it| it.silent_since.is_none()).map(|it| it.id)
    }

    fn follow(&mut self, view: &View, now: Nanos) {
        self.counted.clear();
        self.may_wait = true;
        for partner in &mut self.all {
            if view.cluster(partner.id).is_some_and(|it| it.limits.contains(&self.fingerprint)) {
                (partner.silent_since, partner.has_responded) = (None, true);
                self.counted.push(partner.id);
                continue;
            }
            let silence = now.since(*partner.silent_since.get_or_insert(now));
            if silence < self.give_up_after {
                self.counted.push(partner.id);
                self.may_wait &= !partner.has_responded && silence < FIRST_CONTACT_TIME;
            }
        }
    }
}

/// The partners of all shared limits.
#[derive(Debug, Default)]
pub(super) struct SharedLimits(Vec<Partners>);

impl SharedLimits {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn of(&self, rule: &LimitRule) -> Option<&Partners> {
        self.0.iter().find(|partners| rule.is_shared() && partners.name == rule.name)
    }

    /// Applies a new configuration. A cluster that was silent stays so.
    pub(super) fn set_policies(&mut self, policies: &Policies) {
        let partners = |rule: &LimitRule| {
            let fingerprint = rule.fingerprint();
            let old = self.0.iter().find(|old| old.fingerprint == fingerprint);
            let partner = |id| {
                let known = old.and_then(|old| old.all.iter().find(|it| it.id == id));
                known.copied().unwrap_or(Partner { id, silent_since: None, has_responded: false })
            };
            Partners {
                name: rule.name.clone(),
                fingerprint,
                give_up_after: rule.give_up_after,
                all: rule.shared_with.iter().map(|name| partner(cluster_id(name))).collect(),
                counted: Vec::new(),
                may_wait: false,
            }
        };
        self.0 = policies.managed_rules().filter(|rule| rule.is_shared()).map(partners).collect();
    }

    /// Updates the partners after a change of the view, the limits or the time.
    pub(super) fn follow(&mut self, view: &View, now: Nanos) {
        self.0.iter_mut().for_each(|partners| partners.follow(view, now));
    }

    /// Whether a silent cluster has yet to be given up.
    pub(super) fn has_deadline(&self) -> bool {
        self.0.iter().any(|it| it.counted.len() > it.responsive().count())
    }
}
