//! The `access` phase: enforces the AccessPolicies of a request's rule, and keeps the request from
//! evading the policies and guards of other rules.
//!
//! `routing::config::access` evaluates one policy, and `judged_paths` lists the paths to which the
//! policies apply.

#![forbid(unsafe_code)]

use driver::telemetry::ProxyStats;
use routing::config::RuleId;
use routing::config::access::Caller;
use routing::identity::ANONYMOUS;

use super::judged_paths::{Author, GuardDecision, JudgedPath, JudgedPaths, Scope};
use crate::ActiveConfig;
use crate::auth::Authentication;
use crate::error::ProxyError;
use crate::exchange::Exchange;
use crate::filter::{CommandMatch, GuardId, RequestEdits, ScriptRuntime};
use crate::filtering::FilterRuntime;
use crate::matching::Forwarded;
use crate::phases::{Incoming, Routed};
use crate::reroute::Trail;
use crate::rule_phases::{PhaseContext, Stage};
use crate::state::Scratch;

const LOG_TARGET: &str = "dataplane::proxy::access";

/// The AccessPolicies of a configuration, applied to one request.
pub(crate) struct AccessCheck<'c, 'a> {
    cx: &'c mut PhaseContext<'a>,
    scripts: Option<&'c mut ScriptRuntime>,
    /// Which commands of a guard get the replies of its run for the client's path.
    matching: CommandMatch,
}

/// A path that a guard of another rule has yet to allow.
struct GuardedPath {
    rule: RuleId,
    guard: GuardId,
    path: Vec<u8>,
}

/// Applies the policies of one rule to one path.
struct Enforcer<'a> {
    served: &'a ActiveConfig,
    routed: &'a Routed<'a>,
    exchange: &'a mut Exchange,
    stats: &'a ProxyStats,
    stage: Stage,
    /// Whether the path may belong to an internal rule, because the client has not chosen it.
    may_be_internal: bool,
    author: Author,
    guarded: Vec<GuardedPath>,
}

impl<'c, 'a> AccessCheck<'c, 'a> {
    #[inline]
    pub(crate) fn new(cx: &'c mut PhaseContext<'a>, filters: &'c mut FilterRuntime) -> Self {
        Self {
            cx,
            scripts: filters.services.scripts.as_deref_mut(),
            matching: CommandMatch::Strict,
        }
    }

    /// Rejects a request if a policy denies the path in the client's view.
    #[inline]
    pub(crate) fn check_request(self, stage: Stage) -> Result<(), ProxyError> {
        let unmatched = self.cx.exchange.trail().filter(|trail| trail.has_unmatched_path());
        let is_unmatched_literal = unmatched.map(Trail::is_path_literal);
        self.judge(stage, |paths, alias, enforcer| {
            let routed = enforcer.routed;
            enforcer.author = Author::Client;
            paths.of_request(routed.preserved_path(), alias, |path| enforcer.enforce(path))?;
            if let Some(is_literal) = is_unmatched_literal.filter(|_| stage == Stage::All) {
                enforcer.may_be_internal = is_literal;
                enforcer.author = Author::of_rewrite(is_literal);
                paths.of_rewritten_path(routed.path, alias, |path| enforcer.enforce(path))?;
            }
            Ok(())
        })
    }

    /// Checks the AccessPolicies for the path in the backend's view. Rejects the request if the
    /// client could not have requested that path from the backend directly.
    pub(crate) fn check_rewrite(self, path: &[u8]) -> Result<(), ProxyError> {
        self.judge(Stage::All, |paths, alias, enforcer| {
            let filters = enforcer.exchange.routing.filters.as_ref();
            enforcer.may_be_internal = filters.is_some_and(|it| it.state.request.is_literal_path);
            enforcer.author = Author::of_rewrite(enforcer.may_be_internal);
            paths.of_rewritten_path(path, alias, |path| enforcer.enforce(path))
        })
    }

    /// Rejects a request for a static file if an AccessPolicy denies the file's alternative `path`,
    /// such as that of a directory's index file.
    pub(crate) fn check_file(self, path: &[u8], edits: &RequestEdits) -> Result<(), ProxyError> {
        let is_rewritten = !edits.target.is_empty();
        self.judge(Stage::All, |paths, alias, enforcer| {
            enforcer.author = Author::of_rewrite(edits.is_literal_path);
            // The configuration names the index file of a directory.
            enforcer.may_be_internal = enforcer.routed.path.ends_with(b"/");
            paths.of_other_path(path, Scope::NamingPath, alias, |judged| {
                enforcer.enforce(JudgedPath { is_derived: is_rewritten, ..judged })
            })
        })
    }

