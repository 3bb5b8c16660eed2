//! Keyspace.

use base::durability::Durability;

use super::{Diagnostic, Id, Reader, SourceLocation};
use crate::resources::formats::bytes;
use crate::resources::tree::{Node, Value};

/// What the cache may hold; what is not said stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keyspace {
    /// Bytes for keys and values; 0 for no limit.
    pub maxmemory: Option<u64>,
    /// As CONFIG maxmemory-policy names it.
    pub eviction: Option<String>,
    /// What a crash may take back. Only a start applies it.
    pub durability: Option<Durability>,
}

pub(super) fn read(
    id: &Id,
    location: &SourceLocation,
    document: &Node,
    reader: &mut Reader<'_>,
) -> Option<Keyspace> {
    if id.name != "default" || id.namespace != "default" {
        let text = format!("metadata: there is one Keyspace, default/default, not {id}");
        reader.errors.push(Diagnostic::new(location, text));
        return None;
    }
    let spec = document.get("spec")?;
    let maxmemory = spec.get("maxmemory").and_then(|node| match &node.value {
        Value::Text(text) => bytes(text),
        _ => node.whole(),
    });
    let eviction = spec.get("eviction").and_then(Node::text).map(str::to_owned);
    let durability = spec.get("durability").and_then(Node::text).and_then(Durability::named);
    Some(Keyspace { maxmemory, eviction, durability })
}
