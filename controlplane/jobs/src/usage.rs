//! The memory and the disk space that jobs use on this node.

use crate::service::JobService;
use crate::tasks::Usage;

/// What jobs use of the resources that they share with the node's other systems.
#[derive(Clone, Copy, Debug)]
pub struct JobUsage {
    /// The size of the bodies, headers, parameters and IDs of all tasks.
    pub task_bytes: u64,
    /// The limit of `task_bytes`, for jobs that set none of their own.
    pub max_task_bytes: u64,
    /// The disk space of the output of attempts that have ended.
    pub output_bytes: u64,
    /// The number of attempts whose output was truncated for lack of disk space.
    pub truncated_outputs: u64,
}

impl JobService {
    /// The current usage. Never waits for the disk.
    #[must_use]
    pub fn usage(&self) -> JobUsage {
        // Each member keeps all tasks, but only the scheduler has metrics.
        let task_bytes = match self.shared.member.get() {
            Some(member) => member.machine.state().tasks().usage().bytes,
            None => self.shared.metrics().tasks.bytes,
        };

        JobUsage {
            task_bytes: task_bytes as u64,
            max_task_bytes: Usage::default_max().bytes as u64,
            output_bytes: self.shared.output_space.bytes(),
            truncated_outputs: self.shared.output_space.truncated_outputs(),
        }
    }
}
