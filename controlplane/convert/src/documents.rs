//! Writes a conversion as a Gateway, HTTPRoutes and their policies, with the flags as a comment.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr};

use routing::config::access::Network;

use super::filters::{filters, list, map, quoted};
use super::model::{AccessList, Conversion, Files, Handler, Limit, Matcher, Rule, Site};
use super::precedence::{PADDING, PathMatch, path_matches, simplified};
use super::received::match_as_received;
use super::services::Services;
use super::trust::AddressSource;

/// The default and the maximum of `responseTimeout` in a generated document, in seconds.
const RESPONSE_TIMEOUTS: (u64, u64) = (60, 99_999);

/// An HTTPRoute to write: sites that share the same rules, on each of `ports` for each of `hosts`.
struct Route<'a> {
    ports: BTreeSet<u16>,
    /// Hostnames of the route; empty for default sites.
    hosts: Vec<&'a str>,
    rules: &'a [Rule],
}

/// The `targetRefs` of each generated policy: the route rules that the policy applies to.
#[derive(Default)]
struct Policies<'a> {
    access: Vec<(AccessList, Vec<String>)>,
    limits: Vec<(&'a Limit, Vec<String>)>,
}

pub(super) fn write(mut conversion: Conversion) -> String {
    for site in &mut conversion.sites {
        site.rules = simplified(std::mem::take(&mut site.rules));
        site.rules.iter_mut().for_each(match_as_received);
    }
    let (mut text, mut services, mut policies) =
        (String::new(), Services::default(), Policies::default());
    write_gateway(&mut text, &conversion.sites);
    let mut names = BTreeSet::new();
    for route in routes(&conversion) {
        let base: String = route
            .hosts
            .first()
            .map_or("default", |it| it.trim_start_matches("*."))
            .chars()
            .take(200)
            .collect();
        let base = base.trim_end_matches(['.', '-']);
        let mut candidates =
            [base.to_owned()].into_iter().chain((2..).map(|n| format!("{base}-{n}")));
        let name = candidates.find(|it| names.insert(it.clone())).unwrap_or_default();
        write_route(&mut text, (&name, &route), &mut services, &mut policies);
    }
    services.write(&mut text);
    policies.write(&mut text, conversion.flags.iter().any(|(name, _)| *name == "--trusted-proxy"));
    if conversion.response_timeout > RESPONSE_TIMEOUTS.0 {
        let seconds = conversion.response_timeout.min(RESPONSE_TIMEOUTS.1);
        let tunnel =
            if seconds > 3_600 { format!(", tunnelTimeout: {seconds}s") } else { String::new() };
        let _ = write!(
            text,
            "---\napiVersion: corelane.dev/v1\nkind: ProxySettings\nmetadata: {{name: default}}\nspec: {{responseTimeout: {seconds}s{tunnel}}}\n"
        );
    }
    let padding = match text.contains(PADDING) {
        true => format!(
            "# Of two regular expressions that match a path, the longer one wins. {PADDING} only adds length.\n"
        ),
        false => String::new(),
    };
    format!("# flags: {}\n{padding}{text}", flags(&conversion).join(" "))
}

fn flags(conversion: &Conversion) -> Vec<String> {
    let at = |port| SocketAddr::new(conversion.bind.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port);
    let plain =
        conversion.sites.iter().filter(|it| it.certificate.is_none()).map(|it| it.port).min();
    // The Gateway listens on the host of --http, which needs some port.
    let http = conversion.acme.as_ref().map(|(_, http, _)| *http).or(plain).unwrap_or(0);
    let mut flags = vec![format!("--http {}", at(http))];
    if let Some((email, _, https)) = &conversion.acme {
        flags.extend(((http, *https) != (80, 443)).then(|| format!("--https {}", at(*https))));
        flags.push(format!("--acme {email}"));
    }
    let has = |flag| conversion.flags.iter().any(|(name, _)| *name == flag);
    let is_usable = |name: &str| match name {
        "--proxy-protocol" => has("--trusted-proxy"),
        _ => !name.starts_with("--acme") || conversion.acme.is_some(),
    };
    let others = conversion.flags.iter().filter(|(name, _)| is_usable(name));
    flags.extend(
        others.map(|(name, value)| format!("{name} {}", value.escape_debug()).trim_end().into()),
    );
    flags
}

