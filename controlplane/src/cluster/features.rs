//! Feature levels, which keep a rolling upgrade safe.
//!
//! An old node skips Raft commands that it does not know, and rejects documents with new fields. So
//! a feature may be used only once all members support it. From then on the cluster admits no older
//! node.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use documents::configuration::{ConfigState, DocumentChange};
pub(crate) use documents::resources::levels::LEVEL;
use documents::resources::levels::{Requirement, newest_part};
use futures_util::future::join_all;
use raft::NodeId;
use serde_json::Value;

use super::machine::Command;
use super::member::{FEATURE_LEVEL, Member, PING, SHORT, lock};
use super::member_reports::named;
use super::{Cluster, ClusterError};

/// How often to poll members whose feature level (compatibility version) is unknown or lower than
/// this node's.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// A feature that requires a minimum feature level (a release's compatibility version) on all
/// nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Feature<Name = &'static str> {
    /// The feature's name in error messages.
    pub(crate) name: Name,
    /// The feature level (compatibility version) of the first release that supports this feature.
    pub(crate) level: u32,
}

/// The version gate for the requests and log records of the ScheduledJob options of level 1.
pub(crate) const JOB_OPTIONS: Feature = Feature { name: "this option of jobs", level: 1 };

/// The version gate for job item lists, `waitFor`, volumes, workspaces, webhook options, reruns and
/// queued runs, which older releases lack.
pub(crate) const JOB_PIPELINES: Feature =
    Feature { name: "this option of job pipelines", level: 4 };

/// The feature level from which a pipeline's run is stored with its graph. Using it does not raise
/// the cluster's level, since the user has asked for nothing new, and older nodes ignore the field.
pub(super) const PIPELINE_RECORDS: u32 = 5;

/// Older nodes would store an instance without its zone, so that the nodes' states differ.
pub(super) const INSTANCE_ZONES: Feature = Feature { name: "the zone of a sidecar", level: 5 };

/// The feature level from which the busy ports of instances and exports are stored. Using it does not raise the
/// cluster's level, since a slow program must not rule out a rollback.
pub(super) const BUSY_PORTS: u32 = 8;

/// Older nodes would read the random bits of an epoch as its set and its number.
pub(super) const UNIQUE_EPOCHS: Feature = Feature { name: "epochs with a random part", level: 6 };

/// Older nodes would give such a node keys and a vote.
pub(super) const PROXY_ONLY: Feature = Feature { name: "--proxy-only", level: 7 };

/// Whether a document of this kind uses a feature that nodes with feature level (compatibility
/// version) `level` do not support.
pub fn exceeds_level(kind: &str, document: &Value, level: u32) -> bool {
    newest_part(kind, document).is_some_and(|part| part.level > level)
}

fn requirement(kind: &str, text: &str) -> Option<Requirement> {
    newest_part(kind, &serde_json::from_str(text).ok()?)
}

/// The newest version-gated feature that the changed documents use, which determines the oldest
/// release that can load them.
pub(crate) fn used_by(changes: &[DocumentChange]) -> Option<Feature<String>> {
    let parts = changes.iter().filter_map(|it| requirement(&it.key.kind, it.text.as_deref()?));
    let newest = parts.max_by_key(|part| part.level)?;

    Some(Feature { name: newest.to_string(), level: newest.level })
}

/// The documents of a whole configuration that use a version-gated feature, as input for
/// [`used_by`].
pub(crate) fn documents_of(state: &ConfigState) -> Vec<DocumentChange> {
    let documents = state.documents().iter();
    let gated = documents.filter(|(key, stored)| requirement(&key.kind, &stored.text).is_some());

    gated.map(|(key, stored)| DocumentChange::to((*key).clone(), stored.text)).collect()
}

impl Feature<String> {
    pub(crate) fn as_deref(&self) -> Feature<&str> {
        Feature { name: &self.name, level: self.level }
    }
}

/// Why a version-gated feature cannot be used in this cluster yet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FeatureError {
    #[error("{feature} needs a newer version of Corelane on {nodes}; upgrade all nodes first")]
    OldNodes { feature: String, nodes: String },
    #[error(
        "{feature} needs a new version of Corelane on all nodes, and the version of {nodes} is not \
         known; start or remove what does not respond"
    )]
    UnknownNodes { feature: String, nodes: String },
    #[error("{0}")]
    Cluster(ClusterError),
}

