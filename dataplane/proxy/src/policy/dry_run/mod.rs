//! Dry runs: a backend or a file gets a path only if the same request for that path would not be
//! refused.
//!
//! While a request passes its rules, `paths` collects what a backend or a file may get in place of the
//! client's path. Before the request is delivered, `walk` takes each such path through the real filters
//! on scratch state. That charges no limit, stores no task, writes no key and asks no service. `phase`
//! joins both to the request.
//!
//! | the walk ends in | a reading | a built path |
//! | --- | --- | --- |
//! | a backend or a file | passes | passes |
//! | a redirect or a success | gets that response | passes |
//! | a status from 400, an error, a signed Enqueue | gets that response | gets 403 |
//! | a script's response, a denial by a policy | gets 403 | gets 403 |
//!
//! A refusal does not count if the same filter also refuses a *baseline*: the path as it was sent, as a
//! catch-all does, or the fixed text of the rewrite around a neutral name. Policies and the scripts of
//! other rules get no such exemption. A redirect that only respells a reading is followed.
//!
//! The baseline of a built query is its fixed text, for policies and scripts, too. A refused
//! precompressed sibling gives way to its original.

#![forbid(unsafe_code)]

mod paths;
mod phase;
mod redirects;
mod walk;

use std::borrow::Cow;
use std::net::IpAddr;
use std::task::{Poll, ready};

use base::time::Now;
use routing::config::{MAX_SEGMENTS, RuleId};

use super::destinations::Overlap;
use super::judged_paths::JudgedPaths;
use crate::error::ProxyError;
use crate::exchange::{ExchangeId, Wait};
use crate::files::Lookup;
use crate::filter::Services;
use crate::path_readings::has_parameters;
use crate::rule_phases::PhaseContext;
use crate::views::ClientRequest;
use paths::Candidate;
pub(crate) use paths::{FilterId, OtherPaths, PathKind};
pub(crate) use phase::{HeldDryRuns, judge_pending};
pub(crate) use walk::End;
use walk::{Place, Walk};

/// What a request is about to be delivered to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// A backend, a task or the response cache.
    #[default]
    Backend,
    File,
}

/// The real request, as its dry runs need it.
#[derive(Clone, Copy)]
pub(crate) struct Subject<'a> {
    pub(crate) paths: JudgedPaths<'a>,
    pub(crate) request: ClientRequest<'a>,
    pub(crate) delivery: Delivery,
    /// The position of the backend that was chosen before the filters ran, if any.
    pub(crate) backend: Option<usize>,
    pub(crate) client_ip: IpAddr,
    pub(crate) peer_ip: IpAddr,
    pub(crate) exchange: ExchangeId,
    pub(crate) now: Now,
    /// `None` in `corelane explain request`, which runs no scripts.
    pub(crate) phase: Option<&'a PhaseContext<'a>>,
}

/// The other paths of one request, and the progress of their dry runs.
#[derive(Debug, Default)]
pub(crate) struct DryRuns {
    pub(crate) paths: OtherPaths,
    walk: Walk,
    /// What the walk waits for, if it has begun and not ended.
    wait: Option<Wait>,
    /// The refusal of the current path, while its baselines are walked.
    refusal: Option<Refusal>,
    /// Whether the path of a precompressed sibling has been refused.
    has_closed_sibling: bool,
}

/// The end of a walk that the request does not pass.
#[derive(Debug)]
struct Refusal {
    end: End,
    /// The rule in which the walk has begun.
    rule: RuleId,
    place: Place,
    /// The number of baselines that have been tried.
    baselines: usize,
}

impl DryRuns {
    /// Begins or continues the dry runs of the pending paths. After an error, the refused path stays
    /// the first pending one. While the result is pending, `self.wait` says what for.
    pub(crate) fn advance(
        &mut self,
        subject: &Subject<'_>,
        services: &mut Services,
    ) -> Poll<Result<(), End>> {
        loop {
            let result = ready!(self.advance_to_refusal(subject, services));
            if result.is_ok() || !self.paths.first_pending().is_some_and(|it| it.is_sibling) {
                return Poll::Ready(result);
            }

            self.has_closed_sibling = true;
            self.paths.pass_first();
        }
    }

