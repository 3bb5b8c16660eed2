//! Finds the HTTPFilters that the ExtensionRefs of routes name.

use documents::resources::model::{ExtensionRef, Id};
use routing::config::filters::Filter;

use super::kind::Kind;
use super::objects::{Content, Object, RouteRules};
use super::status::Problem;
use super::store::Store;

fn object<'s>(store: &'s Store, route: &Object, name: &str) -> Option<&'s Object> {
    let id = Id { namespace: route.id.namespace.clone(), name: name.into() };
    store.get(Kind::HttpFilter, &id).map(|object| &**object)
}

fn references(route: &Object) -> impl Iterator<Item = &ExtensionRef> {
    let rules = match &route.content {
        Content::Route(route) => match &route.rules {
            RouteRules::Http(route) => &route.rules[..],
            _ => &[],
        },
        _ => &[],
    };
    rules.iter().flat_map(|rule| &rule.extensions)
}

/// The valid filter with this name in the namespace of `route`.
pub(super) fn find<'s>(store: &'s Store, route: &Object, name: &str) -> Option<&'s Filter> {
    match &object(store, route, name)?.content {
        Content::Filter(filter) => Some(filter),
        _ => None,
    }
}

/// Returns the existing HTTPFilters that a route's ExtensionRefs refer to.
pub(super) fn named_by<'s>(
    store: &'s Store,
    route: &'s Object,
) -> impl Iterator<Item = &'s Object> {
    references(route).filter_map(move |reference| object(store, route, &reference.name.value))
}

/// Rejects a route with a filter that gateways and sidecars cannot apply.
pub(super) fn check_supported(store: &Store, route: &Object) -> Result<(), Problem> {
    let mut filters = references(route).filter_map(|it| find(store, route, &it.name.value));
    if filters.any(|filter| matches!(filter, Filter::Enqueue(_))) {
        let message =
            "the Enqueue filter needs a node with jobs, which a gateway or sidecar is not";
        return Err(Problem::new("UnsupportedValue", message));
    }
    Ok(())
}

/// Describes the first ExtensionRef of a route whose HTTPFilter is missing or invalid.
pub(super) fn unresolved(store: &Store, route: &Object) -> Option<Problem> {
    references(route).find_map(|reference| {
        let (path, name) = (&reference.path, &reference.name.value);
        let (reason, message) = match object(store, route, name).map(|object| &object.content) {
            None => ("FilterNotFound", format!("{path}: there is no HTTPFilter {name}")),
            Some(Content::Invalid(error)) => {
                ("InvalidFilter", format!("{path}: HTTPFilter {name}: {error}"))
            }
            Some(_) => return None,
        };
        Some(Problem::new(reason, message))
    })
}
