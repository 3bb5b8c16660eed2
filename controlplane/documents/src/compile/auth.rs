//! Resolves the targets and Secrets of AuthPolicies, and collects the credentials, issuers and TLS
//! settings that the policies need in addition to the compiled configuration.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use credentials::{Credentials, EntryError, SecretsByName, SigningKeysByName};
use routing::config::auth::{Auth, Issuer};
use routing::config::input::{Backend, Route};

use super::limits::{resolve, routes_by_id};
use super::{BackendTls, url_backends};
use crate::resources::backend_url::BackendUrl;
use crate::resources::model::{AuthPolicy, HttpRoute, Id, Model, RouteKind, RouteRule};
use crate::resources::{Diagnostic, DocumentIndex};

/// Maximum number of errors that are reported for one Secret.
const MAX_ENTRY_ERRORS: usize = 5;

/// An AuthPolicy's target within a route: the route kind, the rule name (`None` for all rules), and
/// the policy.
type RouteAuth<'m> = (RouteKind, Option<&'m String>, &'m Auth);

/// AuthPolicies, indexed by the routes that they target.
pub(super) struct AuthRules<'m>(HashMap<Id, Vec<RouteAuth<'m>>>);

/// The Secrets, JWT issuers and forward authentication services that the AuthPolicies of a
/// configuration refer to.
#[derive(Clone, Debug, Default)]
pub struct AuthSources {
    /// The credentials of each Secret that exists.
    pub secrets: SecretsByName,
    /// The JWT issuers whose signing keys must be fetched.
    pub issuers: HashSet<Issuer>,
    /// TLS settings of the forward authentication services with `https://`.
    pub backend_tls: Vec<BackendTls>,
    /// The keys of the Enqueue filters with a signature.
    pub signing_keys: SigningKeysByName,
    /// The `queue.maxBodySize` of the jobs of Enqueue filters, by `namespace/name`.
    pub task_body_limits: HashMap<String, usize>,
}

impl<'m> AuthRules<'m> {
    pub(super) fn of(
        model: &'m Model,
        partial: &Model,
        known: &DocumentIndex,
        faults: &mut Vec<Diagnostic>,
    ) -> Self {
        let mut targets: HashMap<_, Vec<_>> = HashMap::new();
        let routes =
            routes_by_id(model, partial, !(model.auth.is_empty() && partial.auth.is_empty()));
        for policy in &model.auth {
            for target in &policy.targets {
                if let Some(id) = resolve(&policy.id, target, &routes, known, faults) {
                    let section = target.section.as_ref().map(|section| &section.value);
                    targets.entry(id).or_default().push((target.kind, section, &policy.auth));
                }
            }
        }
        for policy in &partial.auth {
            policy
                .targets
                .iter()
                .for_each(|it| _ = resolve(&policy.id, it, &routes, known, faults));
        }
        for policy in model.auth.iter().chain(&partial.auth) {
            check_secrets(policy, model, known, faults);
        }
        Self(targets)
    }

    /// The AuthPolicies that apply to a route rule.
    pub(super) fn for_rule(&self, route: &HttpRoute, rule: &RouteRule) -> Vec<Auth> {
        let own = self.0.get(&route.id).into_iter().flatten().filter(|(kind, section, _)| {
            *kind == route.kind && (section.is_none() || *section == rule.name.as_ref())
        });
        let mut list: Vec<Auth> = own.map(|(.., auth)| (*auth).clone()).collect();
        list.dedup();
        list
    }
}

/// The credentials of the Secret with this ID.
pub fn credentials_in(model: &Model, id: &Id) -> Option<Arc<Credentials>> {
    model.secrets.iter().find(|secret| secret.id == *id).map(|it| it.credentials().clone())
}

/// The errors of a Secret's entries when they are read as user passwords (`is_for_users`) or else
/// as API keys.
pub fn entry_errors(credentials: &Credentials, is_for_users: bool) -> &[EntryError] {
    if is_for_users { &credentials.user_errors } else { &credentials.key_errors }
}

fn check_secrets(
    policy: &AuthPolicy,
    model: &Model,
    known: &DocumentIndex,
    faults: &mut Vec<Diagnostic>,
) {
    for reference in &policy.secrets {
        let id = Id { namespace: policy.id.namespace.clone(), name: reference.name.value.clone() };
        let mut report = |problem: String| {
            let text = format!("{}.name: {problem}", reference.path);
            faults.push(Diagnostic::new(&reference.name.location, text));
        };
        match credentials_in(model, &id) {
            Some(credentials) => {
                let errors = entry_errors(&credentials, reference.is_for_users).iter();
                errors.take(MAX_ENTRY_ERRORS).for_each(|it| report(format!("Secret {id}: {it}")));
            }
            None if known.has("Secret", &id) => {}
            None => report(format!("there is no Secret {id}{}", known.hint("Secret", &id))),
        }
    }
}

impl AuthSources {
    /// Collects the Secrets, JWT issuers and TLS settings that the AuthPolicies in `routes` need,
    /// and adds a backend for each forward authentication service. `find_secret` is called once for
    /// each Secret.
    pub fn collect<'r>(
        routes: impl IntoIterator<Item = &'r Route>,
        backends: &mut Vec<Backend>,
        find_secret: impl Fn(&Id) -> Option<Arc<Credentials>>,
    ) -> Self {
        let (mut sources, mut seen) = (Self::default(), HashSet::new());
        let rules = routes.into_iter().flat_map(|route| &route.rules);
        for auth in rules.flat_map(|rule| &rule.filters).flat_map(|filters| &filters.auth) {
            let accepted = auth.jwt.iter().flat_map(|jwt| &jwt.issuers);
            sources.issuers.extend(accepted.map(|it| it.issuer.clone()));
            for secret in auth.secrets().filter(|secret| seen.insert(*secret)) {
                let (namespace, name) = secret.split_once('/').unwrap_or_default();
                let found = find_secret(&Id { namespace: namespace.into(), name: name.into() });
                sources.secrets.extend(found.map(|credentials| (secret.clone(), credentials)));
            }
            if let Some(forward) = auth.forward.as_ref().filter(|it| seen.insert(&it.origin))
                && backends.iter().all(|backend| backend.name != forward.origin)
                && let Ok(url) = BackendUrl::parse(&forward.origin, false)
            {
                backends.push(url_backends::backend(&url));
                sources.backend_tls.extend(url_backends::tls(&url));
            }
        }
        sources
    }
}
