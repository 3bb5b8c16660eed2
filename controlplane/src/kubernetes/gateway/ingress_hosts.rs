//! The listeners and certificates of Ingresses, and the hosts that they may claim.
//!
//! All Ingresses share one listener without a hostname on port 80, and one on port 443. Whoever may
//! create an Ingress must not take a hostname from a Gateway's listener, or from the route of another
//! namespace.

use std::collections::{HashMap, HashSet};

use routing::config::Protocol;

use super::Settings;
use super::listener::{ServerTls, Transport};
use super::listeners::Listeners;
use crate::compile::common_hostname;
use crate::kubernetes::kind::Kind;
use crate::kubernetes::objects::{Content, Ingress, Object};
use crate::kubernetes::status::Problem;
use crate::kubernetes::store::Resolver;
use crate::resources::model::Id;

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// An Ingress of one of our classes, with the problems that it has among the other objects.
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

/// The hostnames of Gateway API objects.
pub(super) struct Claims<'s> {
    /// The routes that name a host, including wildcards.
    routes: HashMap<&'s str, Vec<&'s Object>>,
    /// The port, hostname and name of each listener with a hostname on one of our ports.
    listeners: Vec<(u16, String, String)>,
}

impl<'s> Claims<'s> {
    pub(super) fn new(served: &[&'s Object], listeners: &Listeners<'_>) -> Self {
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
        Self { routes, listeners: named.collect() }
    }

    /// Checks that no route of another namespace has the host.
    pub(super) fn check_routes(&self, namespace: &str, host: Option<&str>) -> Result<(), Problem> {
        let Some(host) = host else { return Ok(()) };
        let mut names: Vec<_> =
            host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..])).collect();
        names.push(host.into());
        if host.starts_with('*') {
            let covered =
                self.routes.keys().filter(|name| common_hostname(name, Some(host)).is_some());
            names.extend(covered.map(|name| (*name).into()));
        }
        let routes = names.iter().filter_map(|name| self.routes.get(name.as_str())).flatten();
        match routes.filter(|it| it.id.namespace != namespace).min_by_key(|it| &it.id) {
            Some(route) => {
                let (kind, id) = (route.kind.name(), &route.id);
                Err(Problem::new(
                    "HostConflict",
                    format!("{host} is not served: {kind} {id} has it"),
                ))
            }
            None => Ok(()),
        }
    }

    /// Checks that no listener of a Gateway gets the requests for the host on this port.
    fn check_listeners(&self, port: u16, host: Option<&str>) -> Result<(), Problem> {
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

/// The positions of the shared listeners, and the hosts that use TLS. `None` stands for all hosts.
#[derive(Default)]
pub(super) struct SharedListeners<'s> {
    pub(super) http: Option<usize>,
    https: Option<usize>,
    /// The hosts in `spec.tls`, even if their certificate is missing.
    declared: HashSet<Option<&'s str>>,
    certified: HashSet<Option<&'s str>>,
}

impl<'s> SharedListeners<'s> {
    pub(super) fn open(
        ingresses: &mut [IngressState<'s>],
        (claims, resolver, settings): (&Claims<'_>, &Resolver<'s>, &Settings),
        listeners: &mut Listeners<'s>,
    ) -> Self {
        let (mut shared, fixed) = (Self::default(), &settings.options.fixed_ports);
        let of_gateway = listeners.certificates.iter().filter(|it| it.port == HTTPS_PORT);
        let has_default_certificate = of_gateway.into_iter().any(|it| it.hostname.is_none());
        for ingress in ingresses {
            let (id, spec) = (&ingress.object.id, ingress.spec);
            let http = listeners.share(HTTP_PORT, Transport::Http, fixed);
            shared.http = http.map_err(|problem| ingress.warn(problem)).ok();
            for host in spec.paths.iter().map(|path| path.host.as_deref()) {
                claims.check_listeners(HTTP_PORT, host).unwrap_or_else(|it| ingress.warn(it));
            }
            let entries = spec.tls.iter().flat_map(|tls| tls.hosts.iter().map(move |it| (tls, it)));
            for (tls, host) in entries.map(|(tls, host)| (tls, host.as_deref())) {
                let mut add = || {
                    claims.check_routes(&id.namespace, host)?;
                    shared.declared.insert(host);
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

    /// Whether an Ingress asks for TLS for this host.
    pub(super) fn wants_tls(&self, host: Option<&str>) -> bool {
        host.is_some() && covers(&self.declared, host) || self.declared.contains(&host)
    }

    /// The HTTPS listener for a host, if an Ingress has a certificate for it. Rules without a host
    /// serve all that have one.
    pub(super) fn https(&self, host: Option<&str>) -> Option<usize> {
        let has_certificate =
            host.is_none() || covers(&self.certified, host) || self.certified.contains(&None);
        self.https.filter(|_| has_certificate)
    }
}

/// Whether a set has a host, or the wildcard for its first label.
fn covers(hosts: &HashSet<Option<&str>>, host: Option<&str>) -> bool {
    let wildcard = host.and_then(|host| Some(format!("*.{}", host.split_once('.')?.1)));
    hosts.contains(&host) || wildcard.is_some_and(|it| hosts.contains(&Some(&*it)))
}

fn key_pair<'s>(
    resolver: &Resolver<'s>,
    settings: &Settings,
    secret: Id,
) -> Result<ServerTls<'s>, Problem> {
    let invalid = |message: String| Problem::new("InvalidCertificateRef", message);
    let content = resolver.get(Kind::Secret, &secret).map(|object| &object.content);
    let Some(Content::KeyPair { certificate, key }) = content else {
        return Err(invalid(format!("there is no Secret {secret} of type kubernetes.io/tls")));
    };
    (settings.options.proxy.check_key_pair(certificate, key))
        .map_err(|error| invalid(format!("Secret {secret}: {error}")))?;
    Ok(ServerTls { secret, certificate, key, clients: None })
}
