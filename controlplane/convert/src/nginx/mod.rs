//! Converts an nginx configuration: its servers, with their ports, names and certificates.

mod arguments;
mod audit;
mod auth;
mod backends;
mod certbot;
mod condition;
mod fastcgi;
mod files;
mod handlers;
mod http_block;
mod limits;
mod locations;
mod maps;
mod parse;
mod real_ip;
mod redirects;
mod responses;
mod scope;
mod script;
mod settings;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use super::continuations::Continuations;
use super::model::{Conversion, Matcher, Rule, Site};
use super::path_set::{PathSet, escape};
use super::received::reject_invalid_methods;
use super::regex::{anchored, for_host_header};
use super::report::{Directive, Line, Report, SyntaxError, Unsupported, unsupported};
use super::{absolute, includes, is_hostname, restrict_to_address};
use http_block::HttpBlock;
use scope::Scope;

/// State of one nginx configuration conversion.
struct Converter<'a> {
    report: &'a Report,
    /// The directory against which relative paths in the nginx configuration are resolved.
    dir: &'a Path,
    output: RefCell<Conversion>,
    /// Number of evaluation steps spent on the current site. It is limited, because each condition
    /// can double the number of steps.
    steps: Cell<usize>,
    /// Whether the file has an `http` block, so that no other file can change nginx's defaults.
    is_whole: bool,
    /// The named rules of the current site.
    named: Continuations,
    instances: RefCell<Vec<redirects::Instance>>,
}

/// A `listen` directive of a server.
#[derive(Clone, Copy)]
struct Listen<'a> {
    server: &'a Directive,
    address: IpAddr,
    is_tls: bool,
    is_default: bool,
    has_proxy_protocol: bool,
}

pub(super) fn convert(path: &Path, text: &str, report: &Report) -> Result<Conversion, SyntaxError> {
    let all = parse::parse(path, text, report)?;
    let is_whole = all.iter().any(|it| it.name == "http");
    let mut http = http_block(Line { file: path.into(), number: 1 }, all);
    // At this level, a directory has further sites or modules, and no rules for these sites.
    let is_directory =
        |it: &mut Directive| it.name == "include" && includes::is_pattern(it.first());
    for missing in http.block.extract_if(.., is_directory) {
        match missing.first() {
            pattern if pattern.contains("modules") => report.tuning(&missing),
            pattern => report.error(&missing, format!("{pattern} cannot be read")),
        }
    }
    audit::audit(&http, report);
    let dir = path.parent().unwrap_or(Path::new(""));
    let (output, steps, named, instances) = Default::default();
    let converter = Converter { report, dir, output, steps, is_whole, named, instances };
    let ports = converter.ports(&http);
    let addresses: Vec<IpAddr> = ports.values().flatten().map(|it| it.address).collect();
    converter.output.borrow_mut().bind = super::common_address(&addresses);
    for (port, listens) in &ports {
        let own = listens.iter().map(|listen| SocketAddr::new(listen.address, *port));
        converter.output.borrow_mut().listens.extend(own);
    }

    limits::convert(&http, &mut converter.output.borrow_mut(), report);
    converter.note_access_logs(&http);

    let shared = HttpBlock::of(&http);
    for (port, listens) in &ports {
        converter.convert_port(&shared, *port, listens);
    }
    Ok(converter.output.into_inner())
}

/// Returns the configuration's `http` block, or wraps a fragment's servers or locations in one.
fn http_block(line: Line, all: Vec<Directive>) -> Directive {
    let wrap = |name: &str, block| Directive {
        line: line.clone(),
        name: name.into(),
        args: Vec::new(),
        block,
    };
    let all: Vec<_> = all
        .into_iter()
        .flat_map(|it| if it.name == "http" { it.block } else { vec![it] })
        .collect();
    let has = |name: &str| all.iter().any(|it| it.name == name);
    if has("server") || !has("location") {
        return wrap("http", all);
    }
    let is_outer =
        |it: &Directive| matches!(&*it.name, "upstream" | "map" | "geo" | "limit_req_zone");
    let (mut outer, inner): (Vec<_>, Vec<_>) = all.into_iter().partition(is_outer);
    outer.push(wrap("server", inner));
    wrap("http", outer)
}

