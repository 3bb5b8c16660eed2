//! The parsed form of an EndpointSlice document.

use std::net::IpAddr;

use super::{Id, ModelReader, Spanned, is_misspelt};
use crate::resources::tree::{Entry, Node, Value};
use crate::srv_name::is_service;

/// The label that names the Service of a slice.
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// An EndpointSlice: endpoints of a Service.
#[derive(Clone, Debug)]
pub struct EndpointSlice {
    /// The EndpointSlice's namespace and name.
    pub id: Id,
    /// The Service's name.
    pub service: Spanned<String>,
    /// IP addresses of the ready endpoints.
    pub addresses: Vec<IpAddr>,
    /// DNS names of the ready endpoints.
    pub names: Vec<String>,
    /// Ports on which all endpoints listen.
    pub ports: Vec<SlicePort>,
}

/// A port of an EndpointSlice.
#[derive(Clone, Debug)]
pub struct SlicePort {
    /// Field path for errors, such as `ports[0]`.
    pub path: String,
    /// Name of the Service's port.
    pub name: String,
    /// Port of the endpoints; 0 if it comes from SRV records.
    pub port: Spanned<u16>,
}

pub(super) fn read(id: Id, document: &Node, reader: &mut ModelReader<'_>) -> Option<EndpointSlice> {
    let service = service(document.get("metadata")?, reader)?;
    let (addresses, names) = endpoints(document, reader);
    let items = document.get("ports").map_or(&[][..], Node::items);
    let given = document.entries().iter().find(|entry| entry.key == "ports");
    let is_list = |entry: &&Entry| matches!(entry.value.value, Value::List(_) | Value::Null);
    let is_empty = addresses.is_empty() && names.is_empty();
    if let (Some(ports), [], false) = (given.filter(is_list), items, is_empty) {
        reader.error(ports.at, "ports: expected at least one, since there are endpoints");
    }
    let has_ports = !names.is_empty() && names.iter().all(|name| is_service(name));
    let ports = ports(items, has_ports, reader);
    Some(EndpointSlice { id, service, addresses, names, ports })
}

/// Reads the name of the Service from the slice's label.
fn service(metadata: &Node, reader: &mut ModelReader<'_>) -> Option<Spanned<String>> {
    let labels = metadata.get("labels");
    let service = labels.and_then(|labels| reader.text(labels, SERVICE_NAME));
    // A label that is not a string is already reported.
    if service.is_none()
        && labels.is_none_or(|labels| matches!(labels.value, Value::Map(_)))
        && labels.and_then(|labels| labels.get(SERVICE_NAME)).is_none()
    {
        let text = format!("metadata.labels.{SERVICE_NAME} is required: the name of the Service");
        reader.error(metadata.at, text);
    }
    service
}

/// Reads the addresses and DNS names of the ready endpoints.
fn endpoints(document: &Node, reader: &mut ModelReader<'_>) -> (Vec<IpAddr>, Vec<String>) {
    // An invalid addressType cannot be compared with the addresses.
    let family = document.get("addressType").filter(|node| !reader.misspelt.contains(&node.at));
    let family = family.and_then(Node::text);
    let (mut addresses, mut names) = (Vec::new(), Vec::new());
    for (n, node) in document.get("endpoints").map_or(&[][..], Node::items).iter().enumerate() {
        let listed = node.get("addresses").map_or(&[][..], Node::items);
        if let Some(second) = listed.get(1) {
            let text = format!(
                "endpoints[{n}].addresses[1]: expected one address, and another endpoint for another one"
            );
            reader.error(second.at, text);
        }
        let Some(first) = listed.first() else { continue };
        let Some(text) = first.text().filter(|_| !reader.misspelt.contains(&first.at)) else {
            continue;
        };
        let address = text.parse::<IpAddr>().ok();
        let its_family = match address {
            Some(IpAddr::V4(_)) => "IPv4",
            Some(IpAddr::V6(_)) => "IPv6",
            None => "FQDN",
        };
        if let Some(family) = family.filter(|family| *family != its_family) {
            let expected =
                if family == "FQDN" { "a name" } else { &format!("an {family} address") };
            let text = format!(
                "endpoints[{n}].addresses[0]: expected {expected}, as addressType says, not {text}"
            );
            reader.error(first.at, text);
        }
        let ready = node.get("conditions").and_then(|conditions| conditions.get("ready"));
        if matches!(ready.map(|node| &node.value), Some(Value::Bool(false))) {
            continue;
        }
        match address {
            Some(address) => addresses.push(address),
            None => names.push(text.to_owned()),
        }
    }
    (addresses, names)
}

/// Reads an EndpointSlice's ports. If `has_ports`, port numbers may be omitted, because DNS SRV
/// records supply them.
fn ports(items: &[Node], has_ports: bool, reader: &mut ModelReader<'_>) -> Vec<SlicePort> {
    let name = |node| reader.text(node, "name").map_or_else(String::new, |name| name.value);
    let named = items.iter().enumerate().map(|(n, node)| (n, node, name(node)));
    let named: Vec<_> = named.collect();
    for (n, node, _) in named.iter().filter(|(_, node, _)| node.get("port").is_none()) {
        if !has_ports && !is_misspelt(node, "port") {
            reader.error(node.at, format!("ports[{n}].port is required"));
        }
    }
    let ports = named.iter().filter(|(_, node, _)| reader.are_valid(node, &["name"]));
    let ports = ports.filter_map(|(n, node, name)| {
        let looked_up = || {
            let location = reader.location(node.at);
            (has_ports && node.get("port").is_none()).then_some(Spanned { value: 0, location })
        };
        let port = reader.is_valid(reader.port(node, "port")).or_else(looked_up)?;
        Some(SlicePort { path: format!("ports[{n}]"), name: name.clone(), port })
    });
    let ports = ports.collect();
    reader.ensure_unique("ports", "name", named);
    ports
}
