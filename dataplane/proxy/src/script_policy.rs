//! Decides which namespaces may have Lua filters, and which ACL users they may name.

#![forbid(unsafe_code)]

use std::str::FromStr;

/// Stands for every namespace or user.
const ANY: &str = "*";

/// The Lua filters that the documents of one configuration may have. The default allows none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScriptPolicy {
    /// The values of `--allow-lua`.
    pub grants: Vec<ScriptGrant>,
    /// Whether the node is one of several gateways that share no cache, as in Kubernetes.
    pub lacks_cache: bool,
}

/// One value of `--allow-lua`: `NAMESPACE` or `NAMESPACE:USER`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScriptGrant {
    namespace: String,
    user: Option<String>,
}

/// A value of `--allow-lua` has an invalid form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected NAMESPACE or NAMESPACE:USER, as in default:gateway; either may be *")]
pub struct InvalidGrant;

/// Why a Lua filter must not run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ScriptDenial {
    #[error("the node needs --allow-lua {0}")]
    NotGranted(String),
    #[error("Kubernetes gateways share no cache; remove its user")]
    NoCache,
}

impl FromStr for ScriptGrant {
    type Err = InvalidGrant;

    fn from_str(text: &str) -> Result<Self, InvalidGrant> {
        let (namespace, user) = match text.split_once(':') {
            Some((namespace, user)) => (namespace, Some(user)),
            None => (text, None),
        };

        let is_label =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        let is_namespace = namespace == ANY || namespace.bytes().all(is_label);
        if !is_namespace || namespace.is_empty() || user == Some("") {
            return Err(InvalidGrant);
        }
        Ok(Self { namespace: namespace.into(), user: user.map(String::from) })
    }
}

impl ScriptGrant {
    /// A grant for all namespaces and users, as the operator's own files have.
    #[must_use]
    pub fn everything() -> Self {
        Self { namespace: ANY.into(), user: Some(ANY.into()) }
    }

    fn covers(&self, namespace: &str, user: Option<&str>) -> bool {
        let names = |own: &str, name: &str| own == ANY || own == name;
        let names_user = |user| self.user.as_deref().is_some_and(|own| names(own, user));

        names(&self.namespace, namespace) && user.is_none_or(names_user)
    }
}

impl ScriptPolicy {
    /// Checks a filter of a route in `namespace`, whose commands run as `user`.
    pub(crate) fn check(&self, namespace: &str, user: Option<&str>) -> Result<(), ScriptDenial> {
        if self.lacks_cache && user.is_some() {
            return Err(ScriptDenial::NoCache);
        }
        if self.grants.iter().any(|grant| grant.covers(namespace, user)) {
            return Ok(());
        }

        let missing = user.map_or_else(|| namespace.into(), |user| format!("{namespace}:{user}"));
        Err(ScriptDenial::NotGranted(missing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_covers_only_its_namespace_and_user() {
        let grants = ["shop:gateway", "docs", "ops:*", "*:reader"].map(|it| it.parse().unwrap());
        let policy = ScriptPolicy { grants: grants[..3].to_vec(), lacks_cache: false };
        for (namespace, user, is_allowed) in [
            ("shop", Some("gateway"), true),
            ("shop", None, true),
            ("shop", Some("default"), false),
            ("docs", None, true),
            ("docs", Some("gateway"), false),
            ("ops", Some("default"), true),
            ("other", None, false),
        ] {
            assert_eq!(policy.check(namespace, user).is_ok(), is_allowed, "{namespace} {user:?}");
        }

        let kubernetes = ScriptPolicy { grants: grants.to_vec(), lacks_cache: true };
        assert_eq!(kubernetes.check("other", None), Ok(()));
        assert_eq!(kubernetes.check("other", Some("reader")), Err(ScriptDenial::NoCache));

        for invalid in ["", ":a", "a:", "a=b"] {
            assert_eq!(invalid.parse::<ScriptGrant>(), Err(InvalidGrant), "{invalid}");
        }
    }
}
