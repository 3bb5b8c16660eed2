//! The listeners and certificates of Ingresses, and the hosts that they may claim.
//!
//! All Ingresses share one listener without a hostname on port 80, and one on port 443. An Ingress
//! must not be able to take a hostname from a Gateway's listener, or from a route of another
//! namespace.

use std::collections::{BTreeMap, HashMap, HashSet};

use documents::compile::common_hostname;
use documents::resources::model::Id;
use routing::config::{Protocol, input};
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;

use super::Settings;
use super::ingress_client_auth::ProtectedHosts;
use super::listener::{ServerTls, Transport};
use super::listeners::Listeners;
use crate::kind::Kind;
use crate::objects::{Content, Ingress, IngressTls, Object, Verification};
use crate::status::Problem;
use crate::store::Resolver;

const HTTP_PORT: u16 = 80;
pub(super) const HTTPS_PORT: u16 = 443;

/// An Ingress of a served IngressClass, with the problems found when resolving it against other
/// objects.
pub(super) struct IngressState<'s> {
    pub(super) object: &'s Object,
    pub(super) spec: &'s Ingress,
    pub(super) warnings: Vec<Problem>,
}

impl IngressState<'_> {
    pub(super) fn warn(&mut self, problem: Problem) {
        if !self.warnings.contains(&problem) {
            self.warnings.push(problem);
        }
    }
}

/// The hostnames claimed by Gateway API routes and listeners, which Ingresses must not take over.
pub(super) struct Claims<'s> {
    /// The Gateway API routes by hostname, which may be a wildcard.
    routes: HashMap<&'s str, Vec<&'s Object>>,
    /// Routes without hostnames on a listener shared with Ingresses. Excludes listeners that are
    /// open to all namespaces.
    catch_all_routes: Vec<&'s Object>,
    /// The port, hostname and name of each Gateway listener that has a hostname and uses a port
    /// that Ingresses also use.
    listeners: Vec<(u16, String, String)>,
}

impl<'s> Claims<'s> {
    /// Collects the hostnames that Gateway API objects use, which Ingresses must not take over.
    /// `inputs` are the proxy routes built from the `served` objects.
    pub(super) fn new(
        served: &[&'s Object],
        inputs: &[input::Route],
        listeners: &Listeners<'_>,
    ) -> Self {
        let of_gateways = listeners.gateways.values().flat_map(|gateway| &gateway.listeners);
        let restricted: HashSet<usize> = of_gateways
            .filter(|it| [HTTP_PORT, HTTPS_PORT].contains(&it.spec.port) && it.hostname().is_none())
            .filter(|it| it.spec.allowed_routes.namespaces.from != "All")
            .filter_map(|it| it.position)
            .collect();
        let catch_all = served.iter().zip(inputs).filter(|(_, route)| {
            route.hostnames.is_empty() && route.listeners.iter().any(|it| restricted.contains(it))
        });
        let catch_all_routes = catch_all.map(|(object, _)| *object).collect();
        let mut routes: HashMap<_, Vec<_>> = HashMap::new();
        for object in served {
            let Content::Route(route) = &object.content else { continue };
            for name in route.hostnames() {
                routes.entry(name.value.as_str()).or_default().push(*object);
            }
        }
        let shared =
            listeners.inputs.iter().filter(|it| [HTTP_PORT, HTTPS_PORT].contains(&it.port));
        let named = shared.filter_map(|it| Some((it.port, it.hostname.clone()?, it.name.clone())));
        Self { routes, catch_all_routes, listeners: named.collect() }
    }

    /// The Gateway API routes that may receive requests for `host`, including wildcard and
    /// catch-all routes.
    pub(super) fn routes_of(&self, host: Option<&str>) -> Vec<&'s Object> {
        let mut all = self.catch_all_routes.clone();
        let Some(host) = host else { return all };
        let mut names: Vec<_> =
            host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..])).collect();
        names.push(host.into());
        if host.starts_with('*') {
            let covered =
                self.routes.keys().filter(|name| common_hostname(name, Some(host)).is_some());
            names.extend(covered.map(|name| (*name).into()));
        }
        all.extend(
            names.iter().filter_map(|name| self.routes.get(name.as_str())).flatten().copied(),
        );
        all
    }

    /// Checks that an Ingress in `namespace` may use `host`: no Gateway API route of another
    /// namespace may serve that host.
    pub(super) fn check_routes(&self, namespace: &str, host: Option<&str>) -> Result<(), Problem> {
        let routes = self.routes_of(host);
        let Some(route) = routes.iter().find(|it| it.id.namespace != namespace) else {
            return Ok(());
        };
        let (host, kind, id) = (host.unwrap_or("*"), route.kind.name(), &route.id);
        Err(Problem::new("HostConflict", format!("{host} is not served: {kind} {id} has it")))
    }

    /// Checks that no listener of a Gateway gets the requests for the host on this port.
    pub(super) fn check_listeners(&self, port: u16, host: Option<&str>) -> Result<(), Problem> {
        let Some(host) = host else { return Ok(()) };
        let covers =
            |own: u16, name: &str| own == port && common_hostname(host, Some(name)) == Some(host);
        match self.listeners.iter().find(|(own, name, _)| covers(*own, name)) {
            Some((.., listener)) => {
                let message = format!("on port {port}, the listener {listener} gets {host}");
                Err(Problem::new("HostConflict", message))
            }
            None => Ok(()),
        }
    }
}

