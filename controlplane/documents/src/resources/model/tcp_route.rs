//! The parsed form of TCPRoute and TLSRoute documents. A TLSRoute adds server names.

use super::http_route::{backend_of, check_weights, parent};
use super::{BackendRef, Id, ModelReader, ParentRef, ServiceRef, SourceLocation, Spanned, mesh};
use crate::resources::tree::Node;

/// A TCPRoute or TLSRoute.
#[derive(Clone, Debug)]
pub struct TcpRoute {
    /// The route's namespace and name.
    pub id: Id,
    /// Source location of the route's name.
    pub location: SourceLocation,
    /// The Gateways that the route attaches to.
    pub parents: Vec<ParentRef>,
    /// The Services in `parentRefs`. The sidecars of their callers apply the route.
    pub services: Vec<ServiceRef>,
    /// Whether the document is a TLSRoute.
    pub is_tls: bool,
    /// Server names of a TLSRoute; empty for any.
    pub hostnames: Vec<Spanned<String>>,
    /// The name of the route's single rule, if it has one. Used only for display.
    pub rule: Option<String>,
    /// Weighted backends of the connections.
    pub backends: Vec<BackendRef>,
}

impl TcpRoute {
    /// The `kind` of the document.
    pub fn kind(&self) -> &'static str {
        if self.is_tls { "TLSRoute" } else { "TCPRoute" }
    }
}

pub(super) fn read(
    is_tls: bool,
    id: Id,
    location: SourceLocation,
    document: &Node,
    reader: &mut ModelReader<'_>,
) -> Option<TcpRoute> {
    let spec = document.get("spec")?;
    let parents = spec.get("parentRefs").map_or(&[][..], Node::items).iter().enumerate();
    let parents = parents.filter_map(|(n, node)| parent(n, node, reader)).collect();
    let rules = spec.get("rules").map_or(&[][..], Node::items);
    if let [_, second, ..] = rules {
        let text = "spec.rules: expected one rule, since nothing tells connections apart";
        reader.error(second.at, text);
    }
    let rule = rules.first()?;
    let references = rule.get("backendRefs").map_or(&[][..], Node::items);
    let mut backends = Vec::new();
    for (n, one) in references.iter().enumerate() {
        backends.extend(backend_of(true, format!("spec.rules[0].backendRefs[{n}]"), one, reader));
    }
    check_weights("spec.rules[0]", references, reader);
    let rule = reader.text(rule, "name").map(|name| name.value);
    let services = mesh::service_refs(&id, document, "parentRefs", reader);
    if let Some(service) = services.first().filter(|_| is_tls) {
        let text =
            format!("{}.kind: expected Gateway; attach a TCPRoute to a Service", service.path);
        reader.errors.push(super::Diagnostic::new(&service.name.location, text));
    }
    let hostname = |node: &Node| {
        let (value, location) = (node.text()?.to_owned(), reader.location(node.at));
        reader.is_valid(Some(Spanned { value, location }))
    };
    let hostnames =
        spec.get("hostnames").map_or(&[][..], Node::items).iter().filter_map(hostname).collect();
    Some(TcpRoute { id, location, parents, services, is_tls, hostnames, rule, backends })
}
