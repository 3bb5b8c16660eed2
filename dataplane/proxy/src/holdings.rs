//! Everything that a request has taken from others, and must give back or pay for.
//!
//! An exchange has one [`Holdings`]. It outlives retries and restarts of the request phases, so
//! nothing is taken twice. Each part is released when it is dropped, so nothing is released twice.
//!
//! The order is tokens, claim, permit, slot. A request with a permit never waits for another's claim, whose
//! owner may be queued for that permit.

#![forbid(unsafe_code)]

use std::sync::Arc;

use base::time::Nanos;
use routing::breaker::Breaker;
use routing::config::{BackendId, RuleId};

use super::ActiveConfig;
use super::backend::target::Target;
use super::cache::Claim;
use super::filter::HeldScripts;
use super::policy::adaptive_concurrency::AdaptiveSlot;
use super::policy::circuit_breaker::Ticket;
use super::policy::dry_run::HeldDryRuns;
use super::policy::ledger::LimitLedger;

/// The tokens, late charges, permit and claim of one request.
#[derive(Debug, Default)]
pub(super) struct Holdings {
    pub(super) limits: LimitLedger,
    /// The permit under the `maxParallelRequests` of the request's Service.
    permit: Option<Ticket>,
    /// The place under the adaptive limit of that Service, until the response begins.
    slot: Option<AdaptiveSlot>,
    /// The claim on a fetch for the response cache, for which other requests may wait.
    claim: Option<Claim>,
    /// The runs of Lua filters, whose commands must not be repeated.
    pub(super) scripts: HeldScripts,
    /// The paths that a backend or a file may get in place of the client's, and their dry runs.
    pub(super) dry_runs: HeldDryRuns,
}

impl Holdings {
    pub(super) fn has_permit(&self) -> bool {
        self.permit.is_some()
    }

    /// Whether the request has a permit of the Service with this circuit breaker.
    pub(super) fn has_permit_of(&self, breaker: &Arc<Breaker>) -> bool {
        self.permit.as_ref().is_some_and(|permit| permit.is_of(breaker))
    }

    /// The position and ID of the rule's backend for which the request has a permit. A request that
    /// begins again after its wait goes there, so that it does not queue a second time.
    #[inline]
    pub(super) fn permitted_backend(
        &self,
        served: &ActiveConfig,
        rule: RuleId,
    ) -> Option<(usize, BackendId)> {
        let permit = self.permit.as_ref()?;
        let backends = served.config.rule(rule).backends().enumerate();
        let mut resolved = backends.filter_map(|(position, id)| Some((position, id?)));
        resolved.find(|(_, id)| served.breaker(*id).is_some_and(|it| permit.is_of(it)))
    }

    /// Replaces the request's permit, and releases the previous one.
    pub(super) fn set_permit(&mut self, permit: Option<Ticket>) {
        self.permit = permit;
    }

    #[inline]
    pub(super) fn slot(&self) -> Option<&AdaptiveSlot> {
        self.slot.as_ref()
    }

    /// Replaces the request's place under an adaptive limit, and releases the previous one.
    pub(super) fn set_slot(&mut self, slot: Option<AdaptiveSlot>) {
        self.slot = slot;
    }

    /// Ends the request's place under an adaptive limit; see [`AdaptiveSlot::finish`].
    #[inline]
    pub(super) fn finish_slot(&mut self, is_served: impl FnOnce() -> bool, now: Nanos) {
        if let Some(slot) = self.slot.take() {
            slot.finish(is_served(), now);
        }
    }

    /// Replaces the request's claim, and releases the previous one.
    pub(super) fn set_claim(&mut self, claim: Option<Claim>) {
        self.claim = claim;
    }

    pub(super) fn take_claim(&mut self) -> Option<Claim> {
        self.claim.take()
    }

    /// Releases what a request that has begun again took for its earlier rule, and does not need
    /// now that it is sent to `target`. `is_fetching` says that the cache expects its response.
    pub(super) fn release_unused(
        &mut self,
        served: &ActiveConfig,
        target: &Target,
        is_fetching: bool,
    ) {
        let breaker = served.breaker(target.backend);
        self.permit.take_if(|permit| !breaker.is_some_and(|it| permit.is_of(it)));
        self.claim.take_if(|_| !is_fetching);
    }

    /// Releases what only a request to a backend needs, since the response has another source.
    #[inline]
    pub(super) fn release_backend(&mut self) {
        (self.permit, self.slot, self.claim) = (None, None, None);
        self.scripts.end_runs();
    }

    /// Moves the parts that belong to the backend request to `fill`, which continues that request
    /// without a client. The account with the rate limits stays with the client.
    pub(super) fn hand_over_fetch(&mut self, fill: &mut Self) {
        (fill.permit, fill.claim) = (self.permit.take(), self.claim.take());
        fill.slot = self.slot.take();
        self.limits.hand_over_late_charges(&mut fill.limits);
    }

    /// Releases everything, and keeps the buffers for another request.
    #[inline]
    pub(super) fn release(&mut self) {
        self.release_backend();
        self.limits.settle();
        self.scripts.release();
        self.dry_runs.release();
    }
}
