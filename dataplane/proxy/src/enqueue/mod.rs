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

pub use plan::EnqueuePlan;
pub use port::{BridgePort, FilterId, TaskPort, Ticket, task_ports};
pub use submission::Submission;

use super::body_stream::{BodyStream, Source};
use super::error::ProxyError;
use super::exchange::{Exchange, ExchangeId, FOREVER, Wait};
use super::filter::push_line;
use super::phases::Stop;
use super::rule_phases::{PhaseContext, PhaseResult};
use super::views::BackendRequest;
use super::{ActiveConfig, HttpProxy};
use plan::MAX_BODY_BYTES;

/// How long a request waits for the commit of its task.
pub const COMMIT_TIMEOUT: Nanos = Nanos(5 * Nanos::SECOND.0);

/// The run of a committed task, or the error that its client gets.
pub type TaskOutcome = Result<u64, ProxyError>;

impl Exchange {
    #[inline]
    fn enqueue_plan(&self) -> Option<&std::sync::Arc<EnqueuePlan>> {
        self.routing.filters.as_ref()?.plan.enqueue.as_ref()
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
    if matches!(request.head.body, Framing::Length(len) if len > MAX_BODY_BYTES as u64) {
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

    /// Responds to a request that waits for the commit of its task.
    pub(super) fn conclude_task(&mut self, id: ExchangeId, outcome: TaskOutcome) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        if exchange.routing.wait.take_if(|wait| matches!(wait, Wait::Commit(_))).is_none() {
            return;
        }
        self.io.buffers.put(&mut exchange.routing.held_head);
        exchange.deadlines.last_progress = self.now.mono;

        let run = match outcome {
            Ok(run) => run,
            Err(error) => {
                exchange.add_retry_after(error);
                return self.respond_with_error(id, error);
            }
        };
        exchange.record.set_run(run);

        let Some(status) = exchange.enqueue_plan().map(|plan| plan.settings.status) else { return };
        if let Some(filtering) = &mut exchange.routing.filters
            && !matches!(status, 204 | 205)
        {
            let body = format!("{{\"run\": {run}}}\n");
            filtering.state.response.add_default("Content-Type", b"application/json");
            filtering.stream = Some(BodyStream::new(Source::whole(body.as_bytes().into())));
        }
        self.respond_locally(id, Ok(status));
    }
}
