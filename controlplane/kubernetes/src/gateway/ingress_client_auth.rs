//! Decides which client CA each host of the Ingresses has, and ties the host's rules to it.
//!
//! The TLS handshake verifies certificates by server name, but requests are routed by `Host`. So
//! each rule of such a host also requires the [`ClientAuthId`] of its handshake.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use documents::compile::{ClientCa, HostClientAuth};
use documents::resources::model::Id;
use routing::config::access::{Access, ClientAuthId};
use routing::config::extension_filters::HeaderTemplate;
use routing::config::filters::Filter;
use routing::config::input::{Listener, Rule};
use routing::config::template::{CertificateField, Part, Template, Variable};

use super::Proxy;
use super::ingress_hosts::{Claims, HTTPS_PORT, IngressState};
use super::ingresses::deny_all;
use crate::kind::Kind;
use crate::objects::{ClientAuth, Content, Verification};
use crate::status::Problem;
use crate::store::Resolver;

const SECRET_KEY: &str = "nginx.ingress.kubernetes.io/auth-tls-secret";
/// The headers in which ingress-nginx describes the client's certificate.
const HEADERS: [(&str, CertificateField); 4] = [
    ("ssl-client-verify", CertificateField::Verification),
    ("ssl-client-subject-dn", CertificateField::Subject),
    ("ssl-client-issuer-dn", CertificateField::Issuer),
    ("ssl-client-cert", CertificateField::EscapedPem),
];

/// Derives the IDs. Its key is random, so that no tenant can craft a CA with the ID of another.
static ID_HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// Why the Secret of `auth-tls-secret` cannot be used.
#[derive(Debug, thiserror::Error)]
enum SecretError {
    #[error("expected a Secret in the namespace of the Ingress")]
    OtherNamespace,
    #[error("there is no Secret {0} with ca.crt")]
    Missing(Id),
    #[error("Secret {0} has a ca.crl, and revocation lists are not supported")]
    RevocationList(Id),
    #[error("Secret {0}: {1}")]
    Invalid(Id, super::ProxyError),
}

/// The settings of a host, from the oldest Ingress of its owner that has any.
struct ProtectedHost<'s> {
    ingress: &'s Id,
    settings: &'s ClientAuth,
    /// `None` if verification is off.
    ca: Option<ClientCa>,
}

impl ProtectedHost<'_> {
    fn requires_certificate(&self) -> bool {
        self.settings.verification == Verification::Required
    }

    /// Whether the host admits only clients that `wanted` admits.
    fn satisfies(&self, wanted: &ClientAuth) -> bool {
        let depth = |settings: &ClientAuth| settings.max_intermediates.unwrap_or(u8::MAX);

        self.settings.secret == wanted.secret
            && self.settings.verification >= wanted.verification
            && depth(self.settings) <= depth(wanted)
    }
}

/// The hosts with `auth-tls-secret`.
#[derive(Default)]
pub(super) struct ProtectedHosts<'s> {
    hosts: BTreeMap<&'s str, ProtectedHost<'s>>,
    /// The Ingresses whose Secret cannot be used.
    failed: HashSet<&'s Id>,
}

impl<'s> ProtectedHosts<'s> {
    /// Resolves the Secrets of the Ingresses, oldest first, and adds their Events.
    pub(super) fn new(
        ingresses: &mut [IngressState<'s>],
        claims: &Claims<'_>,
        resolver: &Resolver<'s>,
        proxy: &dyn Proxy,
    ) -> Self {
        let mut all = Self::default();
        let mut owners: HashMap<&str, &str> = HashMap::new();
        for ingress in ingresses.iter_mut().filter(|it| it.spec.canary.is_none()) {
            let IngressState { object, spec, .. } = *ingress;
            let id = &object.id;
            for host in spec.hosts.iter().flatten() {
                owners.entry(host.as_str()).or_insert(id.namespace.as_str());
            }

            let Some(settings) = &spec.client_auth else { continue };
            let pem = match read_ca(id, &settings.secret, resolver, proxy) {
                Ok(pem) => pem,
                Err(error) => {
                    let message = format!("{SECRET_KEY}: {error}; all requests get 403");
                    ingress.warn(Problem::new("AccessDenied", message));
                    all.failed.insert(id);
                    continue;
                }
            };

            for host in spec.hosts.iter().map(Option::as_deref) {
                if let Some(name) = host
                    && owners.get(name).copied() == Some(id.namespace.as_str())
                    && claims.check_routes(&id.namespace, host).is_ok()
                    && claims.check_listeners(HTTPS_PORT, host).is_ok()
                {
                    let ca = client_ca(name, pem, settings);
                    all.hosts.entry(name).or_insert(ProtectedHost { ingress: id, settings, ca });
                }
                if !all.satisfies(host, settings) {
                    ingress.warn(conflict(host));
                }
            }
        }
        all
    }

    /// The key of the annotation, if the Secret of this Ingress cannot be used.
    pub(super) fn failure(&self, ingress: &Id) -> Option<&'static str> {
        self.failed.contains(ingress).then_some(SECRET_KEY)
    }

