//! Polls a tap (the live traffic sample of `corelane tap`) on all members of the cluster.

use std::sync::Arc;

use base::tap::{TapBatch, TapPoll};
use futures_util::future::join_all;
use raft::NodeId;

use super::member::{Member, SHORT};
use super::{ByNode, Cluster, StatsSource};
use crate::mesh::{TapError, TapHub};

/// The number of the RPC that fetches another node's captured traffic for `corelane tap`.
pub(super) const TAP: u8 = 73;

/// Collects the traffic events that the local shards and connected sidecars have captured for
/// `corelane tap`. `name` labels this node's own events. This function blocks.
pub(crate) fn poll_node(
    source: &dyn StatsSource,
    name: &str,
    poll: &TapPoll,
) -> Result<TapBatch, TapError> {
    let mut batch = source.taps().poll(poll)?;
    let mut own = source.poll_shards(poll);
    own.events.iter_mut().for_each(|event| event.source = name.into());
    own.stalled.iter_mut().for_each(|shard| *shard = format!("{shard} of {name}"));
    batch.append(own);
    batch.thin_out(poll.max_rate() as usize);
    Ok(batch)
}

impl Member {
    /// Fetches the traffic events that this node has captured for `corelane tap`. `None` if it has
    /// no data plane or too many active taps.
    pub(super) async fn tap(&self, poll: TapPoll) -> Option<TapBatch> {
        let (source, name) = (self.stats_source()?, format!("node {}", self.id()));
        tokio::task::spawn_blocking(move || poll_node(&*source, &name, &poll).ok()).await.ok()?
    }

    fn stats_source(&self) -> Option<Arc<dyn StatsSource>> {
        Some(self.own.data_plane.as_ref()?.stats())
    }

    /// The registry of this node's active `corelane tap` sessions. Empty on a node without a data
    /// plane.
    pub(super) fn taps(&self) -> Arc<TapHub> {
        self.stats_source().map(|source| source.taps()).unwrap_or_default()
    }
}

impl Cluster {
    /// Fetches the traffic events that all other members have captured for `corelane tap`, keyed by
    /// node name.
    pub(crate) fn tap_others(&self, poll: &TapPoll) -> ByNode<TapBatch> {
        let ask = async |(node, address): (NodeId, String)| {
            let batch = self.member.ask((node, &address), TAP, poll, SHORT).await;
            (format!("node {node}"), batch.ok().flatten())
        };
        let members = self.member.group.status().members;
        let others = members.into_iter().filter(|(node, _)| *node != self.member.id());
        self.runtime.block_on(join_all(others.map(ask))).into_iter().collect()
    }
}
