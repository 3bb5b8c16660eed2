//! Explains the rule that takes a reading of the path, and the dry runs of other paths. No script runs.

use std::task::Poll;

use base::time::{Nanos, Now};
use routing::config::PortId;

use super::Walk;
use super::policies::PathSource;
use super::reroutes::RuleEnd;
use super::rewrites::FilterRun;
use crate::ProxyError;
use crate::decoded_path::PathForm;
use crate::exchange::ExchangeId;
use crate::files::Files;
use crate::filter::{Filter, FilterState, Services};
use crate::policy::dry_run::{Delivery, DryRuns, End, FilterId, PathKind, Subject};
use crate::policy::judged_paths::{JudgedPath, Scope};

impl<'a> Walk<'a> {
    /// Continues with a reading of the path, in `out`, if a rule takes the request with that.
    pub(super) fn take_reading(&mut self, port: PortId, out: &'a mut Vec<u8>) {
        let Ok(found) = self.find_rule(port, &self.query) else { return };
        let headers = &self.headers();
        let paths = self.judged_paths(port, found.rule, headers);

        let taken = paths.matcher.taken_reading(found.rule, paths.trail);
        let Some(taken) = taken.filter(|_| self.path_error.is_none()) else { return };
        *out = taken.path;

        let text = format!(
            "a backend may read the path as {}, whose rule has no backendRefs and takes the request",
            out.escape_ascii()
        );
        self.step("route", text);
        self.query.path = out;
        self.path_form = if taken.keeps_spelling { PathForm::Decoded } else { PathForm::Merged };
    }

    /// Schedules the dry run of the path that a filter of the rule has built.
    pub(super) fn add_rewrite(&mut self, filter: &Filter, run: &mut FilterRun) {
        let Some(plan) = &self.served.rule_plans[run.rule.0 as usize].filters else { return };

        if let Some(position) = plan.chain(None).position(|other| std::ptr::eq(other, filter)) {
            let builder = FilterId { rule: plan.key, position };
            let mut sent = self.target();
            sent.query.take_if(|_| self.history.trail.has_built_query());

            let paths = &mut self.history.dry_runs.paths;
            paths.add_rewrite(self.served, sent, &mut run.state.request, builder);
        }
    }

    /// Checks the policies for the other paths of the file that a filter has chosen, and schedules
    /// their dry runs.
    pub(super) fn check_chosen_file(&mut self, run: &mut FilterRun) -> Result<(), ProxyError> {
        let place = (run.port, run.rule);
        let FilterState { file_path, sibling, request, .. } = &mut run.state;

        if !file_path.is_empty() {
            let is_derived = !request.target.is_empty();
            let source = PathSource::Rewrite { is_literal: self.query.path.ends_with(b"/") };
            self.judge_paths(place, source, |paths, check| {
                paths.of_other_path(file_path, Scope::NamingPath, &mut Vec::new(), |judged| {
                    check(JudgedPath { is_derived, ..judged })
                })
            })?;
            self.history.dry_runs.paths.add_file(self.served, self.query.path, request, file_path);
        }

        if !sibling.path.is_empty() {
            let path = &sibling.path;
            let source = PathSource::Rewrite { is_literal: true };
            let verdict = self.judge_paths(place, source, |paths, check| {
                paths.of_other_path(path, Scope::NamingPath, &mut Vec::new(), check)
            });

            sibling.is_closed = verdict.is_err();
            self.history.dry_runs.paths.add_sibling(self.served, self.query.path, request, path);
        }
        Ok(())
    }

    /// Makes the pending dry runs. Returns the end of the rule if the client gets the response of one.
    pub(super) fn make_dry_runs(
        &mut self,
        run: &FilterRun,
        delivery: Delivery,
    ) -> Result<Option<RuleEnd>, ProxyError> {
        let mut runs = std::mem::take(&mut self.history.dry_runs);
        let result = self.finish_dry_runs(&mut runs, run, delivery);

        if let Some(path) = runs.take_path_of_skipped_script() {
            let path = path.escape_ascii();
            let text = format!(
                "the rule of {path} would ask its scripts; the rest assumes that they accept"
            );
            self.step("access", text);
        }

        if runs.take_closed_sibling() || run.state.sibling.is_closed {
            let path = run.state.sibling.path.escape_ascii();
            self.step("access", format!("{path} is closed, so its original is sent"));
        }

        let refused = result.err().zip(runs.refused_path());
        let outcome = match refused {
            Some((end, (path, kind))) => self.explain_refusal(&end, path, kind).map(Some),
            None => Ok(None),
        };
        self.history.dry_runs = runs;
        outcome
    }

    fn finish_dry_runs(
        &self,
        runs: &mut DryRuns,
        run: &FilterRun,
        delivery: Delivery,
    ) -> Result<(), End> {
        let headers = &self.headers();
        let subject = Subject {
            paths: self.judged_paths(run.port, run.rule, headers),
            request: self.client_request(run.rule),
            delivery,
            backend: None,
            client_ip: self.request.client,
            peer_ip: self.request.client,
            exchange: ExchangeId { index: 0, generation: 0 },
            now: Now { mono: Nanos(0), wall_us: self.request.unix_us },
            phase: None,
        };

        let mut services = Services::new(Files::new(0, 0));
        loop {
            match runs.advance(&subject, &mut services) {
                Poll::Ready(result) => return result,
                Poll::Pending => runs.receive_lookup(services.files.finish_lookup_blocking()),
            }
        }
    }

    fn explain_refusal(
        &mut self,
        end: &End,
        path: &[u8],
        kind: PathKind,
    ) -> Result<RuleEnd, ProxyError> {
        let verb = match kind {
            PathKind::Built => "the path is rewritten to",
            PathKind::Reading | PathKind::Application => "a backend may read the path as",
        };
        let outcome = match end {
            End::Response(response) => format!("gets {}", response.status),
            End::Error(error) => format!("gets {} ({})", error.status(), error.label()),
            End::Task => "becomes a task".into(),
            _ => "is denied".into(),
        };
        self.step(
            "access",
            format!("{verb} {}; a request for that {outcome}", path.escape_ascii()),
        );

        match (end.error(kind), end) {
            (None, End::Response(response)) => {
                self.respond(response.status, &format!("as for {}", path.escape_ascii()));
                Ok(RuleEnd::Served)
            }
            (error, _) => Err(error.unwrap_or(ProxyError::Denied)),
        }
    }
}
