//! Admits requests to a Service under its TrafficPolicy: the concurrency limit and the circuit
//! breaker.
//!
//! The counts are in each Service's [`Breaker`].

#![forbid(unsafe_code)]

use std::sync::Arc;

use base::time::Nanos;
use routing::breaker::{Breaker, Change};
use routing::config::BackendId;

use crate::active_config::ActiveConfig;
use crate::backend::target::Target;
use crate::exchange::Attempt;

const LOG_TARGET: &str = "dataplane::proxy::gate";

/// A permit for one of a Service's parallel requests. Released on drop.
#[derive(Debug)]
pub(crate) struct Ticket(Arc<Breaker>);

impl Drop for Ticket {
    fn drop(&mut self) {
        self.0.leave();
    }
}

impl Ticket {
    /// Wraps a permit that `breaker` has already granted.
    pub(crate) fn of(breaker: &Arc<Breaker>) -> Self {
        Self(breaker.clone())
    }

    /// Whether the permit belongs to `breaker`.
    pub(crate) fn is_of(&self, breaker: &Arc<Breaker>) -> bool {
        Arc::ptr_eq(&self.0, breaker)
    }
}

/// Why a Service does not admit a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The Service has reached `maxParallelRequests`.
    Full,
    /// The circuit breaker is open.
    Open,
}

impl ActiveConfig {
    /// Admits a request to `backend`. Returns a permit if the backend limits parallel requests.
    pub(crate) fn enter(
        &self,
        backend: BackendId,
        now: Nanos,
    ) -> Result<Option<Ticket>, Rejection> {
        let Some(breaker) = self.breaker(backend) else { return Ok(None) };
        if self.is_circuit_open(backend, now) {
            return Err(Rejection::Open);
        }
        match self.config.backend(backend).max_requests() {
            Some(max) if !breaker.enter(max) => Err(Rejection::Full),
            Some(_) => Ok(Some(Ticket(breaker.clone()))),
            None => Ok(None),
        }
    }

    /// Whether the circuit breaker of `backend` rejects requests now.
    pub(crate) fn is_circuit_open(&self, backend: BackendId, now: Nanos) -> bool {
        let Some(breaker) = self.breaker(backend) else { return false };
        let trip = self.config.backend(backend).trip();
        trip.is_some_and(|trip| breaker.refuses(&trip, now))
    }

    /// Whether the circuit is open, for each Service port that has `errorPercent`.
    pub fn circuits(&self) -> impl Iterator<Item = (&str, bool)> {
        (0..self.config.backends()).map(BackendId).filter_map(|id| {
            let view = self.config.backend(id);
            view.trip().and(self.breaker(id)).map(|breaker| (view.name(), breaker.is_open()))
        })
    }

    /// Counts a request's last attempt for the circuit breaker, if the backend is to blame for its
    /// outcome.
    #[inline]
    pub(crate) fn note_attempt(&self, attempt: &Attempt, now: Nanos) {
        if let (Some(target), Some(has_failed)) = (&attempt.target, attempt.has_failed)
            && !(has_failed && attempt.is_exempt)
        {
            self.note_outcome(target, has_failed, now);
        }
    }

    /// Counts the outcome of a whole request, after all its attempts, for the circuit breaker.
    #[inline]
    pub(crate) fn note_outcome(&self, target: &Target, has_failed: bool, now: Nanos) {
        if self.breaker(target.backend).is_some() {
            self.note_in_breaker(target, has_failed, now);
        }
    }

    #[inline(never)]
    fn note_in_breaker(&self, target: &Target, has_failed: bool, now: Nanos) {
        let Some((view, breaker)) = self.policy(target) else { return };
        let Some(trip) = view.trip() else { return };
        match breaker.note(&trip, has_failed, now) {
            Some(Change::Opened) => tracing::warn!(
                target: LOG_TARGET, service = view.name(),
                "circuit breaker open for {} ms: at least {} % of requests failed",
                trip.open.0 / Nanos::MILLISECOND.0,
                trip.percent
            ),
            Some(Change::Closed) => {
                tracing::info!(target: LOG_TARGET, service = view.name(), "circuit breaker closed")
            }
            None => {}
        }
    }
}
