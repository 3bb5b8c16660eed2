//! Finds the Services that the URLs of forward authentication name. A gateway in the mesh calls
//! their endpoints as it does for a route, so that their sidecars see its identity.

use documents::resources::backend_url::{BackendUrl, Security, Upstream};
use documents::resources::model::{Id, ServicePort};
use routing::config::auth::Auth;
use routing::config::input::Route;

use super::backends::Backends;
use crate::kind::Kind;
use crate::objects::{BackendTransport, Content, Object, PolicyRules, Service};
use crate::store::Resolver;

/// Replaces each URL of forward authentication that names a Service with the Service's backend.
/// Other URLs keep a backend of their own, which is resolved by DNS.
pub(super) fn use_service_backends<'s>(
    resolver: &Resolver<'s>,
    routes: &mut [Route],
    backends: &mut Backends<'_, 's>,
) {
    let rules = routes.iter_mut().flat_map(|route| &mut route.rules);
    for auth in rules.flat_map(|rule| &mut rule.filters).flat_map(|filters| &mut filters.auth) {
        if let Some(forward) = &mut auth.forward
            && let Some((service, port)) = service_port(resolver, &forward.origin)
            && may_call(resolver, &auth.policy, &forward.origin, &service.model.id)
            && let Some((index, _)) = backends.add_port(service, port, BackendTransport::default())
        {
            forward.origin = backends.inputs[index].name.clone();
        }
    }
}

/// The Service port of a URL without TLS, if the port has the URL's version of HTTP.
fn service_port<'s>(resolver: &Resolver<'s>, url: &str) -> Option<(&'s Service, &'s ServicePort)> {
    let url = BackendUrl::parse(url, false).ok()?;
    let Upstream::Name(host, Some(number)) = &url.upstream else { return None };
    let labels: Vec<_> = host.splitn(3, '.').collect();
    let ([name, namespace] | [name, namespace, "svc" | "svc.cluster.local" | "svc.cluster.local."]) =
        labels[..]
    else {
        return None;
    };
    let service = resolver.service(&Id { namespace: namespace.into(), name: name.into() }).ok()?;
    let port = service.model.ports.iter().find(|port| port.port == *number)?;
    let security = if port.is_http2 { Security::H2c } else { Security::Plain };
    (url.security == security).then_some((service, port))
}

/// Whether the Ingress or AuthPolicy `namespace/name` may use the gateway's identity to call a
/// Service. As for a route, another namespace must allow that with a ReferenceGrant.
fn may_call(resolver: &Resolver<'_>, caller: &str, origin: &str, service: &Id) -> bool {
    let (namespace, name) = caller.split_once('/').unwrap_or_default();
    let id = Id { namespace: namespace.into(), name: name.into() };
    // The caller's kind is not known here. If both kinds have this name and URL, both need a grant.
    let named = [Kind::Ingress, Kind::AuthPolicy].map(|kind| resolver.store.get(kind, &id));
    let mut callers = named.into_iter().flatten().filter(|it| calls(it, origin)).peekable();
    callers.peek().is_some()
        && callers.all(|object| resolver.permit(object, Kind::Service, service).is_ok())
}

/// Whether an Ingress or AuthPolicy has forward authentication with this origin.
fn calls(object: &Object, origin: &str) -> bool {
    let has_origin = |auth: &Auth| auth.forward.as_ref().is_some_and(|it| it.origin == origin);
    match &object.content {
        Content::Ingress(ingress) => {
            let paths = ingress.paths.iter().chain(&ingress.default_backend);
            paths.flat_map(|path| path.auth.http.iter().chain(&path.auth.https)).any(has_origin)
        }
        Content::Policy(policy) => {
            matches!(&policy.rules, Some(PolicyRules::Auth(it)) if has_origin(&it.auth))
        }
        _ => false,
    }
}