    /// Rejects a request if a policy denies the `path` by which a FastCGI application routes it.
    pub(crate) fn check_application_path(mut self, path: &[u8]) -> Result<(), ProxyError> {
        if let Some(scripts) = &mut self.scripts {
            scripts.judge_application_path(self.cx, path)?;
        }

        self.matching = CommandMatch::Name;
        self.judge(Stage::All, |paths, alias, enforcer| {
            paths.of_application_path(path, alias, |judged| enforcer.enforce(judged))
        })
    }

    #[inline]
    fn judge(
        mut self,
        stage: Stage,
        check: impl FnOnce(&JudgedPaths<'_>, &mut Vec<u8>, &mut Enforcer<'_>) -> Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        let (served, routed, stats) = (self.cx.served, self.cx.routed, self.cx.stats);
        if !served.has_access_policies && !served.has_guards {
            return Ok(());
        }
        let (Incoming { bytes, head, .. }, Scratch { fields, text, .. }) =
            (routed.incoming, &mut *self.cx.scratch);
        // The trail is borrowed apart from the exchange, in which the checks record their denials.
        let reroute = self.cx.exchange.routing.reroute.take();
        let trail = reroute.as_ref().map(|state| &state.trail);
        let client_target = trail.and_then(Trail::client_target);
        let headers = Forwarded { bytes, head, fields, client_target };
        let (port, rule) = (routed.port, routed.rule);
        let paths = JudgedPaths { served, port, rule, request: routed.query, headers };
        let exchange = &mut *self.cx.exchange;
        let mut enforcer = Enforcer {
            served,
            routed,
            exchange,
            stats,
            stage,
            may_be_internal: false,
            author: Author::Filter,
            guarded: Vec::new(),
        };
        let verdict = check(&paths, text, &mut enforcer);
        let guarded = enforcer.guarded;
        text.clear();
        self.cx.exchange.routing.reroute = reroute;

        verdict?;
        guarded.iter().try_for_each(|guarded| self.ask_guard(guarded))
    }

    #[cold]
    fn ask_guard(&mut self, guarded: &GuardedPath) -> Result<(), ProxyError> {
        let plan = self.cx.served.rule_plans[guarded.rule.0 as usize].filters.as_ref();
        let (scripts, plan) = self.scripts.as_mut().zip(plan).ok_or(ProxyError::Denied)?;

        scripts.ask_guard(self.cx, plan, guarded.guard, &guarded.path, self.matching)
    }
}

impl Enforcer<'_> {
    fn enforce(&mut self, judged: JudgedPath<'_>) -> Result<(), ProxyError> {
        self.enforce_policies(judged)?;
        if judged.rule == self.routed.rule || self.stage != Stage::All {
            return Ok(());
        }
        self.enforce_guards(judged)
    }

    /// Keeps a path that belongs to another rule from being a way around that rule's guards.
    fn enforce_guards(&mut self, judged: JudgedPath<'_>) -> Result<(), ProxyError> {
        let scripts = self.exchange.holdings.scripts.get();
        let own = self.served.rule_plans[self.routed.rule.0 as usize].filters.as_ref();
        // A guard of an earlier rule has had its say, and may have chosen this path.
        let is_passed = |guard: &GuardId| {
            scripts.is_some_and(|it| it.has_passed(*guard))
                && !own.is_some_and(|plan| plan.guards.contains(guard))
        };

        let evaded = self.served.evaded_guards(&judged, self.routed.rule);
        for guard in evaded.filter(|guard| !is_passed(guard)) {
            match self.author.guard_decision(&judged) {
                GuardDecision::Exempt => {}
                GuardDecision::Deny => return Err(ProxyError::Denied),
                GuardDecision::Ask => {
                    let path = judged.path.to_vec();
                    self.guarded.push(GuardedPath { rule: judged.rule, guard, path });
                }
            }
        }
        Ok(())
    }

    fn enforce_policies(&mut self, judged: JudgedPath<'_>) -> Result<(), ProxyError> {
        let JudgedPath { rule, path, original: original_path, .. } = judged;
        let (served, routed, exchange) = (self.served, self.routed, &mut *self.exchange);
        let Some(plan) = &served.rule_plans[rule.0 as usize].filters else { return Ok(()) };
        let method = routed.query.method;
        if !self.may_be_internal && served.hides(&judged, routed.rule) {
            return Err(ProxyError::NoPath);
        }
        // A path that belongs to another rule must not be a way around that rule's authentication.
        if rule != routed.rule
            && self.stage == Stage::All
            && judged.needs_authentication_of_rule()
            && plan.auth.first_missing_in(served.auth(routed.rule), judged.is_derived).is_some()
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
