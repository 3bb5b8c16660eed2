//! Tells the node's other components which issuers and secret headers a configuration has.

use std::collections::HashMap;

use credentials::{KeyStore, TokenVerifier};
use routing::config::auth::Issuer;
use routing::config::{KeyPart, RuleId};

use super::AuthPlan;
use crate::ActiveConfig;

impl ActiveConfig {
    /// The AuthPolicies of all rules. A policy that covers several rules appears once for each
    /// rule.
    fn auth_policies(&self) -> impl Iterator<Item = &AuthPlan> {
        let rules = (0..self.rule_plans.len() as u32).filter_map(|rule| self.auth(RuleId(rule)));
        rules.flat_map(|rule| &rule.policies)
    }

    /// The public keys of each issuer whose tokens a rule accepts.
    pub fn key_stores(&self) -> HashMap<&Issuer, &KeyStore> {
        let verifiers = self.auth_policies().filter_map(|policy| policy.verifier.as_deref());
        verifiers.flat_map(TokenVerifier::keys).collect()
    }

    /// Replaces the parts of a rate limit bucket's name that come from credential headers by `***`.
    pub fn mask_credentials(&self, bucket: &[u8]) -> Vec<u8> {
        let mut parts: Vec<&[u8]> = bucket.split(|byte| *byte == b':').collect();
        let limit = self.config.limit_named(parts[0]).map(|id| self.config.limit(id));
        for (part, key) in parts[1..].iter_mut().zip(limit.iter().flat_map(|it| it.keys())) {
            if let KeyPart::Header(name) = key
                && self.auth_policies().any(|policy| policy.has_credentials_in(name))
            {
                *part = b"***";
            }
        }
        parts.join(&b':')
    }
}

impl AuthPlan {
    fn has_credentials_in(&self, header: &[u8]) -> bool {
        let is = |name: &str| header.eq_ignore_ascii_case(name.as_bytes());
        is("authorization")
            || self.config.api_key.as_ref().is_some_and(|api_key| is(&api_key.header))
            || (self.config.forward.is_some() && is("cookie"))
    }
}
