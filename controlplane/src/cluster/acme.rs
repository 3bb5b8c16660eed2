//! Replicates the ACME state, and tells the leader when all nodes can answer a challenge.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use net::acme::{AcmeChange, AcmeState};
use raft::NodeId;

use super::Cluster;
use super::features::{Feature, FeatureError};
use super::machine::Command;
use super::member::{ACME_VERSION, SHORT};

const FEATURE: Feature = Feature { name: "--acme", level: 3 };

/// How long a change to the ACME state waits for a reachable node that has not applied it yet.
const SERVE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The version of the ACME state (certificates and challenges) that this node serves, stored plus
/// one so that 0 can mean that the node runs without `--acme`.
#[derive(Debug, Default)]
pub(super) struct ServedVersion(AtomicU64);

impl ServedVersion {
    pub(super) fn get(&self) -> Option<u64> {
        self.0.load(Ordering::Acquire).checked_sub(1)
    }
}

impl Cluster {
    /// The newest ACME state that this node knows.
    pub(crate) fn acme_state(&self) -> Arc<AcmeState> {
        self.member.replicated.borrow().acme.clone()
    }

    /// Whether this node is the leader, as far as it knows.
    pub(crate) fn is_leader(&self) -> bool {
        self.member.group.status().leader == Some(self.member.id())
    }

    pub(crate) fn commit_acme(&self, change: AcmeChange) -> Result<(), FeatureError> {
        self.require_feature(FEATURE, false)?;
        let committed =
            self.runtime.block_on(self.member.commit_with_retry(&Command::Acme(change)));
        committed.map(drop).map_err(FeatureError::Cluster)
    }

    pub(crate) fn set_served_acme(&self, version: u64) {
        self.member.served_acme.0.store(version + 1, Ordering::Release);
    }

    /// Whether the Raft leader reports that it runs without `--acme`.
    pub(crate) fn leader_lacks_acme(&self) -> bool {
        let status = self.member.group.status();
        let leader = status.leader;
        let found = status.members.into_iter().find(|(node, _)| Some(*node) == leader);
        found.is_some_and(|(node, address): (NodeId, String)| {
            let served = self.runtime.block_on(self.member.ask::<Option<u64>>(
                (node, &address),
                ACME_VERSION,
                &(),
                SHORT,
            ));
            matches!(served, Ok(None))
        })
    }

    /// Waits until all reachable nodes with `--acme` serve at least this `version` of the ACME
    /// state, so that any of them can answer a new challenge.
    pub(crate) fn wait_for_acme(&self, version: u64) {
        let member = &self.member;
        let wait_for = async |(node, address): (NodeId, String)| {
            loop {
                let began = Instant::now();
                match member.ask::<Option<u64>>((node, &address), ACME_VERSION, &(), SHORT).await {
                    Ok(Some(served)) if served < version => {}
                    // A busy node may be the one that the CA reaches. A stopped one refuses at once.
                    Err(_) if began.elapsed() >= SHORT => {}
                    _ => return,
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let others =
            member.group.status().members.into_iter().filter(|(node, _)| *node != member.id());
        let all = join_all(others.map(wait_for));
        let _ = self.runtime.block_on(async { tokio::time::timeout(SERVE_TIMEOUT, all).await });
    }
}
