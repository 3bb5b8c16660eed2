//! Feature levels, which keep a rolling upgrade safe.
//!
//! An old node skips Raft commands that it does not know, and refuses documents with new fields.
//! So a feature may be used only once all members support it. From then on the cluster admits no
//! older node.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use raft::NodeId;
use serde_json::Value;

use super::job_features::needs_level_1;
use super::machine::Command;
use super::member::{FEATURE_LEVEL, Member, PING, SHORT, lock};
use super::member_reports::named;
use super::{Cluster, ClusterError};
use crate::configuration::{ConfigState, DocumentChange};
use crate::resources::JOB;

/// The level of this release. Each release with new features raises it by one. Releases from before
/// feature levels have 0.
pub(crate) const LEVEL: u32 = 2;

/// How often members are asked whose level is unknown or lower than this node's.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// A feature that nodes below its level do not understand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Feature {
    /// The feature's name in error messages.
    pub(crate) name: &'static str,
    /// The level of the first release with this feature.
    pub(crate) level: u32,
}

/// The fields of ScheduledJob that [`needs_level_1`] finds, and the requests and records that go with them.
pub(crate) const JOB_OPTIONS: Feature = Feature { name: "this option of jobs", level: 1 };

/// A feature that documents of one kind can use.
struct DocumentFeature {
    feature: Feature,
    kind: &'static str,
    /// Whether a document, as canonical JSON, uses the feature. `|_| true` for a new kind.
    is_used: fn(&Value) -> bool,
}

/// Every new kind, field and value needs a line here.
const DOCUMENT_FEATURES: &[DocumentFeature] = &[
    DocumentFeature {
        feature: Feature { name: "spec.cluster of a Keyspace", level: 1 },
        kind: "Keyspace",
        is_used: |document| document["spec"].get("cluster").is_some(),
    },
    DocumentFeature {
        feature: Feature {
            name: "a RateLimitPolicy with more than token buckets per node",
            level: 1,
        },
        kind: "RateLimitPolicy",
        is_used: has_limit_options,
    },
    DocumentFeature {
        feature: Feature { name: "overdraft, or an override of an empty value", level: 2 },
        kind: "RateLimitPolicy",
        is_used: |policy| {
            let has_empty_value = |it: &Value| items(&it["values"]).any(|value| value == "");
            items(&policy["spec"]["limits"]).any(|limit| {
                limit.get("overdraft").is_some() || items(&limit["overrides"]).any(has_empty_value)
            })
        },
    },
    DocumentFeature { feature: JOB_OPTIONS, kind: "JobPool", is_used: |_| true },
    DocumentFeature { feature: JOB_OPTIONS, kind: "JobDefaults", is_used: |_| true },
    mesh_feature("HTTPRoute", |route| {
        has_service(&route["spec"]["parentRefs"]) || has_mirror(route)
    }),
    mesh_feature("GRPCRoute", |route| {
        has_service(&route["spec"]["parentRefs"]) || has_mirror(route)
    }),
    mesh_feature("TCPRoute", |route| has_service(&route["spec"]["parentRefs"])),
    mesh_feature("RateLimitPolicy", |policy| has_service(&policy["spec"]["targetRefs"])),
    mesh_feature("AccessPolicy", |policy| {
        has_service(&policy["spec"]["targetRefs"])
            || items(&policy["spec"]["rules"]).any(|rule| rule.get("workloads").is_some())
    }),
    mesh_feature("TrafficPolicy", |policy| {
        ["failover", "faultInjection"].iter().any(|field| policy["spec"].get(field).is_some())
    }),
    mesh_feature("Service", |service| {
        items(&service["spec"]["ports"]).any(|port| port["appProtocol"] == "tcp")
    }),
    mesh_feature("Gateway", |gateway| {
        items(&gateway["spec"]["listeners"]).any(|it| it["tls"]["mode"] == "Passthrough")
    }),
    mesh_feature("ReferenceGrant", |grant| {
        items(&grant["spec"]["from"])
            .any(|it| it["kind"] == "TLSRoute" || it["kind"] == "GRPCRoute")
    }),
    mesh_feature("TLSRoute", |_| true),
    mesh_feature("ServiceExport", |_| true),
    mesh_feature("RemoteCluster", |_| true),
];

