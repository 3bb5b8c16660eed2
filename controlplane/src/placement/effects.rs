//! Computes what a change does to the cache's data. `apply`, `delete`, `rollback`, `restore` and
//! `switchover` all ask here, and differ only in whether they warn or refuse.

use base::pairing::Pairing;
use documents::configuration::{ConfigState, DocumentChange};
use serde_json::Value;

use super::links::trust_domain_of;
use super::{KIND, changed_maxmemory, follow_standby_of, keyspace_of, spec_of};

/// The excess over a limit that is ignored, as a fraction of it. A full cache hovers around its limit,
/// and two copies of the same keys differ in size.
const MEMORY_TOLERANCE: u64 = 10;

/// An effect on the cache's data that a later change cannot undo.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DataEffect {
    EndsReplication,
    EndsPairing {
        peer: String,
    },
    /// The cache drops its keys, if it has any, and copies those of `source`.
    BecomesStandby {
        source: String,
        has_keys: bool,
    },
    EvictsKeys(Memory),
}

impl DataEffect {
    /// Whether keys or copies of them are lost.
    pub(crate) fn is_destructive(&self) -> bool {
        !matches!(self, Self::BecomesStandby { has_keys: false, .. })
    }

    /// Completes the sentence "this change would".
    pub(crate) fn action(&self) -> String {
        match self {
            Self::EndsReplication => {
                "end replication and split the cache into a separate copy on each node".into()
            }
            Self::EndsPairing { peer } => format!("unlink this cluster from {peer}"),
            Self::BecomesStandby { source, .. } => {
                format!("replace this cluster's keys with those of {source}")
            }
            Self::EvictsKeys(memory) => format!("evict keys, because {memory}"),
        }
    }

    /// The warning of a change that is carried out.
    pub(crate) fn warning(&self) -> String {
        match self {
            Self::EndsReplication => {
                "without spec.cluster the cache is no longer replicated: each node serves and changes \
                 its own copy of the keys. To replicate again, all nodes but one must be empty"
                    .into()
            }
            Self::EndsPairing { peer } => format!(
                "this cluster is unlinked from {peer}, whatever their roles are: both keep their keys \
                 and take writes, and neither has a standby"
            ),
            Self::BecomesStandby { source, .. } => format!(
                "with standbyOf this cache is emptied, and becomes a read-only copy of {source}. Its \
                 keys remain only in a file before-replication-N.rdb on its primary"
            ),
            Self::EvictsKeys(memory) => format!("keys are evicted, because {memory}"),
        }
    }
}

/// The memory of one node's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Memory {
    pub(crate) used_bytes: u64,
    /// `maxmemory`; 0 without a limit.
    pub(crate) limit_bytes: u64,
    /// Whether the node evicts keys at its limit, instead of rejecting writes.
    pub(crate) evicts: bool,
}

impl Memory {
    /// Whether the keys clearly do not fit, so that a standby could not take over with all of them.
    pub(crate) fn is_too_small(self) -> bool {
        let excess = self.used_bytes.saturating_sub(self.limit_bytes);
        self.limit_bytes > 0 && excess > self.limit_bytes / MEMORY_TOLERANCE
    }
}

impl std::fmt::Display for Memory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [used, limit] = [self.used_bytes, self.limit_bytes].map(|it| it as f64 / 1048576.0);
        write!(f, "the keys use {used:.1} MiB, and maxmemory is {limit:.1} MiB")
    }
}

/// The state of the cache. Its methods may call all nodes, so they are used only where they matter.
pub(crate) trait CacheFacts {
    /// The live pairing with another cluster.
    fn pairing(&self) -> Option<Pairing>;
    /// Whether the cache has keys, or may have some.
    fn has_keys(&self) -> bool;
    /// The memory of each node that responds.
    fn memory(&self) -> Vec<Memory>;
}

/// Whether the Keyspace of a configuration has `protected: true`.
pub(crate) fn is_protected(state: &ConfigState) -> bool {
    keyspace_of(state).is_some_and(|keyspace| keyspace["spec"]["protected"] == true)
}

/// Whether `changes` remove the Keyspace's protection together with another change of its spec, as
/// a file that merely lacks the field would.
pub(crate) fn drops_protection_in_passing(state: &ConfigState, changes: &[DocumentChange]) -> bool {
    let Some(next) = changed_state(state, changes) else { return false };
    let other_fields = |state| {
        let spec = keyspace_of(state).and_then(|keyspace| keyspace["spec"].as_object().cloned());
        let mut spec = spec.unwrap_or_default();
        spec.remove("protected");
        spec
    };

    is_protected(state) && !is_protected(&next) && other_fields(state) != other_fields(&next)
}

