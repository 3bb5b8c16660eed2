//! Limits how many requests of a pipeline join one group while `maxmemory-clients` is set.
//!
//! A group cannot pause once it runs. So a connection starts with single requests, which can be
//! held, and its groups grow only while their replies stay short. The same window limits the forwarded
//! requests of a client that awaits a pop, since their home cannot tell whether it reads.

#![forbid(unsafe_code)]

use crate::resp_server::client_budget::LONG_REPLY_BYTES;

/// Factor by which a window grows after a pipeline has filled it.
const GROWTH: u16 = 4;
/// The replies of one window should stay within the limit divided by this value.
const LIMIT_DIVISOR: usize = 256;

/// A connection's totals so far. They may wrap around.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::resp_server) struct Progress {
    pub(in crate::resp_server) commands: u32,
    pub(in crate::resp_server) reply_bytes: u32,
}

/// The number of requests that one connection may add to a group at once.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::resp_server) struct PipelineWindow {
    size: u16,
    was_full: bool,
    seen: Progress,
}

impl PipelineWindow {
    /// Returns how many of `wanted` requests may join a group. All earlier requests must have their
    /// replies.
    pub(in crate::resp_server) fn admit(
        &mut self,
        wanted: usize,
        progress: Progress,
        limit: usize,
    ) -> usize {
        self.resize(progress, limit);

        self.was_full = wanted > self.size.into();
        wanted.min(self.size.into())
    }

    /// Returns whether a request may follow `in_flight` forwarded ones.
    pub(in crate::resp_server) fn admit_next(&mut self, in_flight: usize) -> bool {
        let is_full = in_flight >= self.size.into();

        self.was_full |= is_full;
        !is_full
    }

    /// Adapts the window to the replies since the last call. All earlier requests must have theirs.
    #[inline]
    pub(in crate::resp_server) fn resize(&mut self, progress: Progress, limit: usize) {
        let commands = progress.commands.wrapping_sub(self.seen.commands) as usize;
        let reply_bytes = progress.reply_bytes.wrapping_sub(self.seen.reply_bytes) as usize;

        if let Some(average) = reply_bytes.checked_div(commands) {
            let grown =
                if self.was_full { self.size.max(1).saturating_mul(GROWTH) } else { self.size };
            let fitting = (limit / LIMIT_DIVISOR).max(LONG_REPLY_BYTES) / average.max(1);

            self.size = fitting.min(grown.into()) as u16;
            self.was_full = false;
            self.seen = progress;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The windows of an endless pipeline whose replies have these sizes in each round.
    fn windows(reply_sizes: &[u32]) -> Vec<usize> {
        let mut window = PipelineWindow::default();
        let mut progress = Progress { commands: 3, reply_bytes: 15 };

        let round = |reply_bytes: &u32| {
            let admitted = window.admit(1_000, progress, 1 << 20);
            let executed = admitted.max(1) as u32;
            progress.commands += executed;
            progress.reply_bytes += executed * reply_bytes;
            admitted
        };
        reply_sizes.iter().map(round).collect()
    }

    #[test]
    fn a_window_grows_only_while_its_replies_are_short() {
        assert_eq!(windows(&[10; 6]), [0, 4, 16, 64, 256, 1_000]);
        assert_eq!(windows(&[100_000; 3]), [0, 0, 0]);
        assert_eq!(windows(&[10, 10, 8_192, 100_000, 10, 10]), [0, 4, 16, 8, 0, 4]);
    }
}