fn listen_address(text: &str) -> Result<(IpAddr, u16), Unsupported> {
    let (host, port) = match text.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some(both) => both,
        None if text.parse::<u32>().is_ok() => ("*", text),
        None => (text, "80"),
    };
    let address = match host.trim_matches(['[', ']']) {
        "*" => Some(Ipv4Addr::UNSPECIFIED.into()),
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        other => other.parse().ok(),
    };
    let port = port.parse().ok().filter(|port| *port > 0);
    address
        .zip(port)
        .ok_or_else(|| Unsupported(format!("expected an IP address and a port, not {text}")))
}

fn is_ipv6_only(server: &Directive) -> bool {
    server.children("listen").all(|it| it.first().starts_with('['))
}

/// Denies the hosts that a server with access rules names in a form which routes lack, such as a
/// regular expression. The default server would get their requests otherwise.
fn deny_unconverted_names(server: &Directive) -> Vec<Rule> {
    let names = server.children("server_name").flat_map(Directive::args);
    let is_converted = |name: &str| {
        matches!(name, "_" | "") || is_hostname(name.to_ascii_lowercase().trim_start_matches('.'))
    };
    let denial = |name: &str| {
        let regex = match name.strip_prefix('~') {
            Some(regex) => anchored(regex, false),
            None => name.split('*').map(escape).collect::<Vec<_>>().join(".+"),
        };
        let regex = PathSet::pattern(for_host_header(&regex)).map_or(".*".into(), |it| it.regex);
        Matcher { headers: vec![("host".into(), regex)], ..Matcher::all() }.reject(403)
    };
    let is_restricted = locations::restricts_access(server);
    names.filter(|name| is_restricted && !is_converted(name)).flat_map(denial).collect()
}

