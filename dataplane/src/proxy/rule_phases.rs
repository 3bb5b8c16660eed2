//! The phases of a request's rule, in their order.
//!
//! Each phase is a type with its own state, and sees the request through a [`PhaseContext`]. After a
//! wait, all phases run again from the first one, and skip the work that they have done.
//!
//! A request has two views. [`Routed`] is the request as the client sent it, and the filters' edits
//! turn it into the request that the backend gets. Policies judge the client's view, and then the
//! path of each rewrite. The cache reads both views.

#![forbid(unsafe_code)]

use std::sync::Arc;

use shards::command::Shard;
use shards::time::Now;

use super::auth::Authenticator;
use super::cache::ShardCache;
use super::error::ProxyError;
use super::exchange::{Exchange, Wait};
use super::filter::{FilterPlan, Request};
use super::filtering::{FilterRuntime, FilterStep};
use super::observe::request_id::Random;
use super::phases::{RequestAction, Resume, Routed};
use super::policy::access::AccessCheck;
use super::policy::limit_check::LimitCheck;
use super::policy::limit_headers;
use super::policy::limits::Buckets;
use super::state::Scratch;
use super::{ActiveConfig, HttpProxy};
use crate::telemetry::ProxyStats;

/// The result of a phase: `None` if the request continues to the next one.
pub(super) type PhaseResult = Result<Option<RequestAction>, ProxyError>;

/// A routed request, and the resources of its shard that all phases use.
pub(super) struct PhaseContext<'a> {
    pub(super) routed: &'a Routed<'a>,
    pub(super) served: &'a ActiveConfig,
    pub(super) exchange: &'a mut Exchange,
    pub(super) scratch: &'a mut Scratch,
    pub(super) random: &'a mut Random,
    pub(super) stats: &'a ProxyStats,
    pub(super) now: Now,
}

/// The path and query of one view of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestTarget<'a> {
    pub(super) path: &'a [u8],
    pub(super) query: Option<&'a [u8]>,
}

/// Selects the AccessPolicies and limits that a phase applies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Those with `beforeAuthentication`.
    BeforeAuthentication,
    All,
}

impl Stage {
    pub(super) fn includes(self, is_before_authentication: bool) -> bool {
        self == Self::All || is_before_authentication
    }
}

/// The phases of a shard, borrowed for one request.
pub(super) struct RulePhases<'a> {
    cx: PhaseContext<'a>,
    auth: Authenticator<'a>,
    limits: LimitCheck<'a>,
    filters: &'a mut FilterRuntime,
    cache: &'a mut ShardCache,
    is_draining: bool,
}

impl HttpProxy {
    /// Borrows the phases for a request. `None` if its exchange is closed.
    #[inline]
    pub(super) fn rule_phases<'a>(
        &'a mut self,
        shard: &'a mut Shard,
        routed: &'a Routed<'a>,
    ) -> Option<RulePhases<'a>> {
        let is_logged = self.observers.log.is_on();
        Some(RulePhases {
            cx: PhaseContext {
                routed,
                served: self.served.get(),
                exchange: self.exchanges.get(routed.incoming.id)?,
                scratch: &mut self.scratch,
                random: &mut self.random,
                stats: &self.stats,
                now: self.now,
            },
            auth: Authenticator::new(&mut self.auth, &mut self.subrequests, is_logged),
            limits: LimitCheck::new(Buckets::of(shard), &mut self.limit_checks),
            filters: &mut self.filters,
            cache: &mut self.cache,
            is_draining: self.draining,
        })
    }
}

