//! The steps of a verification on one node, and the calls that reach that node.

use std::collections::BTreeSet;
use std::time::Duration;

use base::stripes::StripeSet;
use raft::NodeId;
use serde::{Deserialize, Serialize};

use crate::cluster::member::{Member, unknown_call};

/// The RPC number with which a member runs a [`CopyRequest`] on another one.
pub(in crate::cluster) const VERIFY: u8 = 85;

/// Longer than the data plane's own timeout of [`CopyStep::Collect`].
const COLLECT_TIMEOUT: Duration = Duration::from_secs(40);
const STEP_TIMEOUT: Duration = Duration::from_secs(4);

/// A step of a verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum CopyStep {
    /// Wait for the marker in the replication stream.
    Prepare {
        /// Whether a large value that is about to change is copied in one step.
        copies_large_values: bool,
    },
    /// On the primary, write the marker. It may end before `last`.
    Mark {
        /// The first slot.
        first: u16,
        /// The last slot.
        last: u16,
    },
    /// Digest the keys as of the marker, and end the verification.
    Collect,
    /// End the verification without a result.
    End,
}

/// A request to one copy.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CopyRequest {
    /// The random ID of the verification.
    pub id: u64,
    /// The step to run.
    pub step: CopyStep,
}

impl CopyRequest {
    pub(super) fn timeout(&self) -> Duration {
        if self.step == CopyStep::Collect { COLLECT_TIMEOUT } else { STEP_TIMEOUT }
    }
}

/// The result of [`CopyStep::Collect`]. Other steps have an empty one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CopyDigests {
    /// The number of keys in each of the marker's slots.
    pub keys: Vec<u64>,
    /// The digest of each of the marker's slots.
    pub slots: Vec<u64>,
}

/// Why a copy cannot be compared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub enum CopyError {
    /// The node holds no current copy.
    #[error("it is not in sync")]
    NotInSync,
    /// The standby has only a part of the keys.
    #[error("the standby has no complete copy")]
    Incomplete,
    /// The node gets its changes from a standby's primary that cannot be compared.
    #[error("its primary was not compared")]
    PrimaryFailed,
    /// The other cluster has no replica map.
    #[error("its cache is not replicated")]
    NotReplicated,
    /// The node does not know the call.
    #[error("it runs an older release")]
    OldRelease,
    /// The call has failed with this message.
    #[error("it is not available: {0}")]
    Unreachable(String),
    /// A large value in this slot has changed before it was read to its end.
    #[error("a large value in slot {0} has changed while it was read")]
    LargeValueChanged(u16),
    /// The data plane has failed with this message.
    #[error("{0}")]
    DataPlane(String),
}

pub(super) type CopyResult = Result<CopyDigests, CopyError>;

/// The nodes of one replica set.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Holders {
    pub(super) primary: NodeId,
    pub(super) nodes: BTreeSet<NodeId>,
    /// The slots that these nodes hold.
    pub(super) stripes: StripeSet,
    /// The number of further nodes that `spec.cluster` asks for.
    pub(super) missing: usize,
}

/// The body of `VERIFY_KEYS`, with which the other cluster of a pairing reaches this one's nodes.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum PairedRequest {
    ListHolders,
    Run { node: NodeId, request: CopyRequest },
}

impl Member {
    /// The replica sets of this cluster.
    pub(super) fn holders(&self) -> Result<Vec<Holders>, CopyError> {
        let map = self.replica_map().ok_or(CopyError::NotReplicated)?;

        let holders = map.sets.iter().enumerate().map(|(index, set)| Holders {
            primary: set.primary,
            nodes: set.members.clone(),
            stripes: map.owned_by(index),
            missing: (1 + map.spec.replicas).saturating_sub(set.members.len()),
        });
        Ok(holders.collect())
    }

    /// Runs a step on a member of this cluster.
    pub(super) async fn verify_on(&self, node: NodeId, request: CopyRequest) -> CopyResult {
        if node == self.id() {
            return self.verify_here(request).await;
        }

        let address = self.group.status().members.remove(&node).ok_or(CopyError::NotInSync)?;
        match self.ask((node, &address), VERIFY, &request, request.timeout()).await {
            Ok(result) => result,
            Err(error) if error.contains(&unknown_call(VERIFY)) => Err(CopyError::OldRelease),
            Err(error) => Err(CopyError::Unreachable(error)),
        }
    }

    pub(in crate::cluster) async fn verify_here(&self, request: CopyRequest) -> CopyResult {
        if matches!(request.step, CopyStep::Prepare { .. }) {
            self.check_copy()?;
        }

        let data_plane = self.own.data_plane.clone().ok_or(CopyError::NotInSync)?;
        let step = tokio::task::spawn_blocking(move || data_plane.verify_keys(request));
        let digests = step.await.map_err(|error| CopyError::DataPlane(error.to_string()))??;

        // A full resync that has begun meanwhile also carries the marker.
        if request.step == CopyStep::Collect {
            self.check_copy()?;
        }
        Ok(digests)
    }

    fn check_copy(&self) -> Result<(), CopyError> {
        let status = self.cache_status().filter(|it| it.in_sync).ok_or(CopyError::NotInSync)?;

        match status.pairing.and_then(|pairing| pairing.resync_percent) {
            Some(_) => Err(CopyError::Incomplete),
            None => Ok(()),
        }
    }

    /// Serves `VERIFY_KEYS`, and returns the encoded response.
    pub(in crate::cluster) async fn verify_for_peer(
        &self,
        request: &[u8],
    ) -> serde_json::Result<Vec<u8>> {
        match serde_json::from_slice(request)? {
            PairedRequest::ListHolders => serde_json::to_vec(&self.holders()),
            PairedRequest::Run { node, request } => {
                serde_json::to_vec(&self.verify_on(node, request).await)
            }
        }
    }
}
