//! The AuthPolicies of one rule with their keys and credentials, prepared off the shards.

use std::sync::Arc;

use credentials::{AuthInputs, Credentials, TokenError, TokenVerifier};
use http_codec::write::is_same_name;
use routing::config::auth::{Auth, Issuer};
use routing::config::declaration::Action;
use routing::config::filters::Filters;
use routing::config::input::Key;
use routing::config::limits::Condition;
use routing::config::template::Variable;
use routing::config::{BackendId, CompiledConfig, KeyPart, RuleView};

use super::Rejection;
use crate::filter::push_line;

/// The `realm` parameter for authentication methods without a configurable realm.
pub(crate) const REALM: &str = "realm=\"corelane\"";

/// The AuthPolicies of one rule.
#[derive(Debug, Default)]
pub(crate) struct RuleAuth {
    /// The policies, all of which must accept a request.
    pub(crate) policies: Vec<AuthPlan>,
    pub(crate) logged_claims: Vec<String>,
    /// Whether a CORS filter answers all preflight requests, so that none reaches a backend.
    pub(crate) answers_preflights: bool,
    /// Whether an AccessPolicy or a limit of the rule has `beforeAuthentication`.
    pub(crate) has_early_checks: bool,
    /// The names of the request headers that the rule's filters compute, which may tell
    /// the backend who the caller is.
    pub(super) template_headers: Vec<String>,
    /// The names of the headers that identify the caller, and are therefore dropped from request
    /// trailers. Each is followed by a comma.
    pub(super) identity_headers: Vec<u8>,
}

/// One AuthPolicy. A method whose Secret, keys or service is missing accepts nothing.
#[derive(Debug)]
pub(crate) struct AuthPlan {
    pub(crate) config: Auth,
    pub(super) verifier: Option<Arc<TokenVerifier>>,
    pub(super) api_keys: Vec<Arc<Credentials>>,
    pub(super) users: Option<Arc<Credentials>>,
    pub(super) forward_backend: Option<BackendId>,
}

impl RuleAuth {
    pub(crate) fn new(
        filters: &Filters,
        (config, rule): (&CompiledConfig, RuleView<'_>),
        inputs: &AuthInputs,
    ) -> Self {
        let answers_preflights =
            filters.list.iter().any(|it| it.declaration().action == Action::RespondToPreflight);
        if filters.auth.is_empty() {
            return Self { answers_preflights, ..Self::default() };
        }
        let issuers = filters.auth.iter().filter_map(|auth| auth.jwt.as_ref());
        let claims = issuers.flat_map(|jwt| {
            jwt.logged_claims.clone().unwrap_or_else(|| used_claims(filters, config, rule))
        });
        let mut logged_claims: Vec<_> = claims.collect();
        logged_claims.sort();
        logged_claims.dedup();
        let computed_headers = filters.declarations().flat_map(|it| it.computed_headers);
        let template_headers: Vec<_> = computed_headers.map(String::from).collect();
        let forwards = filters.auth.iter().filter_map(|auth| auth.forward.as_ref());
        let identity_headers = forwards
            .flat_map(|it| it.response_headers.iter().chain(&it.consumer_header))
            .chain(filters.auth.iter().filter_map(|auth| Some(&auth.api_key.as_ref()?.header)))
            .chain(&template_headers);
        Self {
            identity_headers: identity_headers.flat_map(|name| name.bytes().chain(*b",")).collect(),
            policies: filters.auth.iter().map(|auth| AuthPlan::new(auth, config, inputs)).collect(),
            logged_claims,
            template_headers,
            answers_preflights,
            has_early_checks: filters.access.iter().any(|it| it.is_before_authentication)
                || rule.limits().any(|id| config.limit(id).plan().is_before_authentication),
        }
    }

    /// Whether any of the rule's AuthPolicies uses forward authentication, whose service may decide
    /// by the path and add headers.
    pub(crate) fn has_forward(&self) -> bool {
        self.policies.iter().any(|policy| policy.config.forward.is_some())
    }

    /// Whether a request header has credentials, or tells the backend who the caller is.
    pub(crate) fn is_identity_header(&self, name: &[u8]) -> bool {
        let own = self.identity_headers.split(|byte| *byte == b',');
        own.chain([&b"authorization"[..], b"cookie"]).any(|it| it.eq_ignore_ascii_case(name))
    }

    /// Whether only a forward authentication service may set this request header.
    pub(crate) fn is_set_by_service(&self, name: &[u8]) -> bool {
        let services = self.policies.iter().filter_map(|policy| policy.config.forward.as_ref());
        let mut names = services.flat_map(|it| &it.response_headers);
        names.any(|own| own.as_bytes().eq_ignore_ascii_case(name))
    }

    /// Whether a client's header with this name is dropped, because a forward authentication service
    /// sets it in any spelling.
    pub(crate) fn is_reserved_for_service(&self, name: &[u8]) -> bool {
        let services = self.policies.iter().filter_map(|policy| policy.config.forward.as_ref());
        let mut names =
            services.flat_map(|it| it.response_headers.iter().chain(&it.consumer_header));
        names.any(|own| is_same_name(name, own.as_bytes()))
    }

    /// Whether `other` has the same AuthPolicies, credentials and templated headers, so that a
    /// request authenticated under it need not be authenticated again.
    pub(super) fn has_same_policies(&self, other: &Self) -> bool {
        self.template_headers == other.template_headers && self.has_same_methods(other)
    }

    /// Whether `other` has the same AuthPolicies and credentials.
    pub(super) fn has_same_methods(&self, other: &Self) -> bool {
        let is_same = |(own, other): (&AuthPlan, &AuthPlan)| {
            own.config == other.config && own.secrets().eq(other.secrets())
        };
        std::ptr::eq(self, other)
            || self.policies.len() == other.policies.len()
                && self.policies.iter().zip(&other.policies).all(is_same)
    }

    /// The AuthPolicies of this rule that are not also in `passed`, the policies of the rule
    /// that the request was routed by. The request could evade such a policy. Optional policies
    /// count only if they use forward authentication, and those with `clientPathOnly` not if the
    /// path `is_derived` from the client's.
    pub(crate) fn missing_in<'a>(
        &'a self,
        passed: Option<&'a Self>,
        is_derived: bool,
    ) -> impl Iterator<Item = &'a AuthPlan> {
        self.policies.iter().filter(move |AuthPlan { config, .. }| {
            let mut passed = passed.iter().flat_map(|it| &it.policies);
            (!config.is_optional || config.forward.is_some())
                && !(is_derived && config.is_client_path_only)
                && passed.all(|other| other.config.policy != config.policy)
        })
    }
}