/// The HTTP and HTTPS listeners that all Ingresses share, and the hosts that use TLS. A host of
/// `None` stands for all hosts.
#[derive(Default)]
pub(super) struct SharedListeners<'s> {
    pub(super) http: Option<usize>,
    https: Option<usize>,
    /// Whether the HTTPS listener and its default certificate belong to a Gateway.
    is_https_of_gateway: bool,
    /// The hosts in `spec.tls` by namespace, even if their certificate is missing.
    declared: HashMap<&'s str, HashSet<Option<&'s str>>>,
    certified: HashSet<Option<&'s str>>,
}

impl<'s> SharedListeners<'s> {
    pub(super) fn open(
        ingresses: &mut [IngressState<'s>],
        (claims, resolver, settings): (&Claims<'_>, &Resolver<'s>, &Settings),
        listeners: &mut Listeners<'s>,
    ) -> Self {
        let (mut shared, fixed) = (Self::default(), &settings.options.fixed_ports);
        let has_default_certificate =
            listeners.certificates.iter().any(|it| it.port == HTTPS_PORT && it.hostname.is_none());
        shared.is_https_of_gateway = has_default_certificate;
        // The oldest Ingress with rules for each host.
        let mut owners: HashMap<&str, &Id> = HashMap::new();
        // A certificate that an Ingress names for a host precedes one that only covers it.
        let mut listed: HashSet<(String, Option<String>)> = HashSet::new();
        for it in ingresses.iter() {
            let hosts = it.spec.tls.iter().flat_map(|tls| &tls.hosts);
            listed.extend(hosts.map(|host| (it.object.id.namespace.clone(), host.clone())));
        }
        for ingress in ingresses {
            let IngressState { object, spec, .. } = *ingress;
            let id = &object.id;
            for host in spec.paths.iter().filter_map(|path| path.host.as_deref()) {
                owners.entry(host).or_insert(id);
            }
            let http = listeners.share(HTTP_PORT, Transport::Http, fixed);
            shared.http = http.map_err(|problem| ingress.warn(problem)).ok();
            for host in spec.paths.iter().map(|path| path.host.as_deref()) {
                claims.check_listeners(HTTP_PORT, host).unwrap_or_else(|it| ingress.warn(it));
            }
            let entries = spec.tls.iter().flat_map(|tls| tls.hosts.iter().map(move |it| (tls, it)));
            let mut unlisted = unlisted_hosts((id, spec), resolver);
            unlisted.retain(|(_, host)| !listed.contains(&(id.namespace.clone(), (*host).clone())));
            let entries = entries.chain(unlisted);
            for (tls, host) in entries.map(|(tls, host)| (tls, host.as_deref())) {
                let mut add = || {
                    claims.check_routes(&id.namespace, host)?;
                    let owner = host.and_then(|host| owners.get(host));
                    if let Some(owner) = owner.filter(|it| it.namespace != id.namespace) {
                        let message =
                            format!("a TLS host is ignored: the older Ingress {owner} has it");
                        return Err(Problem::new("HostConflict", message));
                    }
                    shared.declared.entry(&id.namespace).or_default().insert(host);
                    claims.check_listeners(HTTPS_PORT, host)?;
                    let Some(name) = &tls.secret else { return Ok(()) };
                    if shared.certified.contains(&host) || host.is_none() && has_default_certificate
                    {
                        return Ok(());
                    }
                    let secret = Id { namespace: id.namespace.clone(), name: name.clone() };
                    let pair = key_pair(resolver, settings, secret)?;
                    shared.https = Some(listeners.share(HTTPS_PORT, Transport::Https, fixed)?);
                    shared.certified.insert(host);
                    let hostname = host.map(String::from);
                    listeners.add_certificate((HTTPS_PORT, Protocol::Http), &hostname, Some(&pair));
                    Ok(())
                };
                add().unwrap_or_else(|problem| ingress.warn(problem));
            }
        }
        shared
    }

    /// Whether Ingresses are served on port 443, which a Gateway with client CAs prevents.
    pub(super) fn has_https(&self) -> bool {
        self.https.is_some()
    }

    /// Whether an Ingress of the namespace asks for TLS for this host.
    pub(super) fn wants_tls(&self, namespace: &str, host: Option<&str>) -> bool {
        self.declared.get(namespace).is_some_and(|hosts| covers(hosts, host))
    }

    /// Returns the index of the HTTPS listener if an Ingress has a certificate for `host`. Rules
    /// without a host apply to every host with a certificate, but never use a Gateway's
    /// certificate.
    pub(super) fn https(&self, host: Option<&str>) -> Option<usize> {
        let has_certificate = host.is_none() && !self.is_https_of_gateway
            || covers(&self.certified, host)
            || self.certified.contains(&None);
        self.https.filter(|_| has_certificate)
    }
}

/// The hosts whose unmatched requests could reach only the default backend of an Ingress with rules,
/// which is for its own hosts and for unknown ones.
pub(super) fn closed_hosts<'s>(
    ingresses: &[IngressState<'s>],
    claims: &Claims<'_>,
) -> HashSet<&'s str> {
    let specs = || ingresses.iter().map(|it| it.spec).filter(|spec| spec.canary.is_none());
    let mut with_default = specs().filter(|spec| spec.default_backend.is_some()).peekable();
    let hosts: Option<HashSet<&'s str>> =
        specs().flat_map(|spec| &spec.paths).map(|path| path.host.as_deref()).collect();
    let is_needed =
        with_default.peek().is_some() && with_default.all(|spec| !spec.paths.is_empty());
    // Paths without a host are meant for the unmatched requests of all hosts.
    let hosts = hosts.filter(|_| is_needed).unwrap_or_default();
    let has_wider = |host: &str| {
        let mut wildcards = host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
        wildcards.any(|wider| wider != host && hosts.contains(&*wider))
            || !claims.routes_of(Some(host)).is_empty()
    };
    hosts.iter().copied().filter(|host| !has_wider(host)).collect()
}

