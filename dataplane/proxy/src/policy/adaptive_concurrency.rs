//! The phase that rejects the requests above the capacity of a Service. It reads neither view of
//! the request, only its backend.
//!
//! The limit is in `routing::adaptive`, and all shards share it.

#![forbid(unsafe_code)]

use std::sync::Arc;

use base::time::Nanos;
use routing::breaker::Breaker;
use routing::config::BackendId;

use crate::ActiveConfig;
use crate::error::ProxyError;
use crate::rule_phases::PhaseContext;

/// A request's place under the adaptive limit of its Service. Released on drop.
#[derive(Debug)]
pub(crate) struct AdaptiveSlot {
    breaker: Arc<Breaker>,
    admitted: Nanos,
}

impl AdaptiveSlot {
    /// Takes a place at `backend`, if it has an adaptive limit.
    #[inline]
    pub(crate) fn take(
        served: &ActiveConfig,
        backend: BackendId,
        now: Nanos,
    ) -> Result<Option<Self>, ProxyError> {
        let Some(breaker) = served.adaptive_breaker(backend) else { return Ok(None) };
        if !breaker.adaptive.enter(now) {
            return Err(ProxyError::Overloaded);
        }
        Ok(Some(Self { breaker: breaker.clone(), admitted: now }))
    }

    /// Releases the place, and reports the latency. `is_served` says that the backend has done the
    /// request's work.
    pub(crate) fn finish(self, is_served: bool, now: Nanos) {
        let (limit, latency) = (&self.breaker.adaptive, now.since(self.admitted));
        if is_served {
            limit.record_response(latency, now)
        } else {
            limit.record_failure(latency, now)
        }
    }
}

impl Drop for AdaptiveSlot {
    fn drop(&mut self) {
        self.breaker.adaptive.leave(self.admitted);
    }
}

/// Admits a request that is about to be sent to `backend`. One that has waited for a connection keeps
/// its place.
#[inline]
pub(crate) fn admit(cx: &mut PhaseContext<'_>, backend: BackendId) -> Result<(), ProxyError> {
    let (breaker, holdings) = (cx.served.adaptive_breaker(backend), &mut cx.exchange.holdings);
    let held = holdings.slot().map(|slot| Arc::as_ptr(&slot.breaker));
    if held != breaker.map(Arc::as_ptr) {
        breaker.iter().for_each(|breaker| breaker.adaptive.set_clock(cx.now));
        holdings.set_slot(AdaptiveSlot::take(cx.served, backend, cx.now.mono)?);
    }
    Ok(())
}

impl ActiveConfig {
    #[inline]
    fn adaptive_breaker(&self, backend: BackendId) -> Option<&Arc<Breaker>> {
        self.breaker(backend).filter(|_| self.config.backend(backend).has_adaptive_limit())
    }

    /// The current limit of each Service port that has `adaptiveConcurrency`. It is `None` while the
    /// Service keeps up.
    pub fn adaptive_limits(&self) -> impl Iterator<Item = (&str, Option<u32>)> {
        (0..self.config.backends()).map(BackendId).filter_map(|id| {
            Some((self.config.backend(id).name(), self.adaptive_breaker(id)?.adaptive.limit()))
        })
    }
}
