//! Resolves the listeners, backends and policies of routes.

use std::collections::HashMap;

use routing::config::filters::{Fault, Filter, Share};
use routing::config::input::{Route, Rule};

use super::access::AccessRules;
use super::auth::AuthRules;
use super::backends::Backends;
use super::extensions::{Extensions, resolve_extensions};
use super::listeners::Listeners;
use crate::resources::model::{BackendRef, HttpRoute, RouteKind, RouteRule, TcpRoute};
use crate::resources::{Diagnostic, DocumentIndex};

/// The lookup tables for resolving a route.
pub(super) struct Context<'a> {
    pub(super) known: &'a DocumentIndex,
    pub(super) listeners: &'a Listeners,
    pub(super) backends: &'a Backends<'a>,
    pub(super) access: &'a AccessRules<'a>,
    pub(super) auth: &'a AuthRules<'a>,
    pub(super) extensions: &'a Extensions<'a>,
}

pub(super) fn resolve(
    route: &HttpRoute,
    context: &Context<'_>,
    limits: &[(Option<String>, usize)],
    faults: &mut Vec<Diagnostic>,
) -> Route {
    let listeners = context.listeners.for_route(route, context.known, faults);
    let mut rules = Vec::new();
    for rule in &route.rules {
        rules.push(resolve_rule(route, rule, context, limits, faults));
    }
    let hostnames = route.hostnames.iter().map(|name| name.value.clone()).collect();
    let (name, created_us) = (route.id.to_string(), route.created_us);
    Route { name, created_us, listeners, hostnames, rules }
}

fn resolve_rule(
    route: &HttpRoute,
    rule: &RouteRule,
    context: &Context<'_>,
    limits: &[(Option<String>, usize)],
    faults: &mut Vec<Diagnostic>,
) -> Rule {
    let mut laid_out = lay_out_rule(route.kind, rule, |reference| {
        // A caller's own route needs no grant for the namespace of the Services that it is attached to.
        let is_of_parents = |namespace: &&String| {
            route.is_mesh_only()
                && route.services.iter().all(|parent| parent.namespace == **namespace)
        };
        let namespace = reference.namespace.as_ref().map(|it| &it.value).filter(is_of_parents);
        let from = (route.kind.name(), namespace.unwrap_or(&route.id.namespace).as_str());
        let backend = context.backends.resolve(from, reference, context.known, faults)?;
        Some((backend, context.backends.faults[backend]))
    });
    context.extensions.check((route, rule), context.known, faults);
    resolve_extensions(&mut laid_out, |name| context.extensions.find(&route.id.namespace, name));
    let mut taken: Vec<usize> = limits
        .iter()
        .filter(|(section, _)| section.is_none() || *section == rule.name)
        .map(|(_, limit)| *limit)
        .collect();
    taken.sort_unstable();
    taken.dedup();
    let mut filters = laid_out.filters;
    let access = context.access.for_rule(route, rule);
    if !access.is_empty() {
        filters.get_or_insert_default().access = access;
    }
    let auth = context.auth.for_rule(route, rule);
    if !auth.is_empty() {
        filters.get_or_insert_default().auth = auth;
    }
    Rule { limits: taken, filters, ..laid_out }
}

/// Converts a route rule to the data plane's form, leaving rate limits, AccessPolicies and
/// HTTPFilters to the caller. `resolve` maps a `backendRef` to its backend index and fault
/// injection settings.
pub fn lay_out_rule(
    kind: RouteKind,
    rule: &RouteRule,
    mut resolve: impl FnMut(&BackendRef) -> Option<(usize, Option<Fault>)>,
) -> Rule {
    let (mut filters, mut backends) = (rule.filters.clone(), Vec::new());
    for reference in &rule.backends {
        let found = resolve(reference);
        backends.push((reference.weight, found.map(|(backend, _)| backend)));
        if let Some((backend, Some(fault))) = found {
            filters.get_or_insert_default().faults.push((backend as u32, fault));
        }
    }
    let mut mirror = |mirror: &Option<(BackendRef, Share)>| {
        let (reference, share) = mirror.as_ref()?;
        Some(Filter::Mirror(resolve(reference)?.0 as u32, *share))
    };
    if let Some(mirror) = mirror(&rule.mirror) {
        filters.get_or_insert_default().list.push(mirror);
    }
    if rule.backends.iter().any(|reference| reference.filters.is_some()) {
        let lists = rule.backends.iter().map(|reference| {
            let own = reference.filters.as_ref();
            let list = own.map(|it| it.list.iter().cloned().chain(mirror(&it.mirror)).collect());
            (reference.weight, list.unwrap_or_default())
        });
        let lists = lists.filter_map(|(weight, list)| (weight > 0).then_some(list));
        filters.get_or_insert_default().backends = lists.collect();
    }
    Rule {
        name: rule.name.clone(),
        matches: rule.matches.clone(),
        backends,
        request_timeout: rule.request_timeout,
        backend_timeout: rule.backend_timeout,
        response_timeout: None,
        limits: Vec::new(),
        is_grpc: kind == RouteKind::Grpc,
        filters,
    }
}

fn resolve_backends(
    from: (&str, &str),
    references: &[BackendRef],
    context: &Context<'_>,
    faults: &mut Vec<Diagnostic>,
) -> Vec<(u32, Option<usize>)> {
    let mut backends = Vec::new();
    for reference in references {
        let found = context.backends.resolve(from, reference, context.known, faults);
        backends.push((reference.weight, found));
    }
    backends
}

/// Resolves a TCPRoute or TLSRoute. A TCPRoute needs exclusive use of its listeners; TLSRoutes can
/// share them.
pub(super) fn resolve_tcp<'r>(
    route: &'r TcpRoute,
    context: &Context<'_>,
    taken: &mut HashMap<usize, &'r TcpRoute>,
    faults: &mut Vec<Diagnostic>,
) -> Route {
    let listeners = context.listeners.for_route(route, context.known, faults);
    for listener in &listeners {
        if let Some(first) = taken.insert(*listener, route)
            && !(first.is_tls && route.is_tls)
        {
            let name = &context.listeners.inputs[*listener].name;
            let text = format!(
                "spec.parentRefs: connections to the listener {name} go to {} {} at {}, and \
                 nothing tells them apart",
                first.kind(),
                first.id,
                first.location
            );
            faults.push(Diagnostic::new(&route.location, text));
        }
    }
    let backends =
        resolve_backends((route.kind(), &route.id.namespace), &route.backends, context, faults);
    let rule = Rule { name: route.rule.clone(), backends, ..Rule::default() };
    let hostnames = route.hostnames.iter().map(|name| name.value.clone()).collect();
    Route {
        name: route.id.to_string(),
        listeners,
        rules: vec![rule],
        hostnames,
        ..Route::default()
    }
}
