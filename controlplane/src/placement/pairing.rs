//! Keeps the pairing with a standby or source cluster in line with the configuration, and describes it.

use base::pairing::{PairRole, Pairing};
use documents::configuration::{ConfigState, DocumentChange};
use documents::resources::Key;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{KIND, TopologyError, key, parse_spec, spec_of};

/// A cluster's role in its pairing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum PairingRole {
    /// Accepts writes, and streams them to the standby.
    Source,
    /// A source that rejects writes during a switchover.
    Sealed,
    /// Rejects writes, and follows the source.
    Standby,
}

/// A node's view of the pairing of its cluster. Only the cache's primary knows the lag and problems.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PairingStatus {
    /// The RemoteCluster of the other side.
    pub peer: String,
    /// This cluster's role.
    pub role: PairingRole,
    /// Rises with each switchover. 0 until the source has accepted the standby.
    pub generation: u64,
    /// The age of the standby's copy in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    /// Progress in percent, while the standby has no complete copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_percent: Option<u8>,
    /// Why the standby does not follow, or could not take over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

fn standby_of(keyspace: &str) -> Option<String> {
    let document: Value = serde_json::from_str(keyspace).ok()?;
    Some(document["spec"]["cluster"]["standbyOf"].as_str()?.to_owned())
}

/// The RemoteCluster that the Keyspace of a configuration names in `standbyOf`.
pub(crate) fn declared_source(state: &ConfigState) -> Option<String> {
    standby_of(&state.documents().get(&key())?.text)
}

/// Begins or ends the pairing for a new configuration revision, written at `at_ms`.
pub(crate) fn follow_standby_of(pairing: &mut Option<Pairing>, state: &ConfigState, at_ms: u64) {
    let source = declared_source(state);
    let has_lost_peer = |own: &Pairing| {
        let is_peer = |key: &Key| key.kind == "RemoteCluster" && key.name == own.peer;
        own.role == PairRole::Source
            && !own.is_declared
            && !state.documents().keys().any(|key| is_peer(&key))
    };
    let is_impossible = || spec_of(state).is_none_or(|spec| spec.primaries > 1);
    let ended =
        pairing.as_ref().filter(|own| own.is_live() && (is_impossible() || has_lost_peer(own)));
    if let Some(own) = ended {
        *pairing = Some(own.with_role(PairRole::Ended));
    }
    if let Some(next) = Pairing::declare(pairing.as_ref(), source.as_deref(), at_ms) {
        *pairing = Some(next);
    }
}

/// The error for a `spec.cluster` in `changes` on a node that has not started a cluster. An export
/// starts one.
pub(crate) fn lone_node_error(changes: &[DocumentChange]) -> TopologyError {
    let keyspace = changes.iter().find(|change| change.key.kind == KIND);
    match keyspace.and_then(|change| standby_of(change.text.as_ref()?)) {
        Some(_) => TopologyError::StandbyNotExported,
        None => TopologyError::Alone,
    }
}

/// Rejects changes that would shard a paired cache, or pair one that `is_sharded`.
pub(crate) fn check_pairing(
    changes: &[DocumentChange],
    pairing: Option<&Pairing>,
    is_sharded: bool,
) -> Result<(), TopologyError> {
    let keyspace = changes.iter().find(|change| change.key.kind == KIND);
    let Some(text) = keyspace.and_then(|change| change.text.as_ref()) else { return Ok(()) };
    match pairing {
        _ if is_sharded && standby_of(text).is_some() => Err(TopologyError::ShardedStandby),
        Some(pairing) if parse_spec(text).is_some_and(|spec| spec.primaries > 1) => {
            Err(TopologyError::Paired(pairing.peer.clone()))
        }
        _ => Ok(()),
    }
}
