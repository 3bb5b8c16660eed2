//! The policy of a job's queue of tasks (`spec.queue`).

use std::time::Duration;

/// How the tasks of a job are paced, and when they are given up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueuePolicy {
    /// The time between two attempts in the whole cluster: `period` divided by `rate`.
    pub interval: Option<Duration>,
    /// The number of consecutive lost attempts at which a task fails.
    pub max_lost_attempts: Option<u32>,
    /// The HTTP statuses with which a task fails without a retry.
    pub final_statuses: Vec<u16>,
}
