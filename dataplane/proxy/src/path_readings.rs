//! The readings of a path: the other paths to which a backend may resolve it. A rule without
//! `backendRefs` takes a request that only a reading matches.

#![forbid(unsafe_code)]

use std::collections::HashSet;

use routing::config::access::Access;
use routing::config::reroute_filters::{Visibility, namespace_of};
use routing::config::{CompiledConfig, PortId, RuleId};
use routing::route::aliases::{Alias, escaped, escaped_punctuation};
use routing::route::{self, RouteMatch};

use crate::ActiveConfig;
use crate::auth::AuthPlan;
use crate::filter::FilterPlan;
use crate::matching::Forwarded;
use crate::policy::rule_plan::RulePlan;
use crate::reroute::Trail;

/// The punctuation that a URL may contain only as an escape.
pub(crate) const ALWAYS_ESCAPED: &[u8] = b"\"<>[]^`{|}";

/// Where a reading comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Spelling {
    /// The path itself.
    OfRequest,
    /// A route with escapes, which may belong to another host.
    OfRoute,
    /// An exact route, which may belong to another host, and to whose path the request adds a slash.
    /// Only some backends ignore that slash, so the reading is judged like a built path.
    WithoutLastSlash,
}

/// Matches one request with other paths.
#[derive(Clone, Copy)]
pub(crate) struct PathMatcher<'a> {
    pub(crate) served: &'a ActiveConfig,
    pub(crate) port: PortId,
    pub(crate) request: route::Request<'a>,
    pub(crate) headers: &'a Forwarded<'a>,
}

/// A reading of a request's path, with which a rule takes the request.
pub(crate) struct TakenReading {
    pub(crate) path: Vec<u8>,
    pub(crate) found: RouteMatch,
    /// Whether the request keeps its spelling if that rule hands it on. It does if the rule of the
    /// spelling has no check that this one lacks.
    pub(crate) keeps_spelling: bool,
}

/// The exact paths of the rules that may refuse requests, or have policies. None ends with a slash.
pub(crate) fn guarded_exact_paths(
    config: &CompiledConfig,
    plans: &[RulePlan],
) -> HashSet<Box<[u8]>> {
    let is_guarded = |rule: RuleId| {
        let plan = plans[rule.0 as usize].filters.as_ref();

        config.rule(rule).backends().len() == 0
            || plan.is_some_and(|plan| plan.may_refuse || plan.has_policies())
    };

    let rows = config.route_rows().filter(|row| row.path_type == "Exact" && is_guarded(row.rule));
    rows.filter(|row| !row.path.ends_with('/')).map(|row| row.path.as_bytes().into()).collect()
}

impl ActiveConfig {
    /// Whether the normalized `path` may have other readings.
    #[inline]
    pub(crate) fn has_readings(&self, path: &[u8]) -> bool {
        !Alias::of(path).is_empty()
            || !self.escaped_paths.is_empty() && self.escaped_paths.respell(path).next().is_some()
            || self.without_last_slash(path).is_some()
    }

    #[inline]
    fn without_last_slash<'p>(&self, path: &'p [u8]) -> Option<&'p [u8]> {
        path.strip_suffix(b"/").filter(|path| self.guarded_exact_paths.contains(*path))
    }

    /// Passes each reading of `path` to `visit`, until that fails. `alias` is a scratch buffer.
    pub(crate) fn try_readings<E>(
        &self,
        path: &[u8],
        alias: &mut Vec<u8>,
        mut visit: impl FnMut(&[u8], Spelling) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut visit_both = |reading: &[u8], spelling| {
            if reading != path {
                visit(reading, spelling)?;
            }
            let shorter = self.without_last_slash(reading);
            shorter.map_or(Ok(()), |it| visit(it, Spelling::WithoutLastSlash))
        };
        let mut visit_spellings = |decoded: &[u8]| {
            visit_both(decoded, Spelling::OfRequest)?;
            self.escaped_paths
                .respell(decoded)
                .try_for_each(|it| visit_both(&it, Spelling::OfRoute))
        };

        match Alias::of(path) {
            [] => visit_spellings(path),
            aliases => aliases.iter().try_for_each(|kind| {
                kind.write(path, alias);
                visit_spellings(alias)
            }),
        }
    }
}

