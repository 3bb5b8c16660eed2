//! Measures a standby's lag: the age of the latest state of the source that it has completely.
//!
//! Only the standby's clock is used, so the clocks of the two regions may differ.

use std::collections::VecDeque;

use base::time::{Nanos, Now, UnixMs};

use crate::log::Offset;

/// Maximum number of remembered responses. With more, the lag appears higher than it is.
const MAX_SAMPLES: usize = 1_024;

#[derive(Debug)]
pub(super) struct LagMeter {
    /// A moment, and the lag at that moment.
    known: (Nanos, Nanos),
    /// Ends of the source's log that the copy has not reached, each with the time it was sampled.
    samples: VecDeque<(Offset, Nanos)>,
}

impl LagMeter {
    /// Starts with a copy that was current at `current_at`, or else now.
    pub(super) fn new(current_at: Option<UnixMs>, now: Now) -> Self {
        let age_ms = current_at.map_or(0, |at| now.unix_ms().0.saturating_sub(at.0));
        let age = Nanos(age_ms.saturating_mul(Nanos::MILLISECOND.0));
        Self { known: (now.mono, age), samples: VecDeque::new() }
    }

    pub(super) fn lag(&self, now: Nanos) -> Nanos {
        self.known.1.after(now.since(self.known.0))
    }

    pub(super) fn current_at(&self, now: Now) -> UnixMs {
        UnixMs(now.unix_ms().0.saturating_sub(self.lag(now.mono).0 / Nanos::MILLISECOND.0))
    }

    /// Records that the source's log ended at `end` at the time `at`, and that the copy has
    /// `reached` an offset.
    pub(super) fn record(&mut self, end: Offset, at: Nanos, reached: Option<Offset>) {
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_back();
        }
        self.samples.push_back((end, at));
        while let Some((_, at)) = self.samples.front().filter(|(end, _)| Some(*end) <= reached) {
            self.known = (*at, Nanos(0));
            self.samples.pop_front();
        }
    }

    /// Forgets the offsets of a session. After a crash of the source they may be used again.
    pub(super) fn end_session(&mut self) {
        self.samples.clear();
    }
}