    fn advance_to_refusal(
        &mut self,
        subject: &Subject<'_>,
        services: &mut Services,
    ) -> Poll<Result<(), End>> {
        let Self { paths, walk, wait, refusal, .. } = self;

        while let Some(candidate) = paths.first_pending() {
            let query =
                candidate.queries.map(|it| if refusal.is_some() { it.fixed } else { it.built });
            let subject = &query.map_or(*subject, |query| subject.with_query(query));

            if wait.take().is_none() {
                let start = match refusal {
                    Some(refusal) => refusal.next_baseline(subject, &candidate),
                    None => {
                        subject.first_rule(&candidate).map(|rule| (rule, candidate.path.into()))
                    }
                };

                let Some((rule, path)) = start else {
                    if let Some(refusal) = refusal.take() {
                        return Poll::Ready(Err(refusal.end));
                    }
                    paths.pass_first();
                    continue;
                };
                walk.begin(subject, rule, &path);
            }

            let end = match walk.advance(subject, &candidate, services) {
                Ok(end) => end,
                Err(reason) => {
                    *wait = Some(reason);
                    return Poll::Pending;
                }
            };

            // The path has its own dry run, so the denial of a query counts only if the fixed one passes.
            let is_denied = matches!(end, End::Denied(_)) && candidate.queries.is_none();
            let is_passed = match refusal {
                // A policy that denies a baseline says nothing about the filter in question.
                Some(_) if is_denied => false,
                _ if is_denied || matches!(end, End::Unavailable(_)) => {
                    *refusal = None;
                    return Poll::Ready(Err(end));
                }
                Some(refusal) => refusal.is_repeated_by(&end, walk.place(), candidate.kind),
                None if !end.refuses(candidate.kind) => true,
                None => {
                    let rule = walk.first_rule();
                    *refusal = Some(Refusal { end, rule, place: walk.place(), baselines: 0 });
                    false
                }
            };

            if is_passed {
                *refusal = None;
                paths.pass_first();
            }
        }

        walk.reset();
        Poll::Ready(Ok(()))
    }

    /// Whether the dry runs wait for the lookup of a file or for a script.
    pub(crate) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// Gives the dry run the result of the lookup that it waits for.
    pub(crate) fn receive_lookup(&mut self, lookup: Option<Lookup>) {
        self.walk.receive_lookup(lookup);
    }

    /// The path that has been refused, and its kind.
    pub(crate) fn refused_path(&self) -> Option<(&[u8], PathKind)> {
        self.paths.first_pending().map(|candidate| (candidate.path, candidate.kind))
    }

    /// Whether the request must get the original of its file, since the path of the sibling is closed.
    pub(crate) fn take_closed_sibling(&mut self) -> bool {
        std::mem::take(&mut self.has_closed_sibling)
    }

    /// The first path for which a script would have been asked, if the subject runs none.
    pub(crate) fn take_path_of_skipped_script(&mut self) -> Option<Vec<u8>> {
        self.walk.path_of_skipped_script.take()
    }

    /// The size of the texts that the buffers can hold.
    fn capacity(&self) -> usize {
        self.paths.capacity() + self.walk.capacity()
    }

    /// Ends the dry run that waits.
    fn abandon_walk(&mut self) {
        self.wait = None;
        self.refusal = None;
        self.has_closed_sibling = false;
        self.walk.reset();
    }
}

impl Refusal {
    /// The rule and the path of the next walk that may exempt the request.
    fn next_baseline<'p>(
        &mut self,
        subject: &Subject<'_>,
        candidate: &Candidate<'p>,
    ) -> Option<(RuleId, Cow<'p, [u8]>)> {
        let rule = self.rule;
        // A rule of the request may hand some paths on and refuse the rest, like a catch-all. A rule
        // that hands a path to a refusing one has singled it out.
        let may_be_rest_of_rule = subject.paths.has_visited(rule)
            && self.place.is_in_first_rule()
            && matches!(self.end, End::Response(_) | End::Error(_) | End::Task);

        candidate.baselines().skip(self.baselines).find_map(|path| {
            self.baselines += 1;
            if candidate.is_other_path(path) && !may_be_rest_of_rule {
                return None;
            }
            Some((rule, subject.baseline_within(rule, path, candidate)?))
        })
    }

    /// Whether the walk of a baseline, which has had this `end` at `place`, exempts the request.
    fn is_repeated_by(&self, end: &End, place: Place, kind: PathKind) -> bool {
        // A script that cannot decide about the baseline has not refused it.
        let is_conclusive = !matches!(end, End::Undecided) || matches!(self.end, End::Undecided);

        place == self.place && end.refuses(kind) && is_conclusive
    }
}

impl<'a> Subject<'a> {
    /// The request as if the client had sent it with `query`.
    fn with_query(mut self, query: &'a [u8]) -> Self {
        self.paths.matcher.request.query = query;
        self.request.uri.query = Some(query);
        self
    }

