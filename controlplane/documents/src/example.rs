//! Finds an example request that reaches a backend, for the startup banner.

use std::net::SocketAddr;

use routing::config::CompiledConfig;
use routing::config::input::{ConfigInput, Match, Path, Protocol, Route, Rule};
use routing::config::reroute_filters::Visibility;
use routing::route::{self, Patterns, Request};

/// Maximum number of rules to search.
const MAX_RULES: usize = 1_000;

/// Port, host and path of a request that matches a route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Example {
    /// Port of the listener; `None` for the node's default HTTP port.
    pub port: Option<u16>,
    host: Option<String>,
    path: String,
}

impl Example {
    /// Finds a GET request that reaches a backend by host and path alone. `routes` are those of
    /// `config`.
    pub(crate) fn of(
        input: &ConfigInput,
        routes: &[&Route],
        config: &CompiledConfig,
    ) -> Option<Self> {
        let rules = routes.iter().flat_map(|it| it.rules.iter().map(move |rule| (*it, rule)));
        rules
            .take(MAX_RULES)
            .filter(|(_, rule)| rule.visibility() == Visibility::Public && has_servers(input, rule))
            .find_map(|(it, rule)| {
                let all = [Match::default()];
                let matches = if rule.matches.is_empty() { &all[..] } else { &rule.matches };
                matches.iter().find_map(|one| Self::to(input, config, it, one))
            })
    }

    fn to(input: &ConfigInput, config: &CompiledConfig, it: &Route, one: &Match) -> Option<Self> {
        let is_http = |at: &&usize| input.listeners[**at].protocol == Protocol::Http;
        let listener = &input.listeners[*it.listeners.iter().find(is_http)?];
        // `*.example.com` becomes www.example.com.
        let host = it.hostnames.first().or(listener.hostname.as_ref());
        let host =
            host.map(|name| name.strip_prefix('*').map_or(name.clone(), |end| format!("www{end}")));
        let (Path::Exact(path) | Path::Prefix(path)) = &one.path else { return None };
        let port = Some(listener.port).filter(|port| *port != 0);
        let request = Request {
            host: host.as_deref().unwrap_or("localhost").as_bytes(),
            path: path.as_bytes(),
            query: b"",
            method: b"GET",
        };
        // The match may need a header, or a more specific route without backends may win.
        let patterns = Patterns::of(config).ok()?;
        let rule = route::find_with(config, &patterns, config.port(port)?, &request, &()).ok()?;
        route::pick(config, rule, 0).ok()?;
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-._~%".contains(c);
        path.chars().all(is_plain).then(|| Self { port, host, path: path.clone() })
    }

    /// Formats the request as a curl command for the listener at `at`.
    #[must_use]
    pub fn command(&self, mut at: SocketAddr, is_tls: bool) -> String {
        if at.ip().is_unspecified() {
            let is_v4 = at.is_ipv4();
            at.set_ip(if is_v4 {
                [127, 0, 0, 1].into()
            } else {
                std::net::Ipv6Addr::LOCALHOST.into()
            });
        }
        if is_tls {
            // The name selects the certificate, which curl may not trust.
            let host = self.host.as_deref().unwrap_or("localhost");
            return format!("curl -k --connect-to ::{at} https://{host}{}", self.path);
        }
        let host =
            self.host.as_ref().map_or_else(String::new, |host| format!("-H 'Host: {host}' "));
        format!("curl {host}http://{at}{}", self.path)
    }
}

fn has_servers(input: &ConfigInput, rule: &Rule) -> bool {
    let serves = |(weight, backend): &(u32, Option<usize>)| {
        let has_some = |at: usize| {
            let backend = &input.backends[at];
            !backend.endpoints.is_empty() || !backend.names.is_empty()
        };
        *weight > 0 && backend.is_some_and(has_some)
    };
    rule.backends.iter().any(serves)
}

#[cfg(test)]
mod tests {
    use crate::load_text;

    #[track_caller]
    fn check(spec: &str, expect: Option<&str>) {
        let documents = format!(
            "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: r}}\n\
             spec: {spec}\n---\n\
             apiVersion: v1\nkind: Service\nmetadata: {{name: s}}\nspec: {{ports: [{{port: 80}}]}}\n\
             ---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {{name: s-1, labels: {{kubernetes.io/service-name: s}}}}\n\
             addressType: IPv4\nendpoints: [{{addresses: [10.0.0.1]}}]\nports: [{{port: 9000}}]\n"
        );
        let loaded = load_text("a.yaml", &documents, 1).expect("valid documents");
        let at = "0.0.0.0:8080".parse().expect("an address");
        let command = loaded.example.as_ref().map(|example| example.command(at, false));
        assert_eq!(command.as_deref(), expect, "{spec}");
        if let Some(example) = loaded.example {
            assert!(
                example
                    .command(at, true)
                    .starts_with("curl -k --connect-to ::127.0.0.1:8080 https://")
            );
        }
    }

    #[test]
    fn commands() {
        let to = "backendRefs: [{name: s, port: 80}]";
        check(&format!("{{rules: [{{{to}}}]}}"), Some("curl http://127.0.0.1:8080/"));
        check(
            &format!(
                "{{hostnames: ['*.a.com'], rules: [{{{to}, matches: [{{path: {{value: /x}}}}]}}]}}"
            ),
            Some("curl -H 'Host: www.a.com' http://127.0.0.1:8080/x"),
        );
        // The first rule needs a method, and the second has no backend.
        check(
            &format!(
                "{{hostnames: [a.com], rules: [{{{to}, matches: [{{method: POST}}]}}, \
                 {{matches: [{{path: {{value: /n}}}}]}}, {{{to}, matches: [{{path: {{value: /y}}}}]}}]}}"
            ),
            Some("curl -H 'Host: a.com' http://127.0.0.1:8080/y"),
        );
        check("{rules: [{}]}", None);
    }
}
