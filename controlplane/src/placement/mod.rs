//! Keeps the replica map, which places a replicated cache's keys on nodes, in line with the
//! configuration.
//!
//! The map begins with the revision that adds `spec.cluster` to the Keyspace, and ends with the one
//! that removes it. In between, only the nodes' data planes change it.

mod effects;
mod links;
mod pairing;
mod rebalancing;
mod status;
mod topology;

use base::replica_map::{ClusterSpec, ReplicaMap, ReplicaSet};
use documents::configuration::{Change, ConfigState, DocumentChange};
use documents::resources::Key;
use serde_json::Value;

pub(crate) use effects::{
    CacheFacts, DataEffect, Memory, drops_protection_in_passing, effect_of_switchover,
    effects_of_change, is_protected, replaced_peer,
};
pub(crate) use links::{
    TOKEN_REPLACED, keep_replaced_tokens, remote_with_domain, remotes_sharing_keys, token_author,
    with_remote_of, without_remote,
};
pub use pairing::{PairingRole, PairingStatus};
pub(crate) use pairing::{check_pairing, declared_source, follow_standby_of, lone_node_error};
pub(crate) use rebalancing::{check_rebalancing, check_removal, describe_plan};
pub use status::{CacheMove, CacheReport, CacheRole, CacheShare, CacheStatus, SlowReplica};
pub(crate) use topology::{TopologyError, check_topology, first_set, fit_spec};

const KIND: &str = "Keyspace";

fn key() -> Key {
    Key { kind: KIND.into(), namespace: "default".into(), name: "default".into() }
}

fn keyspace_of(state: &ConfigState) -> Option<Value> {
    serde_json::from_str(&state.documents().get(&key())?.text).ok()
}

/// Whether these changes write or delete the Keyspace.
pub(crate) fn changes_keyspace(changes: &[DocumentChange]) -> bool {
    changes.iter().any(|change| change.key.kind == KIND)
}

fn parse_spec(document: &str) -> Option<ClusterSpec> {
    let mut document: Value = serde_json::from_str(document).ok()?;
    serde_json::from_value(document.get_mut("spec")?.get_mut("cluster")?.take()).ok()
}

/// Returns the Keyspace's `spec.cluster` in a configuration, if set.
pub fn spec_of(state: &ConfigState) -> Option<ClusterSpec> {
    parse_spec(&state.documents().get(&key())?.text)
}

/// The Keyspace's `spec.cluster` (cache replication settings) after these changes, if they add or
/// change it.
pub(crate) fn changed_spec(state: &ConfigState, changes: &[DocumentChange]) -> Option<ClusterSpec> {
    let keyspace = changes.iter().find(|change| change.key.kind == KIND)?;
    parse_spec(keyspace.text.as_ref()?).filter(|spec| Some(*spec) != spec_of(state))
}

/// The Keyspace's new `spec.maxmemory`, if these changes modify it. The nodes have not applied that
/// limit yet.
pub(crate) fn changed_maxmemory(state: &ConfigState, changes: &[DocumentChange]) -> Option<u64> {
    let parse = |text: &str| {
        let limit = &serde_json::from_str::<Value>(text).ok()?["spec"]["maxmemory"];
        limit.as_u64().or_else(|| documents::resources::formats::bytes(limit.as_str()?))
    };
    let new = parse(changes.iter().find(|change| change.key.kind == KIND)?.text.as_ref()?)?;
    (Some(new) != state.documents().get(&key()).and_then(|old| parse(&old.text))).then_some(new)
}

/// Whether these changes leave the configuration without `spec.cluster`.
pub(crate) fn removes_spec(changes: &[DocumentChange]) -> bool {
    let mut keyspaces = changes.iter().filter(|change| change.key.kind == KIND);
    keyspaces.any(|change| change.text.as_ref().and_then(|text| parse_spec(text)).is_none())
}

