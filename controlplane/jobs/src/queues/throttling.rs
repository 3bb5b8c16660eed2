//! Tells a handler that throttles its whole queue from one that throttles only some tasks, such as
//! those of one customer. These tasks must not keep the queue paused.

use crate::FastMap;
use crate::state::RunId;

/// Maximum number of a queue's throttled tasks that are tracked. Further ones get no own backoff.
const MAX_TRACKED: usize = 100_000;
/// Number of fresh tasks that are throttled in a row, from which the handler throttles all tasks.
const MIN_THROTTLED_IN_A_ROW: u32 = 16;

/// A task whose latest attempt was throttled.
#[derive(Debug)]
struct ThrottledTask {
    /// The value of [`Throttling::successes`] at that attempt.
    successes: u64,
    own_throttles: u32,
}

/// What a throttled attempt says about its task and its queue.
pub(super) struct Throttle {
    /// How often the task has been throttled although others have succeeded.
    pub(super) own_throttles: u32,
    /// Whether the handler still serves the other tasks of the queue.
    pub(super) is_selective: bool,
}

/// A task is fresh unless its latest attempt was throttled. Only fresh tasks show whether the
/// handler serves the queue.
#[derive(Debug, Default)]
pub(super) struct Throttling {
    /// The number of fresh tasks that have succeeded.
    successes: u64,
    /// The number of fresh tasks that were throttled since then.
    throttled_in_a_row: u32,
    /// Set when a task is throttled both before and after a fresh task succeeds. Cleared at
    /// [`MIN_THROTTLED_IN_A_ROW`].
    is_selective: bool,
    tasks: FastMap<RunId, ThrottledTask>,
}

impl Throttling {
    pub(super) fn count_success(&mut self, run: RunId) {
        if !self.tasks.contains_key(&run) {
            self.successes += 1;
            self.throttled_in_a_row = 0;
        }
    }

    pub(super) fn count_throttle(&mut self, run: RunId) -> Throttle {
        let successes = self.successes;
        let Some(task) = self.tasks.get_mut(&run) else {
            self.track(run);
            self.throttled_in_a_row = self.throttled_in_a_row.saturating_add(1);
            self.is_selective &= self.throttled_in_a_row < MIN_THROTTLED_IN_A_ROW;
            return Throttle { own_throttles: 0, is_selective: self.is_selective };
        };

        let was_passed = successes > task.successes;
        self.is_selective |= was_passed && self.throttled_in_a_row == 0;

        if was_passed || self.is_selective || task.own_throttles > 0 {
            task.own_throttles += 1;
        }
        task.successes = successes;
        Throttle { own_throttles: task.own_throttles, is_selective: self.is_selective }
    }

    /// Like [`Self::count_throttle`], for a handler that is known to throttle single tasks.
    pub(super) fn count_own_throttle(&mut self, run: RunId) -> Throttle {
        let Some(task) = self.tasks.get_mut(&run) else {
            self.track(run);
            return Throttle { own_throttles: 0, is_selective: true };
        };

        task.own_throttles += 1;
        Throttle { own_throttles: task.own_throttles, is_selective: true }
    }

    fn track(&mut self, run: RunId) {
        if self.tasks.len() < MAX_TRACKED {
            self.tasks.insert(run, ThrottledTask { successes: self.successes, own_throttles: 0 });
        }
    }

    /// Notes an attempt that was not throttled.
    pub(super) fn forget(&mut self, run: RunId) {
        self.tasks.remove(&run);
    }
}
