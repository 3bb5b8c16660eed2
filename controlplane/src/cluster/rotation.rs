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

use raft::peer::Authority;
use raft::{GroupStatus, NodeId, now_ms};

use super::features::Feature;
use super::machine::{Command, Response, Trust};
use super::member::{HOLD, Member, SHORT, lock};
use super::member_reports::named;

const TOKEN_KEY: Feature = Feature { name: "--token-key", level: 6 };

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
    pub(super) async fn rotate_with_token_key(&self, status: &GroupStatus) -> Result<(), String> {
        self.require_feature(TOKEN_KEY).await.map_err(|error| error.to_string())?;
        self.rotate(status, Some(Authority::create()?)).await
    }

    /// Starts a CA rotation, which also installs the token `anchor`. Call this on the leader.
    pub(super) async fn rotate(
        &self,
        status: &GroupStatus,
        anchor: Option<Authority>,
    ) -> Result<(), String> {
        let trust = self.replicated.borrow().trust.clone();
        if trust.authorities.len() > 1 {
            let waits: Vec<String> = self.behind(&trust, status);
            return Err(format!(
                "the last rotation is not done; it waits for {}",
                waits.join(", ")
            ));
        }
        let old = lock(&self.saved).identity.authorities.clone();
        let new = Authority::create()?;
        let keys = {
            let in_use = [old.clone(), self.workload_authorities()].concat();
            let mut keys = lock(&self.authorities).clone();
            keys.retain(|key| in_use.contains(&key.certificate().to_vec()));
            keys.push(new.clone());
            keys
        };
        // Any voter may become the leader, so all need the key first.
        for node in status.voters.iter().filter(|node| **node != self.id()) {
            let address = status.members.get(node).ok_or("a voter has no address")?;
            let held = self.ask::<()>((*node, address), HOLD, &keys, SHORT).await;
            held.map_err(|reason| {
                format!("{} does not take the new key: {reason}", named(&status.members, *node))
            })?;
        }
        self.hold(keys)?;
        let authorities = old.into_iter().take(1).chain([new.certificate().to_vec()]).collect();
        let first_step = Trust { number: trust.number + 1, signer: 0, authorities };

        let command = match anchor {
            Some(anchor) => Command::TrustWithAnchor(first_step, anchor),
            None => Command::Trust(first_step),
        };
        self.agree(&command).await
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

    async fn agree(&self, step: &Command) -> Result<(), String> {
        match self.decide(step).await {
            Ok(Response::Stale) => Err("another rotation has already begun".into()),
            decided => decided.map(drop).map_err(|error| error.to_string()),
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
            self.certify_again(&mut saved.identity, status).await?;
        }
        self.endpoint.identify(&saved.identity)?;
        self.files.save(&saved).map_err(|error| error.to_string())?;
        *lock(&self.saved) = saved;
        if trust.authorities.len() == 1 {
            let mut keys = lock(&self.authorities).clone();
            keys.retain(|key| trust.authorities.contains(&key.certificate().to_vec()));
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
