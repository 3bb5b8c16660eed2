//! Converts a Caddyfile: its global options and sites, with their addresses and certificates.

mod audit;
mod auth;
mod directives;
mod error_pages;
mod files;
mod handlers;
mod headers;
mod matchers;
mod order;
mod parse;
mod paths;
mod php;
mod placeholders;
mod real_ip;

use std::cell::{Cell, RefCell};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;

use super::continuations::Continuations;
use super::model::{Action, Conversion, Handler, Matcher, Rule, Site};
use super::path_change::Redirect;
use super::path_set::{PathSet, escape};
use super::report::{Directive, Report, SyntaxError, Unsupported, unsupported};
use super::text::{Part, REQUEST_URI, Text, Variable};
use super::{common_address, is_hostname, restrict_to_address};

/// Global options that only tune Caddy itself, and need no conversion.
const TUNING: [&str; 22] = [
    "admin",
    "debug",
    "log",
    "storage",
    "storage_clean_interval",
    "grace_period",
    "shutdown_delay",
    "persist_config",
    "metrics",
    "skip_install_trust",
    "key_type",
    "preferred_chains",
    "ocsp_stapling",
    "renew_interval",
    "cert_lifetime",
    "default_sni",
    "timeouts",
    "protocols",
    "max_header_size",
    "log_credentials",
    "keepalive_interval",
    "strict_sni_host",
];

/// State of one Caddyfile conversion.
struct Converter<'a> {
    report: &'a Report,
    output: RefCell<Conversion>,
    /// Number of evaluation steps spent on the current site. It is limited, because each matcher
    /// can double the number of steps.
    steps: Cell<usize>,
    options: Options,
    /// The Caddyfile.
    path: &'a Path,
    /// The named rules of the current site.
    named: Continuations,
}

/// The global options that affect sites.
struct Options {
    email: Option<String>,
    http_port: u16,
    https_port: u16,
    has_automatic_certificates: bool,
    has_redirects: bool,
    bind: Vec<IpAddr>,
    /// Directives moved by the global `order` option, as (name, is after, reference directive).
    /// Without a reference, the directive moves to the end or the start.
    order: Vec<(String, bool, String)>,
    /// The `servers` blocks, each for one listener or for all others.
    servers: Vec<Directive>,
}

/// One address of a site block.
#[derive(Clone)]
struct Address<'a> {
    block: &'a Directive,
    host: Option<String>,
    port: u16,
    is_tls: bool,
    /// For a wildcard host such as `*.example.com`: the address of the site that Caddy uses for
    /// deeper names such as `a.b.example.com`, since its wildcard matches only one label.
    outer: Option<Box<Address<'a>>>,
}

pub(super) fn convert(path: &Path, text: &str, report: &Report) -> Result<Conversion, SyntaxError> {
    let mut blocks = parse::parse(path, text, report)?;
    let global = blocks.first().is_some_and(|it| it.name.is_empty()).then(|| blocks.remove(0));
    // A single site needs no braces.
    if let [first, _, ..] = &blocks[..]
        && first.block.is_empty()
        && first.name != "import"
    {
        blocks[0].block = blocks.split_off(1);
    }
    let options = Options {
        email: None,
        http_port: 80,
        https_port: 443,
        has_automatic_certificates: true,
        has_redirects: true,
        bind: Vec::new(),
        order: Vec::new(),
        servers: Vec::new(),
    };
    let (output, steps, named) = Default::default();
    let mut converter = Converter { report, output, steps, options, path, named };
    global.iter().flat_map(|it| &it.block).for_each(|option| converter.global_option(option));
    deny_sites_with_paths(&mut blocks);
    let addresses: Vec<_> = blocks.iter().flat_map(|block| converter.addresses(block)).collect();
    let bound: Vec<_> = addresses.iter().flat_map(|it| converter.bind(it.block)).collect();
    converter.output.borrow_mut().bind = common_address(&bound);
    for address in &addresses {
        let own = converter.bind(address.block).into_iter();
        let own = own.map(|ip| SocketAddr::new(ip, address.port));
        converter.output.borrow_mut().listens.extend(own);
    }
    converter.output.borrow_mut().keeps_escapes = true;
    converter.convert_sites(&addresses);
    let directives = blocks.iter().flat_map(|site| &site.block);
    global.iter().chain(directives).for_each(|it| audit::audit(it, report));
    Ok(converter.output.into_inner())
}

