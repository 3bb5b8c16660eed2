//! The identity of a cluster: the CA of its workloads, its token key and its trust domain.
//!
//! A recovered cluster *inherits* the identity of a lost one. The inherited CA signs only for workloads,
//! and the nodes use a new CA. So sidecars, programs and linked clusters return, while the former
//! nodes and their join tokens are rejected.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use atomic_file::stored_file::{self, FileError};
use raft::now_ms;
use raft::peer::Authority;
use serde::{Deserialize, Serialize};

use super::features::{Feature, FeatureError};
use super::issuers::Issuer;
use super::light::MeshState;
use super::machine::{Command, Replicated, Response};
use super::member::{HOLD, Member, SHORT, lock};
use super::member_reports::named;
use super::{Cluster, ClusterError};

/// The RPC number with which a member without a vote passes an [`Adoption`] to the leader.
pub(super) const ADOPT_IDENTITY: u8 = 82;
/// The RPC number with which a member without a vote fetches the CA's key for a backup.
pub(super) const BACKUP_KEY: u8 = 83;

pub(crate) const INHERITED_IDENTITY: Feature =
    Feature { name: "restoring the identity of a cluster", level: 6 };

/// The file in which a node keeps an identity until it bootstraps a cluster.
pub(super) const FILE: &str = "identity";
const ADOPT_TIMEOUT: Duration = Duration::from_secs(10);

/// A certificate in DER.
type Certificate = Vec<u8>;

/// The identity of a cluster, as a backup stores it. Empty for a node that is in no cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ClusterIdentity {
    /// The CAs that workloads trust, the signing one first.
    authorities: Vec<Certificate>,
    /// The signing CA with its key; `None` if no voter could provide it.
    signer: Option<Authority>,
    /// The token key, trust domain, revocations and virtual IPs; `None` before the first role token.
    mesh: Option<Arc<MeshState>>,
}

/// A request to take over an identity.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Adoption {
    pub(crate) identity: ClusterIdentity,
    /// Whether workloads also go on trusting this cluster's own CA, because it has signed for some.
    pub(crate) keeps_own_authority: bool,
}

/// The CAs that workloads trust in place of one CA of the nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct InheritedAuthorities {
    replaces: Certificate,
    /// The signing CA comes first.
    certificates: Vec<Certificate>,
}

/// The content of [`Command::Inherit`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Inheritance {
    authorities: InheritedAuthorities,
    /// The signing CA, if it is the user's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    issuer: Option<Issuer>,
    mesh: Option<Arc<MeshState>>,
    at_ms: u64,
}

/// Why a cluster has not taken over an identity.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdoptionError {
    #[error("the cluster already uses an identity of its own")]
    InUse,
    #[error("the cluster has no leader with the key of its CA just now")]
    NoSigner,
    #[error("{node} does not take the key of the CA: {reason}")]
    Voter { node: String, reason: String },
    #[error(transparent)]
    Feature(#[from] FeatureError),
    #[error("{0}")]
    Cluster(ClusterError),
}

impl ClusterIdentity {
    /// The identity of a member that trusts the node CAs `trusted`, and holds these `keys`.
    pub(super) fn of(state: &Replicated, trusted: Vec<Certificate>, keys: &[Authority]) -> Self {
        let signer = state.workload_signer(&trusted, keys);
        let authorities = state.workload_authorities(trusted);
        let mesh = Some(state.mesh.clone()).filter(|mesh| !mesh.is_unused());

        Self { authorities, signer, mesh }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.authorities.is_empty()
    }

    pub(crate) fn lacks_key(&self) -> bool {
        !self.is_empty() && self.signer.is_none()
    }

    /// The trust domain; `None` if there has never been a token with a role.
    pub(crate) fn trust_domain(&self) -> Option<&str> {
        self.mesh.as_deref().map(MeshState::trust_domain)
    }

