//! Exports and imports the usage of quotas, on this node or on another member. The data plane
//! defines the format of the buckets.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raft::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::member::{Member, unknown_call};
use super::{Cluster, DataPlane};

pub(super) const QUOTAS: u8 = 77;
/// How long another node may take for one page.
const TIMEOUT: Duration = Duration::from_secs(15);

/// A position among the buckets of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct QuotaCursor {
    /// The number of a shard.
    pub shard: u16,
    /// A position in the table of that shard.
    pub place: u32,
}

/// One step of a backup or a restore of quotas.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum QuotaStep {
    /// Reads a page of buckets. The first page begins at shard 0 and place 0.
    Export(QuotaCursor),
    /// Adds the usage in the `buckets` of an exported page, as far as the node lacks it.
    Import(String),
}

/// The result of a [`QuotaStep`].
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct QuotaPage {
    /// The exported buckets, in base64.
    pub buckets: String,
    /// Where the next page of an export begins; null after the last one.
    pub next: Option<QuotaCursor>,
    /// The other members of the node's cluster.
    pub other_nodes: Vec<NodeId>,
}

/// Why a node has not exported or imported quotas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub enum QuotaError {
    /// The page does not decode.
    #[error("the buckets are damaged")]
    Damaged,
    /// A shard has not responded.
    #[error("the node is too busy, or is shutting down")]
    Busy,
    /// The node does not serve the limits of this many buckets.
    #[error("the node does not serve the limits of {0} buckets")]
    UnknownLimits(u64),
    /// This many buckets do not fit.
    #[error("no room for {0} buckets: too many are in use (--limit-buckets)")]
    NoRoom(u64),
    /// The node is not in the cluster.
    #[error("it is no member of the cluster")]
    NoMember,
    /// The node does not know the call.
    #[error("it runs an older release")]
    OldRelease,
    /// The call to the node has failed.
    #[error("{0}")]
    Unreachable(String),
}

/// A node's buckets of durable limits. The calls may block.
pub trait Quotas {
    /// Returns encoded buckets and the next cursor. `is_local` includes limits with `scope: node`.
    ///
    /// # Errors
    /// If a shard does not respond.
    fn export(
        &self,
        from: QuotaCursor,
        is_local: bool,
    ) -> Result<(Vec<u8>, Option<QuotaCursor>), QuotaError>;

    /// Merges exported buckets. `is_local` includes limits with `scope: node`.
    ///
    /// # Errors
    /// If a bucket is left out.
    fn import(&self, buckets: &[u8], is_local: bool) -> Result<(), QuotaError>;
}

impl QuotaStep {
    pub(crate) fn run(
        &self,
        data_plane: Option<&Arc<dyn DataPlane>>,
        is_local: bool,
    ) -> Result<QuotaPage, QuotaError> {
        let Some(quotas) = data_plane.map(|it| it.quotas()) else {
            return Ok(QuotaPage::default());
        };
        let (buckets, next) = match self {
            Self::Export(from) => quotas.export(*from, is_local)?,
            Self::Import(text) => {
                quotas
                    .import(&STANDARD.decode(text).map_err(|_| QuotaError::Damaged)?, is_local)?;
                (Vec::new(), None)
            }
        };
        Ok(QuotaPage { buckets: STANDARD.encode(buckets), next, other_nodes: Vec::new() })
    }
}

impl Member {
    pub(super) async fn transfer_quotas(&self, step: QuotaStep) -> Result<QuotaPage, QuotaError> {
        let data_plane = self.own.data_plane.clone();
        let page = tokio::task::spawn_blocking(move || step.run(data_plane.as_ref(), false));
        page.await.map_err(|_| QuotaError::Busy)?
    }
}

impl Cluster {
    pub(crate) fn other_members(&self) -> Vec<NodeId> {
        let members = self.member.group.status().members;
        members.into_keys().filter(|node| *node != self.member.id()).collect()
    }

    /// Has another member run `step` for its limits with `scope: cluster`.
    pub(crate) fn transfer_quotas(
        &self,
        node: NodeId,
        step: &QuotaStep,
    ) -> Result<QuotaPage, QuotaError> {
        let members = self.member.group.status().members;
        let address = members.get(&node).ok_or(QuotaError::NoMember)?;
        match self.runtime.block_on(self.member.ask((node, address), QUOTAS, step, TIMEOUT)) {
            Ok(page) => page,
            Err(error) if error.contains(&unknown_call(QUOTAS)) => Err(QuotaError::OldRelease),
            Err(error) => Err(QuotaError::Unreachable(error)),
        }
    }
}