/// Updates the placement of the cache's primaries and replicas for a new configuration revision. If
/// the revision enables replication, `first` is the initial primary with its replicas.
pub(crate) fn follow_spec(
    map: &mut Option<ReplicaMap>,
    state: &ConfigState,
    first: Option<ReplicaSet>,
) {
    match (spec_of(state), &mut *map) {
        (None, _) => *map = None,
        (Some(spec), Some(map)) => map.set_spec(spec),
        (Some(spec), None) => {
            *map = first.map(|set| ReplicaMap::new(state.revision(), spec, set));
        }
    }
}

/// The message that tells the user that `spec.cluster` was removed from the Keyspace by
/// [`without_replication`].
pub const REPLICATION_DROPPED: &str = "spec.cluster was removed from the Keyspace: each node keeps its own \
    keys. Apply it again to replicate them";

/// Returns `state` with a new revision that removes the Keyspace's `spec.cluster` (cache
/// replication), for use on nodes outside the original cluster. Returns `None` if `spec.cluster` is
/// not set.
pub(crate) fn without_replication(state: &ConfigState, at_ms: u64) -> Option<ConfigState> {
    spec_of(state)?;
    let mut document: Value = serde_json::from_str(&state.documents().get(&key())?.text).ok()?;
    document["spec"].as_object_mut()?.remove("cluster");
    with_keyspace(state, &document, END_OF_REPLICATION, at_ms)
}

/// The description of the revision that [`without_replication`] adds.
const END_OF_REPLICATION: &str = "remove spec.cluster";

/// Whether the last change of the Keyspace is that of [`without_replication`], as after a recovery.
pub(crate) fn has_lost_replication(state: &ConfigState) -> bool {
    let Some(keyspace) = state.documents().get(&key()) else { return false };
    state.history().any(|it| it.number == keyspace.changed && it.what == END_OF_REPLICATION)
}

/// Returns `state` with a Keyspace whose `spec.cluster` is `spec`, for a restore over `current`.
/// `standbyOf` and `protected` are those of `current`, since a restore must change neither the pairing
/// nor its protection. If `state` has no Keyspace, that of `current` is used.
pub(crate) fn with_replication(
    state: &ConfigState,
    current: &ConfigState,
    spec: ClusterSpec,
    at_ms: u64,
) -> Option<ConfigState> {
    let saved = keyspace_of(state);
    let own = keyspace_of(current);
    let mut document = saved.clone().or_else(|| own.clone())?;

    match own.filter(|_| spec_of(current) == Some(spec)) {
        Some(own) => document["spec"]["cluster"] = own["spec"]["cluster"].clone(),
        None if spec_of(state) == Some(spec) && declared_source(state).is_none() => {}
        None => document["spec"]["cluster"] = serde_json::to_value(spec).ok()?,
    }
    if is_protected(current) {
        document["spec"]["protected"] = true.into();
    }

    if saved.as_ref() == Some(&document) {
        return Some(state.clone());
    }
    with_keyspace(state, &document, "set spec.cluster", at_ms)
}

/// Returns `state` with the `spec.protected` of `current`, or `None` if that changes nothing.
pub(crate) fn with_protection(
    state: &ConfigState,
    current: &ConfigState,
    at_ms: u64,
) -> Option<ConfigState> {
    if !is_protected(current) || is_protected(state) {
        return None;
    }

    let mut document = keyspace_of(state).or_else(|| keyspace_of(current))?;
    document["spec"]["protected"] = true.into();
    with_keyspace(state, &document, "keep spec.protected", at_ms)
}

fn with_keyspace(
    state: &ConfigState,
    document: &Value,
    what: &str,
    at_ms: u64,
) -> Option<ConfigState> {
    with_changes(state, vec![DocumentChange::to(key(), document.to_string().into())], what, at_ms)
}

/// Returns `state` with a new revision that has no author.
fn with_changes(
    state: &ConfigState,
    documents: Vec<DocumentChange>,
    what: &str,
    at_ms: u64,
) -> Option<ConfigState> {
    let change = Change {
        base: state.revision(),
        id: net::runtime::random(),
        at_ms,
        by: String::new(),
        from: String::new(),
        what: what.into(),
        documents,
    };

    let mut state = state.clone();
    state.write(change).ok().map(|_| state)
}
