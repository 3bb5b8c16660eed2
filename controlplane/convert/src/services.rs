//! Writes the backends of converted rules: as a plain URL where possible, or else as a Service with
//! its endpoints.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::net::IpAddr;

use super::model::Backend;
use super::report::{Directive, Report};
use super::yaml::{list, map, quoted};

/// The backends for which a Service is generated, each with the number in its name.
#[derive(Default)]
pub(super) struct Services(HashMap<Backend, usize>);

/// Splits an `http://` URL into host and port. `None` for other schemes.
fn endpoint(url: &str) -> Option<(&str, &str)> {
    let authority = url.strip_prefix("http://")?.trim_end_matches('/');
    let (host, port) = authority
        .rsplit_once(':')
        .filter(|(_, port)| !port.ends_with(']'))
        .unwrap_or((authority, "80"));
    Some((host.trim_matches(['[', ']']), port))
}

impl Backend {
    /// Whether the backend's servers can be the endpoints of one Service, whose endpoints cannot
    /// have weights.
    fn is_uniform(&self) -> bool {
        self.servers
            .iter()
            .all(|(url, weight)| endpoint(url).is_some() && *weight == self.servers[0].1)
    }

    fn connection_reuse(&self) -> Option<String> {
        self.never_reuses.then(|| "never".into())
    }

    /// The field `tls` of the `backendRef` for one of the servers.
    fn tls_of(&self, url: &str) -> Option<String> {
        let is_unverified = self.skips_verification && url.starts_with("https://");
        is_unverified.then(|| "{insecureSkipVerify: true}".into())
    }

    /// The number of retries with which a request can reach each server, if its rule needs any.
    pub(super) fn retries(&self) -> Option<usize> {
        let is_needed = self.retries_elsewhere && self.servers.len() > 1 && !self.is_uniform();
        is_needed.then(|| self.servers.len() - 1)
    }

    /// Reports the features that are lost if the backend's servers cannot form one Service.
    pub(super) fn report_losses(&self, report: &Report, directive: &Directive) {
        match self.hash_key.as_ref().or(self.health_path.as_ref()) {
            _ if self.servers.len() < 2 || self.is_uniform() => {}
            Some(_) => report.error(
                directive,
                "hashing and health checks need plain HTTP servers of equal weight",
            ),
            None if self.retries_elsewhere => {}
            None => report.note(
                directive,
                "these servers share the requests, but do not replace one that fails",
            ),
        }
    }
}

impl Services {
    /// Formats the `backendRefs` of a backend. Failover works only among the endpoints of a
    /// Service.
    pub(super) fn references(&mut self, backend: &Backend) -> String {
        if backend.servers.len() == 1 || !backend.is_uniform() {
            let reference = |(url, weight): &(String, u32)| {
                map([
                    ("url", Some(quoted(url))),
                    ("connectionReuse", backend.connection_reuse()),
                    ("tls", backend.tls_of(url)),
                    ("weight", (*weight != 1).then(|| weight.to_string())),
                ])
            };
            return list(backend.servers.iter().map(reference));
        }

        let next = self.0.len() + 1;
        let number = self.0.entry(backend.clone()).or_insert(next);
        format!("[{{name: upstream-{number}, port: 80}}]")
    }

    pub(super) fn write(&self, out: &mut String) {
        let mut services: Vec<_> = self.0.iter().collect();
        services.sort_unstable_by_key(|(_, number)| **number);

        for (backend, number) in services {
            let name = format!("upstream-{number}");
            let balance =
                if backend.hash_key.is_some() { "consistent-hash" } else { "round-robin" };
            let _ = write!(
                out,
                "---\napiVersion: v1\nkind: Service\nmetadata: {{name: {name}, annotations: \
                 {{corelane.dev/balance: {balance}}}}}\nspec: {{ports: [{{port: 80}}]}}\n"
            );
            for ((host, port), n) in
                backend.servers.iter().filter_map(|(url, _)| endpoint(url)).zip(1..)
            {
                let family = host
                    .parse()
                    .map_or("FQDN", |ip: IpAddr| if ip.is_ipv4() { "IPv4" } else { "IPv6" });
                let _ = write!(
                    out,
                    "---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata: {{name: {name}-{n}, \
                     labels: {{kubernetes.io/service-name: {name}}}}}\naddressType: {family}\n\
                     endpoints: [{{addresses: [{}]}}]\nports: [{{port: {port}}}]\n",
                    quoted(&host.to_ascii_lowercase())
                );
            }
            if backend.hash_key.is_some() || backend.health_path.is_some() || backend.never_reuses {
                let spec = map([
                    ("targetRefs", Some(format!("[{{name: {name}}}]"))),
                    ("connectionReuse", backend.connection_reuse()),
                    ("hashKey", backend.hash_key.as_deref().map(quoted)),
                    (
                        "healthCheck",
                        backend.health_path.as_deref().map(|it| map([("path", Some(quoted(it)))])),
                    ),
                ]);
                let _ = write!(
                    out,
                    "---\napiVersion: corelane.dev/v1\nkind: TrafficPolicy\nmetadata: {{name: {name}}}\nspec: {spec}\n"
                );
            }
        }
    }
}
