//! Runs the filters that change the path, and explains the checks of their results.

use base::time::{Nanos, Now};
use http_codec::write::Scheme;
use routing::config::{PortId, RuleId};

use super::Walk;
use super::policies::PathSource;
use crate::ProxyError;
use crate::auth::RuleAuth;
use crate::exchange::ExchangeId;
use crate::files::Files;
use crate::filter::{Filter, FilterState, RequestContext, Services, Verdict};
use crate::observe::request_id::Random;
use crate::views::{ClientRequest, RequestTarget};

/// The progress of a request through the filters of its rule.
pub(super) struct FilterRun {
    pub(super) port: PortId,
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
    /// Runs a filter that may change the path, and the checks of the new path. `tests_files` says that
    /// the filter only chooses paths that exist.
    pub(super) fn run_filter(
        &mut self,
        filter: &Filter,
        tests_files: bool,
        run: &mut FilterRun,
    ) -> Result<Verdict, ProxyError> {
        let verdict = self.call_filter(filter, run);
        if matches!(verdict, Verdict::CheckPath | Verdict::Reroute) {
            self.add_rewrite(filter, run);
        }
        match verdict {
            Verdict::CheckPath => {
                if tests_files && let Some(path) = run.rewritten_path() {
                    self.step("filters", format!("{} exists", path.escape_ascii()));
                }
                self.check_rewrite(run)?;
            }
            Verdict::Fail(ProxyError::MissingIdentity) if !self.asked_services.is_empty() => {
                self.step(
                    "filters",
                    "its result depends on the service's response, and is not checked",
                );
            }
            Verdict::Fail(error) => return Err(error),
            _ => {}
        }
        Ok(verdict)
    }

    /// Calls a filter's request hook, and makes its lookups at once.
    pub(super) fn call_filter(&self, filter: &Filter, run: &mut FilterRun) -> Verdict {
        self.call_hook(run, |cx| {
            loop {
                match filter.on_request(cx) {
                    Verdict::Wait => {
                        cx.state.files.lookup = cx.services.files.finish_lookup_blocking()
                    }
                    verdict => return verdict,
                }
            }
        })
    }

    pub(super) fn call_hook<T>(
        &self,
        run: &mut FilterRun,
        hook: impl FnOnce(&mut RequestContext<'_>) -> T,
    ) -> T {
        hook(&mut RequestContext {
            request: self.client_request(run.rule),
            auth: self.served.auth(run.rule).unwrap_or(&RuleAuth::default()),
            state: &mut run.state,
            extra_headers: &mut Vec::new(),
            services: &mut Services::new(Files::new(0, 0)),
            random: &mut Random::new(0),
            exchange: ExchangeId { index: 0, generation: 0 },
            now: Now { mono: Nanos(0), wall_us: self.request.unix_us },
            is_delayed: false,
        })
    }

    pub(super) fn client_request(&self, rule: RuleId) -> ClientRequest<'_> {
        let (bytes, RequestTarget { path, query }) = (self.request.head, self.target());
        ClientRequest {
            bytes,
            head: &self.head,
            fields: &self.fields,
            path,
            query,
            uri: (self.history.trail.client_target())
                .map_or(RequestTarget::received(bytes, &self.head), RequestTarget::parse),
            scheme: if self.request.uses_tls { Scheme::Https } else { Scheme::Http },
            port: Some(self.request.port),
            client_address: self.client_address.text(),
            identities: &[],
            client_auth: None,
            identity: &self.identity,
            route: self.served.config.rule(rule).route_bytes(),
            id: b"-",
            previous_response: None,
            scripts: None,
        }
    }

    fn check_rewrite(&mut self, run: &FilterRun) -> Result<(), ProxyError> {
        let target = RequestTarget::parse(&run.state.request.target);
        self.judge_paths(
            (run.port, run.rule),
            PathSource::Rewrite { is_literal: run.state.request.is_literal_path },
            |paths, check| paths.of_rewritten_path(target, &mut Vec::new(), check),
        )?;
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
