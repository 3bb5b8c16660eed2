//! Compiles the model: resolves references and detects conflicts.
//!
//! Reports errors that involve several documents. A reference to an invalid document is not
//! reported, because that document has its own error.
//!
//! The output is deterministic: the same documents in the same order give the same bytes.

mod access;
mod auth;
mod auth_gaps;
mod auth_warnings;
mod backend_tls;
mod backends;
mod certificates;
mod destinations;
mod early_limits;
mod enqueue;
mod extensions;
mod gateway_policies;
mod guard_warnings;
pub(crate) mod jobs;
mod limits;
mod listener_index;
mod listeners;
mod mesh;
mod mesh_warnings;
mod named_rules;
mod overlaps;
mod resolved;
mod rewrite_warnings;
mod routes;
mod script_index;
mod traffic;
mod url_backends;
mod warnings;

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};

pub use auth::{AuthSources, credentials_in, entry_errors};
pub use backend_tls::BackendTls;
pub(crate) use backend_tls::backend_tls;
pub use backends::backend;
pub(crate) use certificates::certificates;
pub use certificates::{CertificateSource, ClientCa, HostClientAuth, ListenerCertificate};
pub use extensions::{Extensions, resolve_extensions};
pub use gateway_policies::{GatewayPolicies, ListenerPolicies};
pub use listeners::common as common_hostname;
pub(crate) use resolved::ResolvedRoutes;
pub use rewrite_warnings::rewrite_warnings;
pub use routes::lay_out_rule;
pub(crate) use url_backends::UrlBackends;
pub(crate) use warnings::{Conflict, conflicts};

use routing::config::input::{Backend, ConfigInput, Route};
use routing::config::{CompiledConfig, MAX_CANDIDATES};

use crate::example::Example;
use crate::resources::model::Model;
use crate::resources::{Diagnostic, DocumentIndex, SourceLocation};

/// Resolves references and compiles `model`.
///
/// `partial` holds documents with errors of their own: their references are checked, and they can
/// be targets. `resolved` caches the routes of earlier configurations; pass `None` if any document
/// has errors.
///
/// # Errors
/// All errors between documents.
pub(crate) fn compile(
    (model, partial): (&Model, &Model),
    urls: &UrlBackends<'_>,
    known: &DocumentIndex,
    generation: u64,
    resolved: Option<&mut ResolvedRoutes>,
) -> Result<(CompiledConfig, Option<Example>, AuthSources), Vec<Diagnostic>> {
    let mut faults = Vec::new();
    let listeners = listeners::Listeners::of(model, partial, known, &mut faults);
    let policies = traffic::by_service(model, partial, known, &mut faults);
    let backends = backends::Backends::of(model, partial, urls, known, &policies, &mut faults);
    let limits = limits::Limits::of(model, partial, known, &mut faults);
    let access = access::AccessRules::of(model, partial, known, &mut faults);
    let auth = auth::AuthRules::of(model, partial, known, &mut faults);
    let of_gateways = GatewayPolicies::of(model, &listeners, known, &mut faults);
    let extensions = Extensions::of(model);
    let context = routes::Context {
        known,
        listeners: &listeners,
        backends: &backends,
        access: &access,
        auth: &auth,
        extensions: &extensions,
    };
    let mut own = ResolvedRoutes::default();
    let resolved = resolved.unwrap_or(&mut own);
    resolved.follow_urls(&backends.urls);
    let all = resolved.follow(model, listeners.implicit, |route| {
        routes::resolve(route, &context, limits.for_route(route), &mut faults)
    });
    let mut routes: Vec<&Route> = all.iter().map(|it| &*it.route).collect();
    for route in &partial.routes {
        routes::resolve(route, &context, &[], &mut faults);
    }
    check_size(model, &routes, &mut faults);
    named_rules::check((model, partial), &routes, &mut faults);
    let enqueue::References { signing_keys, task_body_limits } =
        enqueue::resolve(model, &routes, known, &mut faults);
    mesh::check(model, known, &mut faults);
    auth_gaps::check(model, &mut faults);
    early_limits::check(model, &mut faults);
    url_backends::check_mesh(model, &mut faults);
    // Routes of Services are checked here, and applied by sidecars.
    let mut documents = model.routes.iter();
    routes.retain(|_| documents.next().is_some_and(|route| !route.is_mesh_only()));
    let mut split = Vec::with_capacity(routes.len());
    routes.into_iter().for_each(|route| of_gateways.split(Cow::Borrowed(route), &mut split));
    let mut routes: Vec<&Route> = split.iter().map(|route| &**route).collect();
    let mut taken = HashMap::new();
    let tcp_routes = model.tcp_routes.iter();
    let tcp_routes: Vec<Route> = tcp_routes
        .map(|route| routes::resolve_tcp(route, &context, &mut taken, &mut faults))
        .filter(|route| !route.listeners.is_empty())
        .collect();
    routes.extend(&tcp_routes);
    for route in &partial.tcp_routes {
        routes::resolve_tcp(route, &context, &mut taken, &mut faults);
    }
    if !faults.is_empty() {
        resolved.forget();
        return Err(faults);
    }
    let mut backends = backends.inputs;
    keep_proxy_protocol_for(&tcp_routes, &mut backends);
    let sources =
        AuthSources::collect(routes.iter().copied(), &mut backends, |id| credentials_in(model, id));
    let sources = AuthSources { signing_keys, task_body_limits, ..sources };
    let input = ConfigInput {
        generation,
        listeners: listeners.inputs,
        routes: Vec::new(), // borrowed from the cache, and passed separately
        backends,
        limits: limits.inputs,
    };
    let config = input.compile_with(&routes).map_err(|reason| {
        let text = format!("cannot be compiled: {reason}");
        vec![Diagnostic::new(&SourceLocation::file("configuration"), text)]
    })?;
    let example = Example::of(&input, &routes, &config);
    Ok((config, example, sources))
}

/// Disables the PROXY protocol on backends that no TCP route uses, so that their health checks send
/// no PROXY header.
fn keep_proxy_protocol_for(tcp_routes: &[Route], backends: &mut [Backend]) {
    let rules = tcp_routes.iter().flat_map(|route| &route.rules);
    let used: HashSet<usize> =
        rules.flat_map(|rule| &rule.backends).filter_map(|(_, it)| *it).collect();
    for (index, backend) in backends.iter_mut().enumerate() {
        backend.announces = backend.announces.filter(|_| used.contains(&index));
    }
}

/// Reports the first route at which the total number of matches, counted per hostname and listener,
/// exceeds the routing table's limit. `routes` is parallel to `model.routes`.
fn check_size(model: &Model, routes: &[&Route], faults: &mut Vec<Diagnostic>) {
    let mut sum = 0usize;
    for (route, laid_out) in model.routes.iter().zip(routes) {
        sum = sum.saturating_add(laid_out.candidates());
        if sum > MAX_CANDIDATES {
            let text = format!(
                "spec: with this route there are {sum} matches, each counted for every hostname \
                 and listener of its route; expected at most {MAX_CANDIDATES}"
            );
            return faults.push(Diagnostic::new(&route.location, text));
        }
    }
}
