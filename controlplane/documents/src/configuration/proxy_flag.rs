//! Translates `--proxy [HOST/PATH=]URL` and `--proxy :PORT=tcp://HOST:PORT` into documents.
//!
//! The output is ordinary YAML, which is validated and compiled like any file.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use routing::config::ConnectionReuse;

use super::php_site::{PHP, PhpServer, PhpSite};
use crate::resources::backend_url::{FILE, GRAMMAR, Security, UNIX, Upstream, upstream};
use crate::resources::verification::Verification;

/// A parsed `--proxy` flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxyFlag {
    place: Place,
    upstream: Upstream,
    security: Security,
    /// Whether the directory in `upstream` is a PHP site.
    is_php: bool,
    options: ProxyOptions,
}

/// The flags that apply to the HTTP routes of all `--proxy` flags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProxyOptions {
    /// Whether the routes cache responses (`--proxy-cache`).
    pub has_cache: bool,
    /// Whether the routes spool the bodies of requests and responses (`--buffer`).
    pub has_spool: bool,
    /// Which requests may use a backend connection again (`--proxy-connection-reuse`).
    pub reuse: ConnectionReuse,
    /// The check of the certificates of `https://` backends (`--proxy-tls-pin` and
    /// `--proxy-tls-insecure`).
    pub verification: Verification,
    /// The FastCGI servers of `php://` sites (`--php`).
    pub php_servers: Vec<PhpServer>,
}

impl ProxyOptions {
    /// The filters of a rule in YAML, if it has any.
    fn filters(&self) -> Option<String> {
        let spool = self.has_spool.then_some("{type: RequestOptions, requestOptions: {spool: {}}}");
        let cache = self.has_cache.then_some("{type: Cache}");

        let filters: Vec<_> = spool.into_iter().chain(cache).collect();
        (!filters.is_empty()).then(|| filters.join(", "))
    }

    /// The field `connectionReuse` in YAML, unless it has its default value.
    fn reuse_field(&self) -> Option<&'static str> {
        match self.reuse {
            ConnectionReuse::Shared => None,
            ConnectionReuse::Private => Some("connectionReuse: private"),
            ConnectionReuse::Never => Some("connectionReuse: never"),
        }
    }
}

/// The requests or connections that a `--proxy` flag matches.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Place {
    Http {
        /// The host to match; empty for any host.
        host: String,
        /// The path to match, beginning with a slash.
        path: String,
    },
    /// All connections to a port.
    Tcp(u16),
}

impl std::str::FromStr for ProxyFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (place, url) = match text.split_once('=') {
            Some((place, url)) if !place.contains("://") && !place.starts_with(UNIX) => {
                (place, url)
            }
            _ => ("/", text),
        };
        if place.is_empty() {
            return Err(format!("expected {GRAMMAR}, not '{text}'"));
        }
        let is_tcp = url.starts_with("tcp://");
        if let (true, Some(port)) = (is_tcp || url.starts_with(UNIX), place.strip_prefix(':')) {
            let port = port.parse().ok().filter(|port| *port > 0);
            let port = port.ok_or_else(|| {
                format!("expected a port from 1 to 65535, as in :5432, not '{place}'")
            })?;
            let (upstream, security) = upstream(url)?;
            return Ok(Self {
                place: Place::Tcp(port),
                upstream,
                security,
                is_php: false,
                options: ProxyOptions::default(),
            });
        }
        if is_tcp {
            return Err(format!("expected the port to listen on, as in :5432={url}, not '{text}'"));
        }
        let (host, path) = place.split_at(place.find('/').unwrap_or(place.len()));
        if host.contains(':') {
            return Err(format!("a host has no port here: expected {GRAMMAR}, not '{text}'"));
        }
        let path = if path.is_empty() { "/" } else { path };
        let place = Place::Http { host: host.into(), path: path.into() };
        let php_root = url.strip_prefix(PHP);
        let (upstream, security) = match php_root {
            Some(root) => upstream(&format!("{FILE}{root}")).map_err(|it| it.replace(FILE, PHP))?,
            None => upstream(url)?,
        };
        let is_php = php_root.is_some();
        Ok(Self { place, upstream, security, is_php, options: ProxyOptions::default() })
    }
}

impl ProxyFlag {
    /// Whether the flag serves a PHP site, and so needs `--php`.
    #[must_use]
    pub fn is_php(&self) -> bool {
        self.is_php
    }