    /// The Ingress whose CA must have signed the certificates of all clients of `host`.
    pub(super) fn verifier(&self, host: &str) -> Option<&'s Id> {
        self.hosts.get(host).filter(|it| it.requires_certificate()).map(|it| it.ingress)
    }

    fn satisfies(&self, host: Option<&str>, wanted: &ClientAuth) -> bool {
        let host = host.and_then(|host| self.hosts.get(host));
        wanted.verification == Verification::Off || host.is_some_and(|it| it.satisfies(wanted))
    }

    /// Makes a rule of `ingress` require the handshake of its host, and sets the `ssl-client-`
    /// headers. Denies the rule if the host lacks the verification that the Ingress asks for.
    pub(super) fn protect(&self, ingress: &IngressState<'_>, host: Option<&str>, rule: &mut Rule) {
        let id = &ingress.object.id;
        let own = ingress.spec.client_auth.as_ref();
        if self.failed.contains(id) || own.is_some_and(|own| !self.satisfies(host, own)) {
            rule.filters.get_or_insert_default().access.push(deny_all(id));
            return;
        }

        // An optional certificate restricts nothing, so the host's other Ingresses keep serving
        // plain HTTP and clients without a server name.
        let protected = host
            .and_then(|host| self.hosts.get(host))
            .filter(|host| host.requires_certificate() || own.is_some());
        let Some(ProtectedHost { settings, ca: Some(ca), .. }) = protected else {
            return self.clear_headers(ingress, host, rule);
        };

        let passes_certificate =
            settings.passes_certificate || own.is_some_and(|own| own.passes_certificate);
        set_headers(rule, headers(passes_certificate));
        rule.filters.get_or_insert_default().access.push(Access {
            policy: id.to_string(),
            allows_others: true,
            is_before_authentication: true,
            client_auth: Some(ca.id),
            ..Access::default()
        });
    }

    /// Whether the rules of `host` can get requests for a host with `auth-tls-secret`. Unless that
    /// host requires a certificate, its unmatched requests reach wildcards and paths without a host.
    fn is_reached_from_protected(&self, host: Option<&str>) -> bool {
        let suffix = host.map_or(Some(""), |host| host.strip_prefix('*'));
        let falls_through = |suffix: &str| {
            let mut hosts = self.hosts.iter();
            hosts.any(|(name, it)| !it.requires_certificate() && name.ends_with(suffix))
        };

        host.is_some_and(|host| self.hosts.contains_key(host)) || suffix.is_some_and(falls_through)
    }

    /// Removes the `ssl-client-` headers in a rule that verifies no client, if the Ingress or the
    /// host of a request can have `auth-tls-secret`.
    pub(super) fn clear_headers(
        &self,
        ingress: &IngressState<'_>,
        host: Option<&str>,
        rule: &mut Rule,
    ) {
        if !self.is_reached_from_protected(host) && ingress.spec.client_auth.is_none() {
            return;
        }

        let names = HEADERS.iter().flat_map(|(name, _)| spellings(name));
        let request = names.map(|name| (name, Template::default())).collect();
        set_headers(rule, HeaderTemplate { request, ..HeaderTemplate::default() });
    }

    /// The TLS settings by server name. Other hosts are exempt from those of a wildcard.
    pub(super) fn tls_settings(
        &self,
        ingresses: &[IngressState<'s>],
        listeners: &[Listener],
    ) -> Vec<HostClientAuth> {
        let mut names: BTreeMap<&str, Option<ClientCa>> = BTreeMap::new();
        if self.hosts.keys().any(|host| host.starts_with('*')) {
            let mains = ingresses.iter().filter(|it| it.spec.canary.is_none());
            let of_ingresses = mains.flat_map(|it| &it.spec.hosts);
            let secure = listeners.iter().filter(|it| it.port == HTTPS_PORT);
            let all = of_ingresses.chain(secure.map(|it| &it.hostname)).flatten();
            names.extend(all.map(|name| (name.as_str(), None)));
        }
        names.extend(self.hosts.iter().map(|(name, host)| (*name, host.ca.clone())));

        let names = names.into_iter();
        names
            .map(|(name, ca)| HostClientAuth { port: HTTPS_PORT, hostname: name.into(), ca })
            .collect()
    }
}

