//! The Raft state's record of the role tokens that have an ID. It holds no secret.

use std::collections::BTreeMap;

use documents::light_member::{Claims, MemberName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum number of records. Beyond it, the oldest token that is not revoked is no longer listed.
const MAX_TOKENS: usize = if cfg!(test) { 3 } else { 10_000 };

/// Whether members can start with a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum TokenState {
    /// Members can start with the token.
    Valid,
    /// The token has expired. Running members continue.
    Expired,
    /// The token key has been replaced. Running members continue.
    Replaced,
    /// The token is revoked, and its members have stopped.
    Revoked,
}

/// One token for sidecars, workers or another cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TokenStatus {
    /// The ID by which the token is revoked.
    pub id: String,
    /// `service`, `worker` or `remote cluster`.
    pub role: String,
    /// The name of the service, the workers or the export.
    pub name: MemberName,
    /// When the token was created, in Unix seconds.
    pub created: u64,
    /// When the token expires, in Unix seconds, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
    /// Whether members can start with the token.
    pub state: TokenState,
}

impl TokenStatus {
    /// Describes a new token; `None` if it has no ID.
    pub(super) fn new(claims: &Claims, created: u64) -> Option<Self> {
        Some(Self {
            id: claims.id.clone()?,
            role: claims.role.to_string(),
            name: claims.name.clone(),
            created,
            expires: claims.expires,
            state: TokenState::Valid,
        })
    }
}

/// Response of `GET /api/v1/cluster/tokens`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct TokenList {
    /// The tokens, sorted by name and age.
    pub items: Vec<TokenStatus>,
}

/// The tokens by their IDs. No stored state is [`TokenState::Expired`], since that depends on a clock.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct TokenRegistry(BTreeMap<String, TokenStatus>);

impl TokenRegistry {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_revoked(&self, id: &str) -> bool {
        self.0.get(id).is_some_and(|token| token.state == TokenState::Revoked)
    }

    pub(super) fn add(&mut self, token: TokenStatus) {
        if self.0.len() >= MAX_TOKENS {
            let unrevoked = self.0.values().filter(|it| it.state != TokenState::Revoked);
            if let Some(oldest) = unrevoked.min_by_key(|it| it.created).map(|it| it.id.clone()) {
                self.0.remove(&oldest);
            }
        }

        // A repeated command must not undo a revocation.
        self.0.entry(token.id.clone()).or_insert(token);
    }

    /// Revokes a token. Returns `false` if it is unknown.
    pub(super) fn revoke(&mut self, id: &str) -> bool {
        let Some(token) = self.0.get_mut(id) else { return false };
        token.state = TokenState::Revoked;
        true
    }

    /// Drops the tokens of a name whose generation has revoked them all.
    pub(super) fn forget(&mut self, name: &MemberName) {
        self.0.retain(|_, token| token.name != *name);
    }

    pub(super) fn mark_replaced(&mut self) {
        for token in self.0.values_mut().filter(|token| token.state == TokenState::Valid) {
            token.state = TokenState::Replaced;
        }
    }

    /// Lists the tokens with their states at `now`, in Unix seconds.
    pub(super) fn list(&self, now: u64) -> TokenList {
        let mut items: Vec<TokenStatus> = self.0.values().cloned().collect();
        for token in &mut items {
            if token.state == TokenState::Valid && token.expires.is_some_and(|at| at <= now) {
                token.state = TokenState::Expired;
            }
        }

        items.sort_by(|a, b| (&a.name, a.created).cmp(&(&b.name, b.created)));
        TokenList { items }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(number: u64) -> TokenStatus {
        TokenStatus {
            id: number.to_string(),
            role: "service".into(),
            name: "api".parse().unwrap(),
            created: number,
            expires: Some(10 * number),
            state: TokenState::Valid,
        }
    }

    #[test]
    fn a_full_registry_drops_old_tokens_but_no_revocation() {
        let mut registry = TokenRegistry::default();
        registry.add(token(1));
        assert!(registry.revoke("1") && !registry.revoke("2"));

        (1..=4).for_each(|number| registry.add(token(number)));

        let listed = registry.list(30).items;
        let listed: Vec<_> = listed.iter().map(|token| (token.created, token.state)).collect();
        assert_eq!(
            listed,
            [(1, TokenState::Revoked), (3, TokenState::Expired), (4, TokenState::Valid)]
        );
    }
}
