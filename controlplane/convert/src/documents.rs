//! Writes a conversion as a Gateway, HTTPRoutes and their policies, with the flags as a comment.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr};

use super::filters::filters;
use super::model::{Conversion, Handler, Matcher, Site};
use super::policies::Policies;
use super::precedence::{PADDING, PathMatch, path_matches, simplified};
use super::received::match_as_received;
use super::routes::{Route, routes};
use super::services::Services;
use super::yaml::{filled, list, map, quoted};

/// A longer filter that several rules have becomes an HTTPFilter.
const MAX_REPEATED_FILTER_BYTES: usize = 1_000;
/// The default and the maximum of `responseTimeout` in a generated document, in seconds.
const RESPONSE_TIMEOUTS: (u64, u64) = (60, 99_999);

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
        write_route(
            &mut text,
            (&name, &route),
            conversion.keeps_escapes,
            &mut services,
            &mut policies,
        );
    }
    share_long_filters(&mut text);
    services.write(&mut text);
    policies.write(&mut text, conversion.flags.iter().any(|(name, _)| *name == "--trusted-proxy"));
    write_settings(&mut text, &conversion);
    let padding = match text.contains(PADDING) {
        true => format!(
            "# Of two regular expressions that match a path, the longer one wins. {PADDING} only adds length.\n"
        ),
        false => String::new(),
    };
    format!("# flags: {}\n{padding}{text}", flags(&conversion).join(" "))
}

/// Writes the ProxySettings, if any differ from their defaults.
fn write_settings(out: &mut String, conversion: &Conversion) {
    let duration = |seconds: u64| Some(format!("{}s", seconds.min(RESPONSE_TIMEOUTS.1)));

    let response = conversion.response_timeout;
    let tunnel = match conversion.has_endless_tunnels {
        true => Some("365d".to_owned()),
        false => duration(response).filter(|_| response > 3_600),
    };
    let fields = [
        ("responseTimeout", duration(response).filter(|_| response > RESPONSE_TIMEOUTS.0)),
        ("tunnelTimeout", tunnel),
        ("maxHeadSize", conversion.max_head_bytes.map(|bytes| bytes.to_string())),
    ];
    let timeouts = conversion.timeouts.iter().map(|(field, seconds)| (*field, duration(*seconds)));

    let spec = map(fields.into_iter().chain(timeouts));
    if spec != "{}" {
        let _ = write!(
            out,
            "---\napiVersion: corelane.dev/v1\nkind: ProxySettings\nmetadata: {{name: default}}\nspec: {spec}\n"
        );
    }
}

/// Replaces each long filter that occurs several times by a reference to an HTTPFilter.
fn share_long_filters(text: &mut String) {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for line in text.lines().filter(|it| it.len() > MAX_REPEATED_FILTER_BYTES) {
        let is_shareable = |filter: &&str| !filter.contains("HeaderModifier:");
        if let Some(filter) = line.strip_prefix("    - ").filter(is_shareable) {
            *counts.entry(filter.into()).or_default() += 1;
        }
    }

    let repeated = counts.iter().filter(|(_, count)| **count > 1);
    let numbers: BTreeMap<&str, usize> =
        repeated.map(|(filter, _)| filter.as_str()).zip(1..).collect();
    let original = std::mem::take(text);
    for line in original.lines() {
        let _ = match line.strip_prefix("    - ").and_then(|filter| numbers.get(filter)) {
            Some(n) => {
                writeln!(text, "    - {{type: ExtensionRef, extensionRef: {{name: filter-{n}}}}}")
            }
            None => writeln!(text, "{line}"),
        };
    }

    for (filter, n) in numbers {
        let _ = write!(
            text,
            "---\napiVersion: corelane.dev/v1\nkind: HTTPFilter\nmetadata: {{name: filter-{n}}}\nspec: {filter}\n"
        );
    }
}

fn flags(conversion: &Conversion) -> Vec<String> {
    let at = |port| SocketAddr::new(conversion.bind.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port);
    let plain =
        conversion.sites.iter().filter(|it| it.certificate.is_none()).map(|it| it.port).min();
    // The Gateway listens on the host of --http. With one of its TLS ports, no other port opens.
    let any = plain.or(conversion.sites.iter().map(|it| it.port).min()).unwrap_or(0);
    let http = conversion.acme.as_ref().map_or(any, |(_, http, _)| *http);
    let mut flags = vec![format!("--http {}", at(http))];
    if let Some((email, _, https)) = &conversion.acme {
        flags.extend(((http, *https) != (80, 443)).then(|| format!("--https {}", at(*https))));
        flags.push(format!("--acme {email}"));
    }
    flags.extend(conversion.dns_max_ttl.map(|seconds| format!("--dns-max-ttl {seconds}s")));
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

fn write_route<'a>(
    out: &mut String,
    (name, route): (&str, &Route<'a>),
    keeps_escapes: bool,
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
    let matched = route.rules.iter().zip(path_matches(route.rules)).zip(1..);
    let matched = matched
        .map(|((it, path), n)| (format!("rule-{n}"), Some(matches(&it.matcher, path)), &it.action));
    let named = route.named.iter().map(|(name, action)| (quoted(name), None, action));
    for (rule, matches, action) in matched.chain(named) {
        let has_policies =
            policies.attach(action, &format!("{{name: {name}, sectionName: {rule}}}"));
        let _ = match &matches {
            Some(matches) if has_policies => {
                writeln!(out, "  - matches: {matches}\n    name: {rule}")
            }
            Some(matches) => writeln!(out, "  - matches: {matches}"),
            None => writeln!(out, "  - name: {rule}"),
        };
        let filters = filters(action, matches.is_none(), keeps_escapes);
        *out += if filters.is_empty() { "" } else { "    filters:\n" };
        filters.iter().for_each(|filter| *out += &format!("    - {filter}\n"));
        if let Handler::Proxy(backend) = &action.handler {
            let _ = writeln!(out, "    backendRefs: {}", services.references(backend));
            if let Some(attempts) = backend.retries() {
                let _ = writeln!(out, "    retry: {{attempts: {attempts}}}");
            }
            *out +=
                if action.options.has_no_timeout { "    timeouts: {request: 0s}\n" } else { "" };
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
        filled(pairs.iter().map(|(name, value)| {
            format!("{{type: {kind}, name: {}, value: {}}}", quoted(name), quoted(value))
        }))
    };
    let with_method = |method: Option<&String>| {
        map([
            ("path", Some(path.clone())),
            ("method", method.cloned()),
            ("headers", pairs(&matcher.headers, "RegularExpression")),
            ("queryParams", pairs(&matcher.query, "Exact")),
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
