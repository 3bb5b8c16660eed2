//! Notices connected sidecars whose clock is so wrong that they may reject valid certificates.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use documents::light_member::MemberName;

use crate::cluster::member::lock;

/// Largest difference that is not reported. Certificates tolerate about a day.
const MAX_SKEW_SECONDS: u64 = 3_600;
/// How long a sidecar counts after its last poll. Sidecars poll at least every 3 s.
pub(super) const POLL_LIFETIME: Duration = Duration::from_secs(10);
/// Maximum number of services in a report.
pub(super) const MAX_SERVICES: usize = 20;

#[derive(Debug)]
struct Skew {
    seconds_ahead: i64,
    polled: Instant,
}

/// The last poll with a wrong clock, for each service.
#[derive(Debug, Default)]
pub(in crate::cluster) struct SkewedClocks(Mutex<BTreeMap<MemberName, Skew>>);

impl SkewedClocks {
    /// Records a poll of a sidecar whose clock is `seconds_ahead` of this node's.
    pub(super) fn record_poll(&self, service: &MemberName, seconds_ahead: i64, now: Instant) {
        if seconds_ahead.unsigned_abs() > MAX_SKEW_SECONDS {
            lock(&self.0).insert(service.clone(), Skew { seconds_ahead, polled: now });
        }
    }

    /// The seconds by which a sidecar's clock is ahead, for each service that still has such a sidecar.
    pub(in crate::cluster) fn current(&self, now: Instant) -> BTreeMap<String, i64> {
        let mut skews = lock(&self.0);
        skews.retain(|_, skew| now.saturating_duration_since(skew.polled) < POLL_LIFETIME);

        let reported = skews.iter().take(MAX_SERVICES);
        reported.map(|(service, skew)| (service.to_string(), skew.seconds_ahead)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_clock_is_reported_while_its_sidecar_polls() {
        let clocks = SkewedClocks::default();
        let now = Instant::now();
        for (service, seconds_ahead) in [("api", -86_400), ("api", 0), ("web", 3_600)] {
            clocks.record_poll(&service.parse().unwrap(), seconds_ahead, now);
        }

        assert_eq!(clocks.current(now), BTreeMap::from([("api".to_owned(), -86_400)]));
        assert!(clocks.current(now + POLL_LIFETIME).is_empty());
    }
}
