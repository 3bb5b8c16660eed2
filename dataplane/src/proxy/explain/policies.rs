//! Explains the decisions of AuthPolicies, AccessPolicies and rate limits.

use routing::config::access::{Access, Caller};
use routing::config::input::Key;
use routing::config::limits::{Condition, LateCharge};
use routing::config::{KeyPart, LimitId, PortId, RuleId};
use routing::route::{self, aliases::Alias};

use super::Walk;
use crate::http::write::Address;
use crate::proxy::ProxyError;
use crate::proxy::auth::{Attempt, AuthPlan, Method, Outcome, Rejection};
use crate::proxy::policy::limit_keys::{KeySource, write_bucket_name};
use crate::proxy::policy::limit_plan::depends_on_caller;

const DEPENDS_ON_CONSUMER: &str =
    "depends on the consumer that the service names; the rest assumes that it passes";

impl Walk<'_> {
    /// Explains a rejection by an AccessPolicy or a limit with `beforeAuthentication`. Those that
    /// pass are listed with the others.
    pub(super) fn run_early_checks(&mut self, rule: RuleId) -> Result<(), ProxyError> {
        let served = self.served;
        let Some(auth) = served.auth(rule) else { return Ok(()) };
        auth.omit_forged_headers(&mut self.fields, self.request.head);
        let policies = served.rule_plans[rule.0 as usize].filters.iter().flat_map(|it| &it.access);
        for access in policies.filter(|it| it.is_before_authentication) {
            if let (false, text) = self.decide_access(access, self.query.path) {
                self.step("access", text);
                return Err(ProxyError::Denied);
            }
        }
        for id in
            served.config.rule(rule).limits().filter(|id| served.is_before_authentication(*id))
        {
            if let (false, text) = self.decide_limit(rule, id) {
                self.step("limits", format!("{}: {text}", served.config.limit(id).name()));
                return Err(ProxyError::Limited);
            }
        }
        Ok(())
    }

    /// Explains the decisions of the rule's AuthPolicies. Returns whether the request is a CORS
    /// preflight that needs no credentials.
    pub(super) fn authenticate(&mut self, rule: RuleId) -> Result<bool, ProxyError> {
        let Some(auth) = self.served.auth(rule) else {
            self.step("authentication", "no AuthPolicy");
            return Ok(false);
        };
        auth.omit_forged_headers(&mut self.fields, self.request.head);
        if auth.exempts(self.head.method, self.request.head, &self.fields) {
            self.step(
                "authentication",
                "skipped for a preflight request that a CORS filter answers",
            );
            return Ok(true);
        }
        for policy in &auth.policies {
            let verdict = self.try_methods(policy);
            let (Ok(text) | Err((text, _))) = &verdict;
            self.step("authentication", format!("AuthPolicy {}: {text}", policy.config.policy));
            verdict.map_err(|(_, error)| error)?;
        }
        let claims = auth.logged_claims.iter().flat_map(|name| {
            self.identity
                .claim(name.as_bytes())
                .map(move |value| format!("{name}={}", printable(value)))
        });
        let claims: Vec<_> = claims.collect();
        if !claims.is_empty() {
            self.step("authentication", format!("claims {}", claims.join(", ")));
        }
        Ok(false)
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

    pub(super) fn check_access(
        &mut self,
        port: PortId,
        rule: RuleId,
        is_preflight: bool,
    ) -> Result<(), ProxyError> {
        let (served, query) = (self.served, self.query);
        let policies = |rule: RuleId| {
            let all = served.rule_plans[rule.0 as usize].filters.iter().flat_map(|it| &it.access);
            all.filter(move |access| !(is_preflight && access.uses_identity()))
        };
        if policies(rule).next().is_none() {
            self.step("access", "no AccessPolicy");
        }
        for access in policies(rule) {
            let (is_allowed, text) = self.decide_access(access, query.path);
            self.step("access", text);
            is_allowed.then_some(()).ok_or(ProxyError::Denied)?;
        }
        for alias in Alias::of(query.path) {
            let mut path = Vec::new();
            alias.write(query.path, &mut path);
            let other = self
                .find_rule(port, &route::Request { path: &path, ..query })
                .map_or(rule, |it| it.rule);
            let evaded =
                served.auth(other).and_then(|auth| auth.first_missing_in(served.auth(rule)));
            let decisions =
                policies(rule).chain(policies(other)).map(|it| self.decide_access(it, &path));
            let denial =
                evaded.map(|it| format!("AuthPolicy {} protects it", it.config.policy)).or_else(
                    || decisions.filter(|(is_allowed, _)| !is_allowed).map(|(_, text)| text).next(),
                );
            if let Some(text) = denial {
                self.step(
                    "access",
                    format!("a backend may read the path as {}; {text}", path.escape_ascii()),
                );
                return Err(ProxyError::Denied);
            }
        }
        Ok(())
    }

    /// Whether an AccessPolicy would allow the request with `path` as its path, and a text that
    /// explains why.
    fn decide_access(&self, access: &Access, path: &[u8]) -> (bool, String) {
        let mut consumers = access.rules.iter().flat_map(|rule| &rule.consumers);
        if self.is_consumer_unknown && consumers.any(|name| name != "*") {
            return (true, format!("AccessPolicy {}: {DEPENDS_ON_CONSUMER}", access.policy));
        }
        let (ip, identity) = (self.request.client, &self.identity);
        let route::Request { method, path: original_path, .. } = self.query;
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

    pub(super) fn check_limits(&mut self, rule: RuleId) -> Result<(), ProxyError> {
        let limits = self.served.config.rule(rule).limits();
        if limits.len() == 0 {
            self.step("limits", "none");
        }
        for id in limits {
            let (is_admitted, text) = self.decide_limit(rule, id);
            self.step("limits", format!("{}: {text}", self.served.config.limit(id).name()));
            is_admitted.then_some(()).ok_or(ProxyError::Limited)?;
        }
        Ok(())
    }

    /// Whether a rate limit would admit the request now, and why.
    fn decide_limit(&self, rule: RuleId, id: LimitId) -> (bool, String) {
        let (served, address) = (self.served, Address::of(self.request.client));
        let (limit, plan) = (served.config.limit(id), served.limit_plans[id.0 as usize].as_ref());
        let source = KeySource {
            ip: self.request.client,
            ip_text: address.text(),
            path: self.query.path,
            route: served.config.rule(rule).route_bytes(),
            bytes: self.request.head,
            method: self.query.method,
            query: self.query.query,
            peer: None,
            identity: &self.identity,
        };
        let auth = served.rule_plans[rule.0 as usize].filters.as_ref().map(|plan| &plan.auth);
        if let Some(auth) = auth
            && auth.exempts(self.head.method, self.request.head, &self.fields)
            && depends_on_caller((limit, plan), auth, &source, &self.fields)
        {
            return (true, "does not apply to a preflight, since it depends on the caller".into());
        }
        let uses_consumer = limit.keys().any(|part| matches!(part, KeyPart::Consumer))
            || plan.is_some_and(|plan| plan.names_consumers());
        if self.is_consumer_unknown && uses_consumer {
            return (true, DEPENDS_ON_CONSUMER.into());
        }
        if let Some(condition) = plan.and_then(|plan| plan.unmet_condition(&source, &self.fields)) {
            return (true, format!("does not apply, since {}", unmet(condition)));
        }
        let mut name = Vec::new();
        write_bucket_name(&mut name, limit, &source, &self.fields);
        if served.policies.managed(&name).is_some_and(|rule| rule.blocks(&name) && !rule.is_dry_run)
        {
            return (false, "blocks the request with the rate 0".into());
        }
        let cost = plan.and_then(|plan| plan.method_cost(source.method)).unwrap_or(limit.cost());
        let late = match plan.and_then(|plan| plan.late_charge.as_deref()) {
            None if cost == 0 => return (true, "the request costs nothing".into()),
            None => String::new(),
            Some(LateCharge::Header(name)) => format!(" and the response's {name}"),
            Some(LateCharge::JsonField(path)) => format!(" and the response's {}", path.join(".")),
        };

        // A header or a parameter may be an API key.
        let is_secret =
            limit.keys().any(|part| matches!(part, KeyPart::Header(_) | KeyPart::Query(_)));
        let bucket = if is_secret { format!("{}:***", limit.name()) } else { printable(&name) };
        let (text, options) =
            (format!("takes {cost}{late} from the bucket {bucket}"), limit.options());
        match (self.request.read_bucket)(&name) {
            Some(state) if state.is_enforced => {
                let needed = if options.has_overdraft { 1 } else { cost };
                let text =
                    format!("{text}, which has {} of {} left", state.remaining, state.quota.burst);
                (state.remaining >= needed, text)
            }
            Some(_) if options.is_dry_run => (true, format!("{text}, as a dry run")),
            Some(_) => (true, format!("the bucket {bucket} is exempt")),
            None => (true, text),
        }
    }
}

fn printable(text: &[u8]) -> String {
    let escape =
        |it: char| if it.is_control() { it.escape_debug().collect() } else { it.to_string() };
    String::from_utf8_lossy(text).chars().map(escape).collect()
}

fn unmet(condition: &Condition) -> String {
    let Condition::OneOf(key, values) = condition else {
        return "client.address is in none of its networks".into();
    };
    let name = match key {
        // Their values may be API keys.
        Key::Header(name) => return format!("header:{name} has none of its values"),
        Key::Query(name) => return format!("query:{name} has none of its values"),
        Key::Claim(name) => &format!("claim:{name}"),
        Key::Consumer => "client.consumer",
        Key::ClientAddress { .. } => "client.address",
        Key::ClientIdentity => "client.identity",
        Key::Method => "method",
        Key::Path => "path",
        Key::Route => "route",
    };
    match values.len() {
        ..=5 => format!("{name} is not '{}'", values.join("' or '")),
        count => format!("{name} has none of its {count} values"),
    }
}
