//! Tells a handler that throttles its whole queue from one that throttles only some tasks, such as
//! those of one customer. These tasks must not keep the queue paused.

use jiff::Timestamp;

use crate::FastMap;
use crate::state::RunId;

/// Maximum number of a queue's throttled tasks that are tracked. Further ones get no own backoff.
const MAX_TRACKED: usize = 100_000;

/// A task whose latest attempt was throttled.
#[derive(Debug)]
struct ThrottledTask {
    latest: Timestamp,
    /// Its throttled attempts since another task has succeeded between two of them.
    own_throttles: u32,
}

#[derive(Debug, Default)]
pub(super) struct Throttling {
    latest_success: Option<Timestamp>,
    tasks: FastMap<RunId, ThrottledTask>,
}

impl Throttling {
    pub(super) fn count_success(&mut self, now: Timestamp) {
        self.latest_success = Some(now);
    }

    /// Returns how often the task has been throttled although others have succeeded.
    pub(super) fn count_throttle(&mut self, run: RunId, now: Timestamp) -> u32 {
        let Some(task) = self.tasks.get_mut(&run) else {
            if self.tasks.len() < MAX_TRACKED {
                self.tasks.insert(run, ThrottledTask { latest: now, own_throttles: 0 });
            }
            return 0;
        };

        if task.own_throttles > 0 || self.latest_success > Some(task.latest) {
            task.own_throttles += 1;
        }
        task.latest = now;
        task.own_throttles
    }

    /// Notes an attempt that was not throttled.
    pub(super) fn forget(&mut self, run: RunId) {
        self.tasks.remove(&run);
    }
}
