//! Replaces the ExtensionRefs of rules with the HTTPFilters that they name.

use std::collections::HashMap;

use routing::config::filters::Filter;
use routing::config::input::Rule;

use crate::resources::model::{HttpRoute, Id, Model, RouteRule};
use crate::resources::{Diagnostic, DocumentIndex};

/// Replaces each ExtensionRef for whose name `find` returns a filter. An unresolved reference makes
/// the rule's requests fail.
pub fn resolve_extensions<'m>(rule: &mut Rule, mut find: impl FnMut(&str) -> Option<&'m Filter>) {
    for filter in rule.filters.iter_mut().flat_map(|filters| filters.all_mut()) {
        if let Filter::Extension(name) = filter
            && let Some(found) = find(name)
        {
            *filter = found.clone();
        }
    }
}

/// The HTTPFilters of a configuration.
pub struct Extensions<'m>(HashMap<&'m Id, &'m Filter>);

impl<'m> Extensions<'m> {
    /// Indexes the filters of a model by their IDs.
    pub fn of(model: &'m Model) -> Self {
        Self(model.filters.iter().map(|it| (&it.id, &it.filter)).collect())
    }

    /// The HTTPFilter that an ExtensionRef with this `name` refers to in `namespace`.
    pub fn find(&self, namespace: &str, name: &str) -> Option<&'m Filter> {
        self.0.get(&Id { namespace: namespace.into(), name: name.into() }).copied()
    }

    /// Reports the ExtensionRefs of a rule that name no suitable HTTPFilter.
    pub(super) fn check(
        &self,
        (route, rule): (&HttpRoute, &RouteRule),
        known: &DocumentIndex,
        faults: &mut Vec<Diagnostic>,
    ) {
        for reference in &rule.extensions {
            let (path, name) = (&reference.path, &reference.name);
            let id = Id { namespace: route.id.namespace.clone(), name: name.value.clone() };
            let problem = match self.0.get(&id) {
                Some(Filter::RequestOptions(_)) if reference.is_of_backend => {
                    format!("HTTPFilter {id} has RequestOptions, which only a rule can have")
                }
                Some(Filter::Enqueue(_)) if reference.is_of_backend => {
                    format!("HTTPFilter {id} has Enqueue, which only a rule can have")
                }
                Some(Filter::FastCgi(_)) if reference.is_of_backend => {
                    format!("HTTPFilter {id} has FastCGI, which only a rule can have")
                }
                Some(Filter::Lua(_)) if reference.is_of_backend => {
                    format!("HTTPFilter {id} has Lua scripts, which only a rule can have")
                }
                Some(filter) if filter.reroutes() && reference.is_of_backend => {
                    format!("HTTPFilter {id} routes requests again, which only a rule can do")
                }
                None if !known.has("HTTPFilter", &id) => {
                    format!("there is no HTTPFilter {id}{}", known.hint("HTTPFilter", &id))
                }
                _ => continue,
            };
            faults.push(Diagnostic::new(&name.location, format!("{path}.name: {problem}")));
        }
    }
}
