//! Builds backends from Service ports and their EndpointSlices.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;

use routing::config::filters::Fault;
use routing::config::input::Backend;

use super::url_backends::{self, UrlBackends};
use crate::resources::model::{
    BackendRef, EndpointSlice, Id, Model, ReferenceGrant, Service, TrafficPolicy,
};
use crate::resources::{Diagnostic, DocumentIndex, Spanned};
use crate::suggest::hint;

/// Reports Services that have a selector but no EndpointSlice, since Corelane does not discover
/// pods outside Kubernetes.
fn check_selectors(
    model: &Model,
    partial: &Model,
    known: &DocumentIndex,
    faults: &mut Vec<Diagnostic>,
) {
    if model.services.iter().all(|service| service.selector.is_none()) {
        return;
    }
    let slices: Vec<_> = model.slices.iter().chain(&partial.slices).collect();
    if slices.len() < known.count("EndpointSlice") {
        return; // An unparsable slice may belong to any Service.
    }
    let served: HashSet<_> =
        slices.iter().map(|slice| (&slice.id.namespace, &slice.service.value)).collect();
    for service in &model.services {
        let Id { namespace, name } = &service.id;
        if let (Some(location), false) = (&service.selector, served.contains(&(namespace, name))) {
            let text = format!(
                "spec.selector: Corelane does not look for pods; add an EndpointSlice with the \
                 label kubernetes.io/service-name: {name}"
            );
            faults.push(Diagnostic::new(location, text));
        }
    }
}

/// A backend without endpoints, with the settings of its TrafficPolicy. `name` ends with `:PORT`.
pub fn backend(name: String, policy: Option<&TrafficPolicy>) -> Backend {
    let checked_port = policy.and_then(|policy| policy.checked_port.as_ref());
    let is_checked = checked_port.is_none_or(|port| name.ends_with(&format!(":{}", port.value)));

    Backend {
        name,
        health_check: policy.and_then(|policy| policy.health_check.clone()).filter(|_| is_checked),
        has_adaptive_limit: policy.is_some_and(|policy| policy.has_adaptive_limit),
        max_requests: policy.and_then(|policy| policy.max_requests),
        queue: policy.and_then(|policy| policy.queue),
        retry: policy.and_then(|policy| policy.retry.clone()),
        announces: policy.and_then(|policy| policy.announces),
        trip: policy.and_then(|policy| policy.trip),
        reuse: policy.map(|policy| policy.reuse).unwrap_or_default(),
        slow_start: policy.and_then(|policy| policy.slow_start),
        hash_key: policy.and_then(|policy| policy.hash_key.clone()),
        ..Backend::default()
    }
}

/// The backends built from Service ports, in file order.
pub(super) struct Backends<'m> {
    pub(super) inputs: Vec<Backend>,
    /// The fault injection settings of each backend, in the same order as `inputs`.
    pub(super) faults: Vec<Option<Fault>>,
    /// Each Service, and the index of its first port's backend.
    services: HashMap<&'m Id, (&'m Service, usize)>,
    /// The backend index of each URL. URL backends follow the Service backends.
    pub(super) urls: HashMap<String, usize>,
    grants: Vec<&'m ReferenceGrant>,
    /// Whether all ReferenceGrants are valid. If not, a missing grant is not reported, since it may
    /// be one of the invalid ones.
    knows_grants: bool,
}

impl<'m> Backends<'m> {
    pub(super) fn of(
        model: &'m Model,
        partial: &'m Model,
        urls: &UrlBackends<'_>,
        known: &DocumentIndex,
        policies: &HashMap<Id, &TrafficPolicy>,
        faults: &mut Vec<Diagnostic>,
    ) -> Self {
        let mut all = Self {
            inputs: Vec::new(),
            faults: Vec::new(),
            services: HashMap::new(),
            urls: HashMap::new(),
            grants: model.grants.iter().map(|grant| &**grant).collect(),
            knows_grants: model.grants.len() == known.count("ReferenceGrant"),
        };
        let services = model.services.iter().chain(&partial.services);
        for service in services.filter(|service| service.is_target) {
            all.services.insert(&service.id, (service, all.inputs.len()));
            let policy = policies.get(&service.id);
            if let Some(checked) = policy.and_then(|policy| policy.checked_port.as_ref())
                && service.ports.iter().all(|port| u32::from(port.port) != checked.value)
            {
                let text = format!(
                    "spec.healthCheck.port: Service {} has no port {}",
                    service.id, checked.value
                );
                faults.push(Diagnostic::new(&checked.location, text));
            }
            all.inputs.extend(service.ports.iter().map(|port| Backend {
                is_http2: port.is_http2,
                balance: service.balance,
                ..backend(format!("{}:{}", service.id, port.port), policy.copied())
            }));
            all.faults.resize(all.inputs.len(), policy.and_then(|policy| policy.fault));
        }
        for url in &urls.distinct {
            all.urls.insert(url.name.clone(), all.inputs.len());
            all.inputs.push(url_backends::backend(url));
            all.faults.push(None);
        }
        for slice in model.slices.iter().chain(&partial.slices) {
            all.fill(slice, known, faults);
        }
        check_selectors(model, partial, known, faults);
        all
    }

