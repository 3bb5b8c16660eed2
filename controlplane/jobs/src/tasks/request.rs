//! The tasks of an `enqueue` request: their checks, the limits of the table, and repeated IDs.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use documents::schedule::{
    InvalidTaskHeader, JobName, JobSpec, QueuePolicy, Variables, check_task_header,
    unsuitable_setting,
};
use jiff::{Span, SpanRelativeTo, Timestamp};
use serde::de::{IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};

use super::ids::id_key;
use super::memory::{RECORD_BYTES, TASK_MEMORY};
use super::rows::{Row, Rows};
use super::table::{JobTasks, Tasks};
use super::task::{Fields, Millis, Stage, Task, millis, millis_not_before, pack_pairs};
use crate::shares;
use crate::state::{RunId, WorkerId};

/// Maximum number of tasks in one request.
pub const MAX_TASKS_PER_REQUEST: usize = 1_000;
/// Maximum size of a request's JSON.
pub const MAX_TASK_REQUEST_BYTES: usize = 4 << 20;
/// Maximum length of a task's ID.
pub const MAX_ID_BYTES: usize = 255;
const MAX_HEADER_BYTES: usize = 8 << 10;
const MAX_PRIORITY: u16 = 1_000;
/// The approximate disk space of a task besides its data.
const ROW_BYTES: usize = 64;

/// A task that an application hands over.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct NewTask {
    /// Up to 255 bytes. A repeated ID of the same job starts nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The body of the HTTP request, or the standard input of the command; up to the job's
    /// `queue.maxBodySize`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body: Option<String>,
    /// Values for parameters of the job.
    #[serde(skip_serializing_if = "Variables::is_empty", deserialize_with = "null_as_empty")]
    pub parameters: Variables,
    /// Headers for the request of an HTTP job; up to 8 KiB. The job's own headers win, and names with
    /// `Corelane-` are not sent.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "null_as_empty")]
    pub headers: BTreeMap<String, String>,
    /// The time before the task starts, such as 30s, 1h30m or 2d.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay: Option<String>,
    /// The earliest start in RFC 3339, instead of `delay`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// From 0 to 1000; by default 0. Of the due tasks of a job, those with the highest number start first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u16>,
}

/// Go encodes a map without entries as `null`.
fn null_as_empty<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Variables, D::Error> {
    Option::deserialize(input).map(Option::unwrap_or_default)
}

/// Reads a list of tasks, and skips those after the first that is too many. A million empty tasks
/// fit into a request, and would take hundreds of MiB.
pub(crate) fn bounded_tasks<'de, D: serde::Deserializer<'de>>(
    input: D,
) -> Result<Arc<[NewTask]>, D::Error> {
    struct Bounded;

    impl<'de> Visitor<'de> for Bounded {
        type Value = Arc<[NewTask]>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a list of tasks")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
            let mut tasks = Vec::new();
            while let Some(task) = list.next_element()? {
                tasks.push(task);
                if tasks.len() > MAX_TASKS_PER_REQUEST {
                    while list.next_element::<IgnoredAny>()?.is_some() {}
                    break;
                }
            }
            Ok(tasks.into())
        }
    }

    input.deserialize_seq(Bounded)
}

/// The invalid field of a task.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum InvalidTask {
    #[error("body: expected at most {0} bytes; queue.maxBodySize allows up to 2mb")]
    BodyTooLarge(usize),
    #[error("id: expected 1 to {MAX_ID_BYTES} bytes")]
    Id,
    #[error("headers: {0}")]
    Header(#[from] InvalidTaskHeader),
    #[error("headers: expected at most {MAX_HEADER_BYTES} bytes of names and values")]
    HeadersTooLarge,
    #[error("delay: expected a duration that ends before the year 9999, as in 30s, 1h30m or 2d")]
    Delay,
    #[error("at: expected a time in RFC 3339 before the year 9999, as in 2027-01-01T00:00:00Z")]
    Time,
    #[error("at: expected delay or at, not both")]
    DelayAndTime,
    #[error("priority: expected a number from 0 to {MAX_PRIORITY}")]
    Priority,
}

