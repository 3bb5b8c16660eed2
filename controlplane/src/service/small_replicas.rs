//! Finds the replicas that would evict keys or refuse writes as the primary.
//!
//! A replica follows its primary beyond its own `maxmemory`, so that limit shows only after a failover.

use super::{ControlPlane, WriteError};
use crate::api::NodeStatus;
use crate::cluster::health::NodeHealth;
use crate::cluster::{ByNode, Cluster};
use crate::placement::{CacheRole, Memory};

/// The memory of `node`, if it is a replica whose keys exceed its `maxmemory`, but not its primary's.
pub(super) fn shortage(node: &NodeStatus, health: &ByNode<NodeHealth>) -> Option<Memory> {
    let memory = |name: &str| Some(health.get(name)?.as_ref()?.resources.cache_memory());
    let cache = node.cache.as_ref().filter(|cache| cache.role == CacheRole::Replica)?;
    let primary = cache.primary.and_then(|primary| memory(&primary.to_string()))?;

    let is_smaller =
        |own: &Memory| primary.limit_bytes == 0 || own.limit_bytes < primary.limit_bytes;
    memory(&node.name).filter(|own| own.is_too_small()).filter(is_smaller)
}

impl ControlPlane {
    /// The successor of a planned failover: `wanted`, or without it a replica that has room for the
    /// keys. `None` leaves the choice to the primary.
    pub(super) fn fitting_successor(&self, wanted: Option<u64>) -> Result<Option<u64>, WriteError> {
        let health = self.by_node(Cluster::health, |source| source.health());
        let nodes = self.status().nodes;

        let is_candidate = |node: &&NodeStatus| {
            let is_in_sync = |cache: &crate::placement::CacheStatus| {
                // With several primaries, a failover without a node is an error.
                let is_clear = wanted.is_some() || cache.share.is_none_or(|it| it.sets == 1);
                cache.role == CacheRole::Replica && cache.in_sync && is_clear
            };
            node.cache.as_ref().is_some_and(is_in_sync)
                && wanted.is_none_or(|wanted| node.name == wanted.to_string())
        };
        let candidates = || nodes.iter().filter(is_candidate);

        let too_small = candidates().find_map(|node| Some((node, shortage(node, &health)?)));
        let Some((small, memory)) = too_small else { return Ok(wanted) };

        match candidates().find(|node| shortage(node, &health).is_none()) {
            Some(node) => Ok(node.name.parse().ok()),
            None => Err(WriteError::Refused(format!(
                "node {} is too small: {memory}. As the primary it would {}. Raise its maxmemory, or add \
                 --force",
                small.name,
                if memory.evicts { "evict keys" } else { "reject writes" }
            ))),
        }
    }
}