/// The hosts that deny all requests because of an unsupported restriction for the whole host, each
/// with the Ingress and the annotation that set it. Only the namespace of a host's oldest Ingress
/// can close it, so that no tenant can shut down the host of another. The aliases of a closed host
/// are closed, too, unless they are hosts of another namespace.
pub(super) fn denied_hosts<'s>(
    ingresses: &[IngressState<'s>],
    has_strict_snippets: bool,
    client_auth: &ProtectedHosts<'_>,
) -> BTreeMap<Option<&'s str>, (&'s Id, &'s str)> {
    let (mut owners, mut denied) = (HashMap::new(), BTreeMap::new());
    let mains = || ingresses.iter().filter(|it| it.spec.canary.is_none());
    for &IngressState { object, spec, .. } in mains() {
        let snippet = spec.routing_snippets.iter().find(|key| key.ends_with("server-snippet"));
        let restriction =
            spec.host_restriction.as_ref().or(snippet.filter(|_| has_strict_snippets));
        let is_required =
            spec.client_auth.as_ref().is_some_and(|it| it.verification == Verification::Required);
        let failure = client_auth.failure(&object.id).filter(|_| is_required);
        let restriction = restriction.map(String::as_str).or(failure);
        for host in spec.hosts.iter().map(Option::as_deref) {
            let owner = *owners.entry(host).or_insert(&object.id.namespace);
            if let Some(key) = restriction
                && *owner == object.id.namespace
            {
                denied.entry(host).or_insert((&object.id, key));
            }
        }
    }
    let mut aliases = BTreeMap::new();
    for &IngressState { object, spec, .. } in mains() {
        let Some(cause) = spec.hosts.iter().find_map(|host| denied.get(&host.as_deref())) else {
            continue;
        };
        for alias in spec.aliases.iter().map(|alias| Some(alias.as_str())) {
            if owners.get(&alias).is_none_or(|owner| **owner == object.id.namespace) {
                aliases.entry(alias).or_insert(*cause);
            }
        }
    }
    aliases.extend(denied);
    aliases
}

