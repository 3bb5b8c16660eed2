//! Decides when to order a host name's certificate: renewals, and the back-off after failures.
//! Times are Unix seconds.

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

/// When a certificate is renewed: at the time that the CA has `suggested`, if that leaves time for
/// retries, or else after two thirds of its lifetime.
pub fn renewal_time(certificate: &Certificate, suggested: Option<u64>) -> u64 {
    let lifetime = certificate.not_after.saturating_sub(certificate.received);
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
            [None, Some(5), Some(2_000)].map(|it| renewal_time(&certificate(100, 1_000), it));
        assert_eq!(times, [700, 5, 910]);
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
