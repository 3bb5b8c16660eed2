//! Per-rule data that is precomputed for each configuration.
//!
//! Most rules have no limits, filters or policies, and some have a single endpoint. Shortcuts let
//! their requests skip those phases.

#![forbid(unsafe_code)]

use std::sync::Arc;

use base::time::Nanos;
use routing::config::extension_filters::{PathDecoding, RequestOptions};
use routing::config::filters::Filters;
use routing::config::{BackendId, RuleId, RuleView};

use crate::active_config::ActiveConfig;
use crate::auth::RuleAuth;
use crate::backend::target::Target;
use crate::exchange::RuleTimeouts;
use crate::filter::FilterPlan;
use crate::revocation::RuleIdentity;

/// A rule's precomputed backend or endpoint, which lets its requests skip backend selection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PreselectedBackend {
    /// All requests go to this endpoint, regardless of its load and health.
    Endpoint(Target),
    /// All of the rule's requests go to this backend, whose load balancer needs no per-request hash
    /// key.
    Backend(BackendId),
}

/// The precomputed data of one rule.
#[derive(Debug)]
pub(crate) struct RulePlan {
    pub(crate) identity: RuleIdentity,
    /// The fast path to the rule's destination. `None` if limits, filters or policies must be
    /// evaluated.
    pub(crate) shortcut: Option<PreselectedBackend>,
    /// The rule's endpoint if it has exactly one, used after limits, filters and policies have
    /// passed.
    pub(crate) only: Option<Target>,
    pub(crate) timeouts: RuleTimeouts,
    /// The rule's filters and access policies, if any.
    pub(crate) filters: Option<Arc<FilterPlan>>,
}

impl RulePlan {
    /// Creates a rule's precomputed data, except for its fixed backend or endpoint, which
    /// `with_shortcuts` fills in later.
    pub(crate) fn new(
        rule: RuleView<'_>,
        response_timeout: Nanos,
        filters: Option<Arc<FilterPlan>>,
    ) -> Self {
        Self {
            identity: RuleIdentity::of(rule, filters.as_deref()),
            shortcut: None,
            only: None,
            timeouts: RuleTimeouts::new(rule.timeouts(), response_timeout),
            filters,
        }
    }
}

impl ActiveConfig {
    /// The AuthPolicies of a rule, if it has any.
    #[inline]
    pub(crate) fn auth(&self, rule: RuleId) -> Option<&RuleAuth> {
        let plan = self.rule_plans[rule.0 as usize].filters.as_ref()?;
        Some(&plan.auth).filter(|auth| !auth.policies.is_empty())
    }

    /// A route rule's RequestOptions settings. `None` if the rule has no filters or policies.
    #[inline]
    pub(crate) fn options(&self, rule: RuleId) -> Option<&RequestOptions> {
        self.rule_plans[rule.0 as usize].filters.as_ref().map(|filters| &filters.options)
    }

    /// The body limit of a rule.
    #[inline]
    pub(crate) fn max_body_bytes(&self, rule: RuleId) -> u64 {
        self.options(rule).and_then(|it| it.max_body_bytes).unwrap_or(self.settings.max_body_bytes)
    }

    /// Precomputes the fixed backend or endpoint of each rule that has one. The rest of the
    /// configuration must be complete.
    pub(crate) fn with_shortcuts(mut self) -> Self {
        let shortcuts = (0..self.config.rules()).map(|n| self.shortcut(RuleId(n)));
        let shortcuts: Vec<_> = shortcuts.collect();
        for (plan, shortcut) in self.rule_plans.iter_mut().zip(shortcuts) {
            let Some((shortcut, asks)) = shortcut else { continue };
            plan.shortcut = (!asks).then_some(shortcut);
            plan.only = match shortcut {
                PreselectedBackend::Endpoint(target) => Some(target),
                PreselectedBackend::Backend(_) => None,
            };
        }
        self
    }

    /// The fixed destination of a rule, if any, and whether limits, filters or policies apply
    /// first.
    fn shortcut(&self, rule: RuleId) -> Option<(PreselectedBackend, bool)> {
        let view = self.config.rule(rule);
        // Matching has applied `decodePath` already.
        let only_decodes = |decoding| {
            decoding != PathDecoding::Never
                && view.filters().is_some_and(|it| it == Filters::decoding(decoding))
        };
        let has_filters = self.options(rule).is_some_and(|it| !only_decodes(it.path_decoding));
        let mut backends = view.weights().filter(|(weight, _)| *weight > 0);
        let (Some((_, Some(backend))), None) = (backends.next(), backends.next()) else {
            return None;
        };
        if self.config.backend(backend).hash_key().is_some() {
            return None;
        }
        let shortcut = match self.only_member(backend) {
            Some(place) => PreselectedBackend::Endpoint(self.target(place, rule, backend)),
            None => PreselectedBackend::Backend(backend),
        };
        let asks = has_filters || view.limits().len() > 0 || self.breaker(backend).is_some();
        Some((shortcut, asks))
    }
}
