//! Explains the decisions of rate limits.

use routing::config::input::Key;
use routing::config::limits::{Condition, LateCharge};
use routing::config::{KeyPart, LimitId, RuleId};

use super::Walk;
use super::policies::{DEPENDS_ON_CONSUMER, printable};
use crate::ProxyError;
use crate::policy::limit_keys::{KeySource, write_bucket_name};
use crate::policy::limit_plan::{depends_on_caller, is_keyed_by_caller};
use crate::views::RequestTarget;

impl Walk<'_> {
    pub(super) fn check_limits(&mut self, rule: RuleId) -> Result<(), ProxyError> {
        let limits = self.served.config.rule(rule).limits();
        if limits.len() == 0 {
            self.step("limits", "none");
        }
        for id in limits {
            let is_deferred = self.may_learn_caller(rule)
                && is_keyed_by_caller(self.served.config.limit(id))
                && self.meets_conditions(rule, id, self.target());
            match is_deferred {
                true => self.history.deferred.push(id),
                false => self.check_limit(rule, id, self.target())?,
            }
        }
        if self.may_learn_caller(rule) { Ok(()) } else { self.check_deferred_limits(rule) }
    }

    /// Whether the request is anonymous, and a filter may route it to a rule with an AuthPolicy.
    fn may_learn_caller(&self, rule: RuleId) -> bool {
        let plan = self.served.rule_plans[rule.0 as usize].filters.as_ref();
        plan.is_some_and(|plan| plan.filters_before_caller > 0) && !self.identity.is_authenticated()
    }

    /// Explains the limits that have waited for the request's caller.
    pub(super) fn check_deferred_limits(&mut self, rule: RuleId) -> Result<(), ProxyError> {
        for id in std::mem::take(&mut self.history.deferred) {
            if !self.history.charged.contains(&id) {
                self.check_limit(rule, id, self.target())?;
            }
        }
        Ok(())
    }

    /// Explains the limits that apply only to the rewritten path and query.
    pub(super) fn check_new_limits(
        &mut self,
        rule: RuleId,
        target: RequestTarget<'_>,
    ) -> Result<(), ProxyError> {
        for id in self.served.config.rule(rule).limits() {
            let is_known =
                self.history.charged.contains(&id) || self.history.deferred.contains(&id);
            if !is_known && self.meets_conditions(rule, id, target) {
                self.check_limit(rule, id, target)?;
            }
        }
        Ok(())
    }

    fn check_limit(
        &mut self,
        rule: RuleId,
        id: LimitId,
        target: RequestTarget<'_>,
    ) -> Result<(), ProxyError> {
        let (is_admitted, text) = self.decide_limit(rule, id, target);
        self.step("limits", format!("{}: {text}", self.served.config.limit(id).name()));
        if self.meets_conditions(rule, id, target) {
            self.history.charged.push(id);
        }
        is_admitted.then_some(()).ok_or(ProxyError::Limited)
    }

    fn meets_conditions(&self, rule: RuleId, id: LimitId, target: RequestTarget<'_>) -> bool {
        let (plan, source) =
            (&self.served.limit_plans[id.0 as usize], self.key_source(rule, target));
        plan.as_ref().is_none_or(|plan| plan.unmet_condition(&source, &self.fields).is_none())
    }

    fn key_source<'s>(&'s self, rule: RuleId, target: RequestTarget<'s>) -> KeySource<'s> {
        KeySource {
            ip: self.request.client,
            ip_text: self.client_address.text(),
            path: target.path,
            route: self.served.config.rule(rule).route_bytes(),
            bytes: self.request.head,
            method: self.query.method,
            query: target.query.unwrap_or_default(),
            peer: None,
            identity: &self.identity,
        }
    }

    /// Whether a rate limit would admit the request now, and why.
    pub(super) fn decide_limit(
        &self,
        rule: RuleId,
        id: LimitId,
        target: RequestTarget<'_>,
    ) -> (bool, String) {
        let (served, source) = (self.served, self.key_source(rule, target));
        let (limit, plan) = (served.config.limit(id), served.limit_plans[id.0 as usize].as_ref());
        if self.history.charged.contains(&id) {
            return (true, "has counted the request already".into());
        }
        let auth = served.rule_plans[rule.0 as usize].filters.as_ref().map(|plan| &plan.auth);
        if let Some(auth) = auth
            && auth.exempts(self.head.method, self.request.head, &self.fields)
        {
            if plan.is_some_and(|plan| plan.exempts_preflights()) {
                return (true, "does not apply to a preflight".into());
            }
            if depends_on_caller((limit, plan), auth, &source, &self.fields) {
                let text = "does not apply to a preflight, since it depends on the caller";
                return (true, text.into());
            }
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
        let late = match plan.and_then(|plan| Some(&plan.late_charge.as_ref()?.place)) {
            None if cost == 0 => return (true, "the request costs nothing".into()),
            None => String::new(),
            Some(LateCharge::Header(name)) => format!(" and the response's {name}"),
            Some(LateCharge::JsonField(sums)) => {
                let mut sums: Vec<String> = sums.iter().map(ToString::to_string).collect();
                sums.dedup();
                format!(" and the response's {}", sums.join(" or "))
            }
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

fn unmet(condition: &Condition) -> String {
    if matches!(condition, Condition::NotAddress(_)) {
        return "client.address is exempt".into();
    }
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