/// Writes the Gateway, with a listener for each port and for each host whose certificate is not the
/// port's default.
fn write_gateway(out: &mut String, sites: &[Site]) {
    *out += "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {name: default}\nspec:\n  listeners:\n";
    for port in sites.iter().map(|it| it.port).collect::<BTreeSet<_>>() {
        let of_port: Vec<_> = sites.iter().filter(|it| it.port == port).collect();
        let default = of_port.iter().find(|it| it.host.is_none()).unwrap_or(&of_port[0]);
        let is_uniform = of_port.iter().all(|it| it.certificate == default.certificate);
        let named =
            of_port.iter().filter(|it| !is_uniform && it.host.is_some() && !it.is_automatic);
        for ((site, host), n) in
            [(default, None)].into_iter().chain(named.map(|it| (it, it.host.as_deref()))).zip(0..)
        {
            let tls = site.certificate.as_ref().map(|(certificate, key)| {
                format!(
                    "{{certificateRefs: [{{certFile: {}, keyFile: {}}}]}}",
                    quoted(certificate),
                    quoted(key)
                )
            });
            let listener = map([
                (
                    "name",
                    Some(if n == 0 { format!("port-{port}") } else { format!("port-{port}-{n}") }),
                ),
                ("port", Some(port.to_string())),
                ("protocol", Some(if tls.is_some() { "HTTPS" } else { "HTTP" }.into())),
                ("hostname", host.map(quoted)),
                ("tls", tls),
            ]);
            let _ = writeln!(out, "  - {listener}");
        }
    }
}

fn routes(conversion: &Conversion) -> Vec<Route<'_>> {
    let mut by_port: BTreeMap<u16, Vec<&Site>> = BTreeMap::new();
    conversion.sites.iter().for_each(|site| by_port.entry(site.port).or_default().push(site));
    let mut routes: Vec<Route<'_>> = Vec::new();
    for (port, sites) in by_port {
        let default = sites.iter().find(|it| it.host.is_none());
        let has_wildcard =
            sites.iter().any(|it| it.host.as_ref().is_some_and(|host| host.starts_with('*')));
        let is_needed = |site: &&&Site| {
            site.host.is_none()
                || site.is_automatic
                || has_wildcard
                || default.is_none_or(|it| it.rules != site.rules)
        };
        let mut of_port: Vec<Route<'_>> = Vec::new();
        for Site { host, rules, .. } in sites.iter().filter(is_needed) {
            match of_port
                .iter_mut()
                .find(|it| it.rules == *rules && host.is_some() && !it.hosts.is_empty())
            {
                Some(same) => same.hosts.extend(host.as_deref()),
                None => of_port.push(Route {
                    ports: [port].into(),
                    hosts: host.as_deref().into_iter().collect(),
                    rules,
                }),
            }
        }
        for route in of_port {
            match routes.iter_mut().find(|it| (&it.hosts, it.rules) == (&route.hosts, route.rules))
            {
                Some(same) => same.ports.extend(route.ports),
                None => routes.push(route),
            }
        }
    }
    routes
}

fn write_route<'a>(
    out: &mut String,
    (name, route): (&str, &Route<'a>),
    services: &mut Services,
    policies: &mut Policies<'a>,
) {
    let parents = list(route.ports.iter().map(|port| format!("{{name: default, port: {port}}}")));
    let name = quoted(name);
    let _ = write!(
        out,
        "---\napiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: {name}}}\nspec:\n  parentRefs: {parents}\n"
    );
    if !route.hosts.is_empty() {
        let _ = writeln!(out, "  hostnames: {}", list(route.hosts.iter().map(|it| quoted(it))));
    }
    *out += "  rules:\n";
    for ((Rule { matcher, action }, path), n) in
        route.rules.iter().zip(path_matches(route.rules)).zip(1..)
    {
        let _ = writeln!(out, "  - matches: {}", matches(matcher, path));
        // A policy also denies the spellings of a path that backends treat alike.
        let denied = (action.handler == Handler::status(403))
            .then(|| AccessList { entries: vec![(false, None)], trust: None });
        let access: Vec<_> = denied.map_or_else(|| action.access.clone(), |all| vec![all]);
        if !access.is_empty() || !action.limits.is_empty() {
            let _ = writeln!(out, "    name: rule-{n}");
        }
        let target = format!("{{name: {name}, sectionName: rule-{n}}}");
        access.into_iter().for_each(|list| attach(&mut policies.access, list, &target));
        action.limits.iter().for_each(|limit| attach(&mut policies.limits, limit, &target));
        let filters = filters(action);
        *out += if filters.is_empty() { "" } else { "    filters:\n" };
        filters.iter().for_each(|filter| *out += &format!("    - {filter}\n"));
        if let Handler::Proxy(backend) | Handler::Files(Files { next: Some(backend), .. }) =
            &action.handler
        {
            let _ = writeln!(out, "    backendRefs: {}", services.references(backend));
        }
    }
}

