//! The phase that makes a request's dry runs before a backend, a task or a file gets it.

use std::task::Poll;

use super::walk::DryResponse;
use super::{Delivery, DryRuns, End, OtherPaths, PathKind, Subject};
use crate::body_stream::BodyStream;
use crate::error::ProxyError;
use crate::exchange::{FOREVER, Wait};
use crate::filtering::FilterRuntime;
use crate::matching::Forwarded;
use crate::path_readings::PathMatcher;
use crate::phases::{Incoming, Stop};
use crate::policy::judged_paths::JudgedPaths;
use crate::reroute::Trail;
use crate::rule_phases::{PhaseContext, PhaseResult};

/// Size of the paths above which the buffers are not kept for another request.
const KEPT_BYTES: usize = 4 << 10;

/// The part of a request's holdings for its dry runs. It stays with the exchange's slot for reuse.
#[derive(Debug, Default)]
pub(crate) struct HeldDryRuns {
    state: Option<Box<State>>,
    /// Whether the request has used `state`. Most have only one path, and do not.
    is_used: bool,
}

#[derive(Debug, Default)]
struct State {
    runs: DryRuns,
    delivery: Delivery,
}

impl HeldDryRuns {
    /// The request's other paths, to which the caller adds one.
    pub(crate) fn paths(&mut self) -> &mut OtherPaths {
        self.is_used = true;
        &mut self.state.get_or_insert_default().runs.paths
    }

    /// Whether a path has yet to pass its dry run.
    #[inline]
    pub(crate) fn has_pending(&self) -> bool {
        self.is_used && self.state.as_ref().is_some_and(|state| state.runs.paths.has_pending())
    }

    /// The delivery for which the dry runs are waiting, if they are.
    #[inline]
    pub(crate) fn interrupted_delivery(&self) -> Option<Delivery> {
        let state = self.state.as_ref().filter(|state| self.is_used && state.runs.is_waiting())?;
        Some(state.delivery)
    }

    /// The dry runs, if they wait for the lookup of a file or for a script.
    pub(crate) fn waiting(&mut self) -> Option<&mut DryRuns> {
        self.state.as_mut().map(|state| &mut state.runs).filter(|runs| runs.is_waiting())
    }

    /// Forgets what the current rule has added, since the request begins it again.
    #[inline]
    pub(crate) fn restart_rule(&mut self) {
        if self.is_used
            && let Some(state) = &mut self.state
        {
            state.runs.abandon_walk();
            state.runs.paths.restart_rule();
        }
    }

    /// Follows the step that `trail` has just taken.
    pub(crate) fn leave_rule(&mut self, trail: &Trail) {
        if self.is_used || trail.has_unmatched_path() {
            self.paths().leave_rule(trail);
        }
    }

    /// Forgets everything, and keeps small buffers for another request.
    #[inline]
    pub(crate) fn release(&mut self) {
        if self.is_used {
            self.release_state();
        }
    }

    fn release_state(&mut self) {
        self.is_used = false;
        self.state.take_if(|state| state.runs.capacity() > KEPT_BYTES);

        if let Some(state) = &mut self.state {
            state.runs.abandon_walk();
            state.runs.paths.clear();
        }
    }
}

/// Begins or continues the dry runs of the request's pending paths.
#[inline]
pub(crate) fn judge_pending(
    cx: &mut PhaseContext<'_>,
    filters: &mut FilterRuntime,
    delivery: Delivery,
) -> PhaseResult {
    if cx.exchange.holdings.dry_runs.has_pending() { judge(cx, filters, delivery) } else { Ok(()) }
}

#[inline(never)]
fn judge(
    cx: &mut PhaseContext<'_>,
    filters: &mut FilterRuntime,
    delivery: Delivery,
) -> PhaseResult {
    let Some(mut state) = cx.exchange.holdings.dry_runs.state.take() else { return Ok(()) };

    state.delivery = delivery;

    let result = match advance(cx, &mut state, filters) {
        Poll::Ready(Ok(())) => {
            if let Some(filtering) = &mut cx.exchange.routing.filters {
                filtering.state.sibling.is_closed |= state.runs.take_closed_sibling();
            }
            Ok(())
        }
        Poll::Ready(Err(end)) => {
            let kind = state.runs.refused_path().map_or(PathKind::Built, |(_, kind)| kind);
            Err(refuse(cx, filters, end, kind))
        }
        Poll::Pending => {
            // The state of the filters tells a resumed request from a restarted one.
            filters.begin_even_if_empty(cx);
            cx.apply_timeouts();

            let wait = state.runs.wait.unwrap_or(Wait::FileLookup);
            if matches!(wait, Wait::Script(_)) {
                cx.exchange.deadlines.idle_timeout = FOREVER;
            }
            Err(Stop::Wait(wait))
        }
    };

    cx.exchange.holdings.dry_runs.state = Some(state);
    cx.exchange.set_policies_passed(result.is_ok());
    result
}

fn advance(
    cx: &PhaseContext<'_>,
    state: &mut State,
    filters: &mut FilterRuntime,
) -> Poll<Result<(), End>> {
    let PhaseContext { served, routed, .. } = *cx;
    let Incoming { id, bytes, head, peer } = routed.incoming;
    let request = cx.client_request();
    let trail = cx.exchange.trail();

    let client_target = trail.and_then(Trail::client_target);
    let headers = &Forwarded { bytes, head, fields: &cx.scratch.fields, client_target };
    let mut matcher = PathMatcher { served, port: routed.port, request: routed.query, headers };
    matcher.request.query = request.uri.query.unwrap_or_default();

    let subject = Subject {
        paths: JudgedPaths { matcher, rule: routed.rule, trail },
        request,
        delivery: state.delivery,
        backend: cx.exchange.routing.filters.as_ref().and_then(|filtering| filtering.backend),
        client_ip: cx.exchange.client_ip,
        peer_ip: peer.ip,
        exchange: id,
        now: cx.now,
        phase: Some(cx),
    };
    state.runs.advance(&subject, &mut filters.services)
}

/// Gives the request the error or the response for a path that its dry run has refused.
#[cold]
fn refuse(
    cx: &mut PhaseContext<'_>,
    filters: &mut FilterRuntime,
    end: End,
    kind: PathKind,
) -> Stop {
    let error = end.error(kind);

    match end {
        End::Response(DryResponse { status, content: Some(response), .. }) => {
            filters.begin_even_if_empty(cx);
            cx.exchange.response.extra_headers.extend_from_slice(&response.extra_headers);

            if let Some(filtering) = &mut cx.exchange.routing.filters {
                filtering.state.response.extend(&response.headers);
                filtering.stream = response.body.map(BodyStream::new);
            }
            return Stop::Respond(status);
        }
        End::Denied(Some(policy)) => cx.exchange.record.denied_by = Some(policy),
        _ => {}
    }
    Stop::Fail(error.unwrap_or(ProxyError::Denied))
}
