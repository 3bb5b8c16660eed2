//! Collects the limits of RateLimitPolicies and resolves their targets.

use std::collections::{HashMap, HashSet};

use routing::config::input::Limit;

use crate::resources::model::{HttpRoute, Id, Model, RateLimitPolicy, RouteKind, TargetRef};
use crate::resources::{Diagnostic, DocumentIndex, SourceLocation};
use crate::suggest::hint;

/// A rate limit's target within a route: the rule name (`None` for all rules) and the limit's
/// index.
type RuleLimit = (Option<String>, usize);

/// The limits of all RateLimitPolicies, in file order.
pub(super) struct Limits {
    pub(super) inputs: Vec<Limit>,
    /// Limits by target route.
    targets: HashMap<RouteKind, HashMap<Id, Vec<RuleLimit>>>,
}

impl Limits {
    /// Collects the rate limits of `model`. Policies in `partial`, which holds documents with
    /// errors, are only validated.
    pub(super) fn of(
        model: &Model,
        partial: &Model,
        known: &DocumentIndex,
        faults: &mut Vec<Diagnostic>,
    ) -> Self {
        let mut all = Self { inputs: Vec::new(), targets: HashMap::new() };
        let policies = model.policies.iter().chain(&partial.policies).map(|policy| &**policy);
        let routes = routes_by_id(model, partial, policies.clone().next().is_some());
        check_descriptors(policies.clone(), faults);
        check_names(policies, faults);
        for policy in &model.policies {
            let first = all.inputs.len();
            all.inputs.extend(policy.limits.iter().cloned());
            for target in &policy.targets {
                if let Some(id) = resolve(&policy.id, target, &routes, known, faults) {
                    let section = target.section.as_ref().map(|section| section.value.clone());
                    let limits = first..all.inputs.len();
                    let taken = limits.map(|limit| (section.clone(), limit));
                    all.targets
                        .entry(target.kind)
                        .or_default()
                        .entry(id)
                        .or_default()
                        .extend(taken);
                }
            }
        }
        for policy in &partial.policies {
            for target in &policy.targets {
                resolve(&policy.id, target, &routes, known, faults);
            }
        }
        all
    }

    /// The limits of a route, each with its rule name or `None` for all rules.
    pub(super) fn for_route(&self, route: &HttpRoute) -> &[(Option<String>, usize)] {
        self.targets
            .get(&route.kind)
            .and_then(|routes| routes.get(&route.id))
            .map_or(&[], Vec::as_slice)
    }
}

/// Reports limit names that two policies share. Duplicates within one policy are already reported.
fn check_names<'m>(
    policies: impl Iterator<Item = &'m RateLimitPolicy>,
    faults: &mut Vec<Diagnostic>,
) {
    let mut seen: HashMap<&str, (usize, &SourceLocation)> = HashMap::new();
    for (which, policy) in policies.enumerate() {
        let mut own = HashSet::new();
        for (n, name) in &policy.names {
            if !own.insert(&name.value) {
                continue;
            }
            let (first, other) = *seen.entry(&name.value).or_insert((which, &name.location));
            if first != which {
                let text = format!(
                    "spec.limits[{n}].name: '{}' is the name of the limit at {other}, too, and \
                     names of limits are unique on a node",
                    name.value
                );
                faults.push(Diagnostic::new(&name.location, text));
            }
        }
    }
}

/// Reports limits with the same `descriptor`, of which only the first would ever count.
fn check_descriptors<'m>(
    policies: impl Iterator<Item = &'m RateLimitPolicy>,
    faults: &mut Vec<Diagnostic>,
) {
    let mut seen = HashMap::new();
    for policy in policies {
        for limit in &policy.limits {
            let Some(descriptor) = &limit.options.descriptor else { continue };
            let Some(other) = seen.insert(descriptor, &limit.name) else { continue };

            if let Some((n, name)) = policy.names.iter().find(|(_, it)| it.value == limit.name) {
                let text = format!(
                    "spec.limits[{n}].descriptor: the limit {other} has the same one, and a \
                     descriptor counts for one limit"
                );
                faults.push(Diagnostic::new(&name.location, text));
            }
        }
    }
}

/// Indexes the routes that policies can target by kind and name. Returns an empty map if
/// `are_wanted` is false, to save the work when there are no policies.
pub(super) fn routes_by_id<'m>(
    model: &'m Model,
    partial: &'m Model,
    are_wanted: bool,
) -> HashMap<(RouteKind, &'m Id), &'m HttpRoute> {
    if !are_wanted {
        return HashMap::new();
    }
    let routes = model.routes.iter().chain(&partial.routes).filter(|route| route.is_target);
    routes.map(|route| ((route.kind, &route.id), &**route)).collect()
}

/// Resolves a policy's `targetRef` to a route; `None` if the reference is invalid.
pub(super) fn resolve(
    policy: &Id,
    target: &TargetRef,
    routes: &HashMap<(RouteKind, &Id), &HttpRoute>,
    known: &DocumentIndex,
    faults: &mut Vec<Diagnostic>,
) -> Option<Id> {
    let path = &target.path;
    let id = Id { namespace: policy.namespace.clone(), name: target.name.value.clone() };
    let kind = target.kind.name();
    let Some(route) = routes.get(&(target.kind, &id)) else {
        if !known.has(kind, &id) {
            let hint = known.hint(kind, &id);
            let text = format!("{path}.name: there is no {kind} {id}{hint}");
            faults.push(Diagnostic::new(&target.name.location, text));
        }
        return None;
    };
    if route.is_mesh_only() {
        let text = format!("{path}: {kind} {id} has no Gateway; target its Service instead");
        faults.push(Diagnostic::new(&target.name.location, text));
        return None;
    }
    if let Some(section) = &target.section
        && !route.rules.iter().any(|rule| rule.name.as_ref() == Some(&section.value))
    {
        let hint = hint(&section.value, route.rules.iter().filter_map(|rule| rule.name.as_deref()));
        let text = format!("{path}.sectionName: {kind} {id} has no rule {}{hint}", section.value);
        faults.push(Diagnostic::new(&section.location, text));
        return None;
    }
    Some(id)
}