impl AuthPlan {
    fn new(auth: &Auth, config: &CompiledConfig, inputs: &AuthInputs) -> Self {
        let secret = |name: &String| inputs.secrets.get(name).cloned();
        let keys_of = |issuer: &Issuer| inputs.key_stores.get(issuer).cloned();
        let verifier =
            auth.jwt.clone().and_then(|jwt| TokenVerifier::new(jwt, keys_of)).map(Arc::new);
        // The backends of services come last.
        let mut backends = (0..config.backends()).rev().map(BackendId);
        Self {
            verifier,
            api_keys: auth.api_key.iter().flat_map(|it| &it.secrets).filter_map(secret).collect(),
            users: auth.basic.as_ref().and_then(|basic| secret(&basic.secret)),
            forward_backend: (auth.forward.as_ref()).and_then(|forward| {
                backends.find(|id| config.backend(*id).name() == forward.origin)
            }),
            config: auth.clone(),
        }
    }

    /// Pointers to the policy's API keys and users, compared to detect that a Kubernetes Secret has
    /// changed.
    fn secrets(&self) -> impl Iterator<Item = *const Credentials> {
        self.api_keys.iter().chain(&self.users).map(Arc::as_ptr)
    }

    /// Appends a `WWW-Authenticate` line for each method (RFC 9110 section 11.6.1).
    pub(super) fn write_challenges(&self, rejection: Option<Rejection>, out: &mut Vec<u8>) {
        let Auth { jwt, api_key, basic, .. } = &self.config;
        let mut write = |value: String| push_line(out, "WWW-Authenticate", value.as_bytes());
        // RFC 6750 section 3.
        if jwt.is_some() || api_key.is_none() && basic.is_none() {
            write(match rejection {
                Some(Rejection::Token(error)) if error != TokenError::NoKeys => {
                    format!(
                        "Bearer {REALM}, error=\"invalid_token\", error_description=\"{error}\""
                    )
                }
                Some(Rejection::Repeated) => format!("Bearer {REALM}, error=\"invalid_request\""),
                _ => format!("Bearer {REALM}"),
            });
        }
        if let Some(basic) = basic {
            write(format!("Basic realm=\"{}\", charset=\"UTF-8\"", basic.realm));
        }
        if let Some(api_key) = api_key {
            write(format!("ApiKey {REALM}, header=\"{}\"", api_key.header));
        }
    }
}

/// The claims that a rule's AccessPolicies, limits and filters name. Those of scripts are not known.
fn used_claims(filters: &Filters, config: &CompiledConfig, rule: RuleView<'_>) -> Vec<String> {
    let rules = filters.access.iter().flat_map(|access| &access.rules);
    let mut names: Vec<_> = rules.flat_map(|it| &it.claims).map(|(name, _)| name.clone()).collect();
    for limit in rule.limits().map(|id| config.limit(id)) {
        names.extend(limit.keys().filter_map(|part| match part {
            KeyPart::Claim(name) => Some(String::from_utf8_lossy(name).into()),
            _ => None,
        }));
        names.extend(limit.plan().conditions.into_iter().filter_map(|condition| match condition {
            Condition::OneOf(Key::Claim(name), _) => Some(name),
            _ => None,
        }));
    }

    let variables = filters.declarations().flat_map(|declaration| declaration.reads);
    names.extend(variables.filter_map(|variable| match variable {
        Variable::Claim(name) => Some(name),
        _ => None,
    }));
    names
}
