//! Resolves the targets of AccessPolicies to route rules.

use std::collections::HashMap;

use routing::config::access::Access;

use super::limits::{resolve, routes_by_id};
use crate::resources::model::{HttpRoute, Id, Model, RouteKind, RouteRule};
use crate::resources::{Diagnostic, DocumentIndex};

/// An AccessPolicy's target within a route: the route kind, the rule name (`None` for all rules),
/// and the policy.
type RouteAccess<'m> = (RouteKind, Option<String>, &'m Access);

/// AccessPolicies, indexed by their targets.
#[derive(Default)]
pub(super) struct AccessRules<'m> {
    /// Policies that target a route or one of its rules.
    targets: HashMap<Id, Vec<RouteAccess<'m>>>,
    /// Policies that cover all routes of a namespace.
    namespaces: Vec<(&'m str, &'m Access)>,
}

impl<'m> AccessRules<'m> {
    pub(super) fn of(
        model: &'m Model,
        partial: &Model,
        known: &DocumentIndex,
        faults: &mut Vec<Diagnostic>,
    ) -> Self {
        let mut all = Self::default();
        let are_wanted = !(model.access.is_empty() && partial.access.is_empty());
        let routes = routes_by_id(model, partial, are_wanted);
        for policy in &model.access {
            let Some(targets) = &policy.targets else {
                all.namespaces.push((&policy.id.namespace, &policy.access));
                continue;
            };
            for target in targets {
                if let Some(id) = resolve(&policy.id, target, &routes, known, faults) {
                    let section = target.section.as_ref().map(|section| section.value.clone());
                    all.targets.entry(id).or_default().push((target.kind, section, &policy.access));
                }
            }
        }
        for policy in &partial.access {
            for target in policy.targets.iter().flatten() {
                resolve(&policy.id, target, &routes, known, faults);
            }
        }
        all
    }

    /// The AccessPolicies that apply to a route rule.
    pub(super) fn for_rule(&self, route: &HttpRoute, rule: &RouteRule) -> Vec<Access> {
        let own = self.targets.get(&route.id).into_iter().flatten();
        let own = own.filter(|(kind, section, _)| {
            *kind == route.kind && (section.is_none() || *section == rule.name)
        });
        let of_all =
            self.namespaces.iter().filter(|(namespace, _)| *namespace == route.id.namespace);
        let mut list: Vec<&Access> = of_all.map(|(_, it)| *it).collect();
        list.extend(own.map(|(.., it)| *it));
        list.dedup_by(|one, other| std::ptr::eq(*one, *other));
        list.into_iter().cloned().collect()
    }
}
