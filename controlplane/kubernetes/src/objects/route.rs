//! Reads HTTPRoute, GRPCRoute, TCPRoute and TLSRoute objects.

use std::sync::Arc;

use documents::resources::Spanned;
use documents::resources::model::{BackendRef, HttpRoute, TcpRoute};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{DocumentReader, Invalid, Reference, items, text};
use crate::kind::{GATEWAY_GROUP, Kind};

/// Placeholder name for a backend of an unknown kind, so that the route stays valid and the backend
/// keeps its share of the requests. No Service has this name, since it contains a dot.
const UNKNOWN_BACKEND: &str = "unknown.kind";

pub(crate) struct Route {
    /// The route's `parentRefs`, with group and kind filled in as the status lists them.
    pub(crate) parents: Vec<Reference>,
    pub(crate) rules: RouteRules,
}

pub(crate) enum RouteRules {
    /// HTTPRoute or GRPCRoute.
    Http(Arc<HttpRoute>),
    /// TCPRoute or TLSRoute.
    Tcp(Arc<TcpRoute>),
    Invalid(String),
}

impl Route {
    pub(super) fn read(mut spec: Value, reader: &mut DocumentReader<'_>) -> Self {
        let parent = |value: &Value| {
            let mut parent = Reference::deserialize(value).ok()?;
            parent.group.get_or_insert_with(|| GATEWAY_GROUP.into());
            parent.kind.get_or_insert_with(|| "Gateway".into());
            Some(parent)
        };
        let mut parents: Vec<Reference> = items(&spec["parentRefs"]).filter_map(parent).collect();
        parents.shrink_to_fit();
        if let Some(fields) = spec.as_object_mut() {
            // Parents of other kinds belong to other controllers.
            let known = parents.iter().filter(|it| it.is(Kind::Gateway) || it.is(Kind::Service));
            fields.insert("parentRefs".into(), json!(known.collect::<Vec<_>>()));
        }
        for rule in items_mut(&mut spec, "rules") {
            reject_custom_filters(rule);
            replace_unknown_mirrors(rule);
            for backend in items_mut(rule, "backendRefs") {
                replace_unknown_backend(backend);
                replace_unknown_mirrors(backend);
            }
        }
        let rules = match reader.read(&spec) {
            Ok(mut model) => (model.routes.pop().map(RouteRules::Http))
                .or_else(|| model.tcp_routes.pop().map(RouteRules::Tcp))
                .unwrap_or_else(|| RouteRules::Invalid("spec.rules is required".into())),
            Err(Invalid(reason)) => RouteRules::Invalid(reason),
        };
        Self { parents, rules }
    }

    pub(crate) fn hostnames(&self) -> &[Spanned<String>] {
        match &self.rules {
            RouteRules::Http(route) => &route.hostnames,
            RouteRules::Tcp(route) => &route.hostnames,
            RouteRules::Invalid(_) => &[],
        }
    }

    /// The backends and mirrors of all rules.
    pub(crate) fn backends(&self) -> Vec<&BackendRef> {
        match &self.rules {
            RouteRules::Http(route) => route.rules.iter().flat_map(|it| it.references()).collect(),
            RouteRules::Tcp(route) => route.backends.iter().collect(),
            RouteRules::Invalid(_) => Vec::new(),
        }
    }

    /// Whether a backend of a route is of another kind than Service.
    pub(crate) fn is_unknown_kind(backend: &BackendRef) -> bool {
        backend.name.value == UNKNOWN_BACKEND
    }
}

fn items_mut<'v>(object: &'v mut Value, field: &str) -> impl Iterator<Item = &'v mut Value> {
    object.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Makes rules with an unknown filter, such as authentication, respond with an error. If the whole
/// route were left out, a less specific one could serve its requests without the filter.
fn reject_custom_filters(rule: &mut Value) {
    let known = Kind::HttpFilter.resource();
    let is_known = |target: &Value| target["group"] == known.group && target["kind"] == known.name;
    let is_custom = |filter: &Value| match text(&filter["type"]) {
        "ExtensionRef" => !is_known(&filter["extensionRef"]),
        other => other == "ExternalAuth",
    };
    let of_backends = items(&rule["backendRefs"]).flat_map(|backend| items(&backend["filters"]));
    if items(&rule["filters"]).chain(of_backends).any(is_custom) {
        rule["filters"] = json!([]);
        rule["backendRefs"] = json!([{"name": UNKNOWN_BACKEND, "port": 1}]);
    }
}

/// Replaces mirror backends of unknown kinds in the filters of a rule or backend.
fn replace_unknown_mirrors(owner: &mut Value) {
    items_mut(owner, "filters")
        .filter_map(|filter| filter.pointer_mut("/requestMirror/backendRef"))
        .for_each(replace_unknown_backend);
}

fn replace_unknown_backend(backend: &mut Value) {
    let is_service = matches!(text(&backend["group"]), "" | "core")
        && matches!(text(&backend["kind"]), "" | "Service");
    let Some(fields) = backend.as_object_mut() else { return };
    fields.remove("group");
    if !is_service {
        fields.retain(|name, _| name == "weight");
        fields.extend([("name".into(), UNKNOWN_BACKEND.into()), ("port".into(), 1.into())]);
    }
}