    /// The rule in which the dry run of a path begins. `None` if the path needs none.
    fn first_rule(&self, candidate: &Candidate<'_>) -> Option<RuleId> {
        let JudgedPaths { matcher, rule: own, .. } = &self.paths;
        let served = matcher.served;

        if !matcher.is_relevant(candidate.path, candidate.spelling) {
            return None;
        }
        if candidate.kind == PathKind::Reading {
            return matcher.rule_of(candidate.path).filter(|_| self.may_deliver(candidate));
        }
        if !served.has_destination(*own) {
            return None;
        }

        let matched = matcher.rule_of(candidate.path);
        let rule = match candidate.is_for_own_scripts {
            true => (matched != Some(*own)).then_some(*own)?,
            false => matched?,
        };

        let plan = served.rule_plans[rule.0 as usize].filters.as_deref();
        let has_other_scripts =
            || plan.is_some_and(|plan| plan.has_request_scripts()) && !self.paths.has_visited(rule);
        let can_refuse = plan.is_some_and(|plan| plan.may_refuse)
            || served.config.rule(rule).backends().len() == 0;
        let is_exempt = plan.is_some_and(|plan| plan.options.is_client_path_only)
            && (candidate.is_rewritten || !has_other_scripts());
        if !can_refuse || is_exempt {
            return None;
        }

        // As for policies, a rule that routes requests again may hand them to the application.
        let may_reach_application = candidate.kind == PathKind::Application
            && plan.is_some_and(|plan| plan.may_reroute)
            && has_other_scripts();
        let is_protected = rule == *own
            || may_reach_application
            || match matcher.overlap(*own, rule, candidate.path) {
                Overlap::Shared => true,
                Overlap::OtherResource => has_other_scripts(),
                // Only refusals that a baseline can exempt, since the rule may be a catch-all.
                Overlap::Unknown => plan.is_none_or(|plan| {
                    !plan.has_request_scripts() && !plan.destinations.has_handoffs()
                }),
                Overlap::Distinct => false,
            };
        is_protected.then_some(rule)
    }

    /// A baseline as a path that `rule` matches, if there is one. For the request's own rules, a fixed
    /// text counts from the rule's directory in the path as sent, as `/docs/.html` in a rule for `/docs`.
    fn baseline_within<'p>(
        &self,
        rule: RuleId,
        baseline: &'p [u8],
        candidate: &Candidate<'_>,
    ) -> Option<Cow<'p, [u8]>> {
        let matcher = &self.paths.matcher;
        if let Some(found) = matcher.match_of(rule, baseline) {
            // Another match of a rule that the request has missed is no catch-all for this path.
            let is_same_match = self.paths.has_visited(rule)
                || matcher.match_of(rule, candidate.path).is_none_or(|own| own == found);
            return is_same_match.then_some(baseline.into());
        }
        let is_relative = candidate.kind == PathKind::Built || candidate.is_other_path(baseline);
        if !is_relative || !self.paths.has_visited(rule) {
            return None;
        }

        let sent = candidate.sent();
        let slashes = (1..sent.len()).filter(|at| sent[*at] == b'/');
        let directories = slashes.take(MAX_SEGMENTS).map(|end| &sent[..end]);
        let mut paths = directories.map(|directory| [directory, baseline].concat());

        let path = paths.find(|path| matcher.is_matched_by(rule, path))?;
        (path != candidate.path).then_some(path.into())
    }

    /// Whether the request's destination may resolve its path to this reading. A file is named by the
    /// request's current path alone, and keeps the semicolons of that.
    fn may_deliver(&self, reading: &Candidate<'_>) -> bool {
        let path = self.request.path;

        self.delivery == Delivery::Backend
            || reading.sent() == path && has_parameters(path) == has_parameters(reading.path)
    }
}

impl End {
    /// The error for a refused path of this kind. `None` if the client gets the response of the walk.
    pub(crate) fn error(&self, kind: PathKind) -> Option<ProxyError> {
        match self {
            Self::Unavailable(error) => Some(*error),
            Self::Error(error) if kind == PathKind::Reading => Some(*error),
            Self::Response(_) if kind == PathKind::Reading => None,
            _ => Some(ProxyError::Denied),
        }
    }

    fn refuses(&self, kind: PathKind) -> bool {
        match self {
            Self::Delivered => false,
            Self::Response(response) => kind == PathKind::Reading || response.status >= 400,
            Self::Task => kind == PathKind::Reading,
            _ => true,
        }
    }
}
