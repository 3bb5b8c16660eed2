//! The parsed forms of BackendTLSPolicy and ConfigMap documents.

use super::{Id, ModelReader, SourceLocation, Spanned};
use crate::resources::tree::Node;

/// A BackendTLSPolicy: TLS settings for connections to Services.
#[derive(Clone, Debug)]
pub struct BackendTlsPolicy {
    /// The BackendTLSPolicy's namespace and name.
    pub id: Id,
    /// Target Services, each with a port name or `None` for all ports.
    pub targets: Vec<(Spanned<String>, Option<Spanned<String>>)>,
    /// Name that the server certificate must match.
    pub hostname: String,
    /// Subject alternative names. If not empty, the certificate must have one of them instead of
    /// `hostname`.
    pub alternatives: Vec<String>,
    /// Name of the ConfigMap with the CA certificates; `None` for the system's CAs.
    pub authorities: Option<Spanned<String>>,
}

/// A ConfigMap, of which only `ca.crt` is used.
#[derive(Clone, Debug)]
pub struct ConfigMap {
    /// The ConfigMap's namespace and name.
    pub id: Id,
    /// Source location of the ConfigMap's name.
    pub location: SourceLocation,
    /// CA certificates from `ca.crt`.
    pub authorities: Option<String>,
}

pub(super) fn read(
    id: Id,
    document: &Node,
    reader: &mut ModelReader<'_>,
) -> Option<BackendTlsPolicy> {
    let spec = document.get("spec")?;
    let targets = spec.get("targetRefs").map_or(&[][..], Node::items);
    let target = |node| Some((reader.text(node, "name")?, reader.text(node, "sectionName")));
    let targets = targets.iter().filter_map(target).collect();
    let validation = spec.get("validation")?;
    let references = validation.get("caCertificateRefs").map_or(&[][..], Node::items);
    let path = "spec.validation.caCertificateRefs";
    if let [_, second, ..] = references {
        reader.error(second.at, format!("{path}[1]: one ConfigMap, which may have several"));
    }
    if let (Some(first), Some(_)) = (references.first(), validation.get("wellKnownCACertificates"))
    {
        reader.error(first.at, format!("{path}: not beside wellKnownCACertificates"));
    }
    let alternatives = validation.get("subjectAltNames").map_or(&[][..], Node::items);
    let alternatives = alternatives.iter().enumerate();
    let alternatives = alternatives.filter_map(|(n, node)| alternative(n, node, reader)).collect();
    let authorities = references.first().and_then(|node| reader.text(node, "name"));
    let hostname = reader.text(validation, "hostname")?.value;
    Some(BackendTlsPolicy { id, targets, hostname, alternatives, authorities })
}

/// Reads an item of `subjectAltNames`, which must have exactly the field of its type.
fn alternative(n: usize, node: &Node, reader: &mut ModelReader<'_>) -> Option<String> {
    let kind = node.get("type")?.text()?;
    let (field, other) = match kind {
        "URI" => ("uri", "hostname"),
        _ => ("hostname", "uri"),
    };
    let path = format!("spec.validation.subjectAltNames[{n}]");
    if let Some(there) = node.get(other) {
        reader.error(there.at, format!("{path}.{other}: means nothing with type: {kind}"));
    }
    let name = node.get(field).and_then(Node::text);
    if name.is_none() {
        reader.error(node.at, format!("{path}.{field} is required with type: {kind}"));
    }
    name.map(str::to_owned)
}

pub(super) fn read_config_map(id: Id, location: SourceLocation, document: &Node) -> ConfigMap {
    let text = document.get("data").and_then(|data| data.get("ca.crt")).and_then(Node::text);
    ConfigMap { id, location, authorities: text.map(str::to_owned) }
}
