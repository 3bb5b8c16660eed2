//! Carries the result of authentication from one rule of a request to the next.
//!
//! A rule without AuthPolicies keeps the caller. So does a rule with the same policies, if the request
//! has the same URL, since a service may accept a session only once. Any other rule starts over.

use std::sync::Arc;

use super::{AuthRuntime, Authentication, MethodProgress, RuleAuth};
use crate::exchange::Exchange;
use crate::filter::FilterPlan;
use crate::subrequest::Subrequests;

/// The earlier rule whose AuthPolicies have all accepted a request.
#[derive(Debug)]
pub(super) struct EarlierRule {
    plan: Arc<FilterPlan>,
    /// Whether the request still has the method, path and query that they have judged.
    has_same_url: bool,
}

impl AuthRuntime {
    /// Keeps the caller of a request that leaves its rule, if all AuthPolicies have accepted it.
    pub(crate) fn leave_rule(
        &mut self,
        exchange: &mut Exchange,
        keeps_url: bool,
        subrequests: &mut Subrequests,
    ) {
        let Some(auth) = &mut exchange.routing.auth else { return };
        let plan = exchange.routing.filters.as_ref().map(|filters| &filters.plan);
        if let Some(plan) = plan.filter(|plan| !plan.auth.policies.is_empty()) {
            auth.earlier = (auth.passed == plan.auth.policies.len())
                .then(|| EarlierRule { plan: plan.clone(), has_same_url: true });

            if let Some(state) =
                exchange.routing.reroute.as_mut().filter(|_| auth.earlier.is_some())
            {
                state.trail.note_passed_auth(&plan.auth);
            }
        }
        let Some(earlier) = &mut auth.earlier else { return self.end(exchange, subrequests) };
        earlier.has_same_url &= keeps_url;
        // The request has inherited them.
        auth.cookies.clear();
        auth.forget_rewrite(subrequests);
    }
}

impl Authentication {
    /// Whether the caller is that of an earlier rule, and `rule` must authenticate the request itself.
    /// `is_path_normal` says that all rules give their backends the same spelling of the path.
    pub(super) fn is_superseded_by(&self, rule: &RuleAuth, is_path_normal: bool) -> bool {
        self.earlier.as_ref().is_some_and(|earlier| {
            !(earlier.has_same_url && is_path_normal && rule.has_same_methods(&earlier.plan.auth))
        })
    }

    /// Abandons the check of a rewritten path, and keeps the caller.
    pub(super) fn forget_rewrite(&mut self, subrequests: &mut Subrequests) {
        subrequests.abandon(self.call.take().and_then(|call| call.subrequest));
        self.progress = MethodProgress::default();
        self.rewrite.forget_target();
    }
}
