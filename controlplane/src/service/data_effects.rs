//! Decides what happens to a change that affects the cache's data: a warning, or a refusal.

use base::pairing::Pairing;
use documents::configuration::{ConfigState, DocumentChange};

use super::replication::warning;
use super::{ControlPlane, WriteError};
use crate::api::Fault;
use crate::cluster::Cluster;
use crate::placement::{self, CacheFacts, DataEffect, Memory};

/// How a command treats its effects on the data, unless the Keyspace is protected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnEffect {
    Warn,
    /// Refuses changes of replication and pairing. Users expect that a second rollback undoes the
    /// first one, and it could not.
    RefuseRollback,
}

/// The running cache of a node or its cluster.
struct RunningCache<'a>(&'a ControlPlane);

impl CacheFacts for RunningCache<'_> {
    fn pairing(&self) -> Option<Pairing> {
        self.0.cluster.get()?.pairing()
    }

    fn has_keys(&self) -> bool {
        self.0.cluster.get().is_none_or(Cluster::may_have_keys)
    }

    fn memory(&self) -> Vec<Memory> {
        let reports = self.0.by_node(Cluster::health, |source| source.health());
        reports.values().flatten().map(|health| health.resources.cache_memory()).collect()
    }
}

impl ControlPlane {
    /// Returns a warning for each effect of `changes` on the data, or refuses them.
    pub(super) fn check_effects(
        &self,
        state: &ConfigState,
        changes: &[DocumentChange],
        on_effect: OnEffect,
    ) -> Result<Vec<Fault>, WriteError> {
        let effects = placement::effects_of_change(state, changes, &RunningCache(self));
        let destructive = || effects.iter().filter(|effect| effect.is_destructive());

        if let Some(effect) = destructive().next().filter(|_| placement::is_protected(state)) {
            return Err(WriteError::Refused(format!(
                "Keyspace default is protected, and this change would {}. If you want that, first \
                 apply the Keyspace with nothing changed but `protected: false`",
                effect.action()
            )));
        }

        if placement::drops_protection_in_passing(state, changes) {
            return Err(WriteError::Refused(
                "Keyspace default is protected, and this change would also remove `protected: true`. \
                 Keep that field, or first apply the Keyspace with nothing changed but `protected: false`"
                    .into(),
            ));
        }

        let irreversible = effects.iter().find(|it| !matches!(it, DataEffect::EvictsKeys(_)));
        if let Some(effect) = irreversible.filter(|_| on_effect == OnEffect::RefuseRollback) {
            return Err(WriteError::Refused(format!(
                "this rollback would {}, which a second rollback cannot undo. If you want that, add \
                 --force",
                effect.action()
            )));
        }

        let replaced = placement::replaced_peer(state, changes, &RunningCache(self)).map(|peer| {
            format!(
                "RemoteCluster {peer} now describes a cluster with another trust domain, so the \
                 standby no longer follows until the two are linked anew"
            )
        });
        let warnings = destructive().map(DataEffect::warning).chain(replaced);
        Ok(warnings.map(|text| warning(&text)).collect())
    }

    /// Refuses a planned switchover to a standby whose keys exceed its `maxmemory`.
    pub(super) fn check_switchover(&self) -> Result<(), WriteError> {
        match self.memory_shortage() {
            Some(shortage) => {
                Err(WriteError::Refused(format!("{shortage}. Raise its maxmemory, or add --force")))
            }
            None => Ok(()),
        }
    }

    /// Describes the effect of a switchover on a standby whose keys exceed its `maxmemory`.
    pub(super) fn memory_shortage(&self) -> Option<String> {
        let DataEffect::EvictsKeys(memory) = placement::effect_of_switchover(&RunningCache(self))?
        else {
            return None;
        };

        let outcome = if memory.evicts { "evict keys in both clusters" } else { "reject writes" };
        Some(format!("this standby is too small: {memory}. As the source it would {outcome}"))
    }
}