    /// The field `tls` of the flag's `backendRefs` in YAML, if they need one.
    fn tls_field(&self) -> Option<String> {
        match self.options.verification {
            _ if matches!(self.security, Security::Plain | Security::H2c) => None,
            Verification::Authorities => None,
            Verification::Pinned(pin) => Some(format!("tls: {{certificateSHA256: '{pin}'}}")),
            Verification::Skipped => Some("tls: {insecureSkipVerify: true}".into()),
        }
    }

    /// Applies `options` to the flag's route, unless it is a TCP route.
    #[must_use]
    pub fn with_options(self, options: &ProxyOptions) -> Self {
        match self.place {
            Place::Http { .. } => Self { options: options.clone(), ..self },
            Place::Tcp(_) => self,
        }
    }

    /// Returns an error if `--proxy` flags with the same host and path cannot be merged into one
    /// Service: they use different backend protocols, or one of them serves a directory.
    #[must_use]
    pub fn conflict(flags: &[Self]) -> Option<String> {
        let is_directory = |flag: &Self| matches!(flag.upstream, Upstream::Directory(_));
        let is_shared =
            |flag: &Self| flags.iter().any(|one| one.place == flag.place && one != flag);
        if flags.iter().any(|flag| is_directory(flag) && is_shared(flag)) {
            return Some("--proxy: a directory cannot share its host and path with a backend or another directory".into());
        }
        let differs = |(n, flag): (usize, &Self)| {
            flags[..n].iter().any(|one| one.place == flag.place && one.security != flag.security)
        };
        flags.iter().enumerate().any(differs).then(|| {
            "--proxy: the backends of one place are spoken to in one way: all with http://, all with h2c://, or all \
             with https:// and the same name"
                .into()
        })
    }
}