impl RulePhases<'_> {
    /// Takes the request through all phases of its rule. Returns `None` if it needs a backend.
    /// `has_endpoint` says that it has passed them before, and has only waited for that endpoint.
    #[inline]
    pub(super) fn run(&mut self, resume: Resume, has_endpoint: bool) -> PhaseResult {
        if let Resume::LimitChecked(reply) = resume {
            self.limits.receive(&mut self.cx, reply);
        }
        if self.cx.served.has_access_policies {
            if let Some(next) = self.run_early_checks()? {
                return Ok(Some(next));
            }
            if let Some(next) = self.auth.authenticate(&mut self.cx, self.filters)? {
                return Ok(Some(next));
            }
            AccessCheck::new(&mut self.cx).check_request(Stage::All)?;
        }
        self.cache.prepare_invalidation(&mut self.cx);
        self.cx.routed.check_body_length(self.cx.served)?;
        if has_endpoint {
            return Ok(None);
        }
        if let Some(next) = self.charge_limits(self.cx.routed.target(), Stage::All)? {
            return Ok(Some(next));
        }
        if self.cx.plan().is_none_or(|plan| !plan.has_filters) {
            return Ok(None);
        }
        if let Some(next) = self.run_filters(matches!(resume, Resume::Delayed))? {
            return Ok(Some(next));
        }
        self.cache.consult(&mut self.cx, self.is_draining)
    }

    /// Gives a rejected request the response headers and error pages of its rule.
    pub(super) fn prepare_error(&mut self) {
        self.filters.begin(&mut self.cx);
        self.edit_limit_headers();
    }

    /// Lets the response filters remove the headers that the rule's limits have added so far.
    #[inline]
    pub(super) fn edit_limit_headers(&mut self) {
        let Exchange { routing, response, .. } = &mut *self.cx.exchange;
        if let Some(filters) =
            routing.filters.as_ref().filter(|it| it.state.response.has_removals())
        {
            limit_headers::remove_fields(&mut response.extra_headers, &filters.state.response);
        }
    }

    fn run_early_checks(&mut self) -> PhaseResult {
        let routed = self.cx.routed;
        let auth = self.cx.served.auth(routed.rule).filter(|auth| auth.has_early_checks);
        let Some(auth) = auth else { return Ok(None) };
        auth.omit_forged_headers(&mut self.cx.scratch.fields, routed.incoming.bytes);
        AccessCheck::new(&mut self.cx).check_request(Stage::BeforeAuthentication)?;
        self.charge_limits(routed.target(), Stage::BeforeAuthentication)
    }

    fn charge_limits(&mut self, target: RequestTarget<'_>, stage: Stage) -> PhaseResult {
        let is_admitted = self.limits.charge(&mut self.cx, target, stage)?;
        Ok((!is_admitted).then_some(RequestAction::Wait(Wait::LimitCheck)))
    }

    fn run_filters(&mut self, is_delayed: bool) -> PhaseResult {
        loop {
            let target = match self.filters.run(&mut self.cx, is_delayed)? {
                FilterStep::Done(next) => return Ok(next),
                FilterStep::Rewritten(target) => target,
            };
            let result = self.check_rewrite(RequestTarget::parse(&target));
            if let Some(filtering) = &mut self.cx.exchange.routing.filters {
                filtering.return_target(target, matches!(result, Ok(None)));
            }
            if let Some(next) = result? {
                return Ok(Some(next));
            }
        }
    }

    /// Applies the policies that depend on the path to the result of a rewrite, so that no rewrite
    /// leads past one of them.
    fn check_rewrite(&mut self, target: RequestTarget<'_>) -> PhaseResult {
        if self.cx.served.has_access_policies {
            AccessCheck::new(&mut self.cx).check_rewrite(target.path)?;
            if let Some(next) = self.auth.check_rewrite(&mut self.cx, self.filters, target)? {
                return Ok(Some(next));
            }
        }
        self.charge_limits(target, Stage::All)
    }
}

impl<'a> PhaseContext<'a> {
    /// The filters and policies of the request's rule.
    #[inline]
    pub(super) fn plan(&self) -> Option<&'a Arc<FilterPlan>> {
        self.served.rule_plans[self.routed.rule.0 as usize].filters.as_ref()
    }

    /// The request as the client sent it, with the caller.
    pub(super) fn client_request(&self) -> Request<'_> {
        self.routed.for_filters(self.served, &self.scratch.fields, self.exchange)
    }

    /// Starts the timeouts of the request's rule.
    pub(super) fn apply_timeouts(&mut self) {
        self.exchange.deadlines.apply(self.served.rule_plans[self.routed.rule.0 as usize].timeouts);
    }
}

impl<'a> RequestTarget<'a> {
    /// Splits a path with an optional query.
    pub(super) fn parse(target: &'a [u8]) -> Self {
        let mut parts = target.splitn(2, |byte| *byte == b'?');
        Self { path: parts.next().unwrap_or_default(), query: parts.next() }
    }

    /// Appends the path, and the query with its question mark.
    pub(super) fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.path);
        if let Some(query) = self.query {
            out.push(b'?');
            out.extend_from_slice(query);
        }
    }
}
