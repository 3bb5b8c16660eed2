//! Explains the decisions of AuthPolicies and AccessPolicies.

use routing::config::access::{Access, Caller};
use routing::config::{PortId, RuleId};

use super::Walk;
use crate::ProxyError;
use crate::auth::{Attempt, AuthPlan, Method, Outcome, Rejection};
use crate::decoded_path::PathForm;
use crate::matching::Forwarded;
use crate::path_readings::PathMatcher;
use crate::policy::judged_paths::{JudgedPath, JudgedPaths};

pub(super) const DEPENDS_ON_CONSUMER: &str =
    "depends on the consumer that the service names; the rest assumes that it passes";

/// Where a path that the policies judge comes from.
#[derive(Clone, Copy)]
pub(super) enum PathSource {
    Client,
    /// A FastCGI application routes the request by the path.
    Application,
    Rewrite {
        is_literal: bool,
    },
}

type PathCheck<'c> = dyn FnMut(JudgedPath<'_>) -> Result<(), ProxyError> + 'c;

impl Walk<'_> {
    /// Explains a rejection by an AccessPolicy or a limit with `beforeAuthentication`. Those that
    /// pass are listed with the others.
    pub(super) fn run_early_checks(&mut self, rule: RuleId) -> Result<(), ProxyError> {
        let served = self.served;
        let Some(auth) = served.auth(rule) else { return Ok(()) };
        auth.omit_forged_headers(&mut self.fields, self.request.head);
        let policies = served.rule_plans[rule.0 as usize].filters.iter().flat_map(|it| &it.access);
        for access in policies.filter(|it| it.is_before_authentication) {
            if let (false, text) = self.decide_access(access, self.query.path, self.query.path) {
                self.step("access", text);
                return Err(ProxyError::Denied);
            }
        }
        for id in
            served.config.rule(rule).limits().filter(|id| served.is_before_authentication(*id))
        {
            if let (false, text) = self.decide_limit(rule, id, self.target()) {
                self.step("limits", format!("{}: {text}", served.config.limit(id).name()));
                return Err(ProxyError::Limited);
            }
        }
        Ok(())
    }

    /// Explains the decisions of the rule's AuthPolicies.
    pub(super) fn authenticate(&mut self, rule: RuleId) -> Result<(), ProxyError> {
        let Some(auth) = self.served.auth(rule) else {
            (self.identity, self.is_consumer_unknown) = self.history.caller.clone();
            let kept = if self.identity.is_authenticated() { "; the caller stays" } else { "" };
            self.step("authentication", format!("no AuthPolicy{kept}"));
            return Ok(());
        };
        self.history.caller = Default::default();
        auth.omit_forged_headers(&mut self.fields, self.request.head);
        if auth.exempts(self.head.method, self.request.head, &self.fields) {
            self.step(
                "authentication",
                "skipped for a preflight request that a CORS filter answers",
            );
            return Ok(());
        }
        for policy in &auth.policies {
            let verdict = self.try_methods(policy);
            let (Ok(text) | Err((text, _))) = &verdict;
            self.step("authentication", format!("AuthPolicy {}: {text}", policy.config.policy));
            verdict.map_err(|(_, error)| error)?;
        }
        self.history.caller = (self.identity.clone(), self.is_consumer_unknown);
        self.history.trail.note_passed_auth(auth);
        let claims = auth.logged_claims.iter().flat_map(|name| {
            self.identity
                .claim(name.as_bytes())
                .map(move |value| format!("{name}={}", printable(value)))
        });
        let claims: Vec<_> = claims.collect();
        if !claims.is_empty() {
            self.step("authentication", format!("claims {}", claims.join(", ")));
        }
        Ok(())
    }

    fn try_methods(&mut self, policy: &AuthPlan) -> Result<String, (String, ProxyError)> {
        let rejected = |reason: Rejection| (format!("rejected, since {reason}"), reason.error());
        let presented = policy.presented(self.request.head, &self.fields).map_err(rejected)?;
        let (unix_us, mut rejection) = (self.request.unix_us, None);
        for method in Method::ALL {
            let outcome =
                match policy.attempt(method, presented, (None, unix_us), &mut self.identity) {
                    Attempt::Decided(outcome) => outcome,
                    Attempt::Verify(job) => {
                        job.without_refetch().run().outcome(unix_us, &mut self.identity)
                    }
                    Attempt::NeedsSubrequest => {
                        let forward = policy.config.forward.clone().unwrap_or_default();
                        self.identity.authenticate(b"");
                        self.asked_services.push(policy.config.policy.clone());
                        self.is_consumer_unknown |= forward.consumer_header.is_some()
                            && self.identity.consumer().is_empty();
                        let path = forward.target.split('?').next().unwrap_or_default();
                        let url = format!("{}{path}", forward.origin);
                        return Ok(format!(
                            "forward would ask {url}; the rest assumes that it accepts"
                        ));
                    }
                };
            match outcome {
                Outcome::Accepted => {
                    let consumer = printable(self.identity.consumer());
                    return Ok(format!("{} accepts the consumer '{consumer}'", method.name()));
                }
                Outcome::Absent => {}
                Outcome::Rejected(reason) => _ = rejection.get_or_insert(reason),
            }
        }
        match rejection {
            Some(reason) => Err(rejected(reason)),
            None if policy.config.is_optional => Ok("no credentials, which are optional".into()),
            None => Err((
                "rejected, since the request has no credentials".into(),
                ProxyError::NoCredentials,
            )),
        }
    }

    /// Whether the request is a CORS preflight that needs no credentials.
    pub(super) fn is_exempt_preflight(&self, rule: RuleId) -> bool {
        let auth = self.served.auth(rule);
        auth.is_some_and(|it| it.exempts(self.head.method, self.request.head, &self.fields))
    }

    pub(super) fn check_access(&mut self, port: PortId, rule: RuleId) -> Result<(), ProxyError> {
        let (path, is_preflight) = (self.query.path, self.is_exempt_preflight(rule));
        let all = self.served.rule_plans[rule.0 as usize].filters.iter().flat_map(|it| &it.access);
        let mut policies = all.filter(|it| !(is_preflight && it.uses_identity())).peekable();
        if policies.peek().is_none() {
            self.step("access", "no AccessPolicy");
        }
        for access in policies {
            let (is_allowed, text) = self.decide_access(access, path, path);
            self.step("access", text);
            is_allowed.then_some(()).ok_or(ProxyError::Denied)?;
        }
        let received = self.head.target.path(self.request.head);
        let is_preserved = match self.path_form {
            PathForm::Normal => self.served.preserves_path(rule),
            PathForm::Decoded => true,
            PathForm::Merged => false,
        };
        let preserved = (is_preserved && received != path).then_some(received);
        self.judge_paths((port, rule), PathSource::Client, |paths, check| {
            paths.of_request(preserved, &mut Vec::new(), check)
        })?;
        if !self.history.trail.is_at_named_rule() {
            self.history.dry_runs.paths.add_readings(self.served, path, preserved);
        }
        if !self.history.trail.has_unmatched_path() {
            return Ok(());
        }
        let target = self.target();
        self.judge_paths(
            (port, rule),
            PathSource::Rewrite { is_literal: self.history.trail.is_path_literal() },
            |paths, check| paths.of_rewritten_path(target, &mut Vec::new(), check),
        )
    }

    /// Explains the first denial among the paths that `list` passes to its second argument.
    pub(super) fn judge_paths(
        &mut self,
        (port, rule): (PortId, RuleId),
        source: PathSource,
        list: impl FnOnce(&JudgedPaths<'_>, &mut PathCheck<'_>) -> Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        let headers = &self.headers();
        let paths = &self.judged_paths(port, rule, headers);
        let is_rewritten = matches!(source, PathSource::Rewrite { .. });
        let is_literal = matches!(source, PathSource::Rewrite { is_literal: true });

        let mut denial = String::new();
        let result = list(paths, &mut |judged| {
            let is_hidden = !is_literal && paths.is_hidden(&judged);
            let evades_script =
                matches!(source, PathSource::Client) && paths.evades_script(&judged, None);

            let (error, reason) = match self.denial_of(paths, judged) {
                _ if is_hidden => (ProxyError::NoPath, "its rule is internal".into()),
                Some(reason) => (ProxyError::Denied, reason),
                None if evades_script => {
                    (ProxyError::Denied, "a filter of its rule can deny it".into())
                }
                None => return Ok(()),
            };
            let verb = if is_rewritten && judged.path == judged.original {
                "the path is rewritten to"
            } else {
                "a backend may read the path as"
            };
            denial = format!("{verb} {}; {reason}", judged.path.escape_ascii());
            Err(error)
        });
        result.inspect_err(|_| self.step("access", denial))
    }

    pub(super) fn judged_paths<'s>(
        &'s self,
        port: PortId,
        rule: RuleId,
        headers: &'s Forwarded<'s>,
    ) -> JudgedPaths<'s> {
        let matcher = PathMatcher { served: self.served, port, request: self.query, headers };
        let trail = Some(&self.history.trail).filter(|trail| trail.is_rerouted());

        JudgedPaths { matcher, rule, trail }
    }

    /// Why the policies of a path's rule deny it to the request, if they do.
    fn denial_of(&self, paths: &JudgedPaths<'_>, judged: JudgedPath<'_>) -> Option<String> {
        let plan = self.served.rule_plans[judged.rule.0 as usize].filters.as_ref()?;
        if judged.needs_authentication_of_rule()
            && let Some(evaded) = paths.evaded_auth(judged.rule, judged.is_derived)
        {
            return Some(format!("AuthPolicy {} protects it", evaded.config.policy));
        }
        let is_preflight = self.is_exempt_preflight(paths.rule);
        let applies =
            |access: &&Access| judged.concerns(access) && !(is_preflight && access.uses_identity());
        let policies = plan.access.iter().filter(applies);
        let mut decisions = policies.map(|it| self.decide_access(it, judged.path, judged.original));
        decisions.find(|(is_allowed, _)| !is_allowed).map(|(_, text)| text)
    }

    /// Whether an AccessPolicy would allow the request with `path` as its path, and a text that
    /// explains why.
    fn decide_access(&self, access: &Access, path: &[u8], original_path: &[u8]) -> (bool, String) {
        let mut consumers = access.rules.iter().flat_map(|rule| &rule.consumers);
        if self.is_consumer_unknown && consumers.any(|name| name != "*") {
            return (true, format!("AccessPolicy {}: {DEPENDS_ON_CONSUMER}", access.policy));
        }
        let (ip, identity) = (self.request.client, &self.identity);
        let method = self.query.method;
        let caller = Caller { ip, identities: &[], identity, method, path, original_path };
        let is_allowed = access.allows(&caller);
        let verb = match (is_allowed, access.is_dry_run) {
            (true, _) => "allowed",
            (false, true) => "would be denied, but for dryRun,",
            (false, false) => "denied",
        };
        let reason = access.matching_rule(&caller).map_or_else(
            || "defaultAction, since no rule matches".into(),
            |position| format!("rules[{position}]"),
        );
        (
            is_allowed || access.is_dry_run,
            format!("AccessPolicy {}: {verb} by {reason}", access.policy),
        )
    }
}

pub(super) fn printable(text: &[u8]) -> String {
    let escape =
        |it: char| if it.is_control() { it.escape_debug().collect() } else { it.to_string() };
    String::from_utf8_lossy(text).chars().map(escape).collect()
}
