//! Decides when to order a host name's certificate: renewals, and the back-off after failures.
//! Times are Unix seconds.

use super::order::validity;
use super::{AcmeState, Certificate, Failure, OrderError};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;

/// Number of failed validations of a name that Let's Encrypt allows per hour. After that it allows
/// one every twelve minutes.
const VALIDATION_BURST: u32 = 5;
const VALIDATION_INTERVAL: u64 = 12 * MINUTE;
/// The delay in seconds after each consecutive certificate order that the CA rejects; the last one
/// repeats.
const REJECTION_DELAYS: [u64; 8] =
    [1, 15, 2 * MINUTE, 15 * MINUTE, HOUR, 2 * HOUR, 4 * HOUR, 6 * HOUR];
/// Maximum exponential backoff after errors other than rejections, in seconds.
const MAX_ERROR_DELAY: u64 = 15 * MINUTE;
/// Maximum `Retry-After` accepted from the CA, in seconds. It equals the CA's longest rate limit
/// window.
pub(super) const MAX_RETRY_AFTER: u64 = 7 * 24 * HOUR;

/// How far the clock of an earlier leader may have been ahead without being wrong.
pub(super) const MAX_SKEW: u64 = MINUTE;

/// When a certificate is renewed: at the time that the CA has `suggested`, if that leaves time for
/// retries, or else after two thirds of its lifetime.
pub fn renewal_time(certificate: &Certificate, suggested: Option<u64>, now: u64) -> u64 {
    // A clock that was ahead would make the lifetime look shorter, and the renewal late.
    let start = match certificate.received {
        received if received > now => validity(&certificate.chain).map_or(now, |it| it.start),
        received => received,
    };

    let lifetime = certificate.not_after.saturating_sub(start);
    match suggested {
        Some(suggested) => suggested.min(certificate.not_after - lifetime / 10),
        None => certificate.not_after - lifetime / 3,
    }
}

/// The record of failed certificate orders for host `name` at the CA with this directory URL.
pub fn failure<'s>(state: &'s AcmeState, name: &str, directory: &str) -> Option<&'s Failure> {
    state.failures.get(name).filter(|failure| failure.directory == directory)
}

impl Failure {
    /// The Unix time at which the failed certificate order may be retried. `started` is this
    /// process's start time: a failure from before it may be retried sooner.
    pub fn next_attempt(&self, started: u64) -> u64 {
        if self.failed_at < started { self.retry_after_restart } else { self.retry_at }
    }

    /// Whether the next order must still wait. A failure in the future comes from a clock that was
    /// ahead, so its wait says nothing.
    pub fn is_waiting(&self, started: u64, now: u64) -> bool {
        self.failed_at <= now + MAX_SKEW && now < self.next_attempt(started)
    }

    /// Returns the failure record after one more failed order.
    pub fn record(mut self, error: &OrderError, now: u64) -> Self {
        let (delay, delay_after_restart) = match error {
            OrderError::Rejected(_) => {
                let delay =
                    REJECTION_DELAYS[(self.rejections as usize).min(REJECTION_DELAYS.len() - 1)];
                (self.rejections, self.errors) = (self.rejections + 1, 0);
                (delay, if self.rejections < VALIDATION_BURST { 0 } else { VALIDATION_INTERVAL })
            }
            OrderError::Unavailable { retry_after, .. } => {
                self.errors += 1;
                let requested = retry_after.unwrap_or(0).min(MAX_RETRY_AFTER);
                (2_u64.saturating_pow(self.errors).min(MAX_ERROR_DELAY).max(requested), requested)
            }
        };
        let (retry_at, retry_after_restart) = (now + delay, now + delay_after_restart);
        Self { retry_at, retry_after_restart, failed_at: now, reason: error.to_string(), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acme::state::tests::certificate;

    #[test]
    fn renewal_follows_the_suggestion_within_the_lifetime() {
        let times =
            [None, Some(5), Some(2_000)].map(|it| renewal_time(&certificate(100, 1_000), it, 100));
        assert_eq!(times, [700, 5, 910]);
    }

    #[test]
    fn a_clock_that_was_ahead_delays_neither_an_order_nor_a_renewal() {
        let error = OrderError::Unavailable { reason: String::new(), retry_after: Some(HOUR) };
        let failure = Failure::default().record(&error, 100 * HOUR);
        assert!(failure.is_waiting(0, 100 * HOUR - MAX_SKEW));
        assert!(!failure.is_waiting(0, 99 * HOUR));

        let mut parameters = rcgen::CertificateParams::default();
        parameters.not_before = rcgen::date_time_ymd(1970, 1, 1);
        let key = rcgen::KeyPair::generate().unwrap();
        let chain = parameters.self_signed(&key).unwrap().pem();
        let late = Certificate { chain, ..Certificate::clone(&certificate(890, 900)) };
        assert_eq!(renewal_time(&late, None, 500), 600);
    }

    /// Checks that retries of rejected orders stay within Let's Encrypt's rate limit for a day,
    /// both on a node that keeps running and on one that restarts every second.
    #[test]
    fn rejected_orders_stay_within_the_limits() {
        for started in [0, u64::MAX] {
            let (mut failure, mut now) = (Failure::default(), 1);
            while now < 24 * HOUR {
                failure = failure.record(&OrderError::Rejected(String::new()), now);
                let allowed = u64::from(VALIDATION_BURST) + now / VALIDATION_INTERVAL;
                assert!(u64::from(failure.rejections) <= allowed, "{failure:?}");
                now = failure.next_attempt(started);
            }
        }
    }

    #[test]
    fn outages_back_off_and_obey_retry_after() {
        let outage = |retry_after| OrderError::Unavailable { reason: String::new(), retry_after };
        let mut failure = Failure::default();
        let delays = [(); 11].map(|()| {
            failure = failure.clone().record(&outage(None), 0);
            failure.retry_at
        });
        assert_eq!(delays, [2, 4, 8, 16, 32, 64, 128, 256, 512, 900, 900]);
        assert_eq!(failure.next_attempt(1), 0);
        assert_eq!(failure.record(&outage(Some(HOUR)), 0).next_attempt(1), HOUR);
    }
}
