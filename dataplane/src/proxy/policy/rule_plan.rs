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
use crate::proxy::exchange::Exchange;
use crate::proxy::h1::body::FOR_EVER;
use crate::proxy::h1::conns::Target;

/// How a request of a rule finds its endpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Shortcut {
    /// All go to this one, whatever it has to do and whether it has failed.
    Endpoint(Target),
    /// To an endpoint of this backend, chosen by nothing of the request.
    Backend(BackendId),
}

/// How long the parts of an exchange may take; [`FOR_EVER`] without a limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spans {
    request: Nanos,
    backend: Nanos,
    /// How long a server may be silent: as long as the rule lets a request take, where that is longer
    /// than the default.
    patience: Nanos,
}

/// See the module's text.
#[derive(Debug)]
pub(crate) struct RulePlan {
    /// None where limits, filters or policies have to be asked.
    pub(crate) shortcut: Option<Shortcut>,
    /// The endpoint that all its requests go to, whatever has to be asked before.
    pub(crate) only: Option<Target>,
    pub(crate) spans: Spans,
    /// What it changes, if anything.
    pub(crate) filters: Option<Arc<FilterPlan>>,
}

impl Spans {
    fn of(timeouts: Timeouts, patience: Nanos) -> Self {
        let span = |time: Option<Nanos>| match time {
            None | Some(Nanos(0)) => FOR_EVER,
            Some(span) => span,
        };
        let said = [timeouts.request, timeouts.backend].into_iter().flatten();
        let longest = said.map(|time| span(Some(time))).max().unwrap_or_default();
        Self {
            request: span(timeouts.request),
            backend: span(timeouts.backend),
            patience: longest.max(patience),
        }
    }
}

impl Exchange {
    /// From here on the time-outs of its rule count, from its beginning.
    pub(crate) fn limit(&mut self, spans: Spans) {
        self.until = self.started.after(spans.request);
        (self.backend, self.patience) = (spans.backend, spans.patience);
    }
}

impl RulePlan {
    /// Without shortcuts. `patience` is how long any server may be silent.
    pub(crate) fn new(
        timeouts: Timeouts,
        patience: Nanos,
        filters: Option<Arc<FilterPlan>>,
    ) -> Self {
        Self { shortcut: None, only: None, spans: Spans::of(timeouts, patience), filters }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_without_a_limit_last_for_ever() {
        let second = Nanos::SECOND;
        let patience = Nanos(60 * second.0);
        let spans = |request, backend| {
            let spans = Spans::of(Timeouts { request, backend }, patience);
            (spans.request, spans.backend, spans.patience)
        };
        assert_eq!(spans(None, None), (FOR_EVER, FOR_EVER, patience));
        assert_eq!(spans(Some(second), Some(Nanos(0))), (second, FOR_EVER, FOR_EVER));
        assert_eq!(spans(Some(second), None), (second, FOR_EVER, patience));
        let long = Nanos(90 * second.0);
        assert_eq!(spans(Some(long), Some(second)), (long, second, long));
    }
}
