//! Gateway listeners, and the attachment of routes to them.

use std::collections::HashMap;
use std::sync::Arc;

use routing::config::input::{Listener, Protocol};

use super::listener_index::ListenerIndex;
use crate::resources::model::{Gateway, GatewayRef, HttpRoute, Id, Model, ParentRef, TcpRoute};
use crate::resources::{Diagnostic, DocumentIndex, SourceLocation, Spanned};
use crate::suggest::hint;

/// The Gateway that routes without a parent attach to.
const DEFAULT: &str = "default";

/// The fields, common to all route kinds, that determine which Gateway listeners a route attaches
/// to.
#[derive(Clone, Copy)]
pub(super) struct Attaching<'a> {
    id: &'a Id,
    location: &'a SourceLocation,
    parents: &'a [ParentRef],
    is_default: bool,
    hostnames: &'a [Spanned<String>],
    protocol: Protocol,
    needs_tls: bool,
}

impl<'a> From<&'a HttpRoute> for Attaching<'a> {
    fn from(route: &'a HttpRoute) -> Self {
        let HttpRoute { id, location, parents, is_default, hostnames, .. } = route;
        Self {
            id,
            location,
            parents,
            is_default: *is_default,
            hostnames,
            protocol: Protocol::Http,
            needs_tls: false,
        }
    }
}

impl<'a> From<&'a TcpRoute> for Attaching<'a> {
    fn from(route: &'a TcpRoute) -> Self {
        let TcpRoute { id, location, parents, .. } = route;
        let protocol = Protocol::Tcp;
        Self {
            id,
            location,
            parents,
            is_default: false,
            hostnames: &route.hostnames,
            protocol,
            needs_tls: route.is_tls,
        }
    }
}

/// The listeners of all Gateways, in file order.
pub(super) struct Listeners {
    pub(super) inputs: Vec<Listener>,
    infos: Vec<ListenerInfo>,
    /// Whether the implicit default Gateway exists.
    pub(super) implicit: bool,
    /// The Gateways by name, in file order.
    gateways: HashMap<String, Vec<Id>>,
    index: ListenerIndex,
    /// Listener indexes by port and hostname.
    places: HashMap<(u16, Option<String>), usize>,
}

/// The fields of a listener that determine which routes attach.
struct ListenerInfo {
    gateway: Id,
    name: String,
    port: u16,
    protocol: Protocol,
    hostname: Option<String>,
    all_namespaces: bool,
    has_tls: bool,
}

impl ListenerInfo {
    /// Whether `route` attaches to this listener, given that `parent` names its Gateway and section.
    fn accepts(&self, route: &Attaching<'_>, parent: &ParentRef) -> bool {
        self.protocol == route.protocol
            && (self.has_tls || !route.needs_tls)
            && parent.port.as_ref().is_none_or(|port| port.value == self.port)
            && (self.all_namespaces || self.gateway.namespace == route.id.namespace)
            && fits(route, self)
    }
}

impl Listeners {
    pub(super) fn of(
        model: &Model,
        partial: &Model,
        known: &DocumentIndex,
        faults: &mut Vec<Diagnostic>,
    ) -> Self {
        let targets = model.gateways.iter().chain(&partial.gateways).filter(|it| it.is_target);
        let implicit = has_default(model, partial, known);
        let mut all = Self {
            inputs: Vec::new(),
            infos: Vec::new(),
            implicit,
            gateways: HashMap::new(),
            index: ListenerIndex::default(),
            places: HashMap::new(),
        };
        for gateway in targets.clone() {
            all.add_gateway(&gateway.id);
        }

        if implicit {
            let id = Id { namespace: DEFAULT.into(), name: DEFAULT.into() };
            all.add_gateway(&id);
            all.add(ListenerInfo {
                gateway: id,
                name: "http".into(),
                port: 0,
                protocol: Protocol::Http,
                hostname: None,
                all_namespaces: true,
                has_tls: false,
            });
        }
        let mut taken: HashMap<(u16, Option<&str>), &SourceLocation> = HashMap::new();
        let mut spoken: HashMap<u16, ((Protocol, bool, bool), &SourceLocation)> = HashMap::new();
        for gateway in targets {
            for (n, listener) in gateway.listeners.iter().enumerate() {
                let (port, location) = (listener.port.value, &listener.port.location);
                let speaks =
                    (listener.protocol, listener.certificate.is_some(), listener.is_passthrough);
                let (spoken, first) = spoken.entry(port).or_insert((speaks, location));
                if *spoken != speaks {
                    let text = format!(
                        "spec.listeners[{n}].port: the listener at {first} speaks another protocol \
                         on {port}"
                    );
                    faults.push(Diagnostic::new(location, text));
                    continue;
                }
                let place = (port, listener.hostname.as_deref());
                if let Some(first) = taken.insert(place, &listener.port.location) {
                    let names = listener.hostname.as_deref().unwrap_or("all names");
                    let text = format!(
                        "spec.listeners[{n}].port: {} is taken for {names} by the listener at {first}",
                        listener.port.value
                    );
                    faults.push(Diagnostic::new(&listener.port.location, text));
                }
                all.add(ListenerInfo {
                    gateway: gateway.id.clone(),
                    name: listener.name.clone(),
                    port: listener.port.value,
                    protocol: listener.protocol,
                    hostname: listener.hostname.clone(),
                    all_namespaces: listener.all_namespaces,
                    has_tls: listener.certificate.is_some() || listener.is_passthrough,
                });
            }
        }
        all
    }