const fn mesh_feature(kind: &'static str, is_used: fn(&Value) -> bool) -> DocumentFeature {
    let name = "the service mesh, TLS passthrough, mirroring or fault injection";
    DocumentFeature { feature: Feature { name, level: 1 }, kind, is_used }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn has_service(references: &Value) -> bool {
    items(references).any(|reference| reference["kind"] == "Service")
}

fn has_mirror(route: &Value) -> bool {
    let mut filters = items(&route["spec"]["rules"]).flat_map(|rule| items(&rule["filters"]));
    filters.any(|filter| filter["type"] == "RequestMirror")
}

fn has_limit_options(policy: &Value) -> bool {
    let has_any =
        |object: &Value, fields: &[&str]| fields.iter().any(|it| object.get(it).is_some());
    let is_new_key =
        |key: &str| key.starts_with("query:") || ["method", "client.identity"].contains(&key);
    let is_new = |limit: &Value| {
        has_any(limit, &["algorithm", "scope", "consistency", "timeZone", "overrides"])
            || limit["key"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .any(is_new_key)
    };
    has_any(&policy["spec"], &["allOrNothing", "dryRun"])
        || policy["spec"]["limits"].as_array().into_iter().flatten().any(is_new)
}

/// The feature with the highest level that changed documents use.
pub(crate) fn used_by(changes: &[DocumentChange]) -> Option<Feature> {
    let is_used = |entry: &&DocumentFeature| {
        let of_kind = changes.iter().filter(|change| change.key.kind == entry.kind);
        let mut documents =
            of_kind.filter_map(|change| serde_json::from_str(change.text.as_ref()?).ok());
        documents.any(|document| (entry.is_used)(&document))
    };
    let used = DOCUMENT_FEATURES.iter().filter(is_used).map(|entry| entry.feature);
    let jobs = changes.iter().filter(|change| change.key.kind == JOB);
    let has_options = jobs.filter_map(|change| change.text.as_deref()).any(needs_level_1);
    used.chain(has_options.then_some(JOB_OPTIONS)).max_by_key(|feature| feature.level)
}

/// The documents of a whole configuration that could use a feature, for [`used_by`].
pub(crate) fn documents_of(state: &ConfigState) -> Vec<DocumentChange> {
    let is_listed = |kind: &str| DOCUMENT_FEATURES.iter().any(|entry| entry.kind == kind);
    let documents = state.documents().iter().filter(|(key, stored)| {
        is_listed(&key.kind) || key.kind == JOB && needs_level_1(&stored.text)
    });
    documents.map(|(key, stored)| DocumentChange::to((*key).clone(), stored.text)).collect()
}

/// Why a feature cannot be used yet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FeatureError {
    #[error("{feature} needs a newer version of Corelane on {nodes}; upgrade all nodes first")]
    OldNodes { feature: &'static str, nodes: String },
    #[error(
        "{feature} needs a new version of Corelane on all nodes, and the version of {nodes} is not \
         known; start or remove what does not respond"
    )]
    UnknownNodes { feature: &'static str, nodes: String },
    #[error("{0}")]
    Cluster(ClusterError),
}

/// The last level heard from each member, so that a node that is down blocks no feature.
#[derive(Debug, Default)]
pub(super) struct KnownLevels(Mutex<BTreeMap<NodeId, u32>>);

impl Member {
    /// Asks a member for its level, and falls back on its last answer.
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

    /// Learns the levels of the other members while they are reachable.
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

    /// Whether all members support a feature. Changes nothing.
    pub(super) async fn check_feature(&self, feature: Feature) -> Result<(), FeatureError> {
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
            Err(FeatureError::OldNodes { feature: feature.name, nodes: old })
        } else if !unknown.is_empty() {
            Err(FeatureError::UnknownNodes { feature: feature.name, nodes: unknown })
        } else {
            Ok(())
        }
    }

    /// Raises the cluster's level for a feature. Call this before the feature's first Raft command.
    /// It is free once the cluster has the level.
    pub(super) async fn require_feature(&self, feature: Feature) -> Result<(), FeatureError> {
        if self.replicated.borrow().feature_level >= feature.level {
            return Ok(());
        }
        self.check_feature(feature).await?;
        let raise = Command::RaiseFeatureLevel(feature.level);
        self.commit_with_retry(&raise).await.map(drop).map_err(FeatureError::Cluster)
    }
}

impl Cluster {
    /// See [`Member::require_feature`]. A dry run only checks.
    pub(crate) fn require_feature(
        &self,
        feature: Feature,
        dry_run: bool,
    ) -> Result<(), FeatureError> {
        if dry_run {
            self.runtime.block_on(self.member.check_feature(feature))
        } else {
            self.runtime.block_on(self.member.require_feature(feature))
        }
    }
}
