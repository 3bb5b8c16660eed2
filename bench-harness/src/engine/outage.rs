//! Detects the times in which the server is unavailable.
//!
//! A closed loop sends almost nothing to a dead server, so its error rate does not show them.

use shards::time::Nanos;

use crate::record::{Downtime, Window};

/// Time without a reply from which a failed request or connection indicates an outage.
const MIN_SILENCE: Nanos = Nanos(100_000_000);

/// Sums the outages of one load thread. An outage lasts from a reply to the last failure before the
/// next reply. All times are relative to the start of the run.
#[derive(Default)]
pub(super) struct Outages {
    total: Nanos,
    /// The end of the latest outage.
    until: Nanos,
}

impl Outages {
    /// Records a request or a connection attempt that has failed at `now`.
    pub(super) fn record_failure(&mut self, now: Nanos, last_reply: Nanos, measured: Window) {
        if now.since(last_reply) < MIN_SILENCE {
            return;
        }

        let outage = Window { from: last_reply.max(self.until), to: now };
        self.total = self.total.after(outage.overlap(measured));
        self.until = now;
    }

    /// The downtime of a run that was `measured` until its end. `is_unresponsive` says that the server
    /// then had no open connection, or had been silent for much longer than the timeout.
    pub(super) fn downtime(
        &self,
        last_reply: Nanos,
        measured: Window,
        is_unresponsive: bool,
    ) -> Downtime {
        let is_ongoing = is_unresponsive && self.until > last_reply;
        Downtime {
            unavailable_ns: self.total.0,
            measured_ns: measured.length().0,
            is_ongoing,
            is_served: !is_ongoing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(count: u64) -> Nanos {
        Nanos(count * Nanos::MILLISECOND.0)
    }

    #[test]
    fn an_outage_lasts_from_a_reply_to_the_last_failure_in_the_measurement() {
        let measured = Window { from: ms(0), to: ms(2_000) };
        let mut outages = Outages::default();

        outages.record_failure(ms(105), ms(100), measured);
        assert_eq!(outages.total, ms(0), "a single reset is no outage");

        for now in [700, 900, 2_500] {
            outages.record_failure(ms(now), ms(500), measured);
        }
        assert_eq!(outages.total, ms(1_500));

        assert!(outages.downtime(ms(500), measured, true).is_ongoing);
        assert!(!outages.downtime(ms(500), measured, false).is_ongoing);
        assert!(!outages.downtime(ms(2_600), measured, true).is_ongoing);
    }
}
