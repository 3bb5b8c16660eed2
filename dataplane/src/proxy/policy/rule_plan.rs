//! What each rule asks of its requests, decided once for each configuration.
//!
//! Owns the short cuts: most rules have no limits, filters or policies, and some lead to a single
//! endpoint, so that nothing is left to be looked at for a request.

#![forbid(unsafe_code)]

use std::sync::Arc;

use routing::config::{BackendId, RuleId, Timeouts};
use shards::time::Nanos;

use super::filters::FilterPlan;
use crate::proxy::active_config::ActiveConfig;
use crate::proxy::backend::target::Target;
use crate::proxy::exchange::RuleTimeouts;

/// How a request of a rule finds its endpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Shortcut {
    /// All go to this one, whatever it has to do and whether it has failed.
    Endpoint(Target),
    /// To an endpoint of this backend, chosen by nothing of the request.
    Backend(BackendId),
}

/// What is precomputed for one rule.
#[derive(Debug)]
pub(crate) struct RulePlan {
    /// None where limits, filters or policies have to be asked.
    pub(crate) shortcut: Option<Shortcut>,
    /// The endpoint that all its requests go to, whatever has to be asked before.
    pub(crate) only: Option<Target>,
    pub(in crate::proxy) timeouts: RuleTimeouts,
    /// What it changes, if anything.
    pub(crate) filters: Option<Arc<FilterPlan>>,
}

impl RulePlan {
    /// A plan without shortcuts.
    pub(crate) fn new(
        timeouts: Timeouts,
        response_timeout: Nanos,
        filters: Option<Arc<FilterPlan>>,
    ) -> Self {
        Self {
            shortcut: None,
            only: None,
            timeouts: RuleTimeouts::new(timeouts, response_timeout),
            filters,
        }
    }
}

impl ActiveConfig {
    /// Finds the rules with shortcuts; all else is there.
    pub(crate) fn with_shortcuts(mut self) -> Self {
        let shortcuts = (0..self.config.rules()).map(|n| self.shortcut(RuleId(n)));
        let shortcuts: Vec<_> = shortcuts.collect();
        for (plan, shortcut) in self.rule_plans.iter_mut().zip(shortcuts) {
            let Some((shortcut, asks)) = shortcut else { continue };
            plan.shortcut = Some(shortcut).filter(|_| !asks);
            plan.only = match shortcut {
                Shortcut::Endpoint(target) => Some(target),
                Shortcut::Backend(_) => None,
            };
        }
        self
    }

    /// Where all requests of a rule go, and whether something has to be asked before.
    fn shortcut(&self, rule: RuleId) -> Option<(Shortcut, bool)> {
        let view = self.config.rule(rule);
        let has_filters = self.rule_plans[rule.0 as usize].filters.is_some();
        let mut backends = view.weights().filter(|(weight, _)| *weight > 0);
        let (Some((_, Some(backend))), None) = (backends.next(), backends.next()) else {
            return None;
        };
        if self.config.backend(backend).hash_key().is_some() {
            return None;
        }
        let shortcut = match self.only_member(backend) {
            Some(place) => Shortcut::Endpoint(self.target(place, rule, backend)),
            None => Shortcut::Backend(backend),
        };
        let asks = has_filters || view.limits().len() > 0 || self.breaker(backend).is_some();
        Some((shortcut, asks))
    }
}
