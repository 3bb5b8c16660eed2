//! The protocol between workers and the scheduler.
//!
//! ```text
//! worker --Heartbeat: offer, results--> scheduler --after the commit--> Channel
//! worker --Poll: N orders received----> scheduler --long poll---------> the orders after N
//! ```
//! The scheduler keeps an order until a poll acknowledges it, and a worker keeps a result until its
//! heartbeat succeeds. A lost message is therefore sent again, and takes effect once.
//!
//! Nodes of the last release speak this protocol too. Renamed fields keep their names on the wire,
//! and new fields are optional.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use documents::schedule::{Action, ConcurrencyPolicy, Delivery, HttpSpec, JobName, is_own_header};
use jiff::Timestamp;
use raft::peer::{is_removed, rejection_message};
use serde::{Deserialize, Serialize};

use super::scheduler::{Launch, Offer, StepContext};
use super::secrets::SecretValues;
use super::state::{Ending, FencingToken, Part, RunId, WorkerId, instant};
use super::tasks::TaskInput;
use super::tasks::memory::MemberMemory;

// Calls between nodes.
pub(super) const HEARTBEAT: u8 = 1;
pub(super) const POLL: u8 = 2;
pub(super) const ASK: u8 = 3;
pub(super) const OUTPUT: u8 = 4;
pub(super) const HAND_OVER: u8 = 5;
pub(super) const RELAY_SUBMIT: u8 = 16;
pub(super) const RELAY_COLLECT: u8 = 17;
pub(super) const LIGHT_OUTPUT: u8 = 18;
pub(super) const RELAY_ALIVE: u8 = 21;
/// Asks the scheduler's node for the number of workers. Older releases reject it.
pub(super) const FLEET_SIZE: u8 = 23;

/// How long a scheduler keeps responding to workers after a Raft majority last confirmed its
/// leadership.
pub(super) const MAX_UNCONFIRMED: Duration = Duration::from_secs(2);
/// Maximum size of [`AttemptResult::output_tail`], before invalid UTF-8 is replaced.
pub(super) const MAX_TAIL_BYTES: usize = 2 << 10;
/// Maximum total size of all keys and values in [`AttemptResult::outputs`].
pub(super) const MAX_OUTPUTS_BYTES: usize = 4 << 10;
/// Maximum total size of a job's output values that dependent jobs use as `withItemsFrom` lists
/// ([`StepContext::lists`]). These do not count toward the size limit of its other outputs.
pub(super) const MAX_LISTS_BYTES: usize = 2 << 20;
/// Timeout of an HTTP job's whole exchange, if the job sets none.
pub(super) const HTTP_TIMEOUT: Duration = Duration::from_secs(60);
/// The ID range of `corelane worker` processes. These IDs have twelve digits, which node IDs never
/// reach.
pub(super) const LIGHT_WORKERS: Range<u64> = 100_000_000_000..1_000_000_000_000;

impl WorkerId {
    /// Whether this ID belongs to a separate `corelane worker` process rather than to a node's
    /// built-in worker.
    #[must_use]
    pub fn is_light(self) -> bool {
        LIGHT_WORKERS.contains(&self.0)
    }
}

/// Why a heartbeat or a poll has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub(super) enum ProtocolError {
    #[error("no node schedules jobs")]
    NoScheduler,
    #[error("the scheduler has no majority")]
    NoQuorum,
    #[error("the scheduler has changed")]
    SchedulerChanged,
    /// The scheduler did not respond in time. The request may still take effect, and the session
    /// continues.
    #[error("the scheduler is slow to respond")]
    Busy,
    #[error("the channel is closed")]
    ChannelClosed,
    #[error("the scheduler has epoch {0}")]
    WrongEpoch(u64),
    /// The scheduler's node runs an older release that does not know this request.
    #[error("the request does not decode: {0}")]
    UnknownRequest(String),
    #[error("another process uses this node number")]
    DuplicateWorker,
    #[error("this node was removed from its cluster")]
    Removed,
    /// The token of a `corelane worker` process is not accepted. Retries cannot help.
    #[error("{0}")]
    Rejected(String),
    #[error("{0}")]
    Transport(String),
}

