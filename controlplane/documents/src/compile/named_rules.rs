//! Checks that the named rules to which filters route requests exist.

use std::collections::HashSet;

use routing::config::input::Route;
use routing::config::reroute_filters::Visibility;

use crate::resources::Diagnostic;
use crate::resources::model::Model;

/// Reports Named rules without a name, and references to missing ones. `routes` is parallel to
/// `model.routes`.
pub(super) fn check(
    (model, partial): (&Model, &Model),
    routes: &[&Route],
    faults: &mut Vec<Diagnostic>,
) {
    let rules = || {
        model.routes.iter().zip(routes).flat_map(|(document, route)| {
            route.rules.iter().enumerate().map(move |(n, rule)| (document, n, rule))
        })
    };
    // The rules of a route with errors of its own may be meant, too.
    let mut names: HashSet<(&str, &str)> = HashSet::new();
    for route in &partial.routes {
        let own = route.rules.iter().filter_map(|rule| rule.name.as_deref());
        names.extend(own.map(|name| (&*route.id.namespace, name)));
    }
    for (route, n, rule) in rules().filter(|(.., rule)| rule.visibility() == Visibility::Named) {
        match &rule.name {
            Some(name) => _ = names.insert((&route.id.namespace, name)),
            None => {
                let text = format!("spec.rules[{n}].name is required with visibility: Named");
                faults.push(Diagnostic::new(&route.location, text));
            }
        }
    }
    for (route, n, rule) in rules() {
        let filters = rule.filters.iter().flat_map(|filters| &filters.list);
        let targets = filters.flat_map(|filter| filter.reroute_targets());
        let namespace = &*route.id.namespace;
        for name in targets.filter_map(|target| target.rule.as_deref()) {
            if !names.contains(&(namespace, name)) {
                let text = format!(
                    "spec.rules[{n}].filters: no route of the namespace {namespace} has a rule \
                     {name} with visibility: Named"
                );
                faults.push(Diagnostic::new(&route.location, text));
            }
        }
    }
}
