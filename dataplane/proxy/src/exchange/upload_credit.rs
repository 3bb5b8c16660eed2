//! The default limit on slow uploads: received bytes earn time in which the client may pause.
//!
//! A request earns from all body bytes of its connection, since HTTP/2 streams share one link. The
//! credit is only updated when the exchange's timer fires, so a fast upload costs nothing.

use base::time::Nanos;

/// Time that a client has before it has earned any.
const GRACE_PERIOD: Nanos = Nanos(10 * Nanos::SECOND.0);
/// Time that one byte earns. It amounts to a minimum rate of 500 bytes per second.
const CREDIT_PER_BYTE: Nanos = Nanos(2 * Nanos::MILLISECOND.0);
/// The longest silence of a connection, and of each of its streams.
const MAX_PAUSE: Nanos = Nanos(60 * Nanos::SECOND.0);

/// The request body bytes that a stream or a connection has received so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UploadProgress {
    pub(crate) bytes: u64,
    /// When the latest of the bytes arrived.
    pub(crate) at: Nanos,
}

/// The time that a client has earned for sending the rest of one request body.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UploadCredit {
    earned_until: Nanos,
    /// The bytes of the connection that `earned_until` includes.
    counted_bytes: u64,
    stream: UploadProgress,
}

impl UploadCredit {
    /// Adds the time for the bytes that have arrived since the last update. `waiting_since` is when
    /// the proxy last began to wait for the body.
    pub(crate) fn update(
        &mut self,
        waiting_since: Nanos,
        stream: UploadProgress,
        connection: UploadProgress,
    ) {
        if stream.bytes != self.stream.bytes {
            self.stream = stream;
        }

        let new_bytes = connection.bytes.saturating_sub(self.counted_bytes);
        if new_bytes == 0 {
            return;
        }

        let earned = Nanos(new_bytes.saturating_mul(CREDIT_PER_BYTE.0)).min(MAX_PAUSE);
        let start = self.earned_until.max(waiting_since.after(GRACE_PERIOD));
        self.earned_until = start.after(earned).min(connection.at.after(MAX_PAUSE));
        self.counted_bytes = connection.bytes;
    }

    /// When the request gets 408, unless more bytes arrive.
    pub(crate) fn deadline(&self, waiting_since: Nanos) -> Nanos {
        let silent_since = self.stream.at.max(waiting_since);
        let earned_until = self.earned_until.min(silent_since.after(MAX_PAUSE));

        earned_until.max(waiting_since.after(GRACE_PERIOD))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Nanos {
        Nanos(count * Nanos::SECOND.0)
    }

    fn progress(bytes: u64, second: u64) -> UploadProgress {
        UploadProgress { bytes, at: seconds(second) }
    }

    #[test]
    fn bytes_earn_a_pause_of_up_to_a_minute() {
        let start = seconds(100);
        let mut credit = UploadCredit::default();
        assert_eq!(credit.deadline(start), seconds(110));

        for (received, deadline) in [
            (progress(1_000, 101), 112),
            (progress(1_000, 111), 112),
            (progress(20_000, 111), 150),
            (progress(u64::MAX, 120), 180),
        ] {
            credit.update(start, received, received);
            assert_eq!(credit.deadline(start), seconds(deadline));
        }

        assert_eq!(credit.deadline(seconds(300)), seconds(310), "after backpressure");
    }

    #[test]
    fn a_busy_connection_keeps_a_silent_stream_for_a_minute() {
        let start = seconds(100);
        let mut credit = UploadCredit::default();

        credit.update(start, progress(0, 109), progress(1_000_000, 109));
        assert_eq!(credit.deadline(start), seconds(160));

        credit.update(start, progress(1, 150), progress(2_000_000, 159));
        assert_eq!(credit.deadline(start), seconds(210));
    }
}