fn matches(matcher: &Matcher, path: PathMatch) -> String {
    let path = match path {
        PathMatch::Exact(path) => format!("{{type: Exact, value: {}}}", quoted(&path)),
        PathMatch::Prefix(path) => format!("{{value: {}}}", quoted(&path)),
        PathMatch::Regex(regex) => {
            format!("{{type: RegularExpression, value: {}}}", quoted(&regex))
        }
    };
    let pairs = |pairs: &[(String, String)], kind: &str| {
        list(pairs.iter().map(|(name, value)| {
            format!("{{type: {kind}, name: {}, value: {}}}", quoted(name), quoted(value))
        }))
    };
    let with_method = |method: Option<&String>| {
        map([
            ("path", Some(path.clone())),
            ("method", method.cloned()),
            ("headers", Some(pairs(&matcher.headers, "RegularExpression"))),
            ("queryParams", Some(pairs(&matcher.query, "Exact"))),
        ])
    };
    list(
        matcher
            .methods
            .iter()
            .map(Some)
            .chain(matcher.methods.is_empty().then_some(None))
            .map(with_method),
    )
}

fn attach<P: PartialEq>(policies: &mut Vec<(P, Vec<String>)>, policy: P, target: &str) {
    match policies.iter_mut().find(|(known, _)| *known == policy) {
        Some((_, targets)) if targets.iter().any(|it| it == target) => {}
        Some((_, targets)) => targets.push(target.into()),
        None => policies.push((policy, vec![target.into()])),
    }
}

/// Keeps IPv6 networks such as `::/0` from matching IPv4 clients, as they would in an AccessPolicy.
fn with_separate_families(entries: &[(bool, Option<String>)]) -> Vec<(bool, Option<String>)> {
    let end = entries.iter().position(|(_, network)| network.is_none()).unwrap_or(entries.len());
    let (listed, default) = entries.split_at(end);
    let is_v6 = |entry: &&(bool, Option<String>)| entry.1.iter().any(|it| it.contains(':'));
    let has_v4 = |text: &String| {
        text.parse::<Network>().is_ok_and(|it| it.has(Ipv4Addr::UNSPECIFIED.into()))
    };
    if !listed.iter().filter(is_v6).flat_map(|(_, network)| network).any(has_v4) {
        return entries.into();
    }
    let (v6, v4): (Vec<_>, Vec<_>) = listed.iter().partition(is_v6);
    let other_v4 = (default.first().is_none_or(|(allows, _)| *allows), Some("0.0.0.0/0".into()));
    v4.into_iter().chain([&other_v4]).chain(v6).chain(default).cloned().collect()
}

impl Policies<'_> {
    fn write(&self, out: &mut String, has_trusted_proxies: bool) {
        let head = |kind: &str, name: String, targets: &[String]| {
            let targets = list(targets.iter().cloned());
            format!(
                "---\napiVersion: corelane.dev/v1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec:\n  targetRefs: {targets}\n"
            )
        };
        let action = |allows: bool| if allows { "Allow" } else { "Deny" };
        for ((access, targets), n) in self.access.iter().zip(1..) {
            *out += &head("AccessPolicy", format!("access-{n}"), targets);
            let is_forwarded =
                (access.trust.as_ref()).is_some_and(|it| it.source != AddressSource::ProxyProtocol);
            if has_trusted_proxies && !is_forwarded && !access.denies_all() {
                *out += "  addressSource: Peer\n";
            }
            let rules = with_separate_families(&access.entries);
            let listed = rules.iter().map_while(|(allows, network)| {
                Some(format!(
                    "{{action: {}, addresses: [{}]}}",
                    action(*allows),
                    quoted(network.as_ref()?)
                ))
            });
            let default = rules
                .iter()
                .find(|(_, network)| network.is_none())
                .is_none_or(|(allows, _)| *allows);
            let _ =
                write!(out, "  rules: {}\n  defaultAction: {}\n", list(listed), action(default));
        }
        for ((Limit { name, rate, period, burst, key }, targets), n) in self.limits.iter().zip(1..)
        {
            *out += &head("RateLimitPolicy", format!("limit-{n}"), targets);
            let name: String = name.chars().filter(char::is_ascii_alphanumeric).take(50).collect();
            let key = list(key.as_deref().map(quoted));
            let _ = writeln!(
                out,
                "  limits: [{{name: {name}-{n}, rate: {rate}, period: {period}, burst: {burst}, key: {key}}}]"
            );
        }
    }
}
