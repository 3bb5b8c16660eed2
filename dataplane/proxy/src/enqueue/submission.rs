//! Copies what a task needs out of a request. The values are not validated yet.

use std::sync::Arc;

use base::time::Nanos;
use credentials::WebhookSignature;
use http_codec::Framing;
use routing::config::enqueue::IdSource;
use routing::config::template::{Part, Template, Variable};

use super::plan::EnqueuePlan;
use super::port::{FilterId, Ticket};
use crate::error::ProxyError;
use crate::exchange::Exchange;
use crate::filter::{Syntax, render};
use crate::rule_phases::PhaseContext;
use crate::views::{BackendRequest, ClientRequest};

/// A request that is to become a task.
#[derive(Debug)]
pub struct Submission {
    /// Leads the outcome back to the request.
    pub ticket: Ticket,
    /// The filter that has taken the request.
    pub plan: Arc<EnqueuePlan>,
    /// The monotonic time from which the client no longer waits.
    pub deadline: Nanos,
    /// The consumer, or else the name in the client's certificate; empty for an anonymous request.
    pub consumer: Vec<u8>,
    /// The result of the template `id`; empty if the request lacks a value for it.
    pub id: Vec<u8>,
    /// The value of each of the filter's `headers`, if the request has one.
    pub headers: Vec<Option<Vec<u8>>>,
    /// The value of each of the filter's `parameters`.
    pub parameters: Vec<Vec<u8>>,
    /// The whole body.
    pub body: Vec<u8>,
    signature: Option<WebhookSignature>,
}

impl Submission {
    pub(super) fn from_request(cx: &PhaseContext<'_>, deadline: Nanos) -> Result<Self, ProxyError> {
        let filters = cx.exchange.routing.filters.as_ref().ok_or(ProxyError::NoFilter)?;
        let plan = filters.plan.enqueue.as_ref().ok_or(ProxyError::NoFilter)?;
        let body = whole_body(cx.exchange, cx.routed.incoming.head.body, plan.max_body_bytes)?;

        let request = cx.client_request();
        let edited = BackendRequest::new(&request, &filters.state.request);
        let settings = &plan.settings;
        let headers = settings.headers.iter().map(|name| header(edited, name));
        let parameters = settings.parameters.iter().map(|(_, it)| rendered(it, &request));
        let id = match &settings.id {
            Some(IdSource::Template(id)) if !lacks_value(id, &request) => rendered(id, &request),
            _ => Vec::new(),
        };

        Ok(Self {
            ticket: Ticket::new(
                cx.routed.incoming.id,
                FilterId::of(plan),
                body.len() + request.head.len,
            ),
            plan: plan.clone(),
            deadline,
            consumer: caller(&request).into(),
            id,
            headers: headers.collect(),
            parameters: parameters.collect(),
            body,
            signature: plan.read_signature(&request, cx.now)?,
        })
    }

    /// Whether the body has the signature that the filter needs, if it needs one.
    pub fn is_authentic(&self) -> bool {
        self.signature.as_ref().is_none_or(|it| self.plan.keys.verify(it, &self.body))
    }
}

/// Copies the body, since an error route may still need it.
fn whole_body(
    exchange: &Exchange,
    framing: Framing,
    max_bytes: usize,
) -> Result<Vec<u8>, ProxyError> {
    let request = &exchange.request;
    let kept = exchange.routing.reroute.as_ref().map_or(&[][..], |state| state.kept_body());
    let in_memory = kept.len() + request.early_body.data.len();
    let len = match framing {
        Framing::Length(len) => len as usize,
        _ => request.head.buffered_len.map_or(in_memory, |len| len as usize),
    };
    let has_ended = request.is_complete || request.early_body.has_ended;

    if len > max_bytes {
        Err(ProxyError::BodyTooLarge)
    } else if has_ended && in_memory == len {
        Ok([kept, &request.early_body.data].concat())
    } else if has_ended || request.body_bytes > 0 {
        // An earlier rule has taken a part of the body.
        Err(ProxyError::BodyNotKept)
    } else {
        // Buffering has run out of memory.
        Err(ProxyError::TasksBusy)
    }
}

fn caller<'a>(request: &ClientRequest<'a>) -> &'a [u8] {
    match request.identity.consumer() {
        [] => request.identities.first().map_or(&[][..], |name| name.as_bytes()),
        consumer => consumer,
    }
}

/// All lines of a header as one list.
fn header(request: BackendRequest<'_>, name: &str) -> Option<Vec<u8>> {
    let lines = request.headers().filter(|(own, _)| own.eq_ignore_ascii_case(name.as_bytes()));
    let values: Vec<&[u8]> = lines.map(|(_, value)| value).collect();
    (!values.is_empty()).then(|| values.join(&b", "[..]))
}

fn rendered(template: &Template, request: &ClientRequest<'_>) -> Vec<u8> {
    let mut text = Vec::new();
    render(template, (request, Syntax::HeaderValue), |_| b"", &mut text);
    text
}

/// Whether a variable of a template is empty. All such requests would get the same
/// ID, and all but the first would be dropped as repetitions.
fn lacks_value(template: &Template, request: &ClientRequest<'_>) -> bool {
    template.0.iter().any(|part| match part {
        // This one only continues a path.
        Part::Variable(Variable::Search) | Part::Text(_) => false,
        _ => rendered(&Template(vec![part.clone()]), request).is_empty(),
    })
}
