//! Puts the cluster's identity into a backup, and decides whether a restore takes it over.

use std::sync::Arc;

use documents::configuration::ConfigState;

use super::{Backup, ControlPlane, WriteError, lock, not_served};
use crate::api::Fault;
use crate::cluster::{Adoption, Cluster, ClusterIdentity, INHERITED_IDENTITY};

const NO_IDENTITY: &str = "the backup lacks the identity of its cluster, as those of older releases do. \
    If this is another cluster, its CA and its tokens are lost: \
    give sidecars and workers new tokens, link other clusters again, \
    and issue the certificates of programs again. Rules with `identities` match only if the first new \
    token has the former --trust-domain";
const NO_KEY: &str = "the backup lacks the key of the CA, so a new CA signs. Certificates of the former \
    one stay valid; run `corelane certificate issue` again for programs without --renew";

/// What a restore does about the identity of its backup.
#[derive(Default)]
pub(super) struct IdentityPlan {
    adoption: Option<Adoption>,
    pub(super) warnings: Vec<Fault>,
}

impl IdentityPlan {
    fn warn(text: impl Into<String>) -> Self {
        Self { adoption: None, warnings: vec![not_served(text.into())] }
    }
}

impl ControlPlane {
    /// The identity for a backup; `None` while a restarted member has not replayed its Raft log.
    pub(super) fn identity_for_backup(&self) -> Result<Option<ClusterIdentity>, WriteError> {
        let Some(cluster) = self.cluster.get() else {
            return if self.is_starting() { Ok(None) } else { self.kept_identity().map(Some) };
        };

        let known = self.known().revision();
        cluster.wait_for(known);
        Ok((cluster.newest().revision() >= known).then(|| cluster.identity_with_key()))
    }

    /// The identity that this node keeps until it bootstraps a cluster.
    fn kept_identity(&self) -> Result<ClusterIdentity, WriteError> {
        let Ok(directory) = self.home.directory() else { return Ok(ClusterIdentity::default()) };

        let kept = ClusterIdentity::read(directory);
        kept.map(Option::unwrap_or_default).map_err(|error| WriteError::Refused(error.to_string()))
    }

    /// Decides about the identity of `backup`. Call this before its documents are restored.
    pub(super) fn plan_identity(&self, backup: &Backup) -> Result<IdentityPlan, WriteError> {
        let cluster = self.cluster()?;
        let own = cluster.map_or_else(|| self.kept_identity(), |it| Ok(it.identity()))?;
        let current = cluster.map_or_else(|| self.known(), Cluster::newest);

        let is_in_use = own.trust_domain().is_some()
            || has_other_links(&current, &backup.state)
            || cluster.is_some_and(Cluster::has_replaced_authority);

        let identity = match &backup.identity {
            None => return Ok(IdentityPlan::warn(NO_IDENTITY)),
            Some(identity) if own.includes(identity) => return Ok(IdentityPlan::default()),
            Some(identity) if is_in_use => return Ok(IdentityPlan::warn(conflict(identity, &own))),
            Some(identity) => identity.clone(),
        };

        if let Some(cluster) = cluster {
            cluster.require_feature(INHERITED_IDENTITY, true).map_err(|error| {
                WriteError::Refused(format!("{error}. If a node is still joining, try again"))
            })?;
        }

        let warnings = Vec::from_iter(identity.lacks_key().then(|| not_served(NO_KEY.into())));
        let keeps_own_authority =
            current.audit().any(|it| it.what.starts_with("certificate issue"));
        Ok(IdentityPlan { adoption: Some(Adoption { identity, keeps_own_authority }), warnings })
    }

    /// Carries out a plan, and returns its warnings. Call this after the documents are restored, so that
    /// no sidecar returns before its policies.
    pub(super) fn restore_identity(
        self: &Arc<Self>,
        plan: IdentityPlan,
    ) -> Result<Vec<Fault>, WriteError> {
        let IdentityPlan { adoption, mut warnings } = plan;
        let Some(adoption) = adoption else { return Ok(warnings) };

        let no_bootstrap_meanwhile = lock(&self.writing);
        if let Some(cluster) = self.cluster()? {
            return cluster.adopt_identity(adoption).map(|()| warnings).map_err(|error| {
                WriteError::Unavailable(format!(
                    "the documents are restored, but the cluster's identity is not: {error}; repeat \
                     the restore before you create a token"
                ))
            });
        }

        let directory = self.home.directory().map_err(|it| WriteError::Refused(it.into()))?;
        adoption.identity.save(directory).map_err(WriteError::Disk)?;
        drop(no_bootstrap_meanwhile);

        // Only a cluster has a peer port, to which sidecars and linked clusters can return.
        if adoption.identity.trust_domain().is_some()
            && let Err(error) = self.cluster_or_bootstrap()
        {
            warnings.push(not_served(format!(
                "sidecars, workers and linked clusters cannot return before `corelane cluster token` \
                 has succeeded: {error}"
            )));
        }
        Ok(warnings)
    }
}

/// Whether `current` has a RemoteCluster that is not from the backup `saved`.
fn has_other_links(current: &ConfigState, saved: &ConfigState) -> bool {
    let mut links = current.documents().others().filter(|(key, _)| key.kind == "RemoteCluster");
    links.any(|(key, link)| saved.documents().get(key).is_none_or(|it| it.text != link.text))
}

/// The warning for a cluster that keeps its identity `own` instead of that of the backup.
fn conflict(saved: &ClusterIdentity, own: &ClusterIdentity) -> String {
    let mut text =
        "this cluster keeps its own identity, because it already has tokens, links or a \
        replaced CA. The tokens and certificates of the backup's cluster are not valid here"
            .to_owned();

    if let Some(domain) = saved.trust_domain().filter(|it| Some(*it) != own.trust_domain()) {
        text += &format!(", and rules for spiffe://{domain} match none of its services");
    }
    text
}
