//! The parsed form of a Service document.

use routing::config::input::Balance;

use super::{Id, ModelReader, SourceLocation, Spanned, named};
use crate::resources::tree::Node;
use crate::suggest::nearest;

/// The annotation that selects the load balancing algorithm.
pub(in crate::resources) const BALANCE: &str = "corelane.dev/balance";

/// Values of the balance annotation.
const BALANCES: [(&str, Balance); 4] = [
    ("least-request", Balance::LeastRequest),
    ("round-robin", Balance::RoundRobin),
    ("peak-ewma", Balance::PeakEwma),
    ("consistent-hash", Balance::ConsistentHash),
];

/// A Service: a named group of backend ports.
#[derive(Clone, Debug)]
pub struct Service {
    /// The Service's namespace and name.
    pub id: Id,
    /// Source location of the Service's name.
    pub location: SourceLocation,
    /// Load balancing algorithm.
    pub balance: Balance,
    /// The ports that routes refer to.
    pub ports: Vec<ServicePort>,
    /// Source location of a non-empty `selector`. Outside Kubernetes, nothing evaluates it.
    pub selector: Option<SourceLocation>,
    /// Whether the Service's ports are valid, so that references to them from other documents can
    /// be checked.
    pub is_target: bool,
}

/// A port of a Service.
#[derive(Clone, Debug)]
pub struct ServicePort {
    /// Port name; empty if it has none.
    pub name: String,
    /// Port number that routes refer to.
    pub port: u16,
    /// Whether the endpoints speak TLS.
    pub is_https: bool,
    /// Whether the endpoints speak HTTP/2.
    pub is_http2: bool,
    /// Whether the port's `appProtocol` declares plaintext HTTP/1 or HTTP/2; `None` if
    /// `appProtocol` is not set.
    pub is_http: Option<bool>,
    /// Numeric `targetPort`, which EndpointSlices must match.
    pub target: Option<Spanned<u16>>,
}

pub(super) fn read(
    id: Id,
    location: SourceLocation,
    document: &Node,
    reader: &mut ModelReader<'_>,
) -> Service {
    let ports = document.get("spec").and_then(|spec| spec.get("ports"));
    let items = ports.map_or(&[][..], Node::items);
    if items.len() > 1 {
        for (n, node) in items.iter().enumerate().filter(|(_, node)| is_nameless(node)) {
            let text = format!("spec.ports[{n}].name is required where there are several ports");
            reader.error(node.at, text);
        }
    }
    let names = named(items, "name").filter(|(_, _, name)| !name.is_empty());
    reader.ensure_unique("spec.ports", "name", names);
    let numbers = items
        .iter()
        .enumerate()
        .filter_map(|(n, node)| Some((n, node, node.get("port")?.whole()?.to_string())));
    reader.ensure_unique("spec.ports", "port", numbers);
    let ports = items.iter().filter_map(|node| {
        let protocol = node.get("appProtocol").and_then(Node::text);
        Some(ServicePort {
            name: reader.text(node, "name").map_or_else(String::new, |name| name.value),
            port: reader.port(node, "port")?.value,
            is_https: matches!(protocol, Some("https" | "HTTPS")),
            is_http2: matches!(protocol, Some("kubernetes.io/h2c" | "grpc")),
            is_http: protocol.map(|it| !matches!(it, "https" | "HTTPS" | "tcp")),
            target: reader.port(node, "targetPort"),
        })
    });
    let ports = ports.collect();
    let selector = document.get("spec").and_then(|spec| spec.get("selector"));
    let selector = selector.filter(|selector| !selector.entries().is_empty());
    let selector = selector.map(|selector| reader.location(selector.at));
    Service { id, location, balance: balance(document, reader), ports, selector, is_target: true }
}

/// Whether a port has no name. Kubernetes prints that as an empty string.
fn is_nameless(port: &Node) -> bool {
    port.get("name").is_none_or(|name| name.text() == Some(""))
}

fn balance(document: &Node, reader: &mut ModelReader<'_>) -> Balance {
    let annotations = document.get("metadata").and_then(|metadata| metadata.get("annotations"));
    let Some(word) = annotations.and_then(|annotations| annotations.get(BALANCE)) else {
        return Balance::default();
    };
    let text = word.text().unwrap_or_default();
    if let Some((_, balance)) = BALANCES.iter().find(|(name, _)| *name == text) {
        return *balance;
    }
    let suggestion = nearest(text, BALANCES.map(|(name, _)| name));
    let suggestion = suggestion.map_or_else(String::new, |one| format!("; did you mean {one}?"));
    let [others @ .., last] = BALANCES.map(|(name, _)| name);
    let (others, given) = (others.join(", "), word.described());
    let text = format!(
        "metadata.annotations.{BALANCE}: expected {others} or {last}, not {given}{suggestion}"
    );
    reader.error(word.at, text);
    Balance::default()
}
