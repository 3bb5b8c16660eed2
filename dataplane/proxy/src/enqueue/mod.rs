//! The Enqueue filter: stores a request as a task, and responds once the task is committed.
//!
//! ```text
//! admit --> `buffering` --> submit --ring--> the node's bridge --ring--> the response
//! ```
//!
//! The shard only copies the body. The bridge verifies and parses it, which would take too long for
//! one step. A submitted request never runs its phases again, so no reload stores it twice.

#![forbid(unsafe_code)]

mod plan;
mod port;
mod submission;

use base::time::Nanos;
use http_codec::Framing;
use routing::config::RuleId;

pub use plan::EnqueuePlan;
pub use port::{BridgePort, CommitExtension, FilterId, Rejection, TaskPort, Ticket, task_ports};
pub use submission::Submission;

use super::ActiveConfig;
use super::body_stream::{BodyStream, Source};
use super::error::ProxyError;
use super::exchange::{Exchange, FOREVER, Wait};
use super::filter::{RequestEdits, push_line};
use super::phases::Stop;
use super::rule_phases::{PhaseContext, PhaseResult};
use super::views::BackendRequest;

/// How long a request waits for the commit of its task.
pub const COMMIT_TIMEOUT: Nanos = Nanos(5 * Nanos::SECOND.0);

/// What the bridge has done with a valid request.
#[derive(Debug)]
pub enum Accepted {
    /// Its task is committed as this run.
    Task(u64),
    /// It only tests the endpoint, and expects this text as the response.
    Challenge(String),
}

/// The result of a request, or the error that its client gets.
pub type TaskOutcome = Result<Accepted, ProxyError>;

impl Exchange {
    #[inline]
    fn enqueue_plan(&self) -> Option<&std::sync::Arc<EnqueuePlan>> {
        self.routing.filters.as_ref()?.plan.enqueue.as_ref()
    }

    /// Prepares the response for the outcome of the request's task, and returns its status.
    pub(super) fn conclude_task(&mut self, outcome: TaskOutcome) -> Result<u16, ProxyError> {
        match outcome.inspect_err(|error| self.add_retry_after(*error))? {
            Accepted::Task(run) => {
                self.record.set_run(run);
                let plan = self.enqueue_plan().ok_or(ProxyError::TasksUnavailable)?;

                let status = plan.settings.status;
                // Slack shows the body of a 200 to its user, or takes it for an error.
                let is_slack_reply = status == 200 && plan.settings.is_for_slack();
                if !matches!(status, 204 | 205) && !is_slack_reply {
                    self.set_own_body("application/json", &format!("{{\"run\": {run}}}\n"));
                }
                Ok(status)
            }
            Accepted::Challenge(text) => {
                self.set_own_body("text/plain", &text);
                Ok(200)
            }
        }
    }

    fn set_own_body(&mut self, content_type: &str, body: &str) {
        if let Some(filtering) = &mut self.routing.filters {
            filtering.state.response.add_default("Content-Type", content_type.as_bytes());
            filtering.stream = Some(BodyStream::new(Source::whole(body.as_bytes().into())));
        }
    }

    /// Tells the sender when to repeat a request that may succeed later.
    fn add_retry_after(&mut self, error: ProxyError) {
        let seconds: &[u8] = match error {
            ProxyError::TasksFull => b"10",
            ProxyError::TasksUnavailable | ProxyError::TasksBusy => b"1",
            _ => return,
        };
        push_line(&mut self.response.extra_headers, "Retry-After", seconds);
    }
}

impl ActiveConfig {
    /// Whether a rule has an Enqueue filter, and so needs the node's bridge.
    pub fn has_enqueue_filter(&self) -> bool {
        self.rule_plans.iter().flat_map(|rule| &rule.filters).any(|plan| plan.enqueue.is_some())
    }

    /// The `namespace/name` of the job for which a rule enqueues its requests.
    pub fn enqueue_job(&self, rule: RuleId) -> Option<&str> {
        let filters = self.rule_plans.get(rule.0 as usize)?.filters.as_ref()?;
        Some(&filters.enqueue.as_ref()?.job)
    }
}

/// The phase before the body is read: rejects a request whose head rules out a task.
#[inline]
pub(super) fn admit(cx: &PhaseContext<'_>) -> Result<(), ProxyError> {
    let Some(filters) = &cx.exchange.routing.filters else { return Ok(()) };
    let Some(plan) = &filters.plan.enqueue else { return Ok(()) };

    check_head(cx, plan, &filters.state.request)
}

#[inline(never)]
fn check_head(
    cx: &PhaseContext<'_>,
    plan: &EnqueuePlan,
    edits: &RequestEdits,
) -> Result<(), ProxyError> {
    let request = cx.client_request();

    let mut headers = BackendRequest::new(&request, edits).headers();
    if headers.any(|(name, _)| name.eq_ignore_ascii_case(b"corelane-task-id")) {
        return Err(ProxyError::TaskLoop);
    }
    if matches!(request.head.body, Framing::Length(len) if len > plan.max_body_bytes as u64) {
        return Err(ProxyError::BodyTooLarge);
    }

    let head = &cx.exchange.request.head;
    let mut codings = request.headers(b"content-encoding");
    let is_encoded = codings.any(|it| !it.is_empty() && !it.eq_ignore_ascii_case(b"identity"));
    if is_encoded || head.is_grpc || head.wants_upgrade {
        return Err(ProxyError::BodyNotText);
    }

    plan.read_signature(&request, cx.now).map(drop)
}

/// The phase after the body is read: hands the request to the bridge, and makes it wait.
#[inline]
pub(super) fn submit(cx: &mut PhaseContext<'_>, port: Option<&mut TaskPort>) -> PhaseResult {
    if cx.exchange.enqueue_plan().is_none() {
        return Ok(());
    }

    send_task(cx, port)
}

#[inline(never)]
fn send_task(cx: &mut PhaseContext<'_>, port: Option<&mut TaskPort>) -> PhaseResult {
    let deadline = cx.now.mono.after(COMMIT_TIMEOUT);
    let sent = Submission::from_request(cx, deadline).and_then(|submission| match port {
        Some(port) => port.send(submission),
        None => Err(ProxyError::TasksUnavailable),
    });
    if let Err(error) = sent {
        cx.exchange.add_retry_after(error);
        return Err(error.into());
    }

    // The body has been read on purpose, and no backend can be late.
    cx.exchange.request.head.has_requested_body = true;
    cx.exchange.deadlines.idle_timeout = FOREVER;
    Err(Stop::Wait(Wait::Commit(deadline)))
}
