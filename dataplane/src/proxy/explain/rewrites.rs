//! Runs the filters that change the path, and explains the checks of their results.

use routing::config::{PortId, RuleId};
use shards::time::{Nanos, Now};

use super::Walk;
use crate::http::write::Scheme;
use crate::proxy::ProxyError;
use crate::proxy::exchange::ExchangeId;
use crate::proxy::filter::{Filter, FilterState, RequestContext, Services, Verdict};
use crate::proxy::observe::request_id::Random;
use crate::proxy::policy::judged_paths::Scope;
use crate::proxy::views::{ClientRequest, RequestTarget};

/// The progress of a request through the filters of its rule.
pub(super) struct FilterRun {
    port: PortId,
    pub(super) rule: RuleId,
    pub(super) state: FilterState,
}

impl FilterRun {
    pub(super) fn new(port: PortId, rule: RuleId) -> Self {
        Self { port, rule, state: FilterState::default() }
    }

    /// A copy with the same path and query, for the filters of one backend.
    pub(super) fn branch(&self) -> Self {
        let mut branch = Self::new(self.port, self.rule);
        branch.state.request.target.clone_from(&self.state.request.target);
        branch
    }

    /// The path after the rewrites so far, if there were any.
    pub(super) fn rewritten_path(&self) -> Option<&[u8]> {
        Some(RequestTarget::parse(&self.state.request.target).path).filter(|it| !it.is_empty())
    }
}

impl Walk<'_> {
    /// Runs a filter that may change the path, and the checks of the new path. Returns the status if
    /// the filter responds.
    pub(super) fn run_filter(
        &mut self,
        filter: &Filter,
        run: &mut FilterRun,
    ) -> Result<Option<u16>, ProxyError> {
        match self.call_hook(filter, run) {
            Verdict::CheckPath => self.check_rewrite(run)?,
            Verdict::Respond(status, _) => return Ok(Some(status)),
            Verdict::Fail(ProxyError::MissingIdentity) if !self.asked_services.is_empty() => {
                self.step(
                    "filters",
                    "its result depends on the service's response, and is not checked",
                );
            }
            Verdict::Fail(error) => return Err(error),
            _ => {}
        }
        Ok(None)
    }

    fn call_hook(&self, filter: &Filter, run: &mut FilterRun) -> Verdict {
        let Some(plan) = &self.served.rule_plans[run.rule.0 as usize].filters else {
            return Verdict::Continue;
        };
        filter.on_request(&mut RequestContext {
            request: self.client_request(run.rule),
            auth: &plan.auth,
            state: &mut run.state,
            extra_headers: &mut Vec::new(),
            services: &mut Services::new(0),
            random: &mut Random::new(0),
            exchange: ExchangeId { index: 0, generation: 0 },
            now: Now { mono: Nanos(0), wall_us: self.request.unix_us },
            is_delayed: false,
        })
    }

    fn client_request(&self, rule: RuleId) -> ClientRequest<'_> {
        let (bytes, RequestTarget { path, query }) = (self.request.head, self.target());
        ClientRequest {
            bytes,
            head: &self.head,
            fields: &self.fields,
            path,
            query,
            uri: RequestTarget::received(bytes, &self.head),
            scheme: if self.request.uses_tls { Scheme::Https } else { Scheme::Http },
            port: Some(self.request.port),
            client_address: self.client_address.text(),
            identities: &[],
            identity: &self.identity,
            route: self.served.config.rule(rule).route_bytes(),
            id: b"-",
        }
    }

    fn check_rewrite(&mut self, run: &FilterRun) -> Result<(), ProxyError> {
        let target = RequestTarget::parse(&run.state.request.target);
        self.judge_paths((run.port, run.rule), true, |paths, check| {
            paths.of_other_path(target.path, Scope::All, &mut Vec::new(), check)
        })?;
        let policies = self.served.auth(run.rule).into_iter().flat_map(|auth| &auth.policies);
        for config in policies.map(|policy| &policy.config) {
            if target != self.target()
                && self.asked_services.contains(&config.policy)
                && config.forward.as_ref().is_some_and(|it| !it.is_client_path_only)
            {
                let (policy, path) = (&config.policy, target.path.escape_ascii());
                let text = format!(
                    "AuthPolicy {policy}: forward would ask again for {path}; the rest assumes that it accepts"
                );
                self.step("authentication", text);
            }
        }
        self.check_new_limits(run.rule, target)
    }
}
