//! Collects the events of a tap (a live request trace) from all nodes and sidecars.

use std::sync::Arc;

use base::tap::{TapBatch, TapEvent, TapPoll};
use documents::configuration::Writer;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ControlPlane;
use super::stats::SINGLE_NODE;
use crate::cluster::StatsSource;
use crate::cluster::tap::poll_node;
use crate::mesh::TapError;

/// Response of `POST /api/v1/tap`.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct TapReport {
    /// The events since the previous poll, oldest first.
    #[schemars(with = "Vec<serde_json::Value>")]
    pub events: Vec<TapEvent>,
    /// The number of matching requests that were left out because of the tap's rate.
    pub dropped: u64,
    /// The nodes whose events are missing: they do not respond, run an older release, or have too
    /// many taps.
    pub missing: Vec<String>,
    /// The shards that were too busy to respond to this poll. Their events come with a later poll,
    /// or are lost if the stall lasts for 5 s.
    #[serde(default)]
    pub stalled: Vec<String>,
    /// Whether this poll has started the tap. After the first poll, it means that the tap had
    /// expired or the node has restarted, so that events are missing.
    #[serde(default)]
    pub started: bool,
}

impl ControlPlane {
    pub(crate) fn stats_source(&self) -> Option<Arc<dyn StatsSource>> {
        Some(self.peer.data_plane.as_ref()?.stats())
    }

    /// Starts, renews or ends a tap on all nodes, and returns its new events.
    pub(crate) fn tap(&self, user: &Writer, poll: &TapPoll) -> Result<TapReport, TapError> {
        let Some(source) = self.stats_source() else { return Ok(TapReport::default()) };
        let (cluster, is_new) = (self.cluster.get(), !source.taps().is_active(poll.id));
        let name =
            cluster.map_or_else(|| SINGLE_NODE.into(), |it| format!("node {}", it.own_name()));
        let mut batch = poll_node(&*source, &name, poll)?;
        if is_new {
            tracing::info!("{} at {} has started a tap", user.name, user.from);
        }
        let nodes = cluster.into_iter().flat_map(|cluster| cluster.tap_others(poll));
        let replicas = self.service_graph.get().into_iter().flat_map(|graph| graph.tap(poll));
        let mut missing = Vec::new();
        for (name, other) in nodes.chain(replicas) {
            match other {
                Some(other) => batch.append(other),
                None => missing.push(name),
            }
        }
        source.taps().limit(poll, &mut batch);
        let TapBatch { mut events, dropped, stalled } = batch;
        events.sort_by_key(|event| event.time_us);
        Ok(TapReport { events, dropped, missing, stalled, started: is_new })
    }
}