    /// Whether the credentials of `other` are valid under this identity.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        match (&self.mesh, &other.mesh) {
            (Some(own), Some(other)) => own.has_anchor_of(other),
            (None, Some(_)) => false,
            (_, None) => other.authorities.first().is_none_or(|it| self.authorities.contains(it)),
        }
    }

    pub(crate) fn file(directory: &Path) -> PathBuf {
        directory.join(FILE)
    }

    /// Reads the identity that a node keeps for the cluster that it will bootstrap.
    pub(crate) fn read(directory: &Path) -> Result<Option<Self>, FileError> {
        stored_file::read(&Self::file(directory), FILE)
    }

    pub(crate) fn save(&self, directory: &Path) -> io::Result<()> {
        stored_file::prepare(&Self::file(directory), FILE, self)?.commit()
    }

    /// Stores the identity under a name that no node reads.
    pub(super) fn save_unused(&self, directory: &Path) -> io::Result<()> {
        stored_file::prepare(&Self::file(directory).with_extension("old"), FILE, self)?.commit()
    }

    pub(crate) fn remove(directory: &Path) -> io::Result<()> {
        match std::fs::remove_file(Self::file(directory)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

fn key_of(keys: &[Authority], certificate: &[u8]) -> Option<Authority> {
    keys.iter().find(|key| *key.certificate() == *certificate).cloned()
}

impl Replicated {
    /// The CAs that workloads trust while the nodes trust `trusted`. The signing CA comes first, so that
    /// programs notice when it changes.
    pub(super) fn workload_authorities(&self, mut trusted: Vec<Certificate>) -> Vec<Certificate> {
        trusted.sort_by_key(|certificate| self.trust.signer() != Some(&certificate[..]));

        let for_workloads = |certificate: Certificate| match &self.inherited {
            Some(inherited) if inherited.replaces == certificate => inherited.certificates.clone(),
            _ => match self.issuers.get(&certificate) {
                Some(issuer) => issuer.roots.clone(),
                None => vec![certificate],
            },
        };

        let mut authorities = Vec::new();
        for certificate in trusted.into_iter().flat_map(for_workloads) {
            if !authorities.contains(&certificate) {
                authorities.push(certificate);
            }
        }
        authorities
    }

    /// The user's own CA, if it signs for workloads while the nodes trust `trusted`.
    fn workload_issuer(&self, trusted: &[Certificate]) -> Option<&Issuer> {
        let signer = trusted.iter().find(|it| self.trust.signer() == Some(&it[..]));
        self.issuers.get(signer.or(trusted.first())?)
    }

    /// The CA among `keys` that signs for workloads while the nodes trust `trusted`.
    fn workload_signer(&self, trusted: &[Certificate], keys: &[Authority]) -> Option<Authority> {
        match self.workload_issuer(trusted) {
            Some(issuer) => keys.iter().find(|key| issuer.matches(key)).cloned(),
            None => key_of(keys, self.workload_authorities(trusted.to_vec()).first()?),
        }
    }

    /// Whether voters need `key`, for nodes or workloads, while the nodes trust `trusted`.
    pub(super) fn needs_key(&self, trusted: &[Certificate], key: &Authority) -> bool {
        if key.chain_validity().is_some() {
            return trusted.iter().filter_map(|it| self.issuers.get(it)).any(|it| it.matches(key));
        }

        let certificate = key.certificate().to_vec();
        trusted.contains(&certificate)
            || self.workload_authorities(trusted.to_vec()).contains(&certificate)
    }

    /// Applies [`Command::Inherit`]. An interrupted bootstrap repeats it with another CA of the nodes.
    pub(super) fn inherit(&mut self, inheritance: Inheritance) -> Response {
        let Inheritance { authorities, issuer, mesh, at_ms } = inheritance;
        let is_repeated = mesh.as_ref().is_some_and(|mesh| self.mesh.has_anchor_of(mesh));

        // After a rotation, an older CA may be compromised.
        if self.trust.number > 0 || !(self.mesh.is_unused() || is_repeated) {
            return Response::Stale;
        }

        self.issuers.bind(&authorities.replaces, issuer);
        self.inherited = Some(authorities);
        if let Some(mesh) = mesh.filter(|_| !is_repeated) {
            self.mesh = Arc::new(mesh.recovered(at_ms));
        }
        Response::Done
    }
}

impl Member {
    /// The CA certificates that sidecars, programs and linked clusters trust, the signing one first.
    pub(super) fn workload_authorities(&self) -> Vec<Certificate> {
        let trusted = lock(&self.saved).identity.authorities.clone();
        self.replicated.borrow().workload_authorities(trusted)
    }

    /// The CA that signs the certificates of workloads, if this node holds its key.
    pub(super) fn workload_signer(&self) -> Option<Authority> {
        let keys = lock(&self.authorities).clone();
        self.workload_signer_among(&keys)
    }

    /// The CA among `keys` that signs the certificates of workloads.
    pub(super) fn workload_signer_among(&self, keys: &[Authority]) -> Option<Authority> {
        let trusted = lock(&self.saved).identity.authorities.clone();
        self.replicated.borrow().workload_signer(&trusted, keys)
    }

    /// The user's own CA, if it signs the certificates of workloads.
    pub(super) fn workload_issuer(&self) -> Option<Issuer> {
        let trusted = lock(&self.saved).identity.authorities.clone();
        self.replicated.borrow().workload_issuer(&trusted).cloned()
    }

    /// The CAs that workloads trust, as they receive them.
    pub(super) fn trust_bundle(&self) -> String {
        let trusted = self.workload_authorities();

        match self.workload_issuer() {
            Some(issuer) => super::workload::trust_bundle(&trusted, &issuer.certificate),
            None => super::workload::authorities(&trusted),
        }
    }

    fn identity(&self) -> ClusterIdentity {
        let trusted = lock(&self.saved).identity.authorities.clone();
        let keys = lock(&self.authorities).clone();
        ClusterIdentity::of(&self.replicated.borrow(), trusted, &keys)
    }

    async fn identity_with_key(&self) -> ClusterIdentity {
        let mut identity = self.identity();
        let status = self.group.status();

        for node in status.voters.iter().filter(|node| **node != self.id()) {
            let Some(address) = status.members.get(node).filter(|_| identity.lacks_key()) else {
                continue;
            };
            let keys =
                self.ask::<Option<Authority>>((*node, address), BACKUP_KEY, &(), SHORT).await;
            identity.signer = self.workload_signer_among(keys.ok().flatten().as_slice());
        }
        identity
    }

    /// Takes over an identity. Call this on a voter.
    pub(super) async fn adopt_identity(&self, adoption: Adoption) -> Result<(), AdoptionError> {
        let ClusterIdentity { authorities: mut certificates, signer, mesh } = adoption.identity;
        let own = self.signer().ok_or(AdoptionError::NoSigner)?;
        let replaces = own.certificate().to_vec();

        if self.replicated.borrow().trust.number > 0 {
            return Err(AdoptionError::InUse);
        }
        self.require_feature(INHERITED_IDENTITY).await?;

        let issuer = signer.as_ref().and_then(Issuer::of);
        match signer {
            Some(signer) => {
                certificates.extend(adoption.keeps_own_authority.then(|| replaces.clone()));
                self.distribute_keys(vec![own, signer]).await?;
            }
            // Certificates of the former CA stay valid, and sidecars replace theirs at once.
            None => certificates.insert(0, replaces.clone()),
        }

        let authorities = InheritedAuthorities { replaces, certificates };
        let command = Command::Inherit(Inheritance { authorities, issuer, mesh, at_ms: now_ms() });
        match self.commit_with_retry(&command).await.map_err(AdoptionError::Cluster)? {
            Response::Done => {
                tracing::info!("the cluster has taken over the identity of its predecessor");
                Ok(())
            }
            _ => Err(AdoptionError::InUse),
        }
    }

    /// Stores CA keys on all voters, since any of them may become the leader.
    async fn distribute_keys(&self, keys: Vec<Authority>) -> Result<(), AdoptionError> {
        let status = self.group.status();
        let rejected =
            |node, reason| AdoptionError::Voter { node: named(&status.members, node), reason };

        let others = status.members.iter().filter(|(node, _)| **node != self.id());
        let voters: Vec<_> = others.filter(|(node, _)| status.voters.contains(*node)).collect();
        for (&node, address) in voters {
            let held = self.ask::<()>((node, address), HOLD, &keys, SHORT).await;
            held.map_err(|reason| rejected(node, reason))?;
        }
        self.hold(keys).map_err(|reason| rejected(self.id(), reason))
    }

    async fn adopt_through_voter(&self, adoption: Adoption) -> Result<(), AdoptionError> {
        let status = self.group.status();
        if status.voters.contains(&self.id()) {
            return self.adopt_identity(adoption).await;
        }

        let leader = status.leader.ok_or(AdoptionError::NoSigner)?;
        let address = status.members.get(&leader).ok_or(AdoptionError::NoSigner)?;
        let adopted = self.ask((leader, address), ADOPT_IDENTITY, &adoption, ADOPT_TIMEOUT).await;
        adopted.map_err(|reason| AdoptionError::Cluster(ClusterError::Failed(reason)))
    }
}

impl Cluster {
    /// The cluster's identity as this node knows it. Only a voter has the key of the CA.
    pub(crate) fn identity(&self) -> ClusterIdentity {
        self.member.identity()
    }

    /// The cluster's identity, with the key of the CA if any voter responds.
    pub(crate) fn identity_with_key(&self) -> ClusterIdentity {
        self.runtime.block_on(self.member.identity_with_key())
    }

    /// Whether the cluster has rotated its CA, or has already inherited one.
    pub(crate) fn has_replaced_authority(&self) -> bool {
        let state = self.member.replicated.borrow();
        state.trust.number > 0 || state.inherited.is_some()
    }

    pub(crate) fn adopt_identity(&self, adoption: Adoption) -> Result<(), AdoptionError> {
        self.runtime.block_on(self.member.adopt_through_voter(adoption))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::light::MeshCommand;
    use crate::cluster::machine::Trust;

    fn with_tokens(domain: &str) -> Replicated {
        let mut state = Replicated::default();
        let begin = MeshCommand::Begin(Authority::create().unwrap(), domain.into());
        Arc::make_mut(&mut state.mesh).apply(begin);
        state
    }

    /// The inheritance of `lost`, whose CA is `[1]`, by a cluster whose CA is `[2]`.
    fn inheritance(lost: &Replicated) -> Inheritance {
        let authorities = InheritedAuthorities { replaces: vec![2], certificates: vec![vec![1]] };
        Inheritance { authorities, issuer: None, mesh: Some(lost.mesh.clone()), at_ms: 1_000 }
    }

    #[test]
    fn an_inherited_ca_serves_workloads_until_a_rotation_ends() {
        let lost = with_tokens("shop.test");
        let mut state = Replicated::default();
        assert_eq!(state.inherit(inheritance(&lost)), Response::Done);
        assert_eq!(state.mesh.trust_domain(), "shop.test");
        assert_eq!(state.workload_authorities(vec![vec![2]]), [[1]]);

        let both = vec![vec![2], vec![3]];
        state.trust = Trust { number: 1, signer: 0, authorities: both.clone() };
        assert_eq!(state.workload_authorities(both.clone()), [[1], [3]]);

        state.trust.signer = 1;
        assert_eq!(state.workload_authorities(both), [[3], [1]]);
        assert_eq!(state.workload_authorities(vec![vec![3]]), [[3]]);
    }

    #[test]
    fn a_cluster_with_tokens_or_a_rotated_ca_inherits_nothing() {
        let lost = with_tokens("shop.test");
        let mut rotated = Replicated::default();
        rotated.trust.number = 3;

        for mut state in [with_tokens("shop.test"), rotated] {
            assert_eq!(state.inherit(inheritance(&lost)), Response::Stale);
            assert!(state.inherited.is_none() && !state.mesh.has_anchor_of(&lost.mesh));
        }
    }
}