/// Why a request about tasks has no effect. Tasks are numbered from 0.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum TaskError {
    #[error("a request may have {MAX_TASKS_PER_REQUEST} tasks, and this one has more")]
    TooManyInRequest,
    #[error("tasks[{0}].{1}")]
    Invalid(usize, InvalidTask),
    #[error("{job} takes no tasks, since it has {setting}")]
    UnsuitableJob { job: JobName, setting: &'static str },
    #[error("{job} may have {} tasks with {} MiB (maxTasks, maxTaskMebibytes), and has {used}", max.tasks, max.bytes >> 20)]
    JobFull { job: JobName, used: Usage, max: Usage },
    #[error("all jobs together may have {} tasks with {} MiB, and have {used}", max.tasks, max.bytes >> 20)]
    TableFull { used: Usage, max: Usage },
    #[error("the scheduler's node has no memory left; `corelane status --budgets` shows its use")]
    OutOfMemory,
    #[error("the memory of {node} has no room beyond {used}; each node stores all tasks")]
    MemberOutOfMemory { node: WorkerId, used: Usage },
    #[error(
        "the disk of {node} has no room beyond {used}; `corelane status --budgets` shows its use. A stopped node limits tasks until it is removed"
    )]
    OutOfDisk { node: WorkerId, used: Usage },
    #[error("run {} was a task that is deleted, with its body; enqueue it again with a new ID, or free its ID with `corelane job purge JOB ID`", .0.0)]
    Deleted(RunId),
    #[error("{job} has no task '{}'", name.escape_debug())]
    NotFound { job: JobName, name: String },
    #[error("run {} is running; retry it once its attempt has failed", .0.0)]
    Running(RunId),
}

impl TaskError {
    /// The HTTP status for the admin port.
    #[must_use]
    pub fn status(&self) -> u16 {
        match self {
            Self::UnsuitableJob { .. } | Self::Deleted(_) | Self::Running(_) => 409,
            Self::NotFound { .. } => 404,
            Self::TooManyInRequest | Self::Invalid(_, InvalidTask::BodyTooLarge(_)) => 413,
            Self::Invalid(..) => 400,
            Self::JobFull { .. }
            | Self::TableFull { .. }
            | Self::MemberOutOfMemory { .. }
            | Self::OutOfMemory
            | Self::OutOfDisk { .. } => 429,
        }
    }
}

/// A number of tasks, and the size of their bodies, headers, parameters and IDs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub(crate) tasks: usize,
    pub(crate) bytes: usize,
}

impl Usage {
    /// The limit of all jobs together.
    pub(crate) const MAX: Self = Self { tasks: 1_000_000, bytes: 128 << 20 };

    /// The limit of all jobs together in this process, for jobs that set no limit of their own.
    pub(crate) fn default_max() -> Self {
        // Half of the share is for the data of tasks, and half for their records.
        let half_share = (TASK_MEMORY.share() / 2) as usize;

        Self {
            tasks: Self::MAX.tasks.min(half_share / RECORD_BYTES),
            bytes: Self::MAX.bytes.min(half_share),
        }
    }

    pub(crate) fn max_of(spec: &JobSpec) -> Self {
        Self {
            tasks: spec.active.max_tasks.unwrap_or(Self::default_max().tasks / 2),
            bytes: spec.active.max_task_bytes.unwrap_or(Self::default_max().bytes / 2),
        }
    }

    /// The limit of all jobs together that a job's new tasks must keep. The job's own limits win over
    /// the share of a container.
    fn table_max_for(spec: &JobSpec) -> Self {
        let default = Self::default_max();

        Self {
            tasks: spec.active.max_tasks.map_or(default.tasks, |_| Self::MAX.tasks),
            bytes: spec.active.max_task_bytes.map_or(default.bytes, |_| Self::MAX.bytes),
        }
    }

    fn has_room(self, more: Self, max: Self) -> bool {
        self.tasks + more.tasks <= max.tasks && self.bytes + more.bytes <= max.bytes
    }

