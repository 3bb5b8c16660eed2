//! Limits on frames and streams that cost us work without moving a request forward.

use base::time::Nanos;

use super::ConnectionError;
use crate::h2::budget::FloodBudget;

/// Ignored bytes that cost as much as one control frame.
const BYTES_PER_TOKEN: usize = 256;

/// The flood limits of one connection, which are those of HTTP/2.
#[derive(Debug, Default)]
pub struct Budget {
    buckets: FloodBudget,
    now: Nanos,
    /// Ignored bytes that have not been charged yet.
    ignored_bytes: usize,
}

impl Budget {
    /// Sets the time, which refills the budget.
    #[inline]
    pub fn advance(&mut self, now: Nanos) {
        self.now = now;
    }

    /// Counts a stream that the peer has cancelled, or has made us reset.
    ///
    /// # Errors
    /// If there were too many.
    pub fn charge_reset(&mut self) -> Result<(), ConnectionError> {
        self.buckets.charge_reset(self.now).map_err(|_| ConnectionError::Limit("stream resets"))
    }

    /// Raises the allowance after a response, since clients send priorities with their requests.
    #[inline]
    pub fn credit_response(&mut self) {
        self.buckets.credit_response();
    }

    /// Counts frames, instructions or streams without request data.
    pub(super) fn charge_control(&mut self, count: u32) -> Result<(), ConnectionError> {
        let charged = self.buckets.charge_control(count, self.now);
        charged.map_err(|_| ConnectionError::Limit("control frames"))
    }

    /// Counts the payload of such frames, whose length has no other limit.
    pub(super) fn charge_bytes(&mut self, len: usize) -> Result<(), ConnectionError> {
        self.ignored_bytes += len;
        let count = u32::try_from(self.ignored_bytes / BYTES_PER_TOKEN).unwrap_or(u32::MAX);
        self.ignored_bytes %= BYTES_PER_TOKEN;

        self.charge_control(count)
    }
}
