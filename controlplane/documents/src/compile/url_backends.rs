//! Builds the backends that routes name by `url` instead of by a Service.

use std::collections::HashMap;

use routing::config::input::Backend;

use super::BackendTls;
use crate::resources::backend_url::{BackendUrl, Security, Upstream};
use crate::resources::model::{BackendRef, HttpRoute, Model, RouteRule};
use crate::resources::{Diagnostic, SourceLocation};

fn references(route: &HttpRoute) -> impl Iterator<Item = &BackendRef> {
    route.rules.iter().flat_map(RouteRule::references)
}

/// Each `url` in the routes with its source location, in the order of the files.
fn urls(model: &Model) -> impl Iterator<Item = (&BackendUrl, &SourceLocation)> {
    let http = model.routes.iter().filter(|route| route.has_urls).flat_map(|it| references(it));
    let all = http.chain(model.tcp_routes.iter().flat_map(|route| &route.backends));
    all.filter_map(|reference| Some((reference.url.as_deref()?, &reference.name.location)))
}

/// The `url` backends of a configuration, collected in one pass over its routes.
pub(crate) struct UrlBackends<'m> {
    /// Each URL that is no directory, once, in the order of the files. Of several references to a
    /// URL, this has the one with the strictest `connectionReuse`.
    pub(super) distinct: Vec<&'m BackendUrl>,
    /// The upstream and the source location of every `url`.
    pub(crate) locations: Vec<(Upstream, SourceLocation)>,
}

impl<'m> UrlBackends<'m> {
    pub(crate) fn of(model: &'m Model) -> Self {
        let mut distinct: Vec<&BackendUrl> = Vec::new();
        let mut positions = HashMap::new();
        let mut locations = Vec::new();

        for (url, location) in urls(model) {
            locations.push((url.upstream.clone(), location.clone()));
            if url.directory().is_some() {
                continue;
            }

            let position = *positions.entry(&url.name).or_insert(distinct.len());
            match distinct.get_mut(position) {
                Some(earlier) if earlier.reuse < url.reuse => *earlier = url,
                Some(_) => {}
                None => distinct.push(url),
            }
        }

        Self { distinct, locations }
    }
}

/// Reports `url` backends in mesh routes (those whose parent is a Service), since sidecars can only
/// forward to Services.
pub(super) fn check_mesh(model: &Model, faults: &mut Vec<Diagnostic>) {
    let http = model.routes.iter().filter(|route| !route.services.is_empty());
    let tcp = model.tcp_routes.iter().filter(|route| !route.services.is_empty());
    let all = http.flat_map(|route| references(route)).chain(tcp.flat_map(|route| &route.backends));
    for reference in all.filter(|reference| reference.url.is_some()) {
        let text =
            format!("{}.url: a route of a Service needs a Service as its backend", reference.path);
        faults.push(Diagnostic::new(&reference.name.location, text));
    }
}

pub(super) fn backend(url: &BackendUrl) -> Backend {
    let is_http2 = url.security == Security::H2c;
    let mut backend =
        Backend { name: url.name.clone(), is_http2, reuse: url.reuse, ..Backend::default() };
    match &url.upstream {
        Upstream::Address(address) => backend.endpoints.push(*address),
        Upstream::Name(name, port) => backend.names.push((name.clone(), port.unwrap_or(0))),
        Upstream::Socket(_) | Upstream::Directory(_) => {} // the backend's name has the path
    }
    backend
}

pub(super) fn tls(url: &BackendUrl) -> Option<BackendTls> {
    let hostname = match &url.security {
        Security::Plain | Security::H2c => return None,
        Security::Address => None,
        Security::Name(name) => Some(name.clone()),
    };
    Some(BackendTls {
        backend: url.name.clone(),
        hostname,
        alternatives: Vec::new(),
        authorities: None,
        verification: url.verification,
    })
}

#[cfg(test)]
mod tests {
    use routing::config::{BackendId, ConnectionReuse};

    use crate::resources::verification::{Fingerprint, Verification};

    fn route(backend_refs: &str) -> String {
        format!(
            "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: r}}\n\
             spec: {{rules: [{{backendRefs: [{backend_refs}]}}]}}\n"
        )
    }

    #[test]
    fn the_strictest_connection_reuse_of_a_url_applies() {
        let text = route(
            "{url: 'http://a'}, {url: 'http://b'}, {url: 'http://a', connectionReuse: never}, \
             {url: 'http://a', connectionReuse: private}",
        );
        let config = crate::load_text("test", &text, 1).expect("a valid route").config;

        let policies = [0, 1].map(|n| config.backend(BackendId(n)).reuse());
        assert_eq!(policies, [ConnectionReuse::Never, ConnectionReuse::Shared]);
    }

    #[test]
    fn each_reference_to_a_url_keeps_its_own_verification() {
        let text = route(&format!(
            "{{url: 'https://a', tls: {{insecureSkipVerify: true}}}}, {{url: 'https://a'}}, \
             {{url: 'https://a', tls: {{certificateSHA256: '{}'}}}}",
            "0a".repeat(32)
        ));
        let loaded = crate::load_text("test", &text, 1).expect("a valid route");

        let checks: Vec<_> = loaded.backend_tls.iter().map(|it| it.verification).collect();
        let pinned = Verification::Pinned(Fingerprint([10; 32]));
        assert_eq!(checks, [Verification::Skipped, Verification::Authorities, pinned]);
        assert!(loaded.warnings.iter().any(|it| it.to_string().contains("insecureSkipVerify")));
    }

    #[test]
    fn connection_reuse_needs_a_url() {
        let text = route("{name: a, port: 80, connectionReuse: never}");
        let Err(errors) = crate::load_text("test", &text, 1) else { panic!("it was accepted") };

        assert!(errors.iter().any(|it| it.to_string().contains("connectionReuse: needs url")));
    }
}