    /// Adds the endpoints of a slice to the ports of its Service.
    fn fill(&mut self, slice: &EndpointSlice, known: &DocumentIndex, faults: &mut Vec<Diagnostic>) {
        let label = &slice.service;
        let id = Id { namespace: slice.id.namespace.clone(), name: label.value.clone() };
        let Some(&(service, first)) = self.services.get(&id) else {
            if !known.has("Service", &id) {
                let hint = known.hint("Service", &id);
                let text = format!(
                    "metadata.labels.kubernetes.io/service-name: there is no Service {id}{hint}"
                );
                faults.push(Diagnostic::new(&label.location, text));
            }
            return;
        };
        for port in &slice.ports {
            let path = &port.path;
            let Some(at) = service.ports.iter().position(|there| there.name == port.name) else {
                let names = service.ports.iter().map(|port| port.name.as_str());
                let named = if port.name.is_empty() { "without a name" } else { &port.name };
                let hint = hint(&port.name, names.filter(|name| !name.is_empty()));
                let text = format!("{path}.name: Service {id} has no port {named}{hint}");
                faults.push(Diagnostic::new(&port.port.location, text));
                continue;
            };
            if let Some(target) = &service.ports[at].target
                && target.value != port.port.value
                && port.port.value != 0
            {
                let text = format!(
                    "{path}.port: expected {}, which targetPort at {} says, not {}",
                    target.value, target.location, port.port.value
                );
                faults.push(Diagnostic::new(&port.port.location, text));
            }
            let addresses = slice.addresses.iter().map(|ip| SocketAddr::new(*ip, port.port.value));
            let input = &mut self.inputs[first + at];
            input.endpoints.extend(addresses);
            let names = slice.names.iter().map(|name| (name.clone(), port.port.value));
            input.names.extend(names);
        }
    }

    /// Resolves a route's `backendRef` to a backend index; `None` if the reference is invalid.
    pub(super) fn resolve(
        &self,
        (kind, namespace): (&str, &str),
        reference: &BackendRef,
        known: &DocumentIndex,
        faults: &mut Vec<Diagnostic>,
    ) -> Option<usize> {
        if let Some(url) = &reference.url {
            return self.urls.get(&url.name).copied();
        }
        let path = &reference.path;
        let its = reference.namespace.as_ref().filter(|its| its.value != namespace);
        let within = its.map_or(namespace, |its| &its.value).to_owned();
        let id = Id { namespace: within, name: reference.name.value.clone() };
        if let Some(its) = its
            && self.knows_grants
            && !self.grants.iter().any(|it| it.allows((kind, namespace), ("Service", &id)))
        {
            let text = format!(
                "{path}.namespace: no ReferenceGrant of namespace {} lets a {kind} of {namespace} refer \
                 to Service {}",
                id.namespace, id.name
            );
            faults.push(Diagnostic::new(&its.location, text));
            return None;
        }
        let Some((service, first)) = self.services.get(&id) else {
            if !known.has("Service", &id) {
                let hint = known.hint("Service", &id);
                let text = format!("{path}.name: there is no Service {id}{hint}");
                faults.push(Diagnostic::new(&reference.name.location, text));
            }
            return None;
        };
        let Spanned { value: wanted, location } = reference.port.as_ref()?;
        let Some(at) = service.ports.iter().position(|port| port.port == *wanted) else {
            let ports: Vec<_> = service.ports.iter().map(|port| port.port.to_string()).collect();
            let text = format!(
                "{path}.port: Service {id} has no port {wanted}; there is {}",
                ports.join(", ")
            );
            faults.push(Diagnostic::new(location, text));
            return None;
        };
        Some(first + at)
    }
}