/// Decodes the error of a call to another node. Errors cross the peer port as their messages, so the
/// messages of `DuplicateWorker` and `UnknownRequest` are part of the protocol.
impl From<io::Error> for ProtocolError {
    fn from(error: io::Error) -> Self {
        let unknown_prefix = Self::UnknownRequest(String::new()).to_string();
        match rejection_message(&error) {
            _ if is_removed(&error) => Self::Removed,
            Some(text) if text == Self::DuplicateWorker.to_string() => Self::DuplicateWorker,
            Some(text) if text.starts_with(&unknown_prefix) => {
                Self::UnknownRequest(text[unknown_prefix.len()..].to_owned())
            }
            _ => Self::Transport(error.to_string()),
        }
    }
}

/// Identifies the ordered stream of instructions from one scheduler to one worker process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Channel {
    /// The scheduler's epoch (leadership term), which increases each time a node takes over as
    /// scheduler.
    pub(super) epoch: u64,
    /// A random number that identifies the instruction stream, so that no other worker can poll it.
    pub(super) number: u64,
}

/// A worker's periodic message. It renews the worker's lease, and delivers results.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Heartbeat {
    /// The random session ID of the worker's process.
    pub(super) session: u64,
    /// The worker's current stream of instructions from the scheduler. `None` asks for a new
    /// stream, and implies that the worker has no long poll in flight.
    pub(super) channel: Option<Channel>,
    /// The epoch (leadership term) of the scheduler that this heartbeat is meant for; set by
    /// `corelane worker` processes. Without it, a relaying node could deliver an outdated list of
    /// attempts to a newer scheduler, which would restart the unlisted ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) epoch: Option<u64>,
    pub(super) offer: Offer,
    /// From a node: the disk space up to which all tasks may grow on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) disk_limit: Option<u64>,
    /// From a node whose memory is not ample: the room that it has for tasks and output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) memory: Option<MemberMemory>,
    /// The worker is shutting down or its disk is stalled, and it wants no further assignments.
    #[serde(rename = "isEnding")]
    pub(super) is_draining: bool,
    /// Whether this is the last heartbeat of an exiting `corelane worker` process, with its last
    /// results.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_leaving: bool,
    /// All attempts that are running, or whose results are not acknowledged. Sent only in the first
    /// heartbeat of a session.
    #[serde(rename = "tries")]
    pub(super) attempts: Vec<FencingToken>,
    /// All runs whose output the worker stores. Sent only in the first heartbeat of a session.
    #[serde(rename = "kept")]
    pub(super) stored_runs: Vec<RunId>,
    /// The dependency graph runs whose workspace directory, shared by their steps, is on this
    /// worker. Sent only in the first heartbeat of a session.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) workspaces: Vec<RunId>,
    #[serde(rename = "reports")]
    pub(super) results: Vec<AttemptResult>,
    /// The chunks of job output that the scheduler has requested with [`Order::ReadOutput`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) output: Vec<OutputChunk>,
    /// Time without a heartbeat after which the scheduler considers the worker lost; `None` from
    /// older releases.
    #[serde(default)]
    pub(super) timeout: Option<Duration>,
}

