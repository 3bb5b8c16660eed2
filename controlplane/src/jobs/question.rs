//! Queries and requests that nodes send to the scheduler, and their responses.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::api::JobRequest;
use super::scheduler::{Restore, RunFilter};
use super::state::{RunId, WorkerId};

/// What is asked of who schedules.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Question {
    /// All jobs. Versions before [`Question::JobsAfter`] know this one alone.
    Jobs,
    /// At most so many jobs by name, after this one.
    JobsAfter(Option<String>, usize),
    Runs(Option<String>),
    RunPage(RunFilter),
    Workers,
    Pools,
    /// Who has the output of a run.
    Tries(RunId),
    Act(JobRequest),
    /// A request with its idempotency key. Unlike `Act`, it is safe to send again.
    ActOnce(String, JobRequest),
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
    /// The stored end of the last attempt's output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) output_tail: Option<String>,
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
