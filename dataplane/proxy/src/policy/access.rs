//! The `access` phase: enforces the AccessPolicies of a request's rule, and keeps the request from
//! evading the policies of other rules. `dry_run` does the same for their filters.
//!
//! `routing::config::access` evaluates one policy, and `judged_paths` lists the paths to which the
//! policies apply.

#![forbid(unsafe_code)]

use driver::telemetry::ProxyStats;
use routing::config::access::Caller;
use routing::identity::ANONYMOUS;

use super::judged_paths::{JudgedPath, JudgedPaths, Scope};
use crate::auth::Authentication;
use crate::error::ProxyError;
use crate::exchange::Exchange;
use crate::filter::RequestEdits;
use crate::matching::Forwarded;
use crate::path_readings::PathMatcher;
use crate::phases::{Incoming, Routed};
use crate::reroute::Trail;
use crate::rule_phases::{PhaseContext, Stage};
use crate::state::Scratch;
use crate::views::RequestTarget;

const LOG_TARGET: &str = "dataplane::proxy::access";

/// The AccessPolicies of a configuration, applied to one request.
pub(crate) struct AccessCheck<'c, 'a> {
    cx: &'c mut PhaseContext<'a>,
}

/// Applies the policies of one rule to one path.
struct Enforcer<'a> {
    paths: &'a JudgedPaths<'a>,
    routed: &'a Routed<'a>,
    exchange: &'a mut Exchange,
    stats: &'a ProxyStats,
    stage: Stage,
    /// Whether the path may belong to an internal rule, because the client has not chosen it.
    may_be_internal: bool,
}

impl<'c, 'a> AccessCheck<'c, 'a> {
    #[inline]
    pub(crate) fn new(cx: &'c mut PhaseContext<'a>) -> Self {
        Self { cx }
    }

    /// Rejects a request if a policy denies the path in the client's view.
    #[inline]
    pub(crate) fn check_request(self, stage: Stage) -> Result<(), ProxyError> {
        let routed = self.cx.routed;
        let has_scripts_to_evade = routed.is_ambiguous && self.cx.served.has_request_scripts;
        if !self.cx.served.has_access_policies && !has_scripts_to_evade {
            return Ok(());
        }

        self.judge(stage, |paths, alias, enforcer| {
            paths.of_request(routed.preserved_path(), alias, |judged| {
                enforcer.enforce(judged)?;

                let scripts = enforcer.exchange.holdings.scripts.get();
                let is_evading = stage == Stage::All && paths.evades_script(&judged, scripts);
                if is_evading { Err(ProxyError::Denied) } else { Ok(()) }
            })?;

            let unmatched = paths.trail.filter(|trail| trail.has_unmatched_path());
            if let Some(trail) = unmatched.filter(|_| stage == Stage::All) {
                enforcer.may_be_internal = trail.is_path_literal();
                paths.of_rewritten_path(routed.target(), alias, |path| enforcer.enforce(path))?;
            }
            Ok(())
        })
    }

    /// Checks the AccessPolicies for the path in the backend's view. Rejects the request if the
    /// client could not have requested that path from the backend directly.
    pub(crate) fn check_rewrite(self, target: RequestTarget<'_>) -> Result<(), ProxyError> {
        self.judge_built_path(|paths, alias, enforcer| {
            let filters = enforcer.exchange.routing.filters.as_ref();
            enforcer.may_be_internal = filters.is_some_and(|it| it.state.request.is_literal_path);
            paths.of_rewritten_path(target, alias, |path| enforcer.enforce(path))
        })
    }

    /// Rejects a request for a static file if an AccessPolicy denies the file's alternative `path`,
    /// such as that of a directory's index file.
    pub(crate) fn check_file(self, path: &[u8], edits: &RequestEdits) -> Result<(), ProxyError> {
        let is_rewritten = !edits.target.is_empty();
        self.judge_built_path(|paths, alias, enforcer| {
            // The configuration names the index file of a directory.
            enforcer.may_be_internal = enforcer.routed.path.ends_with(b"/");
            paths.of_other_path(path, Scope::NamingPath, alias, |judged| {
                enforcer.enforce(JudgedPath { is_derived: is_rewritten, ..judged })
            })
        })
    }

