//! The memory, descriptors and disk space that jobs use on this node.

use documents::schedule::JobName;

use crate::job_state::JobState;
use crate::service::JobService;
use crate::tasks::Usage;
use crate::tasks::memory::TASK_MEMORY;
use crate::worker::descriptor_share;

/// What jobs use of the resources that they share with the node's other systems.
#[derive(Clone, Debug)]
pub struct JobUsage {
    /// The size of the bodies, headers, parameters and IDs of all tasks.
    pub task_bytes: u64,
    /// The limit of `task_bytes`, for jobs that set none of their own.
    pub max_task_bytes: u64,
    /// The requests with new tasks that were refused for lack of memory.
    pub refused_tasks: JobRefusals,
    /// The node whose memory has caused the latest of them, if that is another one.
    pub node_lacking_memory: Option<u64>,
    /// The approximate memory of the active runs and of the history.
    pub history_bytes: u64,
    /// The approximate memory of the outcomes and IDs of tasks that are gone.
    pub outcome_bytes: u64,
    /// The disk space of the logs.
    pub disk: DiskUsage,
    /// The disk space of the output of attempts that have ended.
    pub output_bytes: u64,
    /// The outputs that were deleted early or truncated for lack of disk space.
    pub lost_outputs: JobRefusals,
    /// The descriptors of the running attempts.
    pub attempt_descriptors: u64,
    /// How often an attempt has waited for descriptors.
    pub delayed_attempts: JobRefusals,
    /// The resident memory of the running commands, if they share the node's fate.
    pub command_bytes: u64,
    /// The commands that the node has killed for lack of memory.
    pub killed_commands: JobRefusals,
}

/// The disk space of a node's logs, with their snapshots.
#[derive(Clone, Debug, Default)]
pub struct DiskUsage {
    /// The log of jobs, which holds the tasks.
    pub job_log_bytes: u64,
    /// The Raft log of the configuration.
    pub config_log_bytes: u64,
    /// The requests with new tasks that this node's scheduler has refused for lack of disk space.
    pub refused_tasks: JobRefusals,
    /// The node whose disk has caused the latest refusal, if that is another one.
    pub lacking_node: Option<u64>,
}

/// How often jobs were refused a resource.
#[derive(Clone, Debug, Default)]
pub struct JobRefusals {
    /// The number since the start.
    pub count: u64,
    /// The job that holds most of the resource.
    pub job: Option<JobName>,
}

impl JobService {
    /// The current usage. Never waits for the disk.
    #[must_use]
    pub fn usage(&self) -> JobUsage {
        let tasks = self.shared.task_usage();
        let output = &self.shared.output_space;
        let commands = &self.shared.commands;
        let (attempt_descriptors, delayed_attempts) = descriptor_share::usage();
        let refusal = TASK_MEMORY.latest_refusal();

        JobUsage {
            attempt_descriptors,
            delayed_attempts,
            task_bytes: tasks.bytes as u64,
            max_task_bytes: Usage::default_max().bytes as u64,
            refused_tasks: JobRefusals { count: TASK_MEMORY.refusals(), job: refusal.largest_job },
            node_lacking_memory: refusal.lacking_node.map(|node| node.0),
            history_bytes: self.shared.history_bytes() as u64,
            outcome_bytes: TASK_MEMORY.outcome_bytes(),
            disk: self.shared.disk.usage(),
            output_bytes: output.bytes(),
            lost_outputs: JobRefusals { count: output.lost_outputs(), job: output.main_writer() },
            command_bytes: commands.resident_bytes(),
            killed_commands: commands.kills(),
        }
    }
}

impl JobState {
    fn history_bytes(&self) -> usize {
        match self.member.get() {
            Some(member) => member.machine.lock_state().history_bytes(),
            None => self.metrics().history_bytes,
        }
    }

    pub(crate) fn task_usage(&self) -> Usage {
        // Each member keeps all tasks, but only the scheduler has metrics.
        match self.member.get() {
            Some(member) => member.machine.lock_state().tasks().usage(),
            None => {
                let tasks = self.metrics().tasks;
                let count = tasks.counts.waiting + tasks.counts.running + tasks.counts.failed;
                Usage { tasks: count, bytes: tasks.bytes }
            }
        }
    }
}