/// The effects of writing `changes` over `state`.
pub(crate) fn effects_of_change(
    state: &ConfigState,
    changes: &[DocumentChange],
    cache: &impl CacheFacts,
) -> Vec<DataEffect> {
    let Some(next) = changed_state(state, changes) else { return Vec::new() };
    let mut effects = Vec::new();

    if spec_of(state).is_some() && spec_of(&next).is_none() {
        effects.push(DataEffect::EndsReplication);
    }

    // The state machine calls the same function, so the prediction cannot differ from the result.
    let before = cache.pairing();
    let mut after = before.clone();
    follow_standby_of(&mut after, &next, 0);
    let after = after.filter(Pairing::is_live);

    if before.as_ref().map(|it| it.id) != after.as_ref().map(|it| it.id) {
        effects.extend(before.map(|old| DataEffect::EndsPairing { peer: old.peer }));
        if let Some(new) = &after {
            let source = new.peer.clone();
            effects.push(DataEffect::BecomesStandby { source, has_keys: cache.has_keys() });
        }
    }

    // A standby evicts nothing until it takes over.
    if after.is_none_or(|pairing| !pairing.role.is_standby()) {
        effects.extend(eviction(state, &next, changed_maxmemory(state, changes), cache));
    }
    effects
}

/// The source or standby whose RemoteCluster `changes` replace with that of another cluster. That stops
/// the stream, but loses nothing, and a region that was rebuilt needs it.
pub(crate) fn replaced_peer(
    state: &ConfigState,
    changes: &[DocumentChange],
    cache: &impl CacheFacts,
) -> Option<String> {
    let next = changed_state(state, changes)?;
    let peer = cache.pairing()?.peer;

    (trust_domain_of(state, &peer)? != trust_domain_of(&next, &peer)?).then_some(peer)
}

/// The effect of making a standby the source: only then does its `maxmemory` apply.
pub(crate) fn effect_of_switchover(cache: &impl CacheFacts) -> Option<DataEffect> {
    cache.pairing().filter(|pairing| pairing.role.is_standby())?;
    cache.memory().into_iter().find(|memory| memory.is_too_small()).map(DataEffect::EvictsKeys)
}

/// `state` with those of `changes` that can affect the cache; `None` if there are none.
fn changed_state(state: &ConfigState, changes: &[DocumentChange]) -> Option<ConfigState> {
    let matters = |change: &&DocumentChange| [KIND, "RemoteCluster"].contains(&&*change.key.kind);
    let documents: Vec<DocumentChange> = changes.iter().filter(matters).cloned().collect();
    if documents.is_empty() {
        return None;
    }
    super::with_changes(state, documents, "", 0)
}

fn eviction(
    state: &ConfigState,
    next: &ConfigState,
    new_limit: Option<u64>,
    cache: &impl CacheFacts,
) -> Option<DataEffect> {
    let policy =
        |state| keyspace_of(state).map_or(Value::Null, |it| it["spec"]["eviction"].clone());
    // A field that is removed leaves the nodes' setting as it is.
    let new_policy = Some(policy(next)).filter(|new| !new.is_null() && *new != policy(state));
    if new_limit.is_none() && new_policy.is_none() {
        return None;
    }

    let evicting = cache.memory().into_iter().find_map(|old| {
        let new = Memory {
            limit_bytes: new_limit.unwrap_or(old.limit_bytes),
            evicts: new_policy.as_ref().map_or(old.evicts, |policy| policy != "noeviction"),
            ..old
        };
        let is_unchanged = old.evicts && (1..=new.limit_bytes).contains(&old.limit_bytes);
        let is_exceeded = (1..new.used_bytes).contains(&new.limit_bytes);
        (new.evicts && is_exceeded && !is_unchanged).then_some(new)
    });
    evicting.map(DataEffect::EvictsKeys)
}

#[cfg(test)]
mod tests {
    use base::pairing::PairRole;
    use documents::resources::Key;
    use serde_json::json;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// A cache with 30 MiB of keys, no limit and no eviction.
    struct Cache(Option<Pairing>);

    impl CacheFacts for Cache {
        fn pairing(&self) -> Option<Pairing> {
            self.0.clone()
        }