/// The last feature level (compatibility version) reported by each member, so that a node that is
/// down does not block the use of a feature.
#[derive(Debug, Default)]
pub(super) struct KnownLevels(Mutex<BTreeMap<NodeId, u32>>);

impl Member {
    /// Queries a member's feature level (compatibility version), falling back to the last known
    /// value.
    async fn level_of(&self, node: NodeId, address: &str) -> Option<u32> {
        if node == self.id() {
            return Some(LEVEL);
        }
        let ask = async || self.ask((node, address), FEATURE_LEVEL, &(), SHORT).await.ok();
        let mut level = ask().await;
        // An old node answers a ping but not this call. A new one may have been slow, or just started.
        if level.is_none() && self.ask::<()>((node, address), PING, &(), SHORT).await.is_ok() {
            level = Some(ask().await.unwrap_or(0));
        }
        let mut known = lock(&self.levels.0);
        known.extend(level.map(|level| (node, level)));
        known.get(&node).copied()
    }

    /// Polls the feature levels (compatibility versions) of the other members while they are
    /// reachable.
    pub(super) async fn poll_levels(&self) {
        loop {
            for (node, address) in self.group.status().members {
                if lock(&self.levels.0).get(&node).is_none_or(|level| *level < LEVEL) {
                    self.level_of(node, &address).await;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether a member has last reported a feature level below `level`.
    pub(super) fn has_member_below(&self, level: u32) -> bool {
        let known = lock(&self.levels.0).clone();
        let mut old = known.iter().filter(|(_, known)| **known < level);
        old.any(|(node, _)| self.group.status().members.contains_key(node))
    }

    /// Checks that all members run a release that supports `feature`, without yet barring older
    /// releases from the cluster.
    pub(super) async fn check_feature(&self, feature: Feature<&str>) -> Result<(), FeatureError> {
        if self.replicated.borrow().feature_level >= feature.level {
            return Ok(());
        }
        let members = self.group.status().members;
        let ask = async |(node, address): (&NodeId, &String)| {
            (*node, self.level_of(*node, address).await)
        };
        let levels = join_all(members.iter().map(ask)).await;
        let names = |is_target: &dyn Fn(Option<u32>) -> bool| {
            let suggestion = levels.iter().filter(|(_, level)| is_target(*level));
            suggestion.map(|(node, _)| named(&members, *node)).collect::<Vec<_>>().join(", ")
        };
        let old = names(&|level| level.is_some_and(|level| level < feature.level));
        let unknown = names(&|level| level.is_none());
        if !old.is_empty() {
            Err(FeatureError::OldNodes { feature: feature.name.into(), nodes: old })
        } else if !unknown.is_empty() {
            Err(FeatureError::UnknownNodes { feature: feature.name.into(), nodes: unknown })
        } else {
            Ok(())
        }
    }

    /// Raises the cluster's minimum feature level (compatibility version) to that of `feature`,
    /// unless it is that high already. Call this before the first Raft command that uses the
    /// feature.
    pub(super) async fn require_feature(&self, feature: Feature<&str>) -> Result<(), FeatureError> {
        if self.replicated.borrow().feature_level >= feature.level {
            return Ok(());
        }
        self.check_feature(feature).await?;
        let raise = Command::RaiseFeatureLevel(feature.level);
        self.commit_with_retry(&raise).await.map(drop).map_err(FeatureError::Cluster)
    }

    /// Like [`Self::require_feature`], for a feature that is optional. Returns `false` while a
    /// member may be too old.
    pub(super) async fn enable_feature(&self, feature: Feature) -> bool {
        !self.has_member_below(feature.level) && self.require_feature(feature).await.is_ok()
    }
}

impl Cluster {
    /// Raises the cluster's minimum feature level (compatibility version) so that a feature can be
    /// used; see [`Member::require_feature`]. A dry run only checks that all members support the
    /// feature.
    pub(crate) fn require_feature(
        &self,
        feature: Feature<&str>,
        dry_run: bool,
    ) -> Result<(), FeatureError> {
        if dry_run {
            self.runtime.block_on(self.member.check_feature(feature))
        } else {
            self.runtime.block_on(self.member.require_feature(feature))
        }
    }
}
