//! Handles the decisions that the node's rate limit thread makes on HTTP requests, and returns the
//! tokens that requests have reserved.

#![forbid(unsafe_code)]

use std::cell::RefCell;
use std::rc::Rc;

use limit::managed::{Caller, Operation, Outcome, Waiter};
use limit::{Algorithm, CheckId, LimitRule, Limiter, Verdict};

use super::limit_headers::{LimitStatus, ceil_seconds, quota_window, write_constant, write_fields};
use super::limits::LimitReply;
use crate::HttpProxy;
use crate::error::ProxyError;
use crate::exchange::{ExchangeId, Wakeup};

/// A rate limit bucket's name, and the operation that returns a token or a concurrency slot to it.
type Release = (Vec<u8>, Operation);

/// Queued operations that return rate limit tokens and concurrency slots, waiting to be sent to the
/// node's rate limit thread.
#[derive(Clone, Debug, Default)]
pub(crate) struct Releases(Rc<RefCell<Vec<Release>>>);

impl Releases {
    /// Queues an operation on a rate limit bucket, such as returning tokens, for the node's rate
    /// limit thread. No request waits for its result.
    pub(super) fn push(&self, bucket: Vec<u8>, operation: Operation) {
        self.0.borrow_mut().push((bucket, operation));
    }

    #[inline]
    pub(crate) fn submit(&self, limiter: &mut Limiter) {
        for (bucket, release) in self.0.borrow_mut().drain(..) {
            limiter.submit(&bucket, release, Waiter::Nobody);
        }
    }
}

/// The rate limit tokens that one request has taken, which are returned on drop unless they were
/// committed. A request's reservations form a linked list.
#[derive(Debug)]
pub(crate) struct Reservation {
    bucket: Vec<u8>,
    /// The operation that returns the tokens; `None` once they are spent for good.
    release: Option<Operation>,
    /// Whether this reserves a slot of a concurrency limit. Unlike tokens, a slot is returned even
    /// after the request was admitted.
    is_slot: bool,
    releases: Releases,
    earlier: Option<Box<Reservation>>,
}

impl Reservation {
    /// Links this reservation to the request's earlier ones.
    pub(super) fn after(mut self, earlier: Option<Box<Self>>) -> Box<Self> {
        self.earlier = earlier;
        Box::new(self)
    }

    /// Marks the reserved rate limit tokens as spent, once the request has passed all its limits.
    /// Concurrency slots are still returned on drop.
    pub(crate) fn commit(&mut self) {
        self.release = self.release.filter(|_| self.is_slot);
        self.earlier.iter_mut().for_each(|earlier| earlier.commit());
    }

    /// Gives up the reservation without returning tokens. Concurrency slots are left to expire.
    pub(crate) fn forfeit(&mut self) {
        self.release = None;
        self.earlier.iter_mut().for_each(|earlier| earlier.forfeit());
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(release) = self.release {
            self.releases.push(std::mem::take(&mut self.bucket), release);
        }
    }
}

impl ExchangeId {
    pub(crate) fn as_waiter(self) -> Waiter {
        Waiter::Http(self.number())
    }

    /// The ID under which this exchange waits for another shard's decision.
    pub(crate) fn as_check(self) -> CheckId {
        CheckId(self.number())
    }

    fn number(self) -> u64 {
        u64::from(self.generation) << 32 | u64::from(self.index)
    }

    pub(super) fn from_number(number: u64) -> Self {
        Self { index: number as u32, generation: (number >> 32) as u32 }
    }
}

impl HttpProxy {
    /// Handles the rate limit thread's decision on an HTTP request, which may have ended meanwhile.
    pub fn limit_decided(&mut self, bucket: &[u8], caller: Caller, outcome: Outcome) {
        let (Waiter::Http(number), Operation::Take { cost, .. }) =
            (caller.waiter, caller.operation)
        else {
            return;
        };
        let id = ExchangeId::from_number(number);
        let rule = self.served.get().policies.managed(bucket);
        if let Some(rule) = rule.filter(|rule| rule.reserves() && outcome.ticket != 0) {
            let reservation = Reservation {
                bucket: bucket.to_vec(),
                release: Some(Operation::Release { cost, ticket: outcome.ticket }),
                is_slot: rule.algorithm == Algorithm::Concurrency,
                releases: self.limit_checks.releases.clone(),
                earlier: None,
            };
            if let Some(exchange) = self.exchanges.get(id) {
                exchange.holdings.limits.reserve(reservation);
            }
        }
        self.resumable.push(id, Wakeup::LimitChecked(Ok(LimitReply::Managed(outcome))));
    }
}

/// Adds the rate-limit headers for an outcome, and rejects the request if it is over the limit.
pub(super) fn note_outcome(
    headers: &mut Vec<u8>,
    rule: &LimitRule,
    outcome: &Outcome,
) -> Result<(), ProxyError> {
    let retry_after = match outcome.verdict {
        _ if !outcome.is_enforced => return Ok(()),
        Verdict::TableFull => return Err(ProxyError::NoBucket),
        // A slot is usually released long before it expires.
        Verdict::Refuse { .. } if rule.algorithm == Algorithm::Concurrency => Some(1),
        Verdict::Refuse { retry_after } => Some(ceil_seconds(retry_after)),
        Verdict::Admit | Verdict::ExceedsBurst => None,
    };
    let limited = outcome.verdict != Verdict::Admit;
    let (remaining, more_after) = (outcome.remaining.into(), ceil_seconds(outcome.more_after));
    write_constant(headers, &rule.name, quota_window(outcome.quota.rate.into(), rule.period));
    write_fields(headers, b"", LimitStatus { limited, remaining, retry_after, more_after });
    if limited { Err(ProxyError::Limited) } else { Ok(()) }
}
