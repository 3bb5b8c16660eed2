//! Rotation of the cluster's CA, with an overlap in which both CAs are trusted.
//!
//! ```text
//! rotate --> all voters have the new key --> all trust both --> all have certificates of the new one
//!        --> all trust the new one alone
//! ```
//! The leader takes each step once the previous step has been applied by all members and by the
//! programs that renew their certificates there (see `renewing_programs`). The rotation waits for
//! a member that is down, so that this member can still rejoin.

use std::collections::BTreeSet;

use raft::peer::{Authority, ExternalCaError, GenerateError};
use raft::{GroupStatus, NodeId, ProposeError, now_ms};

use super::features::{Feature, FeatureError};
use super::issuers::Issuer;
use super::machine::{Command, Response, Trust};
use super::member::{HOLD, Member, SHORT, lock};
use super::member_reports::named;

pub(super) const TOKEN_KEY: Feature = Feature { name: "--token-key", level: 6 };

/// What a rotation replaces besides the CA of the nodes.
pub(super) enum Rotation {
    /// Nothing else.
    NodeCa,
    /// The anchor of tokens, with this one.
    TokenKey(Authority),
    /// The CA of workloads, with an external one or with the new CA of the nodes.
    WorkloadCa(Option<Authority>),
}

/// Why the cluster's CAs have not changed.
#[derive(Debug, thiserror::Error)]
pub(super) enum RotationError {
    #[error("the last rotation is not done; it waits for {}", .0.join(", "))]
    InProgress(Vec<String>),
    #[error("another rotation has already begun")]
    Concurrent,
    #[error("the cluster has no leader just now; try again")]
    NoLeader,
    #[error("a voter has no address")]
    NoAddress,
    #[error("{node} does not take the new key: {reason}; start or remove it, and try again")]
    Voter { node: String, reason: String },
    #[error(transparent)]
    NewKey(#[from] GenerateError),
    /// The error of a forwarded request.
    #[error("{0}")]
    Leader(String),
    #[error("{0}")]
    Raft(ProposeError),
    #[error(transparent)]
    ExternalCa(#[from] ExternalCaError),
    #[error(transparent)]
    Feature(#[from] FeatureError),
}

impl Trust {
    /// The next step of the CA rotation; `None` if no rotation is in progress.
    fn next(&self) -> Option<Self> {
        let [_, new] = &self.authorities[..] else { return None };
        let number = self.number + 1;
        Some(match self.signer {
            0 => Self { number, signer: 1, authorities: self.authorities.clone() },
            _ => Self { number, signer: 0, authorities: vec![new.clone()] },
        })
    }

    /// The certificate of the signing CA; `None` before the first rotation.
    pub(super) fn signer(&self) -> Option<&[u8]> {
        self.authorities.get(self.signer).map(|certificate| &**certificate)
    }
}

impl Member {
    /// Starts a rotation of the CA and of the token key. Call this on the leader.
    pub(super) async fn rotate_with_token_key(
        &self,
        status: &GroupStatus,
    ) -> Result<(), RotationError> {
        self.require_feature(TOKEN_KEY).await?;

        let anchor = Authority::create()?;
        self.rotate(status, Rotation::TokenKey(anchor)).await
    }

    /// Starts a CA rotation. Call this on the leader.
    pub(super) async fn rotate(
        &self,
        status: &GroupStatus,
        rotation: Rotation,
    ) -> Result<(), RotationError> {
        let _changing = self.changing_ca.lock().await;
        let trust = self.replicated.borrow().trust.clone();
        if trust.authorities.len() > 1 {
            return Err(RotationError::InProgress(self.behind(&trust, status)));
        }

        let old = lock(&self.saved).identity.authorities.clone();
        let old = trust.authorities.first().or(old.first()).cloned();
        let new = Authority::create()?;
        let authorities = old.into_iter().chain([new.certificate().to_vec()]).collect();
        let first_step = Trust { number: trust.number + 1, signer: 0, authorities };

        let mut keys = vec![new];
        let command = match rotation {
            Rotation::NodeCa => Command::Trust(first_step),
            Rotation::TokenKey(anchor) => Command::TrustWithAnchor(first_step, anchor),
            Rotation::WorkloadCa(authority) => {
                let issuer = authority.as_ref().and_then(Issuer::of);
                keys.extend(authority);
                Command::TrustWithIssuer(first_step, issuer)
            }
        };

        self.add_keys(keys, status).await?;
        self.agree(&command).await
    }

    /// Stores `added` and the CA keys that are in use on all voters, since any of them may become
    /// the leader.
    pub(super) async fn add_keys(
        &self,
        added: Vec<Authority>,
        status: &GroupStatus,
    ) -> Result<(), RotationError> {
        let mut trusted = lock(&self.saved).identity.authorities.clone();
        let state = self.replicated.borrow().clone();
        trusted.extend(state.trust.authorities.iter().cloned());

        let mut keys = lock(&self.authorities).clone();
        keys.retain(|key| {
            state.needs_key(&trusted, key) && !added.iter().any(|it| it.has_certificates_of(key))
        });
        keys.extend(added);

        let rejected = |node: NodeId, reason: String| RotationError::Voter {
            node: named(&status.members, node),
            reason,
        };
        for node in status.voters.iter().filter(|node| **node != self.id()) {
            let address = status.members.get(node).ok_or(RotationError::NoAddress)?;
            let held = self.ask::<()>((*node, address), HOLD, &keys, SHORT).await;
            held.map_err(|reason| rejected(*node, reason))?;
        }
        self.hold(keys).map_err(|reason| rejected(self.id(), reason))
    }

    /// Replaces the voter set. New voters get the CA keys first, since any of them may become the
    /// leader immediately.
    pub(super) async fn promote(
        &self,
        voters: BTreeSet<NodeId>,
        status: &GroupStatus,
    ) -> Result<(), String> {
        let keys = lock(&self.authorities).clone();
        for node in voters.difference(&status.voters).filter(|_| !keys.is_empty()) {
            let address = status.members.get(node).ok_or("a member has no address")?;
            self.ask::<()>((*node, address), HOLD, &keys, SHORT).await.map_err(|error| {
                format!("cannot send the CA key to {}: {error}", named(&status.members, *node))
            })?;
        }
        self.group.set_voters(voters).await.map_err(|error| error.to_string())
    }

    /// Stores the CA keys and starts using them.
    pub(super) fn hold(&self, keys: Vec<Authority>) -> Result<(), String> {
        self.files.save_authorities(&keys).map_err(|error| error.to_string())?;
        *lock(&self.authorities) = keys;
        Ok(())
    }

    /// Commits a change of the cluster's CAs.
    pub(super) async fn agree(&self, step: &Command) -> Result<(), RotationError> {
        match self.decide(step).await {
            Ok(Response::Stale) => Err(RotationError::Concurrent),
            decided => decided.map(drop).map_err(RotationError::Raft),
        }
    }

    /// The members that have not yet applied the last CA rotation step.
    fn behind(&self, trust: &Trust, status: &GroupStatus) -> Vec<String> {
        let reports = lock(&self.reports);
        let behind = |node: &&NodeId| reports.trust_of(**node) < trust.number;
        status.members.keys().filter(behind).map(|node| named(&status.members, *node)).collect()
    }

    /// Takes the next CA rotation step, if this node is the leader and all members have applied the
    /// previous step.
    pub(super) async fn advance_rotation(&self, status: &GroupStatus) {
        let trust = self.replicated.borrow().trust.clone();
        let Some(next) = trust.next().filter(|_| self.behind(&trust, status).is_empty()) else {
            return;
        };
        let is_last = next.authorities.len() == 1;
        match self.agree(&Command::Trust(next)).await {
            Ok(()) if is_last => tracing::info!("the cluster's old authority is no longer trusted"),
            Ok(()) => tracing::info!("the cluster's new authority signs from now on"),
            Err(reason) => tracing::warn!("the authority's rotation does not go on yet: {reason}"),
        }
    }

    /// Adopts the cluster's trusted CAs, and renews this node's certificate if it is due or the
    /// signing CA has changed.
    pub(super) async fn renew(&self, status: &GroupStatus) -> Result<(), String> {
        let trust = self.replicated.borrow().trust.clone();
        let mut saved = lock(&self.saved).clone();
        let has_changed = trust.number > saved.trust;
        let is_old = super::renewal::is_due(saved.identity.until_ms, now_ms());
        if !has_changed && !is_old {
            return Ok(());
        }
        if has_changed {
            saved.identity.authorities.clone_from(&trust.authorities);
            saved.trust = trust.number;
        }
        let has_new_signer = has_changed && trust.signer == 1;
        if is_old || has_new_signer {
            self.certify_again(&mut saved.identity, status).await.map_err(|it| it.to_string())?;
        }
        self.endpoint.identify(&saved.identity)?;
        self.files.save(&saved).map_err(|error| error.to_string())?;
        *lock(&self.saved) = saved;
        if trust.authorities.len() == 1 {
            let _changing = self.changing_ca.lock().await;
            let trust = self.replicated.borrow().trust.clone();
            let mut keys = lock(&self.authorities).clone();
            keys.retain(|key| self.replicated.borrow().needs_key(&trust.authorities, key));
            if !keys.is_empty() {
                self.hold(keys)?;
            }
        }
        if is_old || has_new_signer {
            tracing::info!("the certificate for other nodes is renewed");
        }
        Ok(())
    }
}
