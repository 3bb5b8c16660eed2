//! Selects where a failed request goes next: to another endpoint, or to another `backendRef`.

use super::attempts::Attempts;
use super::target::Target;
use crate::exchange::ExchangeId;
use crate::policy::adaptive_concurrency::AdaptiveSlot;

impl Attempts<'_> {
    /// Selects the endpoint for the next attempt. Once all endpoints of its backend have failed, a
    /// request whose rule has a `retry` moves on to the rule's other backends.
    pub(super) fn next_target(&mut self, id: ExchangeId, failed: Target) -> Option<Target> {
        let own = self.balancer().choose_again(failed);
        own.filter(|next| next.slot != failed.slot && next.is_untried())
            .or_else(|| self.other_backend(id, failed))
            .or(own)
    }

    /// An untried endpoint of another backend. The request is already serialized, so the backend
    /// must have the same filters and HTTP version.
    fn other_backend(&mut self, id: ExchangeId, failed: Target) -> Option<Target> {
        self.exchanges.peek(id)?.rule_retry()?;
        let config = &self.served.config;
        if config.generation() != failed.generation {
            return None;
        }
        let rule = config.rule(failed.rule);
        let (count, first) = (rule.backends().len(), rule.pick_position(self.random.next())?);
        (first..count).chain(0..first).find_map(|position| self.move_to(id, failed, position))
    }

    fn move_to(&mut self, id: ExchangeId, failed: Target, position: usize) -> Option<Target> {
        let filters = self.exchanges.peek(id)?.routing.filters.as_ref()?;
        let backend = self.served.config.rule(failed.rule).backends().nth(position)??;
        if backend == failed.backend || !filters.has_same_filters(position) {
            return None;
        }
        let tried = failed.failed.with(failed.slot);
        let next = self.balancer().choose_after((failed.rule, backend), failed.key, tried)?;
        if !next.is_untried() || next.is_http2 != failed.is_http2 {
            return None;
        }
        let (served, now) = (self.served, self.now);
        let ticket = served.enter(backend, now).ok()?;
        let slot = AdaptiveSlot::take(served, backend, now).ok()?;
        // The request's final outcome counts for the new backend's circuit breaker.
        served.note_outcome(&failed, true, now);
        let holdings = &mut self.exchanges.get(id)?.holdings;
        holdings.finish_slot(|| false, now);
        holdings.set_permit(ticket);
        holdings.set_slot(slot);
        Some(next)
    }
}

impl Target {
    fn is_untried(&self) -> bool {
        !self.failed.contains(self.slot)
    }
}