    /// Whether the policies allow the `path` of a precompressed sibling. A denial is not the request's.
    pub(crate) fn allows_sibling(self, path: &[u8]) -> bool {
        let verdict = self.judge_built_path(|paths, alias, enforcer| {
            enforcer.may_be_internal = true;
            let verdict =
                paths.of_other_path(path, Scope::NamingPath, alias, |it| enforcer.enforce(it));

            enforcer.exchange.record.denied_by = None;
            verdict
        });
        verdict.is_ok()
    }

    /// Rejects a request if a policy denies the `path` by which a FastCGI application routes it.
    pub(crate) fn check_application_path(self, path: &[u8]) -> Result<(), ProxyError> {
        self.judge_built_path(|paths, alias, enforcer| {
            paths.of_application_path(path, alias, |judged| enforcer.enforce(judged))
        })
    }

    #[inline]
    fn judge_built_path(
        self,
        check: impl FnOnce(&JudgedPaths<'_>, &mut Vec<u8>, &mut Enforcer<'_>) -> Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        if self.cx.served.has_access_policies { self.judge(Stage::All, check) } else { Ok(()) }
    }

    #[inline]
    fn judge(
        self,
        stage: Stage,
        check: impl FnOnce(&JudgedPaths<'_>, &mut Vec<u8>, &mut Enforcer<'_>) -> Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        let PhaseContext { served, routed, stats, .. } = *self.cx;
        let Incoming { bytes, head, .. } = routed.incoming;
        let Scratch { fields, text, .. } = &mut *self.cx.scratch;

        // The trail is borrowed apart from the exchange, in which the checks record their denials.
        let reroute = self.cx.exchange.routing.reroute.take();
        let trail = reroute.as_ref().map(|state| &state.trail).filter(|it| it.is_rerouted());
        let client_target = trail.and_then(Trail::client_target);
        let headers = &Forwarded { bytes, head, fields, client_target };
        let matcher = PathMatcher { served, port: routed.port, request: routed.query, headers };
        let paths = &JudgedPaths { matcher, rule: routed.rule, trail };

        let exchange = &mut *self.cx.exchange;
        let mut enforcer =
            Enforcer { paths, routed, exchange, stats, stage, may_be_internal: false };
        let verdict = check(paths, text, &mut enforcer);

        text.clear();
        self.cx.exchange.routing.reroute = reroute;
        verdict
    }
}

impl Enforcer<'_> {
    fn enforce(&mut self, judged: JudgedPath<'_>) -> Result<(), ProxyError> {
        let JudgedPath { rule, path, original: original_path, .. } = judged;
        let Self { paths, routed, .. } = *self;
        let exchange = &mut *self.exchange;
        let Some(plan) = &paths.matcher.served.rule_plans[rule.0 as usize].filters else {
            return Ok(());
        };
        let method = routed.query.method;
        if !self.may_be_internal && paths.is_hidden(&judged) {
            return Err(ProxyError::NoPath);
        }
        // A path that belongs to another rule must not be a way around that rule's authentication.
        if rule != routed.rule
            && self.stage == Stage::All
            && judged.needs_authentication_of_rule()
            && paths.evaded_auth(rule, judged.is_derived).is_some()
        {
            return Err(ProxyError::Denied);
        }
        let is_preflight = exchange.is_exempt_preflight();
        let identity =
            exchange.routing.auth.as_deref().map_or(&ANONYMOUS, Authentication::identity);
        let caller = Caller {
            ip: exchange.client_ip,
            identity,
            identities: exchange.peer.identities(),
            method,
            path,
            original_path,
        };
        for (index, access) in plan.access.iter().enumerate() {
            if let Some(required) = access.client_auth {
                exchange.peer.check_client_auth(required)?;
            }
            let ip = if access.uses_peer_address { exchange.peer.ip } else { caller.ip };
            let caller = Caller { ip, ..caller };
            if !judged.concerns(access)
                || !self.stage.includes(access.is_before_authentication)
                || is_preflight && access.uses_identity()
                || access.allows(&caller)
            {
                continue;
            }
            if !access.is_dry_run {
                exchange.record.denied_by = Some((plan.clone(), index));
                return Err(ProxyError::Denied);
            }
            if exchange.record.dry_run_denied_by.is_none() {
                exchange.record.dry_run_denied_by = Some((plan.clone(), index));
                self.stats.would_deny.add(1);
                tracing::debug!(
                    target: LOG_TARGET, policy = access.policy,
                    client = %caller.ip,
                    method = %method.escape_ascii(),
                    path = %path.escape_ascii(),
                    "dryRun policy would deny the request"
                );
            }
        }
        Ok(())
    }
}