impl PathMatcher<'_> {
    /// Like [`ActiveConfig::try_readings`], with only the readings that concern this request.
    pub(crate) fn try_readings<E>(
        &self,
        path: &[u8],
        alias: &mut Vec<u8>,
        mut visit: impl FnMut(&[u8], Spelling) -> Result<(), E>,
    ) -> Result<(), E> {
        self.served.try_readings(path, alias, |reading, spelling| {
            if self.is_relevant(reading, spelling) { visit(reading, spelling) } else { Ok(()) }
        })
    }

    /// Whether a reading concerns this request. The spelling of a route does only if the request would
    /// match such a route with it.
    pub(crate) fn is_relevant(&self, reading: &[u8], spelling: Spelling) -> bool {
        let has_escapes = |found: RouteMatch| {
            found.path(&self.served.config).windows(3).any(|it| escaped_punctuation(it).is_some())
        };
        let is_exact = |found: RouteMatch| {
            found.path(&self.served.config) == reading
                && !self.is_matched_by(found.rule, &[reading, b"/"].concat())
        };

        match spelling {
            Spelling::OfRequest => true,
            Spelling::OfRoute => self.find(reading).is_some_and(has_escapes),
            Spelling::WithoutLastSlash => self.find(reading).is_some_and(is_exact),
        }
    }

    /// The rule that the request would match with `path`.
    pub(crate) fn find(&self, path: &[u8]) -> Option<RouteMatch> {
        self.served
            .find_rule(self.port, &route::Request { path, ..self.request }, self.headers)
            .ok()
    }

    /// The rule that the request would match with `path`, among those that `accepts` selects.
    pub(crate) fn find_among(
        &self,
        path: &[u8],
        accepts: &dyn Fn(RuleId) -> bool,
    ) -> Option<RouteMatch> {
        let ActiveConfig { config, patterns, .. } = self.served;
        let request = route::Request { path, ..self.request };

        route::find_among(config, patterns, self.port, &request, self.headers, accepts)
    }

    /// The named rule of the request's host with this key.
    pub(crate) fn find_named(&self, key: &[u8]) -> Option<RuleId> {
        let found = route::find_named(&self.served.config, self.port, self.request.host, key);
        found.map(|found| found.rule)
    }

    /// The match of `rule` for the request with `path`, even if another rule takes precedence.
    pub(crate) fn match_of(&self, rule: RuleId, path: &[u8]) -> Option<RouteMatch> {
        self.find_among(path, &|other| other == rule)
    }

    pub(crate) fn is_matched_by(&self, rule: RuleId, path: &[u8]) -> bool {
        self.match_of(rule, path).is_some()
    }

    /// The rule to which a reading belongs. A route can write bytes such as `[` only as escapes, so
    /// `/a[1]` belongs to the rule of `/a%5B1%5D`, and not to a catch-all.
    pub(crate) fn rule_of(&self, path: &[u8]) -> Option<RuleId> {
        let rule = self.find(path)?.rule;

        let needs_escapes = |spelling: &Vec<u8>| {
            let mut escapes = spelling.windows(3).filter_map(escaped);
            escapes.any(|byte| ALWAYS_ESCAPED.contains(&byte))
        };
        match self.served.escaped_paths.respell(path).find(needs_escapes) {
            Some(spelling) if self.is_matched_by(rule, &spelling) => {
                self.find(&spelling).map(|found| found.rule)
            }
            _ => Some(rule),
        }
    }

    /// Finds a rule without `backendRefs` that matches a reading of the request's path, but not the
    /// path itself, whose rule is `matched`. Of several, one that hands no request on wins.
    #[cold]
    pub(crate) fn taken_reading(
        &self,
        matched: RuleId,
        trail: Option<&Trail>,
    ) -> Option<TakenReading> {
        let served = self.served;
        let path = self.request.path;
        if trail.is_some_and(Trail::is_at_named_rule) || !self.may_deliver_reading(matched) {
            return None;
        }

        let plan = |rule: RuleId| served.rule_plans[rule.0 as usize].filters.as_deref();
        let hands_on = |rule| plan(rule).is_some_and(|plan| plan.may_reroute);
        let has_backends = |rule| served.config.rule(rule).backends().len() > 0;
        // The dry run tells a redirect that closes a path from one that only respells it.
        let only_redirects = |rule| {
            plan(rule).is_some_and(|plan| plan.may_redirect)
                && !served.has_destination(rule)
                && !self.may_forward(rule)
        };
        let may_take = |rule| {
            let namespace = namespace_of(served.config.rule(rule).route_bytes());

            !has_backends(rule)
                && !only_redirects(rule)
                && plan(rule).is_none_or(|plan| plan.options.visibility == Visibility::Public)
                && trail.is_none_or(|trail| trail.namespace() == namespace)
                && !self.is_matched_by(rule, path)
        };

        let is_unchecked =
            has_backends(matched) && !hands_on(matched) && self.has_checks_of(None, matched);
        // A file's name may contain a semicolon.
        let keeps_parameters = !self.may_forward(matched) && has_parameters(path);

        let mut taken: Option<TakenReading> = None;
        let _ = self.try_readings(path, &mut Vec::new(), |reading, spelling| {
            let is_possible = spelling != Spelling::WithoutLastSlash
                && (!keeps_parameters || has_parameters(reading));
            let found = self.find(reading).filter(|found| is_possible && may_take(found.rule));
            let Some(found) = found else { return Ok(()) };

            // A backend would get the reading in place of the client's path. Only files are worth that,
            // and not at the cost of a session's parameter. The dry run judges the other cases.
            let is_final = !hands_on(found.rule);
            let loses_parameters = has_parameters(path) && !has_parameters(reading);
            if !is_final
                && !is_unchecked
                && (loses_parameters || !served.has_destination(found.rule))
            {
                return Ok(());
            }

            if is_final || taken.is_none() {
                let keeps_spelling = !is_final && self.has_checks_of(plan(found.rule), matched);
                taken = Some(TakenReading { path: reading.to_vec(), found, keeps_spelling });
            }
            if is_final { Err(()) } else { Ok(()) }
        });
        taken
    }

    /// Whether a rule with this `plan` has all policies, scripts and handoffs of the rule `other`.
    fn has_checks_of(&self, plan: Option<&FilterPlan>, other: RuleId) -> bool {
        let Some(other) = &self.served.rule_plans[other.0 as usize].filters else { return true };
        let has_access = |access: &Access| {
            plan.is_some_and(|plan| plan.access.iter().any(|own| own.policy == access.policy))
        };
        let has_auth = |auth: &AuthPlan| {
            let mut policies = plan.into_iter().flat_map(|plan| &plan.auth.policies);
            policies.any(|own| own.config.policy == auth.config.policy)
        };

        other.access.iter().all(has_access)
            && other.auth.policies.iter().all(has_auth)
            && !other.has_script_besides(plan, None)
            && (!other.destinations.has_handoffs()
                || plan.is_some_and(|plan| plan.destinations.has_handoffs_of(&other.destinations)))
    }

    /// Whether a backend or a task may get the requests of a rule.
    fn may_forward(&self, rule: RuleId) -> bool {
        let plan = self.served.rule_plans[rule.0 as usize].filters.as_ref();

        self.served.config.rule(rule).backends().len() > 0
            || plan.is_some_and(|plan| plan.destinations.has_handoffs() || plan.enqueue.is_some())
    }

    /// Whether a rule may deliver a reading of the request's path. StaticFiles redirects a path with
    /// repeated slashes.
    fn may_deliver_reading(&self, rule: RuleId) -> bool {
        let plan = self.served.rule_plans[rule.0 as usize].filters.as_ref();
        let has_repeated_slashes = self.request.path.windows(2).any(|pair| pair == b"//");

        self.may_forward(rule)
            || plan.is_some_and(|plan| plan.serves_files()) && !has_repeated_slashes
    }
}

/// Whether a path has a semicolon, in either spelling.
pub(crate) fn has_parameters(path: &[u8]) -> bool {
    Alias::of(path).contains(&Alias::WithoutParameters)
}
