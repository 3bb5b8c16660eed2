//! Applies the policies that target a Gateway to the rules of its routes.
//!
//! The listeners of a route share its rules. A route whose listeners have different policies is
//! therefore split into one route for each set of policies.

use std::borrow::Cow;
use std::collections::BTreeMap;

use routing::config::access::Access;
use routing::config::auth::Auth;
use routing::config::filters::Filters;
use routing::config::input::{Route, Rule};

use super::listeners::Listeners;
use crate::resources::model::{GatewayRef, Id, Model};
use crate::resources::{Diagnostic, DocumentIndex};

/// The policies of one listener.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ListenerPolicies<'p> {
    /// The listener's authentication policies.
    pub auth: Vec<&'p Auth>,
    /// The listener's access policies.
    pub access: Vec<&'p Access>,
    /// Indexes of the listener's rate limits in the configuration's list of limits.
    pub limits: Vec<usize>,
}

/// The policies of the listeners that have any, by the listener's position.
#[derive(Debug, Default)]
pub struct GatewayPolicies<'p>(pub BTreeMap<usize, ListenerPolicies<'p>>);

impl ListenerPolicies<'_> {
    /// Whether the listener's policies may reject a request without credentials: it has a mandatory
    /// AuthPolicy, or any AccessPolicy. An invalid AuthPolicy is compiled into an AccessPolicy that
    /// denies all requests.
    pub fn needs_credentials(&self) -> bool {
        !self.access.is_empty() || self.auth.iter().any(|auth| !auth.is_optional)
    }

    /// Appends the listener's AuthPolicies and AccessPolicies to `filters`, skipping those that are
    /// already there.
    pub fn append_to(&self, filters: &mut Filters) {
        append_missing(&mut filters.auth, &self.auth);
        append_missing(&mut filters.access, &self.access);
    }

    /// Adds the listener's policies to `rule`, skipping any that the rule already has.
    pub fn apply(&self, rule: &mut Rule) {
        rule.limits.extend(&self.limits);
        rule.limits.sort_unstable();
        rule.limits.dedup();
        if !self.auth.is_empty() || !self.access.is_empty() {
            let filters = rule.filters.get_or_insert_default();
            prepend_missing(&mut filters.auth, &self.auth);
            prepend_missing(&mut filters.access, &self.access);
        }
    }
}

fn append_missing<T: Clone + PartialEq>(own: &mut Vec<T>, shared: &[&T]) {
    for policy in shared {
        if !own.contains(policy) {
            own.push((*policy).clone());
        }
    }
}

fn prepend_missing<T: Clone + PartialEq>(own: &mut Vec<T>, shared: &[&T]) {
    for policy in shared.iter().rev() {
        if !own.contains(policy) {
            own.insert(0, (*policy).clone());
        }
    }
}

impl<'p> GatewayPolicies<'p> {
    /// Collects the policies of each listener, from all policies that target a Gateway. Invalid
    /// targets are reported in `faults`.
    pub(super) fn of(
        model: &'p Model,
        listeners: &Listeners,
        known: &DocumentIndex,
        faults: &mut Vec<Diagnostic>,
    ) -> Self {
        let mut all = Self::default();
        let mut attach =
            |id: &Id, targets: &[GatewayRef], add: &dyn Fn(&mut ListenerPolicies<'p>)| {
                for target in targets {
                    let positions = listeners.for_policy(id, target, known, faults);
                    positions.into_iter().for_each(|at| add(all.0.entry(at).or_default()));
                }
            };
        for policy in &model.auth {
            attach(&policy.id, &policy.gateways, &|it| it.auth.push(&policy.auth));
        }
        for policy in &model.access {
            attach(&policy.id, &policy.gateways, &|it| it.access.push(&policy.access));
        }
        let mut first_limit = 0;
        for policy in &model.policies {
            let limits = first_limit..first_limit + policy.limits.len();
            attach(&policy.id, &policy.gateways, &|it| it.limits.extend(limits.clone()));
            first_limit = limits.end;
        }
        all
    }

    /// Appends a route to `out`, once for each distinct set of policies among its listeners.
    pub fn split<'r>(&self, route: Cow<'r, Route>, out: &mut Vec<Cow<'r, Route>>) {
        if route.listeners.iter().all(|listener| !self.0.contains_key(listener)) {
            return out.push(route);
        }
        let mut groups: Vec<(Option<&ListenerPolicies<'_>>, Vec<usize>)> = Vec::new();
        for listener in &route.listeners {
            let policies = self.0.get(listener);
            match groups.iter_mut().find(|(own, _)| *own == policies) {
                Some((_, listeners)) => listeners.push(*listener),
                None => groups.push((policies, vec![*listener])),
            }
        }
        for (policies, listeners) in groups {
            let mut copy = Route { listeners, ..Route::clone(&route) };
            if let Some(policies) = policies {
                copy.rules.iter_mut().for_each(|rule| policies.apply(rule));
            }
            out.push(Cow::Owned(copy));
        }
    }
}