/// The result of an attempt. The values of Secrets are masked in all its texts,
/// except for the keys of `outputs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AttemptResult {
    /// Identifies the attempt.
    pub token: FencingToken,
    /// How the attempt ended: success, or the kind of failure.
    pub ending: Ending,
    /// Whether the worker has not begun the attempt, so that it is no failure. Older schedulers
    /// only see the `ending`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_declined: bool,
    /// The cause of a failure, or the status of an HTTP response.
    pub detail: String,
    /// The values that the command wrote to the file in `CORELANE_OUTPUT`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub outputs: BTreeMap<String, String>,
    /// The keys of the `outputs` in which the value of a Secret was redacted.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub masked_outputs: BTreeSet<String>,
    /// The tail of the attempt's output.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub output_tail: String,
    /// The number of bytes of output before `output_tail`, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tail_offset: Option<u64>,
    /// The delay that the `Retry-After` of an unsuccessful response asks for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after: Option<Duration>,
    /// The status of an unsuccessful response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
}

impl AttemptResult {
    /// A result without output.
    #[must_use]
    pub fn new(token: FencingToken, ending: Ending, detail: impl Into<String>) -> Self {
        let (outputs, masked_outputs, output_tail) = Default::default();
        Self {
            token,
            ending,
            is_declined: false,
            detail: detail.into(),
            outputs,
            masked_outputs,
            output_tail,
            tail_offset: None,
            retry_after: None,
            status: None,
        }
    }
}

/// A worker's long poll, which acknowledges the instructions received from the scheduler and waits
/// for further ones.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Poll {
    pub(super) channel: Channel,
    /// The number of instructions received since `channel` was opened.
    #[serde(rename = "taken")]
    pub(super) received: u64,
}

/// An instruction from the scheduler to a worker.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Order {
    #[serde(rename = "begin")]
    Start(Arc<Assignment>),
    /// Terminates an attempt.
    Stop(FencingToken),
    /// Deletes the output of a run.
    Discard(RunId),
    /// Requests an [`OutputChunk`] with this ID. Only for `corelane worker` processes, which accept
    /// no incoming connections.
    ReadOutput(u64, OutputRequest),
    /// Deletes the workspace directory shared by the steps of a dependency graph's run. Sent only
    /// to workers that support workspaces.
    RemoveWorkspace(RunId),
}

impl Order {
    /// The size of the instruction's strings in bytes, for limiting the size of poll responses.
    pub(super) fn size(&self) -> usize {
        if let Self::Start(assignment) = self { assignment.size() } else { 0 }
    }
}

pub(super) fn size_of_pairs(pairs: &[(String, String)]) -> usize {
    pairs.iter().map(|(name, value)| name.len() + value.len()).sum()
}

/// Everything that a worker needs to run one attempt.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Assignment {
    pub(super) job: JobName,
    pub(super) run: RunId,
    pub(super) attempt: u32,
    pub(super) token: FencingToken,
    #[serde(with = "instant")]
    pub(super) scheduled: Timestamp,
    /// The date of `scheduled` in the job's time zone. Tasks have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) date: Option<String>,
    pub(super) part: Option<Part>,
    /// The command or HTTP request to run. The run's parameters and the output values of the jobs
    /// it depends on are included, as environment variables or headers.
    pub(super) action: Action,
    pub(super) timeout: Option<Duration>,
    /// Whether the worker must kill the attempt when it loses contact with the scheduler, before
    /// the scheduler can declare it lost and retry it elsewhere.
    #[serde(default)]
    pub(super) needs_lease: bool,
    /// Whether a request may be sent again if a reused connection closes without a response.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) may_resend: bool,
    #[serde(default, skip_serializing_if = "SecretValues::is_empty")]
    pub(super) secrets: SecretValues,
    #[serde(default, skip_serializing_if = "StepContext::is_empty")]
    pub(super) step: StepContext,
    /// Sent only to workers that offer [`Offer::tasks`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) task: Option<TaskInput>,
}

impl Assignment {
    /// The size of the assignment's strings in bytes.
    pub(super) fn size(&self) -> usize {
        let action = match &self.action {
            Action::Command(command) => {
                let words = command.argv.iter().chain(&command.args);
                words.map(String::len).sum::<usize>() + size_of_pairs(&command.env)
            }
            Action::Http(http) => http.body.len() + size_of_pairs(&http.headers),
        };

        let texts = self.step.inputs.iter().chain(self.task_body());
        action + self.secrets.size() + texts.map(|text| text.len()).sum::<usize>()
    }