impl Converter<'_> {
    /// Reports each `access_log` in `block`, and then those of its servers and locations.
    fn note_access_logs(&self, block: &Directive) {
        for log in block.children("access_log") {
            match log.first() {
                "off" | "/dev/null" => self.report.tuning(log),
                file => crate::access_log::note_access_log(log, self.dir, file, self.report),
            }
        }

        let is_nested = |it: &&Directive| matches!(&*it.name, "server" | "location" | "if");
        block.block.iter().filter(is_nested).for_each(|it| self.note_access_logs(it));
    }

    fn ports<'a>(&self, http: &'a Directive) -> BTreeMap<u16, Vec<Listen<'a>>> {
        let mut ports: BTreeMap<u16, Vec<Listen<'a>>> = BTreeMap::new();
        for server in http.children("server") {
            let is_tls = server.children("ssl").any(|it| it.first() == "on");
            let plain = Listen {
                server,
                address: Ipv4Addr::UNSPECIFIED.into(),
                is_tls,
                is_default: false,
                has_proxy_protocol: false,
            };
            if server.children("listen").next().is_none() {
                ports.entry(80).or_default().push(plain);
            }
            for listen in server.children("listen") {
                let has = |option: &str| listen.args().contains(&option);
                if has("quic") || has("http3") {
                    self.report.note(listen, "--http3 serves HTTP/3 on all HTTPS ports");
                    self.output.borrow_mut().flags.insert(("--http3", String::new()));
                    continue;
                }
                if listen.first().starts_with("[::]")
                    && !has("ipv6only=off")
                    && is_ipv6_only(server)
                {
                    self.report.note(listen, "the site also accepts IPv4 clients");
                }
                if has("proxy_protocol") {
                    self.report.note(
                        listen,
                        "only the networks of --trusted-proxy send a PROXY header, on all ports",
                    );
                    self.output.borrow_mut().flags.insert(("--proxy-protocol", String::new()));
                }
                if let Some((address, port)) =
                    self.report.check(listen, listen_address(listen.first()))
                {
                    let (is_tls, is_default) =
                        (is_tls || has("ssl"), has("default_server") || has("default"));
                    ports.entry(port).or_default().push(Listen {
                        server,
                        address,
                        is_tls,
                        is_default,
                        has_proxy_protocol: has("proxy_protocol"),
                    });
                }
            }
        }
        ports
    }

    fn convert_port(&self, http: &HttpBlock<'_>, port: u16, listens: &[Listen<'_>]) {
        let is_tls = listens.iter().any(|it| it.is_tls);
        let is_public = |it: &&Listen<'_>| it.address.is_unspecified();
        let default = listens
            .iter()
            .find(|it| it.is_default)
            .or(listens.iter().find(is_public))
            .unwrap_or(&listens[0])
            .server;
        let has_proxy_protocol = listens.iter().any(|it| it.has_proxy_protocol);

        for (host, own) in self.hosts(listens, default) {
            let server = own[0].server;
            let scope = Scope {
                http,
                levels: vec![&http.settings, server],
                port,
                is_tls,
                has_proxy_protocol,
                host: host.as_deref(),
                variables: BTreeMap::new(),
                has_backend: false,
                has_query_in_uri: false,
            };
            let certificate = is_tls.then(|| {
                self.certificate(&scope).or_else(|_| {
                    self.certificate(&Scope {
                        levels: vec![&http.settings, default],
                        ..scope.clone()
                    })
                })
            });
            if let Some(certificate) = self.report.check(server, certificate.transpose()) {
                self.add_site(&scope, own, listens, certificate);
            }
        }
    }

    /// Lists the hostnames of a port, each with the `listen` directives of its server. The last entry
    /// is the `default` server.
    fn hosts<'l, 'a>(
        &self,
        listens: &'l [Listen<'a>],
        default: &Directive,
    ) -> Vec<(Option<String>, &'l [Listen<'a>])> {
        let mut hosts: Vec<(Option<String>, &'l [Listen<'a>])> = Vec::new();
        let mut default_host = None;
        let mut taken = HashSet::new();

        for own in listens.chunk_by(|one, next| std::ptr::eq(one.server, next.server)) {
            let is_default = std::ptr::eq(own[0].server, default);
            if is_default {
                default_host = Some((None, own));
            }

            for name in self.names(own[0].server, is_default) {
                // As in nginx, the first server with a name gets it.
                if taken.insert(name.clone()) {
                    hosts.push((Some(name), own));
                }
            }
        }

        hosts.extend(default_host);
        hosts
    }

    /// `own` are the `listen` directives of the site's server, among all `listens` of its port.
    fn add_site(
        &self,
        scope: &Scope<'_>,
        own: &[Listen<'_>],
        listens: &[Listen<'_>],
        certificate: Option<(String, String)>,
    ) {
        let server = scope.server();
        self.steps.set(0);
        self.note_lost_variables(server);
        let mut rules = reject_invalid_methods(self.server_rules(scope));
        if scope.host.is_none() {
            let others = listens.iter().filter(|it| !std::ptr::eq(it.server, server));
            rules.splice(..0, others.flat_map(|it| deny_unconverted_names(it.server)));
        }
        if self.steps.get() > script::MAX_STEPS {
            let reason = "its conditions have too many combinations; all its requests are denied";
            self.report.error(server, reason);
            rules = Matcher::all().reject(403);
        }
        let named = self.named.take(&rules, self.accel_targets(scope));
        self.instances.take();
        let output = &mut *self.output.borrow_mut();
        let addresses: Vec<_> = own.iter().map(|it| it.address).collect();
        let bind = output.bind.unwrap_or(Ipv6Addr::UNSPECIFIED.into());
        self.report.check(server, restrict_to_address(&mut rules, &addresses, bind));
        let (port, host) = (scope.port, scope.host.map(String::from));
        output.sites.push(Site { port, certificate, host, is_automatic: false, rules, named });
    }

    /// Returns those names of an nginx server that are valid route hostnames. Other names are
    /// reported as errors, except on the default server, which gets their requests anyway.
    fn names(&self, server: &Directive, is_default: bool) -> Vec<String> {
        let mut names = Vec::new();
        for directive in server.children("server_name") {
            for name in directive.args.iter().map(|name| name.to_ascii_lowercase()) {
                match name.strip_prefix('.') {
                    Some(domain) if is_hostname(domain) => {
                        names.extend([domain.into(), format!("*{name}")])
                    }
                    _ if is_hostname(&name) => names.push(name),
                    _ if is_default || matches!(&*name, "_" | "") => {}
                    _ => self.report.error(
                        directive,
                        format!("{name} is no DNS name, with or without *. in front"),
                    ),
                }
            }
        }
        names
    }

    fn certificate(&self, scope: &Scope<'_>) -> Result<(String, String), Unsupported> {
        let [certificates, keys] =
            ["ssl_certificate", "ssl_certificate_key"].map(|name| scope.inherited(&[name]));
        let ([certificate, others @ ..], [key, ..]) = (&certificates[..], &keys[..]) else {
            return unsupported(format!(
                "port {} has TLS, but ssl_certificate or its key is missing; --acme gets certificates",
                scope.port
            ));
        };
        others.iter().for_each(|it| self.report.note(it, "only the first certificate is used"));
        let path = |it: &Directive| Ok(absolute(self.dir, &scope.constant(it.first())?));
        certbot::check(&path(certificate)?, certificate, self.report);
        Ok((path(certificate)?, path(key)?))
    }
}
