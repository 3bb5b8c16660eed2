//! The account of one request with its rate limits.

#![forbid(unsafe_code)]

use std::sync::Arc;

use limit::Tokens;
use routing::config::LimitView;
use store::Hasher;

use super::charge_source::ChargeSource;
use super::late_charge::LateCharges;
use super::managed_limits::{Releases, Reservation};
use crate::error::ProxyError;

/// Identifies a rate limit in all versions of the configuration: a hash of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LimitTag(u64);

impl LimitTag {
    pub(crate) fn of(limit: LimitView<'_>) -> Self {
        Self(Hasher::new(0).hash(limit.name_bytes()).short())
    }
}

/// The rate limits that have charged a request, and the tokens that it may still return or owe.
#[derive(Debug, Default)]
pub(crate) struct LimitLedger {
    /// The limits that were asked for tokens, in that order. None of them is asked again.
    charged: Vec<LimitTag>,
    /// The limits that apply to the request and wait for its caller, with their costs.
    deferred: Vec<(LimitTag, Tokens)>,
    /// Whether all limits that were asked have admitted the request.
    is_admitted: bool,
    /// The rejection that the request has waited for. Earlier phases run again before it applies.
    rejection: Option<ProxyError>,
    reservation: Option<Box<Reservation>>,
    late_charges: Option<Box<LateCharges>>,
}

impl LimitLedger {
    pub(super) fn is_charged_by(&self, limit: LimitTag) -> bool {
        self.charged.contains(&limit)
    }

    /// The limit that was asked last. If the request waits for a decision, it is that limit's.
    pub(super) fn last_charged(&self) -> Option<LimitTag> {
        self.charged.last().copied()
    }

    /// Records that a limit is asked for tokens.
    pub(super) fn begin_charge(&mut self, limit: LimitTag) {
        self.charged.push(limit);
        self.is_admitted = false;
    }

    /// Records that a limit is to be charged once the request's caller is known.
    pub(super) fn defer(&mut self, limit: LimitTag, cost: Tokens) {
        if self.deferred.iter().all(|(other, _)| *other != limit) {
            self.deferred.push((limit, cost));
        }
    }

    #[inline]
    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// The first deferred limit that has not been asked for tokens.
    pub(super) fn take_deferred(&mut self) -> Option<(LimitTag, Tokens)> {
        self.deferred.retain(|(limit, _)| !self.charged.contains(limit));
        (!self.deferred.is_empty()).then(|| self.deferred.remove(0))
    }

    /// Records that all limits so far have admitted the request, which then keeps its tokens.
    pub(super) fn admit(&mut self) {
        self.is_admitted = true;
    }

    /// Forgets the limit whose decision the request no longer waits for, so that the next rule asks it.
    pub(crate) fn abandon_charge(&mut self) {
        self.charged.pop();
    }

    /// Records the decision that the request has waited for.
    pub(super) fn record_decision(&mut self, decision: Result<(), ProxyError>) {
        self.rejection = decision.err();
    }

    /// Fails if the decision that the request has waited for was a rejection.
    pub(super) fn check_decision(&self) -> Result<(), ProxyError> {
        self.rejection.map_or(Ok(()), Err)
    }

    pub(super) fn reserve(&mut self, reservation: Reservation) {
        self.reservation = Some(reservation.after(self.reservation.take()));
    }

    /// Gives up the reserved tokens. Concurrency slots are left to expire.
    pub(crate) fn forfeit(&mut self) {
        self.reservation.iter_mut().for_each(|reservation| reservation.forfeit());
    }

    /// Records that the cost which the response reports is owed to `bucket` (`chargeAfter`).
    pub(super) fn owe(&mut self, bucket: &[u8], source: &Arc<ChargeSource>, releases: &Releases) {
        self.late_charges.get_or_insert_with(|| LateCharges::new(releases)).add(bucket, source);
    }

    #[inline]
    pub(super) fn late_charges(&self) -> Option<&LateCharges> {
        self.late_charges.as_deref()
    }

    /// The `chargeAfter` limits that wait for the response to report its cost.
    #[inline]
    pub(crate) fn late_charges_mut(&mut self) -> Option<&mut LateCharges> {
        self.late_charges.as_deref_mut()
    }

    /// Charges the `chargeAfter` limits at the end of the response, which has these trailers.
    #[inline]
    pub(crate) fn finish_late_charges(&mut self, trailers: &[u8]) {
        if let Some(charges) = self.late_charges.take() {
            charges.finish(trailers);
        }
    }

    pub(crate) fn hand_over_late_charges(&mut self, to: &mut Self) {
        to.late_charges = self.late_charges.take();
    }

    /// Prepares the account for the request's next rule, whose limits of the same name are not asked
    /// again. A rejected request returns what it has reserved. `was_served` says that a backend has
    /// had the request, so that a later rejection returns no tokens.
    pub(crate) fn leave_rule(&mut self, was_served: bool) {
        self.rejection = None;
        if !self.is_admitted {
            (self.reservation, self.late_charges) = (None, None);
        } else if was_served {
            self.reservation.iter_mut().for_each(|reservation| reservation.commit());
        }
    }

    /// Closes the account: frees concurrency slots, pays the late charges whose cost is known, and
    /// returns the `allOrNothing` tokens of a request that was not admitted.
    #[inline]
    pub(crate) fn settle(&mut self) {
        if let Some(mut reservation) = self.reservation.take()
            && self.is_admitted
        {
            reservation.commit();
        }
        (self.late_charges, self.rejection, self.is_admitted) = (None, None, false);
        self.charged.clear();
        self.deferred.clear();
    }
}
