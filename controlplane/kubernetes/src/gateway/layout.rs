//! Computes the proxy configuration and the status of every object in one pass over the watched
//! Kubernetes objects.

use std::sync::Arc;

use controlplane::DocumentSource;
use controlplane::mesh::ViewDocument;
use documents::compile::{AuthSources, BackendTls};
use documents::resources::model::Id;
use documents::{Loaded, Summary};
use routing::config::input::ConfigInput;
use routing::config::{Protocol, ProxySettings};

use super::auth_services::use_service_backends;
use super::backends::{BackendPorts, Backends};
use super::ingresses::add_ingresses;
use super::listeners::Listeners;
use super::routes::Routes;
use super::{ProxyError, Settings, UnavailablePorts};
use crate::kind::Kind;
use crate::objects::Content;
use crate::policies::Policies;
use crate::status::{Problem, Report};
use crate::store::{Resolver, Store};

/// The proxy configuration and object statuses that result from resolving all references. Invalid
/// objects are left out.
pub(super) struct Layout<'s> {
    input: ConfigInput,
    pub(super) listeners: Listeners<'s>,
    backend_tls: Vec<BackendTls>,
    auth: AuthSources,
    pub(super) backend_ports: BackendPorts,
    proxy_settings: ProxySettings,
    session_key: String,
    /// The served routes and all valid policies and filters, as configuration documents.
    documents: Arc<[Arc<ViewDocument>]>,
    /// The desired statuses of all Kubernetes objects except Gateways.
    reports: Vec<Report>,
}

impl<'s> Layout<'s> {
    pub(super) fn new(resolver: &Resolver<'s>, settings: &Settings) -> Self {
        let (store, mut policies) = (resolver.store, Policies::resolve(resolver));
        let mut reports = std::mem::take(&mut policies.reports);
        let mut limits = std::mem::take(&mut policies.limits);
        let mut listeners = Listeners::new(resolver, settings, &mut reports);
        let backends = Backends::new(resolver, &policies, &settings.options);
        let mut routes = Routes::new(resolver, &policies, backends);
        for route in store.oldest_first(&Kind::ROUTES) {
            reports.extend(routes.add(route, &mut listeners));
        }
        reports.extend(add_ingresses(&mut routes, &mut listeners, &mut limits, settings));
        reports.extend(routes.backends.reports());
        let Routes { mut backends, mut inputs, served, tcp_backends, .. } = routes;
        for route in &mut inputs {
            let is_tcp =
                route.listeners.iter().any(|it| listeners.inputs[*it].protocol != Protocol::Http);
            route.rules.iter_mut().for_each(|rule| backends.enforce_service_auth(rule, is_tcp));
        }
        if settings.options.mesh.is_some() {
            use_service_backends(resolver, &mut inputs, &mut backends);
        }
        // Only TCP connections get a PROXY header, so the health checks of other backends send none.
        for (position, backend) in backends.inputs.iter_mut().enumerate() {
            backend.announces.take_if(|_| !tcp_backends.contains(&position));
        }
        let mut auth =
            AuthSources::collect(&inputs, &mut backends.inputs, |id| resolver.credentials(id));
        backends.tls.append(&mut auth.backend_tls);
        let kinds = [
            Kind::AccessPolicy,
            Kind::AuthPolicy,
            Kind::RateLimitPolicy,
            Kind::TrafficPolicy,
            Kind::HttpFilter,
        ];
        let listed = served.into_iter().chain(store.oldest_first(&kinds));
        Self {
            input: ConfigInput {
                generation: 0,
                listeners: std::mem::take(&mut listeners.inputs),
                routes: inputs,
                backends: backends.inputs,
                limits,
            },
            listeners,
            backend_tls: backends.tls,
            auth,
            backend_ports: backends.ports,
            proxy_settings: proxy_settings(store, &settings.namespace, &mut reports),
            session_key: session_key(resolver, &settings.namespace).unwrap_or_default(),
            documents: listed.filter_map(|object| object.document.clone()).collect(),
            reports,
        }
    }

    /// Compiles the proxy configuration. The proxy assigns its version number later.
    pub(super) fn compile(&mut self) -> Result<(Loaded, DocumentSource), ProxyError> {
        let input = std::mem::take(&mut self.input);
        let config = input.compile().map_err(|error| ProxyError(error.to_string()))?;
        let summary = Summary {
            documents: self.documents.len(),
            routes: input.routes.len(),
            rules: config.rules() as usize,
            backends: input.backends.len(),
            limits: input.limits.len(),
            ..Summary::default()
        };
        let mut loaded = Loaded::of(config);
        loaded.summary = summary;
        loaded.proxy_settings = self.proxy_settings;
        loaded.certificates = self.listeners.certificates.clone();
        loaded.host_client_auth = std::mem::take(&mut self.listeners.host_client_auth);
        loaded.backend_tls = std::mem::take(&mut self.backend_tls);
        loaded.auth = std::mem::take(&mut self.auth);
        loaded.session_key = std::mem::take(&mut self.session_key);
        loaded.passthrough_ports = std::mem::take(&mut self.listeners.passthrough_ports);
        Ok((loaded, DocumentSource::Kubernetes(self.documents.clone())))
    }

    pub(super) fn into_reports(
        mut self,
        outcome: &Result<UnavailablePorts, ProxyError>,
    ) -> Vec<Report> {
        self.reports.extend(self.listeners.reports(outcome));
        self.reports
    }
}

/// The ProxySettings named `default` in the controller's namespace.
fn proxy_settings(store: &Store, namespace: &str, reports: &mut Vec<Report>) -> ProxySettings {
    let id = Id { namespace: namespace.into(), name: "default".into() };
    let Some(object) = store.get(Kind::ProxySettings, &id) else { return ProxySettings::default() };
    let (settings, problem) = match &object.content {
        Content::ProxySettings(settings) => (**settings, None),
        Content::Invalid(reason) => {
            (ProxySettings::default(), Some(Problem::new("Invalid", reason)))
        }
        _ => (ProxySettings::default(), None),
    };
    reports.push(Report::accepted(object, problem));
    settings
}

/// The secret key for session persistence: the UID of the gateway's namespace, which is random,
/// known to all replicas, and unknown to clients.
fn session_key(resolver: &Resolver<'_>, namespace: &str) -> Option<String> {
    let id = Id { namespace: String::new(), name: namespace.into() };
    let Content::Namespace { uid, .. } = &resolver.get(Kind::Namespace, &id)?.content else {
        return None;
    };
    Some(uid.clone())
}