/// Generates the YAML documents for the `--proxy` flags, in the order of the flags. `is_taken`
/// tells whether a kind and name are already in use. A generated document that would collide gets
/// another name, without affecting the names of the others.
pub(crate) fn manifests(
    flags: &[ProxyFlag],
    is_taken: impl Fn(&'static str, &str) -> bool,
) -> String {
    // The first flag of each place, and the upstreams of all its flags.
    let mut places: Vec<(&ProxyFlag, Vec<&Upstream>)> = Vec::new();
    for flag in flags {
        match places.iter_mut().find(|(first, _)| first.place == flag.place) {
            Some((_, upstreams)) => upstreams.push(&flag.upstream),
            None => places.push((flag, vec![&flag.upstream])),
        }
    }

    let has_policies = flags.iter().any(|flag| flag.options.reuse_field().is_some());
    // Each family and port of the upstreams has a slice.
    let is_free = |name: &str| {
        let mut slices = (1..=flags.len()).map(|n| format!("{name}-{n}"));
        let kinds = ["HTTPRoute", "TCPRoute", "Service", "BackendTLSPolicy"];
        let is_in_use = kinds.iter().any(|kind| is_taken(kind, name))
            || slices.any(|slice| is_taken("EndpointSlice", &slice))
            || (has_policies && is_taken("TrafficPolicy", name));

        !is_in_use
    };
    let mut gateway_name = "proxy".to_owned();
    for n in 2.. {
        if !is_taken("Gateway", &gateway_name) {
            break;
        }
        gateway_name = format!("proxy-{n}");
    }
    let mut text = String::new();
    let ports: Vec<u16> = places.iter().filter_map(|(flag, _)| flag.place.port()).collect();
    if !ports.is_empty() {
        gateway(&mut text, &gateway_name, &ports);
    }
    let mut spare = (places.len() + 1..).map(|n| format!("proxy-{n}")).filter(|name| is_free(name));
    for (n, (flag, upstreams)) in places.iter().enumerate() {
        let ProxyFlag { place, security, options, .. } = flag;
        let own = Some(format!("proxy-{}", n + 1)).filter(|name| is_free(name));
        let name = own.or_else(|| spare.next()).unwrap_or_default();
        if let (true, Place::Http { host, path }, Upstream::Directory(root)) =
            (flag.is_php, place, &flag.upstream)
        {
            let servers = &options.php_servers;
            PhpSite { name: &name, host, path, root, servers, has_cache: options.has_cache }
                .write(&mut text);
            continue;
        }
        match place {
            Place::Http { host, path } => http_route(&mut text, &name, host, path),
            Place::Tcp(port) => tcp_route(&mut text, &name, &gateway_name, *port),
        }

        // Only a backend with a `url` can replace the check of its certificate.
        let has_tls_field = flag.tls_field().is_some();
        let (urls, servers): (Vec<_>, Vec<_>) = upstreams.iter().partition(|upstream| {
            has_tls_field || matches!(upstream, Upstream::Socket(_) | Upstream::Directory(_))
        });
        backend_refs(&mut text, &name, &urls, servers.len(), flag);
        if let Some(filters) = options.filters() {
            text += &format!("    filters: [{filters}]\n");
        }
        if !servers.is_empty() {
            service(&mut text, &name, security, &servers);
            traffic_policy(&mut text, &name, options);
        }
    }
    text
}

impl Place {
    fn port(&self) -> Option<u16> {
        match self {
            Self::Http { .. } => None,
            Self::Tcp(port) => Some(*port),
        }
    }
}

/// Writes the Gateway for TCP ports. HTTP routes use `--http` and need none.
fn gateway(text: &mut String, name: &str, ports: &[u16]) {
    let _ = write!(
        text,
        "---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: {name}}}
spec:
  listeners:
"
    );
    for port in ports {
        let _ = writeln!(text, "  - {{name: port-{port}, port: {port}, protocol: TCP}}");
    }
}

fn tcp_route(text: &mut String, name: &str, gateway: &str, port: u16) {
    let _ = write!(
        text,
        "---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {{name: {name}}}
spec:
  parentRefs:
  - {{name: {gateway}, sectionName: port-{port}}}
  rules:
  - backendRefs:
"
    );
}

fn http_route(text: &mut String, name: &str, host: &str, path: &str) {
    let hostnames =
        if host.is_empty() { String::new() } else { format!("  hostnames: [{}]\n", quoted(host)) };
    let path = quoted(path);
    let _ = write!(
        text,
        "---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: {name}}}
spec:
{hostnames}  rules:
  - matches:
    - path: {{type: PathPrefix, value: {path}}}
    backendRefs:
"
    );
}

/// Writes a route's `backendRefs`: one for each of `urls`, and one for the Service `name`, which
/// has `servers` network endpoints. Network addresses in `urls` use TLS.
fn backend_refs(
    text: &mut String,
    name: &str,
    urls: &[&Upstream],
    servers: usize,
    flag: &ProxyFlag,
) {
    let fields = flag.options.reuse_field().map(String::from).into_iter().chain(flag.tls_field());
    let fields: Vec<String> = fields.collect();

    for upstream in urls {
        let url = match upstream {
            Upstream::Socket(path) => format!("{UNIX}{path}"),
            Upstream::Directory(path) => format!("{FILE}{path}"),
            Upstream::Address(address) => format!("https://{address}"),
            Upstream::Name(host, Some(port)) => format!("https://{host}:{port}"),
            Upstream::Name(host, None) => format!("https://{host}"),
        };
        let mut all = vec![format!("url: {}", quoted(&url))];
        all.extend_from_slice(&fields);
        let _ = writeln!(text, "    - {{{}}}", all.join(", "));
    }

    let _ = match (servers, urls) {
        (0, _) => Ok(()),
        (_, []) => writeln!(text, "    - {{name: {name}, port: 80}}"),
        _ => writeln!(text, "    - {{name: {name}, port: 80, weight: {servers}}}"),
    };
}

/// Writes a Service, and an EndpointSlice for each address family and port of its endpoints.
fn service(text: &mut String, name: &str, security: &Security, upstreams: &[&Upstream]) {
    let protocol = match security {
        Security::Plain => "",
        Security::H2c => ", appProtocol: kubernetes.io/h2c",
        Security::Address | Security::Name(_) => ", appProtocol: https",
    };
    let _ = write!(
        text,
        "---
apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec:
  ports:
  - {{port: 80{protocol}}}
"
    );
    if let Security::Name(hostname) = security {
        let _ = write!(
            text,
            "---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {{name: {name}}}
spec:
  targetRefs:
  - {{group: '', kind: Service, name: {name}}}
  validation: {{hostname: {hostname}, wellKnownCACertificates: System}}
"
        );
    }
    let mut slices: BTreeMap<(&str, Option<u16>), Vec<String>> = BTreeMap::new();
    for upstream in upstreams {
        let (family, port, address) = match upstream {
            Upstream::Address(at) if at.is_ipv4() => ("IPv4", Some(at.port()), at.ip().to_string()),
            Upstream::Address(at) => ("IPv6", Some(at.port()), at.ip().to_string()),
            Upstream::Name(name, port) => ("FQDN", *port, name.clone()),
            Upstream::Socket(_) | Upstream::Directory(_) => continue,
        };
        slices.entry((family, port)).or_default().push(address);
    }
    for (n, ((family, port), addresses)) in slices.iter().enumerate() {
        let _ = write!(
            text,
            "---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: {name}-{}
  labels: {{kubernetes.io/service-name: {name}}}
addressType: {family}
endpoints:
",
            n + 1
        );
        for address in addresses {
            let _ = writeln!(text, "- addresses: ['{address}']");
        }
        let port = port.map_or_else(String::new, |port| format!("port: {port}"));
        let _ = write!(text, "ports:\n- {{{port}}}\n");
    }
}

/// Writes the TrafficPolicy of the Service `name`, if `options` need one.
fn traffic_policy(text: &mut String, name: &str, options: &ProxyOptions) {
    let Some(reuse) = options.reuse_field() else { return };

    let _ = write!(
        text,
        "---
apiVersion: corelane.dev/v1
kind: TrafficPolicy
metadata: {{name: {name}}}
spec:
  targetRefs:
  - {{kind: Service, name: {name}}}
  {reuse}
"
    );
}

pub(super) fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(flag: &str, expect: Result<(&str, &str, &str), &str>) {
        let displayed = flag.parse::<ProxyFlag>();
        match (&displayed, expect) {
            (Ok(got), Ok((host, path, upstream))) => {
                let place = match host.strip_prefix(':') {
                    Some(port) => Place::Tcp(port.parse().unwrap()),
                    None => Place::Http { host: host.into(), path: path.into() },
                };
                let displayed = match &got.upstream {
                    Upstream::Address(at) => at.to_string(),
                    Upstream::Name(name, Some(port)) => format!("{name}:{port}"),
                    Upstream::Name(name, None)
                    | Upstream::Socket(name)
                    | Upstream::Directory(name) => name.clone(),
                };
                assert_eq!((&got.place, displayed.as_str()), (&place, upstream));
            }
            (Err(reason), Err(part)) => assert!(reason.contains(part), "{flag}: {reason}"),
            _ => panic!("{flag}: {displayed:?}, not {expect:?}"),
        }
    }

    /// Generated names skip those of existing documents, such as ones saved from earlier `--proxy`
    /// flags. Flags without a collision keep their generated names.
    #[test]
    fn generated_names_avoid_existing_documents() {
        let flags = ["a.com=http://127.0.0.1", "b.com=http://127.0.0.1", ":81=tcp://127.0.0.1:82"];
        let flags = flags.map(|flag| flag.parse().unwrap());
        let names = |taken: &[(&str, &str)]| {
            let text = manifests(&flags, |kind, name| taken.contains(&(kind, name)));
            let mut kind = "";
            let mut names = Vec::new();
            for line in text.lines() {
                kind = line.strip_prefix("kind: ").unwrap_or(kind);
                let name = line.strip_prefix("metadata: {name: ");
                if let (Some(name), "Gateway" | "HTTPRoute" | "TCPRoute") = (name, kind) {
                    names.push(name.trim_end_matches('}').to_owned());
                }
            }
            names
        };
        assert_eq!(names(&[]), ["proxy", "proxy-1", "proxy-2", "proxy-3"]);
        let taken = [("Gateway", "proxy"), ("HTTPRoute", "proxy-1"), ("Service", "proxy-4")];
        assert_eq!(names(&taken), ["proxy-2", "proxy-5", "proxy-2", "proxy-3"]);
        assert_eq!(names(&[("EndpointSlice", "proxy-2-1")])[2], "proxy-4");
    }

    #[test]
    fn connection_reuse_applies_to_all_http_backends() {
        let options = ProxyOptions { reuse: ConnectionReuse::Never, ..ProxyOptions::default() };
        let flags = ["/a=http://10.0.0.1", ":81=tcp://10.0.0.1:82", "/b=unix:/run/b.sock"];
        let flags = flags.map(|flag| flag.parse::<ProxyFlag>().unwrap().with_options(&options));

        let text = manifests(&flags, |_, _| false);
        let config = crate::load_text("test", &text, 1).expect("valid documents").config;

        let policies = [0, 1, 2].map(|n| config.backend(routing::config::BackendId(n)).reuse());
        assert_eq!(
            policies,
            [ConnectionReuse::Never, ConnectionReuse::Shared, ConnectionReuse::Never]
        );
    }

    #[test]
    fn verification_applies_to_https_backends() {
        let options =
            ProxyOptions { verification: Verification::Skipped, ..ProxyOptions::default() };
        let flags = ["/a=http://10.0.0.1", "/b=https://10.0.0.1", "/c=https://nas.test:8443"];
        let flags = flags.map(|flag| flag.parse::<ProxyFlag>().unwrap().with_options(&options));

        let text = manifests(&flags, |_, _| false);
        let backends = crate::load_text("test", &text, 1).expect("valid documents").backend_tls;

        let names: Vec<_> = backends.iter().map(|it| it.hostname.as_deref()).collect();
        assert_eq!(names, [None, Some("nas.test")]);
        assert!(backends.iter().all(|it| it.verification == Verification::Skipped));
    }

    #[test]
    fn the_grammar() {
        check("http://127.0.0.1:9000", Ok(("", "/", "127.0.0.1:9000")));
        check("http://localhost:9000/", Ok(("", "/", "localhost:9000")));
        check("http://[::1]", Ok(("", "/", "[::1]:80")));
        check("example.com=http://10.0.0.1", Ok(("example.com", "/", "10.0.0.1:80")));
        check("/api=http://[fd00::1]:81", Ok(("", "/api", "[fd00::1]:81")));
        check("*.a.com/b=c=http://1.2.3.4", Err("https://, h2c:// or tcp://, not c=http://"));
        check("*.example.com/api=http://1.2.3.4", Ok(("*.example.com", "/api", "1.2.3.4:80")));
        check("unix:/run/a=b.sock", Ok(("", "/", "/run/a=b.sock")));
        check("a.com/api=unix:/run/a.sock", Ok(("a.com", "/api", "/run/a.sock")));
        check(":5432=unix:/run/pg.sock", Ok((":5432", "", "/run/pg.sock")));
        check("http://127.0.0.1/x", Err("a path in the URL"));
        check("http://127.0.0.1/?a=b", Err("a path in the URL"));
        check("https://127.0.0.1", Ok(("", "/", "127.0.0.1:443")));
        check("a.com=https://localhost:8443", Ok(("a.com", "/", "localhost:8443")));
        check("ftp://127.0.0.1", Err("https://, h2c:// or tcp://, not ftp://"));
        check("http://Backend:9000", Ok(("", "/", "backend:9000")));
        check("https://shop.internal", Ok(("", "/", "shop.internal:443")));
        check("http://_http._tcp.shop.internal", Ok(("", "/", "_http._tcp.shop.internal")));
        check("http://_http._tcp.shop.internal:80", Err("has its own ports"));
        check("http://10.0.0.256", Err("expected an IP address or the name of a server"));
        check("http://a..b", Err("expected an IP address or the name of a server"));
        check("http://u:p@1.2.3.4", Err("credentials"));
        check("http://127.0.0.1:0", Err("expected a port"));
        check("http://127.0.0.1:99999", Err("expected a port"));
        check("127.0.0.1:9000", Err("expected a backend as in"));
        check("=http://127.0.0.1", Err("expected a backend as in"));
        check("example.com:80=http://127.0.0.1", Err("a host has no port here"));
        check("", Err("expected a backend as in"));
        check(":5432=tcp://127.0.0.1:5433", Ok((":5432", "", "127.0.0.1:5433")));
        check(":5432=tcp://db.internal:5433", Ok((":5432", "", "db.internal:5433")));
        check(":5432=tcp://_pg._tcp.internal", Ok((":5432", "", "_pg._tcp.internal")));
        check(":5432=tcp://db.internal", Err("expected a port from 1 to 65535"));
        check(":5432=tcp://[::1]:5433", Ok((":5432", "", "[::1]:5433")));
        check(":5432=tcp://127.0.0.1", Err("expected a port from 1 to 65535 in 'tcp://127.0.0.1'"));
        check("tcp://127.0.0.1:5433", Err("as in :5432=tcp://127.0.0.1:5433"));
        check("a.com=tcp://127.0.0.1:5433", Err("expected the port to listen on"));
        check(":0=tcp://127.0.0.1:5433", Err("as in :5432, not ':0'"));
        check(":5432=http://127.0.0.1", Err("a host has no port here"));
    }
}
