//! Resolves which Service ports use TLS, and their trust anchors.
//!
//! Reports broken references. The certificates themselves are validated by the code that connects.

use std::collections::HashMap;
use std::sync::Arc;

use super::url_backends::{self, UrlBackends};
use crate::resources::model::{BackendTlsPolicy, Id, Model, Service};
use crate::resources::verification::Verification;
use crate::resources::{Diagnostic, DocumentIndex, SourceLocation};

/// TLS settings for connecting to one Service port.
#[derive(Clone, Debug)]
pub struct BackendTls {
    /// Name of the backend in the compiled configuration.
    pub backend: String,
    /// Name that the server certificate must match; `None` for the address of each endpoint.
    pub hostname: Option<String>,
    /// Subject alternative names (DNS or URI). If not empty, the certificate must have one of them
    /// instead of `hostname`.
    pub alternatives: Vec<String>,
    /// CA certificates in PEM and their source location; `None` for the system's CAs.
    pub authorities: Option<(String, SourceLocation)>,
    /// Whether CAs decide at all. If not, `hostname` is only sent as the server name.
    pub verification: Verification,
}

/// TLS settings of all backends that use TLS.
pub(crate) fn backend_tls(
    model: &Model,
    urls: &UrlBackends<'_>,
    known: &DocumentIndex,
    faults: &mut Vec<Diagnostic>,
) -> Vec<BackendTls> {
    let mut policies: HashMap<(&Id, u16), &BackendTlsPolicy> = HashMap::new();
    for policy in &model.backend_tls_policies {
        for (n, (name, section)) in policy.targets.iter().enumerate() {
            let path = format!("spec.targetRefs[{n}]");
            let id = Id { name: name.value.clone(), ..policy.id.clone() };
            let Some(service) = model.services.iter().find(|service| service.id == id) else {
                if !known.has("Service", &id) {
                    let hint = known.hint("Service", &id);
                    let text = format!("{path}.name: there is no Service {id}{hint}");
                    faults.push(Diagnostic::new(&name.location, text));
                }
                continue;
            };
            let is_target = |port: &str| section.as_ref().is_none_or(|name| name.value == port);
            let ports = service.ports.iter().filter(|port| is_target(&port.name));
            let ports: Vec<u16> = ports.map(|port| port.port).collect();
            if let (true, Some(section)) = (ports.is_empty(), section) {
                let text =
                    format!("{path}.sectionName: Service {id} has no port named {}", section.value);
                faults.push(Diagnostic::new(&section.location, text));
            }
            for port in ports {
                if let Some(first) = policies.insert((&service.id, port), &**policy) {
                    let text = format!(
                        "{path}: port {port} of Service {id} has the BackendTLSPolicy {} already",
                        first.id
                    );
                    faults.push(Diagnostic::new(&name.location, text));
                }
            }
        }
    }
    let ports = |service: &'_ Arc<Service>| {
        let of_port = |(port, is_https): (u16, bool)| {
            let policy = policies.get(&(&service.id, port)).copied();
            (is_https || policy.is_some()).then(|| BackendTls {
                backend: format!("{}:{port}", service.id),
                hostname: policy.map(|policy| policy.hostname.clone()),
                alternatives: policy.map_or_else(Vec::new, |policy| policy.alternatives.clone()),
                authorities: policy.and_then(|policy| authorities(policy, model)),
                verification: Verification::Authorities,
            })
        };
        let ports = service.ports.iter().map(|port| (port.port, port.is_https));
        ports.filter_map(of_port).collect::<Vec<_>>()
    };
    let of_urls = urls.distinct.iter().copied().filter_map(url_backends::tls);
    let all = model.services.iter().flat_map(ports).chain(of_urls).collect();
    for policy in &model.backend_tls_policies {
        check_authorities(policy, model, known, faults);
    }
    all
}

fn authorities(policy: &BackendTlsPolicy, model: &Model) -> Option<(String, SourceLocation)> {
    let id = Id { name: policy.authorities.as_ref()?.value.clone(), ..policy.id.clone() };
    let map = model.config_maps.iter().find(|map| map.id == id)?;
    // A missing ca.crt is reported separately. Until then no CA is trusted.
    Some((map.authorities.clone().unwrap_or_default(), map.location.clone()))
}

fn check_authorities(
    policy: &BackendTlsPolicy,
    model: &Model,
    known: &DocumentIndex,
    faults: &mut Vec<Diagnostic>,
) {
    let Some(name) = &policy.authorities else { return };
    let id = Id { name: name.value.clone(), ..policy.id.clone() };
    let path = "spec.validation.caCertificateRefs[0].name";
    let text = match model.config_maps.iter().find(|map| map.id == id) {
        Some(map) if map.authorities.is_some() => return,
        Some(_) => format!("{path}: ConfigMap {id} has no ca.crt"),
        None if known.has("ConfigMap", &id) => return,
        None => format!("{path}: there is no ConfigMap {id}{}", known.hint("ConfigMap", &id)),
    };
    faults.push(Diagnostic::new(&name.location, text));
}