    /// Whether a job that holds `held` may add `more` to a table with this usage. Beyond `max`, it
    /// can only get a share of the spare part.
    fn admits(self, held: Self, more: Self, max: Self) -> bool {
        let fits = |part: fn(Self) -> usize| {
            let total = part(self) + part(more);
            let free = (part(max) + shares::spare(part(max))).saturating_sub(total);
            total <= part(max) || shares::may_grow(part(held) + part(more), free)
        };

        fits(|it| it.tasks) && fits(|it| it.bytes)
    }

    /// The approximate memory of the tasks, with their records.
    pub(crate) fn memory(self) -> usize {
        self.bytes + self.tasks * RECORD_BYTES
    }

    /// The approximate size of the tasks in a snapshot.
    pub(crate) fn disk_bytes(self) -> u64 {
        (self.bytes + self.tasks * ROW_BYTES) as u64
    }

    /// Whether three quarters of a limit are used.
    pub(crate) fn is_near(self, max: Self) -> bool {
        4 * self.tasks >= 3 * max.tasks || self.bytes > 0 && 4 * self.bytes >= 3 * max.bytes
    }
}

impl std::fmt::Display for Usage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} tasks with {:.1} MiB", self.tasks, self.bytes as f64 / f64::from(1 << 20))
    }
}

impl NewTask {
    /// The approximate size in the log.
    #[must_use]
    pub fn size(&self) -> usize {
        let pairs = self.parameters.iter().chain(&self.headers);
        let texts = pairs.flat_map(|(name, value)| [name, value]);
        16 + self.id.iter().chain(&self.body).chain(texts).map(String::len).sum::<usize>()
    }

    /// Checks the sizes and the times, and returns the delay in milliseconds.
    ///
    /// # Errors
    /// For the first invalid field.
    pub fn check(&self, now: Timestamp) -> Result<Millis, InvalidTask> {
        self.check_body(QueuePolicy::MAX_BODY_LIMIT)?;
        if self.id.as_ref().is_some_and(|id| !(1..=MAX_ID_BYTES).contains(&id.len())) {
            return Err(InvalidTask::Id);
        }
        if self.priority.is_some_and(|priority| priority > MAX_PRIORITY) {
            return Err(InvalidTask::Priority);
        }
        self.check_headers()?;

        let due = match (&self.delay, &self.at) {
            (None, None) => now,
            (Some(delay), None) => after(delay, now).ok_or(InvalidTask::Delay)?,
            (None, Some(at)) => at.parse().map_err(|_| InvalidTask::Time)?,
            (Some(_), Some(_)) => return Err(InvalidTask::DelayAndTime),
        };
        Ok(if due > now { millis_not_before(due) - millis(now) } else { 0 })
    }

    /// Checks the size of the body.
    ///
    /// # Errors
    /// If it exceeds `max_bytes`.
    pub fn check_body(&self, max_bytes: usize) -> Result<(), InvalidTask> {
        match &self.body {
            Some(body) if body.len() > max_bytes => Err(InvalidTask::BodyTooLarge(max_bytes)),
            _ => Ok(()),
        }
    }

    fn check_headers(&self) -> Result<(), InvalidTask> {
        let bytes: usize = self.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        if bytes > MAX_HEADER_BYTES {
            return Err(InvalidTask::HeadersTooLarge);
        }

        Ok(self.headers.iter().try_for_each(|(name, value)| check_task_header(name, value))?)
    }
}

fn after(delay: &str, now: Timestamp) -> Option<Timestamp> {
    let delay =
        delay.parse::<Span>().ok()?.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    now.checked_add(Duration::try_from(delay).ok()?).ok()
}

/// Checks what needs no scheduler: the sizes and the times.
///
/// # Errors
/// For the first invalid task.
pub fn check_tasks(tasks: &[NewTask], now: Timestamp) -> Result<(), TaskError> {
    tasks.iter().enumerate().try_for_each(|(index, task)| {
        task.check(now).map_err(|it| TaskError::Invalid(index, it)).map(drop)
    })?;
    if tasks.len() > MAX_TASKS_PER_REQUEST { Err(TaskError::TooManyInRequest) } else { Ok(()) }
}

