//! A deadline that is cheap to postpone.
//!
//! Postponing leaves the timer in place. It fires early and is re-armed, so a steady stream of
//! requests needs no timer operations.

#![forbid(unsafe_code)]

use base::time::Nanos;
use base::timer_wheel::{TimerId, TimerWheel};

/// A connection's deadline, and a timer that fires no later.
#[derive(Debug, Default)]
pub struct Deadline {
    at: Nanos,
    armed: Option<(TimerId, Nanos)>,
}

impl Deadline {
    /// The current deadline.
    pub fn at(&self) -> Nanos {
        self.at
    }

    /// Whether a timer will fire by the deadline.
    pub fn is_armed(&self) -> bool {
        self.armed.is_some()
    }

    /// Moves the deadline, and re-arms the timer only if it would fire too late.
    #[inline]
    pub fn set<K: Copy>(&mut self, wheel: &mut TimerWheel<K>, key: K, at: Nanos) {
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

    /// Handles the timer firing. Returns whether the deadline has passed, and otherwise re-arms the
    /// timer.
    pub fn has_expired<K: Copy>(&mut self, wheel: &mut TimerWheel<K>, key: K, now: Nanos) -> bool {
        self.armed = None;
        if self.at > now {
            self.set(wheel, key, self.at);
        }
        self.armed.is_none()
    }

    /// Cancels the timer.
    pub fn disarm<K: Copy>(&mut self, wheel: &mut TimerWheel<K>) {
        if let Some((timer, _)) = self.armed.take() {
            wheel.cancel(timer);
        }
    }
}