    /// The bytes of [`Self::size`] that other owners in this process hold too, such as its scheduler.
    pub(super) fn shared_size(&self) -> usize {
        let job_body = match &self.action {
            Action::Http(http) => Some(&http.body),
            Action::Command(_) => None,
        };
        let bodies = job_body.into_iter().chain(self.task_body());

        bodies.filter(|body| Arc::strong_count(body) > 1).map(|body| body.len()).sum()
    }

    pub(super) fn task_body(&self) -> Option<&Arc<str>> {
        self.task.as_ref()?.body.as_ref()
    }
}

impl From<Launch> for Assignment {
    fn from(launch: Launch) -> Self {
        let Launch { run, attempt, token, scheduled, date, part, spec, secrets, step, task } =
            launch;
        let needs_lease = spec.delivery == Delivery::AtMostOnce
            && spec.policy.concurrency != ConcurrencyPolicy::Allow;

        let mut action = spec.action.clone();
        if let (Action::Http(http), Some(task)) = (&mut action, &task) {
            add_task_headers(http, task);
        }

        Self {
            job: spec.name.clone(),
            run,
            attempt,
            token,
            scheduled,
            date: date.map(|date| date.to_string()),
            part,
            action,
            timeout: spec.timeout,
            needs_lease,
            may_resend: spec.delivery == Delivery::AtLeastOnce,
            secrets,
            step,
            task,
        }
    }
}

/// Adds the headers of a task that neither the job nor the node sends.
fn add_task_headers(http: &mut HttpSpec, task: &TaskInput) {
    for (name, value) in task.headers.iter().filter(|(name, _)| !is_own_header(name)) {
        let from_secrets = http.headers_from.iter().map(|header| &header.name);
        let mut taken = http.headers.iter().map(|(own, _)| own).chain(from_secrets);

        if !taken.any(|own| own.eq_ignore_ascii_case(name)) {
            http.headers.push((name.clone(), value.clone()));
        }
    }
}

/// Asks for the output of an attempt, from a byte offset on.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct OutputRequest {
    pub(super) run: RunId,
    pub(super) attempt: u32,
    pub(super) from: u64,
}

/// The response to an [`Order::ReadOutput`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct OutputChunk {
    pub(super) id: u64,
    /// The bytes in base64, or the error of reading them.
    pub(super) data: Result<String, String>,
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;

    fn assert_round_trip<T: Serialize + DeserializeOwned>(message: Value) {
        let decoded: T = serde_json::from_value(message.clone()).unwrap();
        assert_eq!(serde_json::to_value(decoded).unwrap(), message);
    }

    #[test]
    fn messages_of_the_last_release_are_unchanged() {
        let channel = json!({"epoch": 1, "number": 2});
        assert_round_trip::<Poll>(json!({"channel": channel, "taken": 3}));
        assert_round_trip::<Heartbeat>(json!({
            "session": 7, "channel": channel, "isEnding": false, "tries": [4], "kept": [5],
            "offer": {"commands": 1, "requests": 2, "cpu": 3, "memory": 4, "labels": {}},
            "reports": [{"token": 4, "ending": "Failed", "detail": "exit status 1"}],
            "timeout": {"secs": 10, "nanos": 0},
        }));
        let limits = json!({"cpu": null, "memory": null, "processes": null});
        let command =
            json!({"argv": ["true"], "env": [], "directory": null, "user": null, "limits": limits});
        assert_round_trip::<Vec<Order>>(json!([{"stop": 1}, {"discard": 2}, {"begin": {
            "job": "a", "run": 1, "attempt": 1, "token": 1, "scheduled": "2027-01-01T00:00:00Z",
            "part": null, "action": {"command": command}, "timeout": null, "needsLease": false,
        }}]));
    }
}
