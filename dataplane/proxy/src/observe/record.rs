//! What is kept of a request for its log line and its span.

use std::sync::Arc;

use http_codec::RequestHead;
use routing::route::{RouteMatch, query};

use super::access_log;
use super::request_id::RequestId;
use super::traces::{self, Traces};
use crate::ActiveConfig;
use crate::buffers::Buffers;
use crate::cache::CacheOutcome;
use crate::filter::FilterPlan;

/// A reference to an AccessPolicy: the precomputed filters and policies of a rule, and the policy's
/// index among them.
pub(crate) type PolicyRef = (Arc<FilterPlan>, usize);

/// The log line and the span of a request. Their first parts are written while the request head is
/// still available.
#[derive(Debug, Default)]
pub(crate) struct Record {
    /// The unfinished access log line. Empty without an access log.
    pub(super) line: Vec<u8>,
    /// The unfinished trace span. Empty unless the request is sampled.
    pub(super) span: Vec<u8>,
    pub(super) span_id: u64,
    /// The request's method, host, path and query, saved for `corelane tap` (live request
    /// inspection). Empty unless a tap was active when the request began.
    pub(super) tapped: Vec<u8>,
    has_route: bool,
    /// The `cause` to log for a rejection that is not a `ProxyError`, such as a fault injection
    /// abort.
    pub(crate) cause: Option<&'static str>,
    /// How the response cache handled the request, if its rule has a Cache filter.
    pub(crate) cache: Option<CacheOutcome>,
    pub(crate) denied_by: Option<PolicyRef>,
    /// The first AccessPolicy in `dryRun` mode that would have denied the request.
    pub(crate) dry_run_denied_by: Option<PolicyRef>,
}

impl Record {
    #[inline]
    pub(crate) fn release(&mut self, buffers: &mut Buffers) {
        buffers.put(&mut self.line);
        buffers.put(&mut self.span);
        buffers.put(&mut self.tapped);
    }

    /// Removes the query from the log line. Used before routing, since the query parameters to
    /// redact are only known once a rule has matched.
    pub(crate) fn omit_query(&mut self, path: &[u8]) {
        access_log::replace_path(&mut self.line, path);
    }

    /// Records the first rule that the request has matched. `text` is a scratch buffer.
    #[inline]
    pub(crate) fn set_route(
        &mut self,
        served: &ActiveConfig,
        found: RouteMatch,
        (bytes, head): (&[u8], &RequestHead),
        text: &mut Vec<u8>,
    ) {
        let config = &served.config;
        if std::mem::replace(&mut self.has_route, true) {
            return; // the request has waited and is matched again
        }
        if !self.line.is_empty() {
            if let Some(options) = served.options(found.rule)
                && !options.redacted_query.is_empty()
                && let Some(query) = head.target.query
            {
                text.extend_from_slice(head.target.path(bytes));
                push_redacted_query(text, query.of(bytes), &options.redacted_query);
                access_log::replace_path(&mut self.line, text);
                text.clear();
            }
            access_log::text_field(
                &mut self.line,
                b",\"route\":\"",
                config.rule(found.rule).route_bytes(),
            );
        }
        if !self.span.is_empty() {
            Traces::set_route(&mut self.span, found.path(config));
        }
    }

    /// Records the run of the task that an Enqueue filter has stored.
    pub(crate) fn set_run(&mut self, run: u64) {
        if !self.line.is_empty() {
            self.line.extend_from_slice(b",\"run\":");
            http_codec::write::decimal(&mut self.line, run);
        }
    }

    /// Appends the decisions of the cache and of the AccessPolicies to the log line.
    pub(super) fn write_decisions(&mut self) {
        let line = &mut self.line;
        if let Some(outcome) = self.cache {
            access_log::text_field(line, b",\"cache\":\"", outcome.label().as_bytes());
        }
        if let Some((plan, index)) = &self.denied_by {
            access_log::text_field(
                line,
                b",\"denied_by\":\"",
                plan.access[*index].policy.as_bytes(),
            );
        }
        if let Some((plan, index)) = &self.dry_run_denied_by {
            let policy = plan.access[*index].policy.as_bytes();
            access_log::text_field(line, b",\"dry_run_denied_by\":\"", policy);
        }
    }

    /// The `traceparent` header line for the backend.
    pub(crate) fn traceparent(
        &self,
        id: &RequestId,
        received: Option<&[u8]>,
    ) -> [u8; traces::LINE] {
        traces::line((id, self.span_id), received, !self.span.is_empty())
    }
}

/// Appends a query with its question mark, without the values of the parameters in `names`.
fn push_redacted_query(out: &mut Vec<u8>, query: &[u8], names: &[String]) {
    for (n, parameter) in query.split(|byte| *byte == b'&').enumerate() {
        out.push(if n == 0 { b'?' } else { b'&' });
        let mut values = names.iter().flat_map(|name| query::values(parameter, name.as_bytes()));
        match values.find(|value| !value.is_empty()) {
            Some(value) => {
                out.extend_from_slice(&parameter[..parameter.len() - value.len()]);
                out.extend_from_slice(b"REDACTED");
            }
            None => out.extend_from_slice(parameter),
        }
    }
}