/// A request that the table has room for.
pub(crate) struct Admission {
    /// The number of each task in the request.
    pub(crate) runs: Vec<RunId>,
    /// The tasks whose IDs are not known yet.
    pub(crate) rows: Option<Rows>,
    /// The size of those tasks.
    pub(crate) added: Usage,
}

impl Admission {
    /// Numbers the new tasks of a job from `next` on.
    pub(crate) fn new(
        table: &Tasks,
        (spec, has_dependents): (&JobSpec, bool),
        tasks: &[NewTask],
        next: RunId,
        now: Timestamp,
    ) -> Result<Self, TaskError> {
        let job = &spec.name;
        if let Some(setting) = unsuitable_setting(spec, has_dependents) {
            return Err(TaskError::UnsuitableJob { job: job.clone(), setting });
        }
        let (mut runs, mut rows, mut added) = (Vec::new(), Vec::new(), Usage::default());
        let mut own_ids = HashMap::new();
        for (index, task) in tasks.iter().enumerate() {
            let invalid = |reason| TaskError::Invalid(index, reason);
            task.check_body(spec.queue.body_limit()).map_err(invalid)?;
            let mut delay = task.check(now).map_err(invalid)?;
            let mut created = millis(now);

            // An `at` may only seem past, under a clock that is ahead. Without a delay, the task would
            // start at the correction, which may be before that time.
            if task.at.is_some() && delay == 0 {
                delay = 1;
                created = created.saturating_sub(1);
            }

            let id = task.id.as_deref().unwrap_or_default().as_bytes();
            let new = RunId(next.0 + rows.len() as u64);
            let first = id_key(job, id).map(|key| {
                table.ids.get(key).unwrap_or_else(|| *own_ids.entry(key).or_insert(new))
            });
            runs.push(first.unwrap_or(new));
            if first.is_none_or(|first| first == new) {
                let parameters = &pack_pairs(&task.parameters);
                let headers = &pack_pairs(&task.headers);
                let fields = Fields {
                    created,
                    delay,
                    id,
                    parameters,
                    priority: task.priority.unwrap_or(0),
                    headers,
                    body: task.body.as_deref().map(str::as_bytes),
                };
                added =
                    Usage { tasks: added.tasks + 1, bytes: added.bytes + fields.counted_bytes() };
                rows.push(Row::Task(new, Task { packed: fields.pack().into(), stage: Stage::New }));
            }
        }
        let (used, max) =
            (table.of(job).map(JobTasks::usage).unwrap_or_default(), Usage::max_of(spec));
        let count_refusal = || TASK_MEMORY.count_refusal(table.largest_job(), None);

        match () {
            () if rows.is_empty() => Ok(Self { runs, rows: None, added }),
            () if TASK_MEMORY.offer().is_some_and(|offer| added.memory() as u64 > offer) => {
                count_refusal();
                Err(TaskError::OutOfMemory)
            }
            () if !used.has_room(added, max) => {
                // A job's own limit is no shortage of the node.
                if spec.active.max_tasks.or(spec.active.max_task_bytes).is_none() {
                    TASK_MEMORY.count_refusal(Some(job), None);
                }
                Err(TaskError::JobFull { job: job.clone(), used, max })
            }
            () if !table.usage().admits(used, added, Usage::table_max_for(spec)) => {
                count_refusal();
                Err(TaskError::TableFull { used: table.usage(), max: Usage::table_max_for(spec) })
            }
            () => {
                Ok(Self { runs, rows: Rows::encode(job, &mut rows.into_iter(), usize::MAX), added })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_has_room_for_a_job_that_holds_little() {
        let max = Usage { tasks: 1_000, bytes: 1_024 };
        let mut table = Usage::default();

        let held = [(); 4].map(|()| {
            let more = Usage { tasks: 0, bytes: 1 };
            let mut held = Usage::default();
            while table.admits(held, more, max) {
                held.bytes += 1;
                table.bytes += 1;
            }
            held.bytes
        });

        assert_eq!(held, [1_024, 204, 41, 8]);
    }
}
