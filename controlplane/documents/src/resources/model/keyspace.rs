//! The parsed form of a Keyspace document.

use base::durability::Durability;
use base::replica_map::{Acknowledge, ClusterSpec, SlowNodes};

use super::{Diagnostic, Id, ModelReader, SourceLocation};
use crate::resources::formats::bytes;
use crate::resources::tree::Entry;
use crate::resources::tree::{Node, Value};

/// The cache settings of a Keyspace. Absent fields leave the current value unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keyspace {
    /// Bytes for keys and values; 0 for no limit.
    pub maxmemory: Option<u64>,
    /// Eviction policy, named as in CONFIG maxmemory-policy.
    pub eviction: Option<String>,
    /// Durability mode, applied only at startup.
    pub durability: Option<Durability>,
    /// The cache's replication settings (`spec.cluster`). They are applied through Raft as a
    /// placement of replicas, not together with the other settings.
    pub cluster: Option<ClusterSpec>,
    /// The RemoteCluster that `spec.cluster.standbyOf` names, and where.
    pub standby_of: Option<(String, SourceLocation)>,
    /// Parameters of CONFIG SET. The node validates them, because it defines the parameters.
    pub settings: Vec<KeyspaceSetting>,
}

/// One entry of `spec.settings` of a Keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyspaceSetting {
    /// The parameter's name in CONFIG SET.
    pub name: String,
    /// The parameter's value in CONFIG SET.
    pub value: String,
    /// The entry's position in its file.
    pub location: SourceLocation,
}

pub(super) fn read(
    id: &Id,
    location: &SourceLocation,
    document: &Node,
    reader: &mut ModelReader<'_>,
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
    let cluster = spec.get("cluster").map(read_cluster).transpose();
    let cluster = cluster
        .map_err(|text| reader.errors.push(Diagnostic::new(location, text.to_owned())))
        .ok()?;
    let setting = |entry: &Entry| {
        let value = match &entry.value.value {
            Value::Text(text) | Value::Number(text) => text.clone(),
            Value::Bool(is_on) => if *is_on { "yes" } else { "no" }.to_owned(),
            _ => return None,
        };
        Some(KeyspaceSetting {
            name: entry.key.clone(),
            value,
            location: reader.location(entry.at),
        })
    };
    let settings =
        spec.get("settings").into_iter().flat_map(Node::entries).filter_map(setting).collect();
    let source =
        spec.get("cluster").and_then(|cluster| reader.is_valid(reader.text(cluster, "standbyOf")));
    let standby_of = source.map(|name| (name.value, name.location));
    Some(Keyspace { maxmemory, eviction, durability, cluster, standby_of, settings })
}

fn read_cluster(cluster: &Node) -> Result<ClusterSpec, &'static str> {
    let default = ClusterSpec::default();
    let count = |field| cluster.get(field).and_then(Node::whole).map(|count| count as usize);
    let spec = ClusterSpec {
        primaries: count("primaries").unwrap_or(default.primaries),
        replicas: count("replicas").unwrap_or(default.replicas),
        acknowledge: match cluster.get("acknowledge").and_then(Node::text) {
            Some("primary") => Acknowledge::Primary,
            _ => Acknowledge::Replicas,
        },
        slow_nodes: match cluster.get("slowNodes").and_then(Node::text) {
            Some("report") => SlowNodes::Report,
            _ => SlowNodes::Avoid,
        },
    };
    if spec.replicas == 0 && spec.acknowledge == Acknowledge::Replicas {
        Err(
            "spec.cluster: `replicas: 0` needs `acknowledge: primary`, since no replica could acknowledge",
        )
    } else if spec.primaries > 1 && cluster.get("standbyOf").is_some() {
        Err("spec.cluster: a sharded cache cannot be a standby; `standbyOf` needs `primaries: 1`")
    } else {
        Ok(spec)
    }
}