/// Whether `hosts` contains `host` or a wildcard that matches it.
fn covers(hosts: &HashSet<Option<&str>>, host: Option<&str>) -> bool {
    let wildcard = host.and_then(|host| Some(format!("*.{}", host.split_once('.')?.1)));
    hosts.contains(&host) || wildcard.is_some_and(|it| hosts.contains(&Some(&*it)))
}

/// The certificate and the key in a Secret. As with ingress-nginx, its type can also be Opaque.
fn pem_files<'s>(resolver: &Resolver<'s>, secret: &Id) -> Option<(&'s [u8], &'s [u8])> {
    let object =
        [Kind::Secret, Kind::OpaqueSecret].into_iter().find_map(|it| resolver.get(it, secret));
    match &object?.content {
        Content::KeyPair { certificate, key, .. }
        | Content::Credentials(_, Some([certificate, key]), _) => Some((certificate, key)),
        _ => None,
    }
}

/// The hosts of an Ingress that `spec.tls` omits, each with the first entry whose certificate covers it.
fn unlisted_hosts<'s>(
    (id, spec): (&Id, &'s Ingress),
    resolver: &Resolver<'s>,
) -> Vec<(&'s IngressTls, &'s Option<String>)> {
    let is_listed = |host: &&Option<String>| spec.tls.iter().any(|tls| tls.hosts.contains(host));
    let is_valid_for = |tls: &IngressTls, host: &str| {
        let secret = Id { namespace: id.namespace.clone(), name: tls.secret.clone()? };
        let leaf = CertificateDer::from_pem_slice(pem_files(resolver, &secret)?.0).ok()?;
        // Only a wildcard in the certificate covers every label.
        let name = ServerName::try_from(host.replace('*', "any-label")).ok()?;
        verify_server_name(&ParsedCertificate::try_from(&leaf).ok()?, &name).ok()
    };
    let with_entry = |host: &'s Option<String>| {
        let name = host.as_deref()?;
        Some((spec.tls.iter().find(|tls| is_valid_for(tls, name).is_some())?, host))
    };
    spec.hosts.iter().filter(|host| !is_listed(host)).filter_map(with_entry).collect()
}

fn key_pair<'s>(
    resolver: &Resolver<'s>,
    settings: &Settings,
    secret: Id,
) -> Result<ServerTls<'s>, Problem> {
    let invalid = |message: String| Problem::new("InvalidCertificateRef", message);
    let Some((certificate, key)) = pem_files(resolver, &secret) else {
        return Err(invalid(format!("there is no Secret {secret} with tls.crt and tls.key")));
    };
    (settings.options.proxy.check_key_pair(certificate, key))
        .map_err(|error| invalid(format!("Secret {secret}: {error}")))?;
    Ok(ServerTls { secret, certificate, key, clients: None })
}
