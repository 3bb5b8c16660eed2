//! The documents and references of the service mesh.

use super::{Id, ModelReader, Spanned};
use crate::light_member::{Right, TokenParts};
use crate::resources::tree::Node;

/// Prefix that marks an entry of `AccessRule::identities` as coming from a policy's `workloads`
/// field. A sidecar replaces the prefix with `spiffe://DOMAIN`; on a Gateway such entries match no
/// client.
pub const LOCAL_WORKLOAD: &str = "local workload:";

/// A Service as the parent of a route or as the target of a policy.
#[derive(Clone, Debug)]
pub struct ServiceRef {
    /// Field path for errors, such as `spec.parentRefs[0]`.
    pub path: String,
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub name: Spanned<String>,
    /// Restricts the reference to the Service port with this name.
    pub section: Option<Spanned<String>>,
    /// Restricts the reference to the Service port with this number.
    pub port: Option<Spanned<u16>>,
}

impl ServiceRef {
    /// Namespace and name of the Service.
    pub fn id(&self) -> Id {
        Id { namespace: self.namespace.clone(), name: self.name.value.clone() }
    }

    /// Whether the reference includes the port with this number and name.
    pub fn selects(&self, port: u16, name: &str) -> bool {
        self.port.as_ref().is_none_or(|it| it.value == port)
            && self.section.as_ref().is_none_or(|it| it.value == name)
    }
}

/// A parsed RemoteCluster: another cluster of the mesh. Nodes read its other fields from the stored
/// document.
#[derive(Clone, Debug)]
pub struct RemoteCluster {
    /// The RemoteCluster's name, which a TrafficPolicy's `failover` refers to.
    pub id: Id,
    /// The only trust domain for which the remote cluster's CAs are trusted.
    pub trust_domain: Spanned<String>,
    /// The rights that its token claims.
    pub rights: Vec<Right>,
}

pub(super) fn is_service(reference: &Node) -> bool {
    reference.get("kind").and_then(Node::text) == Some("Service")
}

/// Reads the references to Services in the list `spec.<field>` of a document, such as `parentRefs`
/// or `targetRefs`.
pub(super) fn service_refs(
    id: &Id,
    document: &Node,
    field: &str,
    reader: &ModelReader<'_>,
) -> Vec<ServiceRef> {
    let list = document.get("spec").and_then(|spec| spec.get(field)).map_or(&[][..], Node::items);
    let read = |(n, node): (usize, &Node)| {
        let is_valid = is_service(node) && reader.are_valid(node, &["namespace", "name"]);
        let namespace = reader.text(node, "namespace").map(|it| it.value);
        Some(ServiceRef {
            path: format!("spec.{field}[{n}]"),
            namespace: namespace.unwrap_or_else(|| id.namespace.clone()),
            name: reader.text(node, "name").filter(|_| is_valid)?,
            section: reader.is_valid(reader.text(node, "sectionName")),
            port: reader.is_valid(reader.port(node, "port")),
        })
    };
    list.iter().enumerate().filter_map(read).collect()
}

/// Converts an entry of an AccessPolicy's `workloads` to the identity pattern that it matches.
/// `namespace` is the policy's.
pub(super) fn workload(namespace: &str, entry: &str) -> String {
    let (namespace, name) = entry.split_once('/').unwrap_or((namespace, entry));
    format!("{LOCAL_WORKLOAD}/ns/{namespace}/sa/{name}")
}

pub(super) fn read_remote(
    id: Id,
    document: &Node,
    reader: &ModelReader<'_>,
) -> Option<RemoteCluster> {
    let spec = document.get("spec")?;
    let token = spec.get("token").and_then(Node::text).and_then(TokenParts::decode);
    let rights = token.into_iter().flat_map(|token| token.claims.rights.into_keys()).collect();
    Some(RemoteCluster { id, trust_domain: reader.text(spec, "trustDomain")?, rights })
}
