//! Limits on frames that cost us work without moving a request forward.

use base::time::Nanos;

use super::ConnectionError;

/// Number of stream resets, or of control frames, that an HTTP/2 peer may send in a burst before
/// the flood limit applies.
const BURST: u32 = 1_000;
/// Interval at which a token bucket of the HTTP/2 frame flood limit regains one token.
const REFILL_INTERVAL: Nanos = Nanos(10 * Nanos::MILLISECOND.0);

/// A token bucket of the HTTP/2 frame flood limit. It is refilled over time, and as responses and
/// data are sent.
#[derive(Debug, Default)]
struct Bucket {
    spent: u32,
    refilled_at: Nanos,
}

impl Bucket {
    fn spend(&mut self, tokens: u32, now: Nanos) -> bool {
        let intervals = now.since(self.refilled_at).0 / REFILL_INTERVAL.0;
        if intervals > 0 {
            self.refund(u32::try_from(intervals).unwrap_or(u32::MAX));
            self.refilled_at = now;
        }
        self.spent = self.spent.saturating_add(tokens);
        self.spent <= BURST
    }

    fn refund(&mut self, tokens: u32) {
        self.spent = self.spent.saturating_sub(tokens);
    }
}

/// The token buckets that limit frame floods on one HTTP/2 connection.
#[derive(Debug, Default)]
pub(crate) struct FloodBudget {
    resets: Bucket,
    control: Bucket,
    /// Number of WINDOW_UPDATE frames that the peer may still send before it counts as a flood.
    /// Sending data raises it.
    window_updates: u32,
    /// Whether the peer is trusted, and no flood is an error.
    pub(super) is_lifted: bool,
}

impl FloodBudget {
    /// Counts a stream that the peer has cancelled, or has made us reset, against the connection's
    /// rate limit on resets.
    pub(crate) fn charge_reset(&mut self, now: Nanos) -> Result<(), ConnectionError> {
        let is_allowed = self.is_lifted || self.resets.spend(1, now);
        is_allowed.then_some(()).ok_or(ConnectionError::Limit("stream resets"))
    }

    /// Counts a PING, SETTINGS, PRIORITY, empty DATA or other frame without request data against
    /// the connection's frame flood limit.
    pub(crate) fn charge_control(
        &mut self,
        tokens: u32,
        now: Nanos,
    ) -> Result<(), ConnectionError> {
        let is_allowed = self.is_lifted || self.control.spend(tokens, now);
        is_allowed.then_some(()).ok_or(ConnectionError::Limit("control frames"))
    }

    pub(super) fn charge_window_update(&mut self, now: Nanos) -> Result<(), ConnectionError> {
        match self.window_updates.checked_sub(1) {
            Some(left) => self.window_updates = left,
            None => self.charge_control(1, now)?,
        }
        Ok(())
    }

    /// Raises the peer's allowance of control frames after a response is sent, since clients send
    /// PRIORITY, WINDOW_UPDATE and PING along with requests.
    #[inline]
    pub(crate) fn credit_response(&mut self) {
        self.resets.refund(1);
        self.control.refund(4);
    }

    /// Raises the peer's allowance of control frames after data is sent, since gRPC responds to
    /// data with a PING to estimate the bandwidth.
    #[inline]
    pub(super) fn credit_data(&mut self, bytes: usize) {
        self.control.refund(2);
        self.window_updates = self.window_updates.saturating_add(2 + (bytes / 512) as u32);
    }
}
