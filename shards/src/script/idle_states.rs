//! The Lua states that no script is using.
//!
//! Creating a state costs hundreds of microseconds, and each suspended script needs its own. So the
//! pool keeps as many as were recently in use at once.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use super::engine::Engine;
use crate::time::Nanos;

/// Number of idle Lua states that are kept regardless of the idle timeout.
const MIN_KEPT: usize = 4;
/// Idle time after which Lua states beyond [`MIN_KEPT`] are freed.
const IDLE_TIMEOUT: Nanos = Nanos(10 * Nanos::SECOND.0);

/// A stack of idle Lua states. The most recently used one is reused first, so surplus states stay
/// idle and time out.
#[derive(Debug, Default)]
pub(super) struct IdleStates {
    /// Each state with the time since which it is idle, oldest first.
    states: VecDeque<(Engine, Nanos)>,
    now: Nanos,
    /// The deadline of the pending timer for freeing idle Lua states, as last returned by
    /// [`Self::expire`].
    timer: Nanos,
}

impl IdleStates {
    pub(super) fn pop(&mut self) -> Option<Engine> {
        self.states.pop_back().map(|(engine, _)| engine)
    }

    pub(super) fn push(&mut self, engine: Engine) {
        self.states.push_back((engine, self.now));
    }

    pub(super) fn clear(&mut self) {
        self.states.clear();
    }

    /// Frees at most one idle Lua state that has timed out, to keep the event loop iteration short.
    /// Returns when to call this again, unless a previously returned time is still in the future.
    #[inline]
    pub(super) fn expire(&mut self, now: Nanos) -> Option<Nanos> {
        self.now = now;
        if self.next_expiry()? <= now {
            self.states.pop_front();
        }
        let next = self.next_expiry().filter(|_| self.timer <= now)?;
        self.timer = next.max(now.after(Nanos::MILLISECOND));
        Some(self.timer)
    }

    /// When the longest-idle Lua state times out; `None` if no more than `MIN_KEPT` are idle.
    #[inline]
    fn next_expiry(&self) -> Option<Nanos> {
        (self.states.len() > MIN_KEPT).then(|| self.states[0].1.after(IDLE_TIMEOUT))
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.states.len()
    }
}