/// The unchecked parts of a site's address.
struct AddressText {
    text: String,
    host: String,
    /// Empty if the address names no port.
    port: String,
    path: String,
}

impl AddressText {
    fn all(block: &Directive) -> Vec<Self> {
        let words = [&block.name].into_iter().chain(&block.args).flat_map(|it| it.split(','));
        words.filter(|it| !it.is_empty()).map(Self::new).collect()
    }

    fn new(text: &str) -> Self {
        let rest = text.split_once("://").map_or(text, |(_, rest)| rest);
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let with_port = authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
        let (host, port) = with_port.unwrap_or((authority, ""));
        let host = host.to_ascii_lowercase();
        Self { text: text.into(), host, port: port.into(), path: path.into() }
    }

    /// Whether this site may get the requests for `other`, once that is left out.
    fn may_cover(&self, other: &Self) -> bool {
        let has_host = match self.host.strip_prefix('*') {
            Some(suffix) => other.host.ends_with(suffix),
            None => self.host.is_empty() || self.host == other.host,
        };
        has_host && (self.port == other.port || self.port.is_empty() || other.port.is_empty())
    }
}

/// Makes each site deny the paths that another block has in its address. Such an address is left
/// out, and Caddy never gives its requests to another site.
fn deny_sites_with_paths(blocks: &mut [Directive]) {
    let sites = blocks.iter().filter(|block| block.name != "import");
    let addresses = sites.flat_map(AddressText::all);
    for address in addresses.filter(|it| it.path.len() > 1).collect::<Vec<_>>() {
        for site in blocks.iter_mut() {
            if AddressText::all(site).iter().any(|own| own.may_cover(&address)) {
                // The address becomes the name of a directive that runs first, and denies its path.
                let (name, args) = (address.text.clone(), vec![address.path.clone()]);
                let line = site.line.clone();
                site.block.insert(0, Directive { line, name, args, block: Vec::new() });
            }
        }
    }
}

/// The address of a site without `bind`, which has both families if this machine has IPv6.
fn any_address() -> IpAddr {
    match UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)) {
        Ok(_) => Ipv6Addr::UNSPECIFIED.into(),
        Err(_) => Ipv4Addr::UNSPECIFIED.into(),
    }
}

fn ip_addresses(directive: &Directive) -> Result<Vec<IpAddr>, Unsupported> {
    let parse = |text: &String| {
        text.replace("localhost", "127.0.0.1").trim_matches(['[', ']']).parse().ok()
    };
    directive
        .args
        .iter()
        .map(parse)
        .collect::<Option<_>>()
        .ok_or_else(|| Unsupported("expected IP addresses".into()))
}

