//! Refills and grows our receive windows, and bounds the data that a peer can make us buffer.
//!
//! A busy stream's window grows from a budget per connection. A granted window cannot be revoked,
//! but a stream that no longer uses its window returns its share of the budget.

use base::time::Nanos;

use super::stream::{DEFAULT_WINDOW, RecvState};
use super::{Connection, Role, StreamId, frame};

/// Time without a window refill after which a stream with no buffered data counts as idle, and the
/// growth of its receive window is made available to other streams.
const QUIET_AFTER: Nanos = Nanos(500 * Nanos::MILLISECOND.0);

impl<T: Copy> Connection<T> {
    /// Replenishes a stream's receive window after its data has been consumed.
    #[inline]
    pub fn grant_credit(&mut self, out: &mut Vec<u8>, id: StreamId) {
        let Some(index) = self.position(id) else { return };
        let recv = &mut self.streams[index].recv;
        recv.unconsumed = 0;
        if recv.state != RecvState::Closed && recv.window <= recv.target / 2 {
            self.refill_stream(out, index);
        }
        self.refill_connection(out);
    }

    /// Stops or resumes the growth of the streams' windows, for a caller that is short of memory.
    #[inline]
    pub fn pause_growth(&mut self, is_paused: bool) {
        self.windows.is_growth_paused = is_paused;
    }

    fn refill_stream(&mut self, out: &mut Vec<u8>, index: usize) {
        let recv = &mut self.streams[index].recv;
        recv.refilled_at = self.windows.last_data_at;
        // A small window would limit a transfer to 64 KiB per round trip.
        let desired = match self.windows.is_growth_paused {
            true => 0,
            false => recv.target.min(self.limits.max_stream_window - recv.target),
        };
        if self.windows.growth + desired > self.limits.max_growth {
            self.reclaim_growth();
        }
        let growth = desired.min(self.limits.max_growth - self.windows.growth);
        self.windows.growth += growth;
        let stream = &mut self.streams[index];
        stream.recv.target += growth;
        frame::write_window_update(out, stream.id, stream.recv.target - stream.recv.window);
        stream.recv.window = stream.recv.target;
    }

    /// Makes the receive window growth of idle streams available to the connection's other streams.
    /// The idle streams' next refill starts small again.
    #[cold]
    fn reclaim_growth(&mut self) {
        let now = self.windows.last_data_at;
        for recv in self.streams.iter_mut().map(|stream| &mut stream.recv) {
            if recv.unconsumed == 0 && recv.refilled_at.after(QUIET_AFTER) <= now {
                self.windows.growth -= recv.target - DEFAULT_WINDOW;
                recv.target = DEFAULT_WINDOW;
            }
        }
    }

    /// Refills the connection's receive window once half of it is used. A server withholds the
    /// refill while more than a whole window is buffered, which happens only if many idle streams
    /// resume and stall together.
    #[inline]
    pub(super) fn refill_connection(&mut self, out: &mut Vec<u8>) {
        if self.windows.received < i64::from(self.limits.connection_window / 2) {
            return;
        }
        let attached = self.streams.iter().filter(|stream| stream.context.is_some());
        let buffered: u64 = attached.map(|stream| u64::from(stream.recv.unconsumed)).sum();
        if self.role == Role::Client || buffered <= self.limits.connection_window.into() {
            let increment = std::mem::take(&mut self.windows.received) as u32;
            frame::write_window_update(out, StreamId::CONNECTION, increment);
        }
    }

    /// Whether other streams have used up the peer's connection window, so that a new body may stall.
    pub fn is_send_blocked(&self) -> bool {
        let needed =
            if self.queued > 0 { DEFAULT_WINDOW.into() } else { frame::MAX_PAYLOAD as i64 };
        !self.streams.is_empty() && self.windows.send <= needed
    }
}