    fn add_gateway(&mut self, id: &Id) {
        self.gateways.entry(id.name.clone()).or_default().push(id.clone());
    }

    fn add(&mut self, listener_info: ListenerInfo) {
        let ListenerInfo { gateway, name, hostname, .. } = &listener_info;
        self.index.add(self.infos.len(), gateway, name, hostname.as_deref());

        let name = format!("{}/{}", listener_info.gateway, listener_info.name);
        let (port, hostname) = (listener_info.port, listener_info.hostname.clone());
        self.places.entry((port, hostname.clone())).or_insert(self.infos.len());
        self.inputs.push(Listener { name, port, hostname, protocol: listener_info.protocol });
        self.infos.push(listener_info);
    }

    /// Indexes of the listeners that a route attaches to.
    pub(super) fn for_route<'r>(
        &self,
        route: impl Into<Attaching<'r>>,
        known: &DocumentIndex,
        faults: &mut Vec<Diagnostic>,
    ) -> Vec<usize> {
        let route = &route.into();
        let mut attached = Vec::new();
        if route.is_default {
            let name = Spanned { value: DEFAULT.into(), location: route.location.clone() };
            let parent = ParentRef {
                path: "spec.parentRefs".into(),
                namespace: None,
                name,
                section: None,
                port: None,
            };
            self.attach(route, &parent, known, &mut attached, faults);
        }
        for parent in route.parents {
            self.attach(route, parent, known, &mut attached, faults);
        }
        attached.sort_unstable();
        attached.dedup();
        // The listeners of an invalid Gateway are unknown.
        if route.parents.iter().all(|parent| self.gateway(route, parent).is_some()) {
            self.check_reached(route, &attached, faults);
        }
        attached
    }

    /// Indexes of the HTTP listeners that a policy targets.
    pub(super) fn for_policy(
        &self,
        policy: &Id,
        target: &GatewayRef,
        known: &DocumentIndex,
        faults: &mut Vec<Diagnostic>,
    ) -> Vec<usize> {
        let GatewayRef { path, name, section } = target;
        let id = Id { namespace: policy.namespace.clone(), name: name.value.clone() };
        let is_selected = |it: &ListenerInfo| {
            it.gateway == id
                && it.protocol == Protocol::Http
                && section.as_ref().is_none_or(|section| section.value == it.name)
        };
        let section_name = section.as_ref().map(|section| section.value.as_str());
        let mut selected = self.index.candidates(&id, section_name, &[]);
        selected.retain(|n| is_selected(&self.infos[*n]));

        let exists = self.gateways.get(&id.name).is_some_and(|ids| ids.contains(&id));
        let (location, text) = match (exists, section) {
            _ if !selected.is_empty() => return selected,
            (false, _) if known.has("Gateway", &id) => return selected,
            (false, _) => (
                &name.location,
                format!("{path}.name: there is no Gateway {id}{}", known.hint("Gateway", &id)),
            ),
            (true, Some(it)) => (
                &it.location,
                format!("{path}.sectionName: Gateway {id} has no HTTP listener {}", it.value),
            ),
            (true, None) => {
                (&name.location, format!("{path}.name: Gateway {id} has no HTTP listener"))
            }
        };
        faults.push(Diagnostic::new(location, text));
        selected
    }

    /// Reports hostnames whose requests all go to a more specific listener that the route is not
    /// attached to.
    fn check_reached(
        &self,
        route: &Attaching<'_>,
        attached: &[usize],
        faults: &mut Vec<Diagnostic>,
    ) {
        for (n, name) in route.hostnames.iter().enumerate() {
            let mut missed = None;
            let reached = attached.iter().any(|&at| {
                let listener_info = &self.infos[at];
                let Some(common) = common(&name.value, listener_info.hostname.as_deref()) else {
                    return false;
                };
                let decides = self.deciding(listener_info.port, common);
                if decides != Some(at) {
                    missed = missed.or(decides);
                }
                decides == Some(at)
            });
            if let (false, Some(decides)) = (reached, missed) {
                let (listener, port) = (&self.inputs[decides].name, self.infos[decides].port);
                let text = format!(
                    "spec.hostnames[{n}]: requests for {} on port {port} come to the listener \
                     {listener} alone, which is more specific and not among parentRefs",
                    name.value
                );
                faults.push(Diagnostic::new(&name.location, text));
            }
        }
    }

    /// Returns the most specific listener for a hostname, which receives all requests for it.
    fn deciding(&self, port: u16, hostname: &str) -> Option<usize> {
        let at = |name: Option<String>| self.places.get(&(port, name)).copied();
        let mut rest = hostname.trim_start_matches("*.");
        at(Some(hostname.to_owned())).or_else(|| {
            loop {
                let Some((_, parent)) = rest.split_once('.') else { return at(None) };
                rest = parent;
                if let Some(found) = at(Some(format!("*.{parent}"))) {
                    return Some(found);
                }
            }
        })
    }

    fn attach(
        &self,
        route: &Attaching<'_>,
        parent: &ParentRef,
        known: &DocumentIndex,
        attached: &mut Vec<usize>,
        faults: &mut Vec<Diagnostic>,
    ) {
        let path = &parent.path;
        let Some(gateway) = self.gateway(route, parent) else {
            let namespace = parent.namespace.as_ref().unwrap_or(&route.id.namespace).clone();
            let id = Id { namespace, name: parent.name.value.clone() };
            if !known.has("Gateway", &id) {
                faults
                    .push(Diagnostic::new(&parent.name.location, unknown(route, path, &id, known)));
            }
            return;
        };

        let section = parent.section.as_ref().map(|section| section.value.as_str());
        let mut listeners = self.index.candidates(gateway, section, route.hostnames);
        listeners.retain(|n| self.infos[*n].accepts(route, parent));

        if listeners.is_empty() {
            self.report_unattached(route, parent, gateway, faults);
        }
        attached.extend(listeners);
    }

    /// Reports the first condition that leaves `route` without a listener of `gateway`.
    fn report_unattached(
        &self,
        route: &Attaching<'_>,
        parent: &ParentRef,
        gateway: &Id,
        faults: &mut Vec<Diagnostic>,
    ) {
        let path = &parent.path;
        let of_it = || {
            self.infos
                .iter()
                .enumerate()
                .filter(|(_, listener_info)| listener_info.gateway == *gateway)
        };
        if let Some(section) = &parent.section
            && !of_it().any(|(_, listener_info)| listener_info.name == section.value)
        {
            let hint =
                hint(&section.value, of_it().map(|(_, listener_info)| listener_info.name.as_str()));
            let text = format!(
                "{path}.sectionName: Gateway {gateway} has no listener {}{hint}",
                section.value
            );
            faults.push(Diagnostic::new(&section.location, text));
            return;
        }
        let named = of_it().filter(|(_, listener_info)| {
            parent.section.as_ref().is_none_or(|section| section.value == listener_info.name)
        });
        let speaking: Vec<_> = named
            .filter(|(_, it)| it.protocol == route.protocol && (it.has_tls || !route.needs_tls))
            .collect();
        if speaking.is_empty() {
            let protocol = match route.protocol {
                Protocol::Tcp if route.needs_tls => "TLS",
                Protocol::Tcp => "TCP",
                Protocol::Http => "HTTP",
            };
            let text = format!(
                "{path}.name: Gateway {gateway} has no listener for it with protocol: {protocol}"
            );
            faults.push(Diagnostic::new(&parent.name.location, text));
            return;
        }
        let on_port: Vec<_> = speaking
            .into_iter()
            .filter(|(_, listener_info)| {
                parent.port.as_ref().is_none_or(|port| port.value == listener_info.port)
            })
            .collect();
        if let (true, Some(port)) = (on_port.is_empty(), &parent.port) {
            let text =
                format!("{path}.port: Gateway {gateway} has no such listener on {}", port.value);
            faults.push(Diagnostic::new(&port.location, text));
            return;
        }
        let is_own = gateway.namespace == route.id.namespace;
        if !on_port.iter().any(|(_, listener_info)| listener_info.all_namespaces || is_own) {
            let text = format!(
                "{path}.name: Gateway {gateway} takes no routes of namespace {} \
                 (allowedRoutes.namespaces.from)",
                route.id.namespace
            );
            faults.push(Diagnostic::new(&parent.name.location, text));
            return;
        }
        if let Some(first) = route.hostnames.first() {
            let text = format!("spec.hostnames: no listener of Gateway {gateway} has any of them");
            faults.push(Diagnostic::new(&first.location, text));
        }
    }

    /// Resolves a `parentRef`. The implicit default Gateway is visible from every namespace.
    fn gateway(&self, route: &Attaching<'_>, parent: &ParentRef) -> Option<&Id> {
        let namespace = parent.namespace.as_ref().unwrap_or(&route.id.namespace);
        let is = |id: &&Id| {
            let is_everywhere = self.implicit && id.name == DEFAULT;
            is_everywhere || id.namespace == *namespace
        };
        self.gateways.get(&parent.name.value)?.iter().find(is)
    }
}

