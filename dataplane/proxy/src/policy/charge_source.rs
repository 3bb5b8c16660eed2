//! Where the responses of a `chargeAfter` limit report their cost, and what becomes of those that
//! report none.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use base::time::Now;
use routing::config::LimitId;
use routing::config::limits::LateCharge;

use crate::ActiveConfig;

/// How long a free response is reported as a problem.
const REPORT_SECONDS: u64 = 600;

/// The `chargeAfter` of one limit, which all shards share.
#[derive(Debug)]
pub(crate) struct ChargeSource {
    pub(crate) place: LateCharge,
    default_tokens: Option<u32>,
    /// When a response was last free for lack of a number and of a default, in Unix seconds.
    last_free_response: AtomicU64,
}

impl ChargeSource {
    pub(super) fn new(place: LateCharge, default_tokens: Option<u32>) -> Self {
        Self { place, default_tokens, last_free_response: AtomicU64::new(0) }
    }

    /// Returns the charge for a successful response that reports no cost. `now` is in Unix seconds.
    pub(super) fn note_missing(&self, now: u64) -> Option<u32> {
        // At most one write a second reaches the other shards.
        if self.default_tokens.is_none() && self.last_free_response.load(Ordering::Relaxed) != now {
            self.last_free_response.store(now, Ordering::Relaxed);
        }
        self.default_tokens
    }
}

impl ActiveConfig {
    /// The names of the limits that have recently let a response pass without a charge.
    pub fn uncharged_limits(&self, now: Now) -> impl Iterator<Item = &str> {
        (0..).zip(&self.limit_plans).filter_map(move |(id, plan)| {
            let source = plan.as_ref()?.late_charge.as_ref()?;
            let last = source.last_free_response.load(Ordering::Relaxed);

            let is_recent = last > 0 && now.unix_seconds().abs_diff(last) < REPORT_SECONDS;
            is_recent.then(|| self.config.limit(LimitId(id)).name())
        })
    }
}