        fn has_keys(&self) -> bool {
            true
        }

        fn memory(&self) -> Vec<Memory> {
            vec![Memory { used_bytes: 30 * MIB, limit_bytes: 0, evicts: false }]
        }
    }

    fn keyspace(spec: &Value) -> DocumentChange {
        DocumentChange::to(super::super::key(), json!({"spec": spec}).to_string().into())
    }

    fn west() -> Key {
        Key { kind: "RemoteCluster".into(), namespace: "default".into(), name: "west".into() }
    }

    fn effects(old: &Value, pairing: Option<Pairing>, change: DocumentChange) -> Vec<DataEffect> {
        let documents = vec![keyspace(old), DocumentChange::to(west(), "{}".into())];
        let state = super::super::with_changes(&ConfigState::default(), documents, "", 0).unwrap();
        effects_of_change(&state, &[change], &Cache(pairing))
    }

    #[test]
    fn replication_and_pairing_end_through_either_document() {
        let replicated = json!({"cluster": {"replicas": 2}});
        let standby = json!({"cluster": {"replicas": 2, "standbyOf": "west"}});
        let as_standby = Pairing::declare(None, Some("west"), 1_000);
        let as_source = Pairing::accept(None, "west", as_standby.as_ref().unwrap());
        let unlinks = || DataEffect::EndsPairing { peer: "west".into() };

        let plain = keyspace(&json!({}));
        assert_eq!(effects(&replicated, None, plain.clone()), [DataEffect::EndsReplication]);
        assert_eq!(
            effects(&replicated, as_source.clone(), plain),
            [DataEffect::EndsReplication, unlinks()]
        );

        let deletion = DocumentChange::delete(west());
        assert_eq!(effects(&replicated, as_source.clone(), deletion.clone()), [unlinks()]);
        assert_eq!(effects(&replicated, None, deletion), []);
        assert_eq!(effects(&standby, as_standby, keyspace(&replicated)), [unlinks()]);

        let empties = DataEffect::BecomesStandby { source: "west".into(), has_keys: true };
        assert_eq!(effects(&replicated, None, keyspace(&standby)), [empties]);
        assert_eq!(effects(&replicated, as_source, keyspace(&standby)), [], "the roles stay");
    }

    #[test]
    fn protection_is_removed_only_by_a_change_of_its_own() {
        let stored = vec![keyspace(&json!({"maxmemory": "1gb", "protected": true}))];
        let state = super::super::with_changes(&ConfigState::default(), stored, "", 0).unwrap();
        let is_refused = |spec: Value| drops_protection_in_passing(&state, &[keyspace(&spec)]);

        assert!(is_refused(json!({"maxmemory": "2gb"})));
        assert!(is_refused(json!({"maxmemory": "2gb", "protected": false})));
        assert!(!is_refused(json!({"maxmemory": "2gb", "protected": true})));
        assert!(!is_refused(json!({"maxmemory": "1gb", "protected": false})));
        assert!(!is_refused(json!({"maxmemory": "1gb"})));
    }

    #[test]
    fn only_a_limit_below_the_usage_with_an_eviction_policy_evicts() {
        let evicts = |spec: Value| !effects(&json!({}), None, keyspace(&spec)).is_empty();

        assert!(evicts(json!({"maxmemory": "10mb", "eviction": "allkeys-lru"})));
        assert!(!evicts(json!({"maxmemory": "40mb", "eviction": "allkeys-lru"})));
        assert!(!evicts(json!({"maxmemory": 0, "eviction": "allkeys-lru"})));
        assert!(!evicts(json!({"maxmemory": "10mb"})));
        assert!(!evicts(json!({"eviction": "allkeys-lru"})));
    }

    #[test]
    fn a_standby_evicts_at_its_switchover_and_not_before() {
        let pairing = Pairing::declare(None, Some("west"), 1_000);
        let standby = json!({"cluster": {"standbyOf": "west"}});
        let mut small = standby.clone();
        small["maxmemory"] = "10mb".into();
        small["eviction"] = "allkeys-lru".into();

        assert_eq!(pairing.as_ref().map(|it| it.role), Some(PairRole::Standby));
        assert_eq!(effects(&standby, pairing, keyspace(&small)), []);

        let memory = |used| Memory { used_bytes: used * MIB, limit_bytes: 100 * MIB, evicts: true };
        assert_eq!([105, 111].map(|used| memory(used).is_too_small()), [false, true]);
    }
}