/// Whether to add the implicit default Gateway: if there are no Gateways, or if there are HTTP
/// routes while all Gateways are TCP-only and none is named `default`.
fn has_default(model: &Model, partial: &Model, known: &DocumentIndex) -> bool {
    let all = known.all("Gateway");
    let has_routes = model.routes.iter().chain(&partial.routes).any(|route| !route.is_mesh_only());
    let speaks_tcp = |gateway: &&Arc<Gateway>| {
        let mut protocols = gateway.listeners.iter().map(|listener| listener.protocol);
        gateway.is_target && protocols.all(|protocol| protocol == Protocol::Tcp)
    };
    let others = model.gateways.iter().chain(&partial.gateways).filter(speaks_tcp).count();
    let named = all.iter().any(|id| id.namespace == DEFAULT && id.name == DEFAULT);
    all.is_empty() || others == all.len() && has_routes && !named
}

/// Error message for a route's reference to a missing Gateway.
fn unknown(route: &Attaching<'_>, path: &str, id: &Id, known: &DocumentIndex) -> String {
    if route.is_default {
        let names: Vec<_> = known.all("Gateway").iter().map(ToString::to_string).collect();
        return format!("{path} is required: there is no Gateway {id}, but {}", names.join(", "));
    }
    format!("{path}.name: there is no Gateway {id}{}", known.hint("Gateway", id))
}

