//! Replaces the key that signs role tokens, together with a rotation of the CA.
//!
//! ```text
//! first step of the rotation   new tokens have the new key; sessions end, and reconnect for a new token
//! last step                    the retiring key is no longer accepted
//! ```
//! Each node delays both steps as it does for programs that renew their certificates.

use std::sync::Arc;

use documents::configuration::{Change, DocumentChange};
use documents::light_member::Claims;
use net::light::{RoleToken, TokenError};
use net::runtime::random;
use raft::now_ms;
use raft::peer::Authority;
use serde::{Deserialize, Serialize};

use super::MeshState;
use crate::cluster::machine::{Command, Response};
use crate::cluster::member::Member;

/// What remains of a cluster's earlier token keys.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct KeyHistory {
    /// How often the token key has been replaced.
    pub(super) replacements: u64,
    /// The previous anchor, while its tokens are still exchanged for new ones.
    pub(super) retiring: Option<Authority>,
    /// The first key. Workers' numbers are derived from it, so they keep their runs.
    first_secret: Vec<u8>,
}

impl KeyHistory {
    pub(super) fn is_empty(&self) -> bool {
        self.replacements == 0
    }
}

impl MeshState {
    /// Begins to sign tokens with `anchor`. Does nothing in a cluster that has never had a token.
    pub(in crate::cluster) fn replace_anchor(&mut self, anchor: Authority) {
        let Some(old) = self.anchor.as_mut().map(|it| std::mem::replace(it, anchor)) else {
            return;
        };

        if self.key_history.is_empty() {
            self.key_history.first_secret = old.secret().to_vec();
        }
        self.key_history.replacements += 1;
        self.key_history.retiring = Some(old);
        Arc::make_mut(&mut self.tokens).mark_replaced();
    }

    pub(in crate::cluster) fn is_replacing_anchor(&self) -> bool {
        self.key_history.retiring.is_some()
    }

    pub(in crate::cluster) fn drop_retiring_anchor(&mut self) {
        self.key_history.retiring = None;
    }

    /// The secret from which the numbers of workers are derived.
    pub(super) fn worker_secret(&self) -> Option<&[u8]> {
        match self.key_history.is_empty() {
            true => self.anchor.as_ref().map(Authority::secret),
            false => Some(&self.key_history.first_secret[..]),
        }
    }

    /// Checks a token's signature, expiry and revocation.
    pub(super) fn verify<'a>(
        &self,
        token: &'a RoleToken,
        now_ms: u64,
    ) -> Result<&'a Claims, TokenError> {
        let anchor = self.anchor.as_ref().ok_or(TokenError::Invalid)?;

        // A thief of the retiring key must at least get no token that `cluster revoke` cannot end.
        let retiring =
            self.key_history.retiring.as_ref().filter(|_| self.has_issued(token.claims()));
        let claims = match (token.verify(anchor, now_ms), retiring) {
            (Err(TokenError::Invalid), Some(retiring)) => token.verify(retiring, now_ms)?,
            (verified, _) => verified?,
        };

        self.check_revocation(claims).map(|()| claims)
    }
}

impl Member {
    /// Writes the token `new`, which a linked cluster has issued in exchange for `old`, into the
    /// RemoteCluster `name`. After a failure, the next poll of that cluster repeats this.
    pub(super) async fn store_remote_token(&self, name: &str, old: &RoleToken, new: &RoleToken) {
        let state = self.replicated.borrow().configuration.clone();
        let old = old.to_string();
        let documents: Vec<DocumentChange> = state
            .documents()
            .others()
            .filter(|(key, it)| {
                key.kind == "RemoteCluster" && key.name == name && it.text.contains(&old)
            })
            .map(|(key, it)| {
                DocumentChange::to(key.clone(), it.text.replace(&old, &new.to_string()).into())
            })
            .collect();
        if documents.is_empty() {
            return;
        }

        let change = Change {
            base: state.revision(),
            id: random(),
            at_ms: now_ms(),
            by: crate::placement::token_author(name),
            from: String::new(),
            what: crate::placement::TOKEN_REPLACED.into(),
            documents,
        };
        if let Ok(Response::Revision(_)) = self.commit_with_retry(&Command::Write(change)).await {
            tracing::info!(
                "RemoteCluster {name} has a new token, because its token key is replaced"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use documents::light_member::Role;

    use super::*;
    use crate::cluster::light::MeshCommand;

    fn token(anchor: &Authority, name: &str) -> RoleToken {
        let claims = Claims {
            role: Role::Service,
            name: name.parse().unwrap(),
            generation: 0,
            expires: None,
            nodes: Vec::new(),
            rights: Default::default(),
            id: None,
            start_expires: None,
        };
        RoleToken::sign(anchor, claims)
    }

    #[test]
    fn the_old_key_serves_only_known_names_and_only_until_it_is_dropped() {
        let old = Authority::create().unwrap();
        let new = Authority::create().unwrap();
        let mut mesh = MeshState::default();
        mesh.apply(MeshCommand::Begin(old.clone(), "shop.test".into()));
        mesh.apply(MeshCommand::Invite("api".parse().unwrap()));
        let is_valid =
            |mesh: &MeshState, anchor, name| mesh.verify(&token(anchor, name), 0).is_ok();

        mesh.replace_anchor(new.clone());
        assert!(is_valid(&mesh, &old, "api") && is_valid(&mesh, &new, "api"));
        assert!(!is_valid(&mesh, &old, "payments"));

        let irrevocable = Claims { generation: u64::MAX, ..token(&old, "api").claims().clone() };
        assert_eq!(mesh.verify(&RoleToken::sign(&old, irrevocable), 0), Err(TokenError::Invalid));

        mesh.drop_retiring_anchor();
        assert!(!is_valid(&mesh, &old, "api") && is_valid(&mesh, &new, "api"));
        assert_eq!(mesh.worker_secret(), Some(old.secret()));
    }
}
