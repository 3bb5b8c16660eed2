//! The parsed form of a ReferenceGrant document.

use super::{Id, ModelReader};
use crate::resources::tree::Node;

/// A ReferenceGrant: allows references from other namespaces into its own.
#[derive(Clone, Debug)]
pub struct ReferenceGrant {
    /// The ReferenceGrant's namespace and name.
    pub id: Id,
    /// Kind and namespace of the documents that may make references.
    pub from: Vec<(String, String)>,
    /// Kind of the allowed targets, with one name or `None` for all.
    pub to: Vec<(String, Option<String>)>,
}

impl ReferenceGrant {
    /// Whether the grant lets a document of this kind and namespace refer to `to`.
    pub fn allows(&self, (kind, namespace): (&str, &str), to: (&str, &Id)) -> bool {
        let (to_kind, id) = to;
        self.id.namespace == id.namespace
            && self.from.iter().any(|(its, within)| its == kind && within == namespace)
            && self.to.iter().any(|(its, name)| {
                its == to_kind && name.as_ref().is_none_or(|name| *name == id.name)
            })
    }
}

pub(super) fn read(id: Id, document: &Node, reader: &ModelReader<'_>) -> ReferenceGrant {
    let spec = document.get("spec");
    let list = |field: &str| spec.and_then(|spec| spec.get(field)).map_or(&[][..], Node::items);
    let text = |node, field: &str| reader.is_valid(reader.text(node, field)).map(|text| text.value);
    let from = list("from").iter();
    let from = from.filter_map(|node| Some((text(node, "kind")?, text(node, "namespace")?)));
    let to = list("to").iter().filter(|node| reader.are_valid(node, &["name"]));
    let to = to.filter_map(|node| Some((text(node, "kind")?, text(node, "name"))));
    ReferenceGrant { id, from: from.collect(), to: to.collect() }
}