/// Whether the hostnames of the route and the listener intersect.
fn fits(route: &Attaching<'_>, listener: &ListenerInfo) -> bool {
    let listener = listener.hostname.as_deref();
    route.hostnames.is_empty()
        || route.hostnames.iter().any(|name| common(&name.value, listener).is_some())
}

/// Intersection of a route's and a listener's hostname. If they intersect, one contains the other,
/// so the result is the more specific one.
pub fn common<'n>(name: &'n str, listener: Option<&'n str>) -> Option<&'n str> {
    let within = |name: &str, pattern: &str| match pattern.strip_prefix('*') {
        Some(end) => name.trim_start_matches('*').ends_with(end) && name.len() > end.len(),
        None => name == pattern,
    };
    match listener {
        None => Some(name),
        Some(listener) if within(name, listener) => Some(name),
        Some(listener) => within(listener, name).then_some(listener),
    }
}

#[cfg(test)]
mod tests {
    use super::common;

    #[test]
    fn hostname_intersection() {
        for (a, b, expect) in [
            ("a.com", "a.com", Some("a.com")),
            ("a.com", "b.com", None),
            ("a.com", "*.com", Some("a.com")),
            ("com", "*.com", None),
            ("a.b.com", "*.com", Some("a.b.com")),
            ("*.b.com", "*.com", Some("*.b.com")),
            ("*.com", "*.com", Some("*.com")),
            ("*.b.com", "*.a.com", None),
            ("*.b.com", "b.com", None),
            ("xb.com", "*.b.com", None),
        ] {
            assert_eq!((common(a, Some(b)), common(b, Some(a))), (expect, expect), "{a} {b}");
        }
        assert_eq!(common("*.com", None), Some("*.com"));
    }
}
