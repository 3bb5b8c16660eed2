//! The policy of a job's queue of tasks (`spec.queue`), and the jobs that can have a queue.

use std::time::Duration;

use super::{ConcurrencyPolicy, JobSpec};

/// How the tasks of a job are paced, and when they are given up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueuePolicy {
    /// The time between two attempts in the whole cluster: `period` divided by `rate`.
    pub interval: Option<Duration>,
    /// The number of consecutive lost attempts at which a task fails.
    pub max_lost_attempts: Option<u32>,
    /// The HTTP statuses with which a task fails without a retry.
    pub final_statuses: Vec<u16>,
    /// The value of `maxBodySize`; see [`Self::body_limit`].
    pub max_body_bytes: Option<usize>,
    /// Whether a throttled task waits alone (`throttling: Task`), instead of pausing its queue.
    pub throttles_tasks: bool,
}

impl QueuePolicy {
    /// Maximum size of a task's body without `maxBodySize`.
    pub const DEFAULT_BODY_LIMIT: usize = 256 << 10;
    /// The highest `maxBodySize`. Bodies are in the memory and the Raft log of every node.
    pub const MAX_BODY_LIMIT: usize = 2 << 20;

    /// Whether status 429 and `Retry-After` delay a task without using a retry.
    #[must_use]
    pub fn obeys_throttling(&self) -> bool {
        self.interval.is_some() || self.throttles_tasks
    }

    /// Maximum size of a task's body.
    #[must_use]
    pub fn body_limit(&self) -> usize {
        self.max_body_bytes.unwrap_or(Self::DEFAULT_BODY_LIMIT)
    }
}

/// The setting with which one task would not be exactly one run.
#[must_use]
pub fn unsuitable_setting(spec: &JobSpec, has_dependents: bool) -> Option<&'static str> {
    let settings = [
        (spec.policy.concurrency == ConcurrencyPolicy::Replace, "concurrencyPolicy: Replace"),
        (!spec.items.is_empty(), "withItems"),
        (spec.pipeline.items_from.is_some(), "withItemsFrom"),
        (spec.placement.every_node, "everyNode"),
        (!spec.depends_on.is_empty(), "dependsOn, and is a step of a graph"),
        (has_dependents, "dependent jobs, and begins a graph"),
    ];
    settings.into_iter().find(|(is_set, _)| *is_set).map(|(_, setting)| setting)
}
