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

use super::body_stream::{BodyStream, Source};
use super::error::ProxyError;
use super::exchange::{Exchange, ExchangeId, FOREVER, Wait};
use super::filter::push_line;
use super::phases::Stop;
use super::rule_phases::{PhaseContext, PhaseResult};
use super::views::BackendRequest;
use super::{ActiveConfig, HttpProxy};

/// How long a request waits for the commit of its task.
pub const COMMIT_TIMEOUT: Nanos = Nanos(5 * Nanos::SECOND.0);

/// How often a request checks whether the extension of its deadline still holds.
const EXTENSION_STEP: Nanos = Nanos::SECOND;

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
    let request = cx.client_request();

    let mut headers = BackendRequest::new(&request, &filters.state.request).headers();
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

impl HttpProxy {
    /// Whether the bridge has the outcome of a task. This must be polled, since an outcome wakes the
    /// shard without an I/O event.
    #[inline]
    pub fn has_task_outcomes(&self) -> bool {
        self.tasks.as_ref().is_some_and(TaskPort::has_outcome)
    }

    /// Responds to the requests whose tasks have an outcome.
    #[inline]
    pub(super) fn receive_task_outcomes(&mut self) {
        while let Some((id, outcome)) = self.tasks.as_mut().and_then(TaskPort::next_outcome) {
            self.conclude_task(id, outcome);
        }
    }

    /// Tells the bridge about an error response, if the request was meant to become a task.
    pub(super) fn report_rejected_task(&mut self, id: ExchangeId, error: ProxyError) {
        let plan = self.exchanges.peek(id).and_then(Exchange::enqueue_plan);

        if let Some((plan, port)) = plan.zip(self.tasks.as_mut()) {
            port.report(Rejection { plan: plan.clone(), error });
        }
    }

    /// Gives up on the commit of a task, unless an upgrade has extended its deadline.
    pub(super) fn commit_timed_out(&mut self, id: ExchangeId) {
        let now = self.now.mono;
        let extended = self.tasks.as_ref().map(TaskPort::extended_deadline);
        let Some(deadline) = extended.filter(|deadline| *deadline > now) else {
            return self.conclude_task(id, Err(ProxyError::TasksUnavailable));
        };

        if let Some(exchange) = self.exchanges.get(id) {
            exchange.routing.wait = Some(Wait::Commit(deadline.min(now.after(EXTENSION_STEP))));
        }
        self.arm_exchange(id);
    }

    /// Responds to a request that waits for the commit of its task.
    fn conclude_task(&mut self, id: ExchangeId, outcome: TaskOutcome) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        if exchange.routing.wait.take_if(|wait| matches!(wait, Wait::Commit(_))).is_none() {
            return;
        }
        self.io.buffers.put(&mut exchange.routing.held_head);
        exchange.deadlines.last_progress = self.now.mono;

        let status = match outcome {
            Ok(Accepted::Task(run)) => {
                exchange.record.set_run(run);
                let Some(plan) = exchange.enqueue_plan() else { return };

                let status = plan.settings.status;
                // Slack shows the body of a 200 to its user, or takes it for an error.
                let is_slack_reply = status == 200 && plan.settings.is_for_slack();
                if !matches!(status, 204 | 205) && !is_slack_reply {
                    exchange.set_own_body("application/json", &format!("{{\"run\": {run}}}\n"));
                }
                status
            }
            Ok(Accepted::Challenge(text)) => {
                exchange.set_own_body("text/plain", &text);
                200
            }
            Err(error) => {
                exchange.add_retry_after(error);
                return self.respond_with_error(id, error);
            }
        };
        self.respond_locally(id, Ok(status));
    }
}