impl Converter<'_> {
    fn global_option(&mut self, option: &Directive) {
        let (options, flags) = (&mut self.options, &mut self.output.get_mut().flags);
        let port = option.first().parse().ok().filter(|port| *port > 0);
        match (option.name.as_str(), &option.args()[..], port) {
            ("email", [email], _) => options.email = Some((*email).into()),
            ("http_port", _, Some(port)) => options.http_port = port,
            ("https_port", _, Some(port)) => options.https_port = port,
            ("acme_ca", [url], _) => drop(flags.insert(("--acme-directory", (*url).into()))),
            ("acme_ca_root", [file], _) => drop(flags.insert(("--acme-ca", (*file).into()))),
            ("auto_https", ["off"], _) => {
                (options.has_automatic_certificates, options.has_redirects) = (false, false)
            }
            ("auto_https", ["disable_certs"], _) => options.has_automatic_certificates = false,
            ("auto_https", ["disable_redirects"], _) => options.has_redirects = false,
            ("default_bind", ..) => {
                options.bind = self.report.check(option, ip_addresses(option)).unwrap_or_default()
            }
            ("order", [name, side @ ("before" | "after"), other], _) => {
                options.order.push(((*name).into(), *side == "after", (*other).into()))
            }
            ("order", [name, "first"], _) => {
                options.order.push(((*name).into(), false, String::new()))
            }
            ("order", [name, "last"], _) => {
                options.order.push(((*name).into(), true, String::new()))
            }
            ("protocols", names, _) if names.contains(&"h3") => {
                flags.insert(("--http3", String::new()));
            }
            ("servers", ..) => {
                options.servers.push(option.clone());
                let others =
                    option.block.iter().filter(|it| !real_ip::OPTIONS.contains(&&*it.name));
                others.for_each(|inner| self.global_option(inner));
            }
            (name, ..) if TUNING.contains(&name) => self.report.tuning(option),
            _ => self.report.error(option, "Corelane has no counterpart"),
        }
    }

    fn bind(&self, block: &Directive) -> Vec<IpAddr> {
        let own = block.children("bind").flat_map(|it| {
            self.report.check(it, ip_addresses(it)).unwrap_or(vec![Ipv6Addr::LOCALHOST.into()])
        });
        let all = [own.collect(), self.options.bind.clone(), vec![any_address()]];
        all.into_iter().find(|it| !it.is_empty()).unwrap_or_default()
    }

    /// Reports the `log` directive of a site.
    fn note_log(&self, log: &Directive) {
        let output = log.children("output").last().map_or(vec!["stderr"], Directive::args);
        let file = match output[..] {
            ["stdout" | "stderr"] => "/dev/stdout",
            ["file", path] => path,
            ["discard"] => return self.report.tuning(log),
            _ => return self.report.note(log, "left out, since --access-log needs a file"),
        };
        crate::access_log::note_access_log(log, Path::new(""), file, self.report);
    }

    fn addresses<'a>(&self, block: &'a Directive) -> Vec<Address<'a>> {
        if block.name == "import" {
            self.report.error(block, format!("{} cannot be read", block.first()));
            return Vec::new();
        }
        let words = [&block.name]
            .into_iter()
            .chain(&block.args)
            .flat_map(|it| it.split(','))
            .filter(|it| !it.is_empty());
        words.filter_map(|text| self.report.check(block, self.address(block, text))).collect()
    }

    fn address<'a>(&self, block: &'a Directive, text: &str) -> Result<Address<'a>, Unsupported> {
        let (scheme, rest) =
            text.split_once("://").map_or((None, text), |(scheme, rest)| (Some(scheme), rest));
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = match rest.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
            Some((host, port)) => (host, Some(port.parse().ok().filter(|port| *port > 0))),
            None => (rest, None),
        };
        let (host, Options { http_port, https_port, .. }) =
            (host.to_ascii_lowercase(), &self.options);
        let is_any =
            matches!(&*host, "" | "*") || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        if port == Some(None)
            || !is_any && !is_hostname(&host)
            || !matches!(scheme, None | Some("http" | "https"))
        {
            return unsupported(format!(
                "{text} is no address without a path; set its environment variables, or use handle for \
                 the path. Until then its requests are denied"
            ));
        }
        if is_any && host.len() > 1 {
            self.report.note(
                block,
                "a site with an IP address gets the requests for all hosts without a site",
            );
        }
        let port =
            port.flatten().unwrap_or(if scheme == Some("http") { *http_port } else { *https_port });
        let is_automatic = !host.is_empty() && self.options.has_automatic_certificates;
        let is_tls = scheme.map_or(
            port != *http_port
                && (port == *https_port || is_automatic || block.children("tls").next().is_some()),
            |it| it == "https",
        );
        Ok(Address { block, host: (!is_any).then_some(host), port, is_tls, outer: None })
    }

    fn convert_sites(&self, addresses: &[Address<'_>]) {
        let mut automatic = Vec::new();
        for mut address in addresses.iter().flat_map(with_matched_hosts) {
            let default = addresses.iter().find(|it| it.host.is_none() && it.port == address.port);
            address.outer = address.outer.or(default.cloned().map(Box::new));
            match self.certificate(&address) {
                Ok(None) if address.is_tls => automatic.push(address),
                Ok(certificate) => self.add_site(&address, address.port, certificate),
                Err((directive, reason)) => {
                    self.report.error(directive, format!("{reason}; the site is left out"))
                }
            }
        }
        if let Some(first) = automatic.first() {
            self.add_automatic_sites(first.port, &automatic);
        }
        let redirected = addresses
            .iter()
            .filter(|it| it.is_tls && it.host.is_some() && self.options.has_redirects);
        redirected.for_each(|it| self.add_redirect(it));
    }

    /// Returns a site's certificate and key paths, or `None` for plain HTTP and ACME certificates.
    fn certificate<'a>(
        &self,
        address: &Address<'a>,
    ) -> Result<Option<(String, String)>, (&'a Directive, &'static str)> {
        let tls = address.block.children("tls").last();
        for earlier in address.block.children("tls").filter(|it| it.args.len() == 2) {
            if tls.is_some_and(|last| !std::ptr::eq(last, earlier)) {
                self.report.error(earlier, "only the last tls directive names the certificate");
            }
        }
        let is_public =
            address.host.as_ref().is_some_and(|it| it.contains('.') && !it.ends_with(".localhost"));
        match tls.map(Directive::args).as_deref() {
            _ if !address.is_tls => Ok(None),
            Some([certificate, key]) => Ok(Some(((*certificate).into(), (*key).into()))),
            Some(["internal"]) => Err((
                tls.unwrap_or(address.block),
                "Corelane has no local CA; name the files of a certificate",
            )),
            _ if is_public && self.options.has_automatic_certificates => Ok(None),
            _ => Err((
                address.block,
                "no public CA issues its certificate; use http://, or name the files of one with tls",
            )),
        }
    }

    fn rules(&self, address: &Address<'_>) -> Vec<Rule> {
        let mut rules = self.site_rules(address);
        rules.splice(..0, self.deeper_hosts(address));
        for option in
            address.block.children("tls").flat_map(|it| &it.block).filter(|_| address.is_tls)
        {
            match &*option.name {
                "protocols" if option.first() == "tls1.3" => {
                    self.report.error(option, "Corelane accepts TLS 1.2 and 1.3")
                }
                "protocols" | "ciphers" | "curves" | "alpn" | "key_type" => {
                    self.report.tuning(option)
                }
                "client_auth" => {
                    self.report.error(
                        option,
                        "add frontendValidation to the Gateway; until then all requests are denied",
                    );
                    rules = Matcher::all().reject(403);
                }
                "ca" => drop(
                    self.output
                        .borrow_mut()
                        .flags
                        .insert(("--acme-directory", option.first().into())),
                ),
                _ => self
                    .report
                    .error(option, "Corelane has no counterpart; --acme-dns-hook sets DNS records"),
            }
        }
        let bind = self.output.borrow().bind.unwrap_or(Ipv6Addr::UNSPECIFIED.into());
        self.report
            .check(address.block, restrict_to_address(&mut rules, &self.bind(address.block), bind));
        rules
    }

    /// Builds the rules for names such as `a.b.example.com`, which `*.example.com` matches in an
    /// HTTPRoute but not in Caddy, where the wildcard stands for one label.
    fn deeper_hosts(&self, address: &Address<'_>) -> Vec<Rule> {
        let Some(suffix) = address.host.as_deref().and_then(|host| host.strip_prefix('*')) else {
            return Vec::new();
        };
        let regex = format!("(?i:[^.]+\\..+{})\\.?(?::[0-9]+)?", escape(suffix));
        let deeper = Matcher { headers: vec![("host".into(), regex)], ..Matcher::all() };
        let Some(outer) = &address.outer else { return deeper.reject(404) };
        let narrowed =
            |Rule { matcher, action }| Some(Rule { matcher: matcher.and(&deeper).ok()??, action });
        self.rules(outer).into_iter().filter_map(narrowed).collect()
    }

    fn add_site(&self, address: &Address<'_>, port: u16, certificate: Option<(String, String)>) {
        let (host, rules) = (address.host.clone(), self.rules(address));
        let named = self.named.take(&rules, Vec::new());
        let is_automatic = address.is_tls && matches!(self.certificate(address), Ok(None));
        let sites = &mut self.output.borrow_mut().sites;
        match sites.iter().find(|it| {
            it.port == port
                && (it.host == host || it.certificate.is_some() != certificate.is_some())
        }) {
            Some(same) if same.rules == rules && same.host == host => {}
            Some(_) => self.report.error(
                address.block,
                format!("port {port} has another site with this host, or with another protocol"),
            ),
            None => sites.push(Site { port, certificate, host, is_automatic, rules, named }),
        }
    }

    /// Adds the sites for Caddy's automatic HTTPS on `port`. If that port needs no Gateway
    /// listener, Corelane's `--https` serves the routes of `--http`, and `--acme` adds the
    /// redirects to HTTPS.
    fn add_automatic_sites(&self, port: u16, all: &[Address<'_>]) {
        let http_port = self.options.http_port;
        let shared = self
            .output
            .borrow()
            .sites
            .iter()
            .find(|it| it.port == port)
            .and_then(|it| it.certificate.clone());
        if shared.is_none() {
            let is_replaced = |site: &Site| {
                site.port == http_port
                    && site.host.is_some()
                    && all.iter().any(|it| it.host == site.host)
            };
            let sites = &mut self.output.borrow_mut().sites;
            let (replaced, kept): (Vec<_>, Vec<_>) =
                std::mem::take(sites).into_iter().partition(is_replaced);
            *sites = kept;
            let is_redirect = |it: &Rule| matches!(it.action.handler, Handler::Redirect(_));
            let changed = replaced
                .iter()
                .filter(|it| !it.rules.iter().all(is_redirect))
                .chain(sites.iter().filter(|it| it.port == http_port));
            for host in changed.filter_map(|it| it.host.as_ref()).filter(|it| it.contains('.')) {
                self.report
                    .error(all[0].block, format!("--acme also redirects http://{host} to HTTPS"));
            }
        }
        for address in all {
            let host = address.host.as_deref().unwrap_or_default();
            if host.starts_with('*') {
                self.report.error(
                    address.block,
                    format!("{host} only gets a certificate if you add --acme-dns-hook"),
                );
            }
            match address.port == port {
                true => self.add_site(
                    address,
                    if shared.is_some() { port } else { http_port },
                    shared.clone(),
                ),
                false => self.report.error(
                    address.block,
                    format!("--acme serves one port, which is {port}; the site is left out"),
                ),
            }
        }
        let of_site = all
            .iter()
            .flat_map(|it| it.block.children("tls"))
            .map(Directive::first)
            .find(|it| it.contains('@'));
        let email =
            self.options.email.as_deref().or(of_site).filter(|it| it.contains('@')).map_or_else(
                || {
                    self.report
                        .note(all[0].block, "there is no email; check the address of --acme");
                    format!(
                        "admin@{}",
                        all[0].host.as_deref().unwrap_or_default().trim_start_matches("*.")
                    )
                },
                String::from,
            );
        self.output.borrow_mut().acme = Some((email, http_port, port));
    }

    /// Adds the HTTP-to-HTTPS redirect that Caddy creates for each TLS host, unless a site already
    /// has that HTTP address.
    fn add_redirect(&self, address: &Address<'_>) {
        let (sites, port) = (&mut self.output.borrow_mut().sites, self.options.http_port);
        let has = |port| sites.iter().any(|it| it.port == port && it.host == address.host);
        if has(address.port) && !has(port) {
            let explicit = if address.port == self.options.https_port {
                String::new()
            } else {
                format!(":{}", address.port)
            };
            let host = Part::Variable(Variable::Host);
            let target =
                Text::of([Part::Text("https://".into()), host, Part::Text(explicit), REQUEST_URI]);
            let handler = Handler::Redirect(Redirect { status: 308, target, keeps_query: false });
            let rules = Matcher::all().rule(Action { handler, ..Action::default() });
            sites.push(Site {
                port,
                certificate: None,
                host: address.host.clone(),
                is_automatic: false,
                rules,
                named: Vec::new(),
            });
        }
    }
}

/// Returns `address`, plus one address for each host under its wildcard that a `host` matcher
/// names.
fn with_matched_hosts<'a>(address: &Address<'a>) -> Vec<Address<'a>> {
    let covered = match address.host.as_deref().map(|host| host.strip_prefix('*')) {
        Some(None) => return vec![address.clone()],
        Some(Some(suffix)) => PathSet::pattern(format!("[^.]+{}", escape(suffix))),
        None => PathSet::pattern(".+".into()),
    };
    let mut hosts = matchers::hosts_in(address.block);
    hosts.retain(|host| {
        is_hostname(host)
            && covered.as_ref().is_ok_and(|it| it.contains(host))
            && Some(host) != address.host.as_ref()
    });
    hosts
        .into_iter()
        .map(|host| Address {
            host: Some(host),
            outer: Some(address.clone().into()),
            ..address.clone()
        })
        .chain([address.clone()])
        .collect()
}
