//! The cache status that a node reports.

use std::sync::atomic::{AtomicBool, Ordering};

use base::replica_map::Incarnation;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A node's role in the replicated cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum CacheRole {
    /// Executes all commands.
    Primary,
    /// Holds a copy, or is getting one.
    Replica,
    /// Holds no current copy, and can replace a replica.
    Spare,
}

/// A node's part in the replicated cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CacheStatus {
    /// The node's role.
    pub role: CacheRole,
    /// The replication epoch, which increases with each new primary.
    pub epoch: u64,
    /// The node that serves this node's Redis clients; none while they wait.
    pub primary: Option<u64>,
    /// Whether the node's copy is in sync, so that it can take over.
    pub in_sync: bool,
    /// Copies that are in sync, including the primary's.
    pub copies: usize,
    /// Copies that all replica sets together lack to match `spec.cluster`.
    #[serde(default)]
    pub missing_copies: usize,
    /// The last batch of changes that the node has; none without a complete copy.
    pub offset: Option<u64>,
    /// Batches that the node lacked at the primary's last heartbeat.
    pub lag: u64,
    /// The node's place in a cache that is sharded, or has been.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<CacheShare>,
    /// The slots that this primary is sending.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<CacheMove>,
    /// Bytes that the node's keys use.
    pub used_bytes: u64,
    /// `maxmemory`, or else the machine's memory.
    pub limit_bytes: u64,
    /// Progress of a running full resync, in percent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resync_percent: Option<u8>,
    /// Problems that keep the node from replicating, or from serving well as the primary.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// The replicas that this primary has found to be slow.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slow_replicas: Vec<SlowReplica>,
    /// Clients that the node has closed since its latest handover began, and whose last commands may
    /// have taken effect without a reply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unanswered_clients: Option<u64>,
    /// Requested failovers that the node has cancelled, because a script or command did not end in time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cancelled_failovers: Option<u64>,
    /// The RDB file with the keys that the node had before it became a replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub saved_keys: Option<String>,
    /// The cluster's pairing with a standby or source cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pairing: Option<super::PairingStatus>,
}

/// A replica that is slow, or has been and has not proved its speed since.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SlowReplica {
    /// The replica's node.
    pub node: u64,
    /// Age of the oldest batch that it has not confirmed, in milliseconds.
    pub delay_ms: u64,
}

impl CacheStatus {
    /// The entry of `problems` with which a replica reports that it has dropped its copy.
    pub const LACKS_MEMORY: &str = "it has too little memory for a copy of the keys";
    /// The entry with which a replica reports that it keeps its copy, but cannot go on.
    pub const AWAITS_MEMORY: &str = "it keeps its copy, but has no memory for the next write; free \
        memory on it, or delete most keys";

    /// The reason why restarting another node after this one is unsafe, if any.
    pub fn sync_fault(&self) -> Option<&'static str> {
        match self.role {
            _ if self.primary.is_none() => Some("the cache has no primary"),
            // The copy that this node held before its restart may be in a resync elsewhere.
            CacheRole::Spare => (self.missing_copies > 0).then_some("a replica is not in sync"),
            _ => (!self.in_sync).then_some("the node's copy is not in sync"),
        }
    }

    /// The reason why the node's `/readyz/sync` fails, if any. `was_in_sync` records whether
    /// [`Self::sync_fault`] has been `None` since the node started.
    ///
    /// A spare waits only for the resync that its own restart has caused. Otherwise one failed
    /// replica would take all spares out of their load balancer.
    pub fn probe_fault(&self, was_in_sync: &AtomicBool) -> Option<&'static str> {
        let fault = self.sync_fault();
        let was_in_sync = was_in_sync.fetch_or(fault.is_none(), Ordering::Relaxed);
        let is_idle_spare = self.role == CacheRole::Spare && self.primary.is_some();
        fault.filter(|_| !(is_idle_spare && was_in_sync))
    }
}

/// A node's place in a sharded cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CacheShare {
    /// The number of the node's replica set, from 1; none for a spare.
    pub set: Option<usize>,
    /// The number of slots that the node's replica set owns.
    pub slots: usize,
    /// Slots of the whole cache that are still to move.
    pub unbalanced_slots: usize,
    /// The configured number of primaries (`spec.cluster.primaries`).
    pub primaries: usize,
    /// The number of existing replica sets.
    pub sets: usize,
    /// Whether Redis clients can connect to the node.
    pub takes_clients: bool,
}

impl CacheShare {
    /// Whether no slot has to move, and no replica set has to be added or removed.
    pub fn is_balanced(&self) -> bool {
        self.unbalanced_slots == 0 && self.sets == self.primaries
    }
}

/// Slots that a primary is sending to another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CacheMove {
    /// The node that receives the slots.
    pub to: u64,
    /// The number of slots in the move.
    pub slots: usize,
    /// The percentage of the slots' keys that has been sent.
    pub percent: u8,
    /// The condition that the move waits for before it can begin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
}

/// A node's report to `apply` before replication or sharding is turned on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CacheReport {
    /// Whether the node holds any key.
    pub has_keys: bool,
    /// Whether the node holds keys outside database 0.
    pub has_other_databases: bool,
    /// The incarnation under which the node would become the first primary.
    pub incarnation: Incarnation,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn status(role: &str, primary: Option<u64>, in_sync: bool, missing: usize) -> CacheStatus {
        let status = json!({
            "role": role, "epoch": 1, "primary": primary, "inSync": in_sync, "copies": 2,
            "missingCopies": missing, "lag": 0, "usedBytes": 0, "limitBytes": 0,
        });
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn a_spare_that_was_ready_stays_ready_when_a_replica_fails() {
        let was_in_sync = AtomicBool::new(false);
        for (step, role, primary, missing, is_ready) in [
            ("it has restarted", "spare", Some(1), 1, false),
            ("the resync goes on", "spare", Some(1), 1, false),
            ("the resync has ended", "spare", Some(1), 0, true),
            ("a replica fails", "spare", Some(1), 1, true),
            ("the primary fails", "spare", None, 1, false),
            ("another node takes over", "spare", Some(2), 1, true),
            ("it replaces the replica", "replica", Some(2), 1, false),
        ] {
            let fault = status(role, primary, false, missing).probe_fault(&was_in_sync);
            assert_eq!(fault.is_none(), is_ready, "{step}");
        }
    }

    #[test]
    fn a_node_is_synced_once_its_copy_or_its_replacement_is() {
        for (role, primary, in_sync, missing, is_synced) in [
            ("replica", Some(1), false, 1, false),
            ("replica", Some(1), true, 1, true),
            ("replica", None, true, 0, false),
            ("primary", Some(1), true, 2, true),
            ("spare", Some(1), false, 1, false),
            ("spare", Some(1), false, 0, true),
        ] {
            let status = status(role, primary, in_sync, missing);
            assert_eq!(status.sync_fault().is_none(), is_synced, "{status:?}");
        }
    }
}
