//! The node-wide state of CLIENT PAUSE.
//!
//! It is one atomic word that any shard may change, so a pause can be ended however busy the others
//! are.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use base::time::{Nanos, Now};

/// An active CLIENT PAUSE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pause {
    /// When the pause ends.
    pub until: Nanos,
    /// Whether only commands that may write are postponed.
    pub writes_only: bool,
}

/// The node's pause, packed as `end in nanoseconds << 1 | writes_only`. 0 means none.
#[derive(Debug, Default)]
pub struct SharedPause(AtomicU64);

impl SharedPause {
    /// The pause in effect at `now`, if any.
    #[inline]
    pub fn at(&self, now: Now) -> Option<Pause> {
        decode(self.0.load(Ordering::Acquire)).filter(|pause| now.mono < pause.until)
    }

    /// Whether a pause has begun since the last [`Self::end`]. It may have expired.
    #[inline]
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire) != 0
    }

    /// Starts a pause. It never shortens an active one.
    pub fn begin(&self, pause: Pause, now: Now) {
        let later = |word| {
            let earlier = decode(word).filter(|earlier| now.mono < earlier.until);
            let until = earlier.map_or(pause.until, |earlier| earlier.until.max(pause.until));
            Some(encode(Pause { until, ..pause }))
        };
        let _ = self.0.try_update(Ordering::AcqRel, Ordering::Acquire, later);
    }

    /// Ends the pause.
    pub fn end(&self) {
        self.0.store(0, Ordering::Release);
    }
}

fn encode(pause: Pause) -> u64 {
    pause.until.0.min(u64::MAX >> 1) << 1 | u64::from(pause.writes_only)
}

#[inline]
fn decode(word: u64) -> Option<Pause> {
    (word != 0).then_some(Pause { until: Nanos(word >> 1), writes_only: word & 1 != 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_expires_or_is_ended_but_never_shortened() {
        let shared = SharedPause::default();
        let at = |ns| Now { mono: Nanos(ns), wall_us: 0 };
        let pause = |until, writes_only| Pause { until: Nanos(until), writes_only };
        assert_eq!(shared.at(at(0)), None);
        shared.begin(pause(100, false), at(0));
        assert_eq!((shared.at(at(99)), shared.at(at(100))), (Some(pause(100, false)), None));
        shared.begin(pause(50, true), at(10));
        assert_eq!(shared.at(at(99)), Some(pause(100, true)), "the earlier end holds");
        shared.begin(pause(150, true), at(120));
        assert_eq!(shared.at(at(120)), Some(pause(150, true)));
        shared.begin(pause(u64::MAX, true), at(120));
        assert_eq!(shared.at(at(120)), Some(pause(u64::MAX >> 1, true)));
        shared.end();
        assert_eq!(shared.at(at(120)), None);
    }
}
