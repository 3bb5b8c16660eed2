//! Explains the steps of a request from one rule to the next.

use http_codec::{Framing, Method};
use routing::config::RuleId;
use routing::config::reroute_filters::Visibility;

use super::Walk;
use super::rewrites::FilterRun;
use crate::ProxyError;
use crate::reroute::{Payload, RoutedError};

/// How the phases of a rule end, unless they fail.
pub(super) enum RuleEnd {
    /// A backend, a file or a filter has the response.
    Served,
    /// A filter responds with only this status, for which the rule may have an error route.
    Status(u16),
    /// A filter routes the request again.
    Reroute,
}

impl Walk<'_> {
    pub(super) fn enter(&mut self, rule: RuleId) -> Result<(), ProxyError> {
        self.history.trail.enter(self.served.config.rule(rule).route_bytes());
        if self.is_hidden(rule) {
            self.step("route", "the rule is internal");
            return Err(ProxyError::NoPath);
        }
        Ok(())
    }

    fn is_hidden(&self, rule: RuleId) -> bool {
        !self.history.trail.is_rerouted()
            && self.served.options(rule).is_some_and(|it| it.visibility != Visibility::Public)
    }

    /// Writes the result of the request, or returns the head with which it is routed again.
    pub(super) fn conclude(
        &mut self,
        run: &mut FilterRun,
        mut end: Result<RuleEnd, ProxyError>,
    ) -> Option<Vec<u8>> {
        loop {
            let cause = match end {
                Ok(RuleEnd::Served) => {
                    self.replace_status();
                    return None;
                }
                Ok(RuleEnd::Status(status)) => self.plan_error_step(run, Ok(status))?,
                Ok(RuleEnd::Reroute) => {
                    self.history.trail.plan_filter_step(&run.state);
                    String::new()
                }
                Err(error) => {
                    let plan = self.served.rule_plans[run.rule.0 as usize].filters.as_ref();
                    self.fail_with(plan.map_or(error.status(), |it| it.status_of(error)), error);
                    self.plan_error_step(run, Err(error))?
                }
            };
            match self.take_step(run.rule, &cause) {
                Ok(head) => return Some(head),
                Err(error) => end = Err(error),
            }
        }
    }

    /// Plans the step for an error, if the rule has a route for it. Returns the error as text.
    fn plan_error_step(
        &mut self,
        run: &mut FilterRun,
        outcome: Result<u16, ProxyError>,
    ) -> Option<String> {
        let plan = self.served.rule_plans[run.rule.0 as usize].filters.as_ref()?;
        let is_hidden = self.is_hidden(run.rule) && !plan.options.continues_after_denial;
        let routes = plan
            .error_routes()
            .filter(|_| self.history.trail.takes_error_routes() && !is_hidden)?;
        self.call_hook(run, |cx| plan.chain(None).for_each(|filter| filter.prepare(cx)));
        let status = outcome.unwrap_or_else(|error| plan.status_of(error));
        let (route, target) = routes.find(status, &run.state.reroute)?;
        self.history.trail.plan_error_step(&RoutedError {
            status,
            denial: ProxyError::denial(outcome),
            route,
            target,
            is_recursive: routes.0.is_recursive,
            continues_after_denial: plan.options.continues_after_denial,
            is_bare_upgrade: self.head.upgrade.is_some()
                && self.head.method == Method::Get
                && self.head.body == Framing::None,
        });
        Some(match outcome {
            Ok(_) => format!("after {status}, "),
            Err(error) => format!("after {status} ({}), ", error.label()),
        })
    }

    fn take_step(&mut self, rule: RuleId, cause: &str) -> Result<Vec<u8>, ProxyError> {
        let plan = self.served.rule_plans[rule.0 as usize].filters.as_ref();
        let plan = plan.ok_or(ProxyError::NoRerouteTarget)?;
        let trail = &mut self.history.trail;

        let mut head = Vec::new();
        trail.take_step((self.request.head, &self.head, &self.fields), plan, &mut head)?;
        self.history.dry_runs.paths.leave_rule(trail);

        let mut words = head.split(|byte| b" ?".contains(byte)).map(<[u8]>::escape_ascii);
        let (method, path) = words.next().zip(words.next()).ok_or(ProxyError::BadRewrite)?;
        let rule = trail.next_rule().map(|name| format!(" to the rule {}", name.escape_ascii()));
        let body = if trail.next_payload() == Payload::Kept { "" } else { ", without a body" };
        let text =
            format!("{cause}{method} {path} is routed again{}{body}", rule.unwrap_or_default());
        self.step("reroute", text);
        self.history.explanation.status = None;
        Ok(head)
    }

    /// Shows the status that an error route gives the response.
    fn replace_status(&mut self) {
        if let Some(status) = self.history.trail.status() {
            let explanation = &mut self.history.explanation;
            explanation.status = Some(status);
            explanation.result += &format!(", and the client gets the status {status}");
        }
    }
}
