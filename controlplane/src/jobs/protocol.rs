//! What a worker and who schedules say to each other, and what nodes ask each other about jobs.
//!
//! ```text
//! worker --Contact: what I offer, run, and what has ended--> scheduler --committed--> Channel
//! worker --Fetch: I have taken all up to N-----------------> scheduler --> orders after N
//! ```
//! Orders stay with the scheduler until the worker says that it has them, and ends stay with the worker
//! until the scheduler has committed them: what is lost on the way is sent again, and done once.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::api::JobRequest;
use super::scheduler::{Launch, Offer, Restore};
use super::state::{Ending, FencingToken, Part, RunId, WorkerId, instant};
use crate::schedule::{Action, ConcurrencyPolicy, Delivery, JobName};

/// Calls of one node to another. Numbers are part of the protocol.
pub(super) const CONTACT: u8 = 1;
pub(super) const FETCH: u8 = 2;
pub(super) const ASK: u8 = 3;
pub(super) const OUTPUT: u8 = 4;
pub(super) const HAND_OVER: u8 = 5;

/// How long a scheduler responds to workers without confirmation by a majority.
pub(super) const MAX_UNCONFIRMED: Duration = Duration::from_secs(2);

/// The error for a worker whose node number another process uses.
pub(super) const NUMBER_IN_USE: &str = "another process uses this node number";

/// Orders of one scheduler to one worker that has not begun anew since.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Channel {
    /// How often the group had another scheduler before.
    pub(super) epoch: u64,
    /// Its number with this one.
    pub(super) number: u64,
}

/// What a worker says of itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Contact {
    /// A number that it has drawn at its start.
    pub(super) session: u64,
    /// Where it takes orders from. None at first: then no order is on its way to it.
    pub(super) channel: Option<Channel>,
    pub(super) offer: Offer,
    pub(super) is_ending: bool,
    /// All that runs there, if it has no channel.
    pub(super) tries: Vec<FencingToken>,
    /// All runs whose output it keeps, in the same case.
    pub(super) kept: Vec<RunId>,
    /// Tries that have ended.
    pub(super) reports: Vec<Report>,
    /// Its `--worker-timeout`; none from older releases.
    #[serde(default)]
    pub(super) timeout: Option<Duration>,
}

/// How a try ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    pub(super) token: FencingToken,
    pub(super) ending: Ending,
    pub(super) detail: String,
}

/// Asks for orders.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Fetch {
    pub(super) channel: Channel,
    /// Orders that it has.
    pub(super) taken: u64,
}

/// Orders after those that a worker has.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Orders(pub(super) Vec<Order>);

/// What a worker is to do.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Order {
    Begin(Box<Task>),
    Stop(FencingToken),
    Discard(RunId),
}

/// A try, as its worker has to know it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Task {
    pub(super) job: JobName,
    pub(super) run: RunId,
    pub(super) attempt: u32,
    pub(super) token: FencingToken,
    #[serde(with = "instant")]
    pub(super) scheduled: Timestamp,
    pub(super) part: Option<Part>,
    pub(super) action: Action,
    pub(super) timeout: Option<Duration>,
    /// Whether the worker must kill it before the scheduler can give it up.
    #[serde(default)]
    pub(super) needs_lease: bool,
}

impl From<Launch> for Task {
    fn from(launch: Launch) -> Self {
        let Launch { run, attempt, token, scheduled, part, spec } = launch;
        let (job, action, timeout) = (spec.name.clone(), spec.action.clone(), spec.timeout);
        let needs_lease = spec.delivery == Delivery::AtMostOnce
            && spec.policy.concurrency != ConcurrencyPolicy::Allow;
        Self { job, run, attempt, token, scheduled, part, action, timeout, needs_lease }
    }
}

/// What is asked of who schedules.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Question {
    /// All jobs. Versions before [`Question::JobsAfter`] know this one alone.
    Jobs,
    /// At most so many jobs by name, after this one.
    JobsAfter(Option<String>, usize),
    Runs(Option<String>),
    Workers,
    /// Who has the output of a run.
    Tries(RunId),
    Act(JobRequest),
    Restore(Restore),
}

/// What there is to say of a run's output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Tries {
    pub(super) count: u32,
    pub(super) is_over: bool,
    /// By the number of the try.
    pub(super) workers: BTreeMap<u32, WorkerId>,
}

/// Why there is no answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Refused {
    /// As HTTP has it.
    pub(crate) status: u16,
    pub(crate) message: String,
}

impl Refused {
    pub(super) fn missing(message: String) -> Self {
        Self { status: 404, message }
    }

    pub(super) fn conflict(message: String) -> Self {
        Self { status: 409, message }
    }

    /// This version does not know the question.
    pub(super) fn unknown(message: String) -> Self {
        Self { status: 501, message }
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self { status: 503, message: message.into() }
    }
}

/// An answer in JSON.
pub(super) type Reply = Result<serde_json::Value, Refused>;

/// A part of what a try has written.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct OutputWanted {
    pub(super) run: RunId,
    pub(super) attempt: u32,
    pub(super) from: u64,
}
