//! A deadline that mostly moves away.
//!
//! Its timer is left alone then, fires early and is set anew, so that a steady stream of requests
//! sets none.

#![forbid(unsafe_code)]

use shards::time::Nanos;
use shards::timer_wheel::{TimerId, TimerWheel};

/// When a connection is to be looked at, and the timer that does so no later.
#[derive(Debug, Default)]
pub(crate) struct Deadline {
    at: Nanos,
    armed: Option<(TimerId, Nanos)>,
}

impl Deadline {
    /// When it is.
    pub(crate) fn at(&self) -> Nanos {
        self.at
    }

    /// Moves it, and sets a timer when the one there is would be too late.
    #[inline]
    pub(crate) fn set<K: Copy>(&mut self, wheel: &mut TimerWheel<K>, key: K, at: Nanos) {
        self.at = at;
        if self.armed.is_none_or(|(_, armed)| armed > at) {
            self.arm(wheel, key, at);
        }
    }

    #[cold]
    fn arm<K: Copy>(&mut self, wheel: &mut TimerWheel<K>, key: K, at: Nanos) {
        self.disarm(wheel);
        self.armed = Some((wheel.insert(at.0, key), at));
    }

    /// Its timer has fired: whether it has come. If not, the timer is set anew.
    pub(crate) fn has_come<K: Copy>(
        &mut self,
        wheel: &mut TimerWheel<K>,
        key: K,
        now: Nanos,
    ) -> bool {
        self.armed = None;
        if self.at > now {
            self.set(wheel, key, self.at);
        }
        self.armed.is_none()
    }

    /// No timer names the connection any more.
    pub(crate) fn disarm<K: Copy>(&mut self, wheel: &mut TimerWheel<K>) {
        if let Some((timer, _)) = self.armed.take() {
            wheel.cancel(timer);
        }
    }
}