fn read_ca<'s>(
    ingress: &Id,
    secret: &Id,
    resolver: &Resolver<'s>,
    proxy: &dyn Proxy,
) -> Result<&'s str, SecretError> {
    if secret.namespace != ingress.namespace {
        return Err(SecretError::OtherNamespace);
    }

    let kinds = [Kind::Secret, Kind::OpaqueSecret];
    let object = kinds.into_iter().find_map(|kind| resolver.get(kind, secret));
    let Some(Content::KeyPair { ca: Some(ca), .. } | Content::Credentials(_, _, Some(ca))) =
        object.map(|it| &it.content)
    else {
        return Err(SecretError::Missing(secret.clone()));
    };
    if ca.has_crl {
        return Err(SecretError::RevocationList(secret.clone()));
    }

    proxy
        .check_authorities(&ca.pem)
        .map_err(|error| SecretError::Invalid(secret.clone(), error))?;
    Ok(&ca.pem)
}

fn client_ca(host: &str, pem: &str, settings: &ClientAuth) -> Option<ClientCa> {
    let ClientAuth { verification, max_intermediates, .. } = *settings;

    (verification != Verification::Off).then(|| ClientCa {
        id: ClientAuthId(ID_HASHER.hash_one((host, pem, verification, max_intermediates))),
        pem: pem.into(),
        is_optional: verification == Verification::Optional,
        max_intermediates,
    })
}

fn conflict(host: Option<&str>) -> Problem {
    let reason = match host {
        Some(host) => format!("an older Ingress or a Gateway decides on the client CA of {host}"),
        None => "paths without a host cannot have a client CA".into(),
    };
    Problem::new("AccessDenied", format!("{SECRET_KEY}: {reason}; these requests get 403"))
}

/// Sets request headers for the backend of a rule, and for its `auth-url`, which precedes all filters.
fn set_headers(rule: &mut Rule, headers: HeaderTemplate) {
    let filters = rule.filters.get_or_insert_default();
    for forward in filters.auth.iter_mut().filter_map(|auth| auth.forward.as_mut()) {
        forward.request_headers.extend_from_slice(&headers.request);
    }

    filters.list.insert(0, Filter::HeaderTemplate(headers));
}

/// The request headers about the certificate. An empty value removes the client's own header.
fn headers(passes_certificate: bool) -> HeaderTemplate {
    let mut headers = HeaderTemplate::default();
    for (name, field) in HEADERS {
        let mut value = Template::default();
        if passes_certificate || field != CertificateField::EscapedPem {
            value.0.push(Part::Variable(Variable::ClientCertificate(field)));
        }
        headers.request.push((name.into(), value));
    }
    headers
}

/// The names that a backend could take for the header `name`. CGI treats `_` as `-`.
fn spellings(name: &str) -> Vec<String> {
    let Some((word, rest)) = name.split_once('-') else { return vec![name.to_owned()] };

    let tails = spellings(rest);
    tails.iter().flat_map(|tail| [format!("{word}-{tail}"), format!("{word}_{tail}")]).collect()
}
