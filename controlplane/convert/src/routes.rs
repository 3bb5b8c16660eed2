//! Groups the sites of a conversion into HTTPRoutes, in time that is linear in their number.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::model::{Action, Conversion, Rule, Site};

/// Number of sites with their own listeners on a port above which routes have few hostnames.
const MANY_LISTENERS: usize = 64;
/// Maximum hostnames of a route on such a port. Each hostname adds a listener, and a compiled route
/// has an entry for each pair of them.
const MAX_HOSTS_AT_MANY_LISTENERS: usize = 2;

/// An HTTPRoute to write: sites that share the same rules, on each of `ports` for each of `hosts`.
pub(super) struct Route<'a> {
    pub(super) ports: BTreeSet<u16>,
    /// Hostnames of the route; empty for default sites.
    pub(super) hosts: Vec<&'a str>,
    pub(super) rules: &'a [Rule],
    pub(super) named: &'a [(String, Action)],
}

impl Route<'_> {
    fn has_rules_of(&self, other: &Self) -> bool {
        self.rules == other.rules && self.named == other.named
    }

    /// A text that routes with the same rules share, and that tells most others apart.
    fn fingerprint(&self) -> String {
        let handlers: Vec<_> = self.rules.iter().map(|rule| &rule.action.handler).collect();
        format!("{handlers:?}")
    }
}

pub(super) fn routes(conversion: &Conversion) -> Vec<Route<'_>> {
    let mut by_port: BTreeMap<u16, Vec<&Site>> = BTreeMap::new();
    for site in &conversion.sites {
        by_port.entry(site.port).or_default().push(site);
    }

    let mut routes: Vec<Route<'_>> = Vec::new();
    let mut by_hosts: HashMap<Vec<&str>, Vec<usize>> = HashMap::new();
    for route in by_port.values().flat_map(|sites| routes_of_port(sites)) {
        let similar = by_hosts.entry(route.hosts.clone()).or_default();
        match similar.iter().copied().find(|n| routes[*n].has_rules_of(&route)) {
            Some(same) => routes[same].ports.extend(route.ports),
            None => {
                similar.push(routes.len());
                routes.push(route);
            }
        }
    }

    routes
}

fn routes_of_port<'a>(sites: &[&'a Site]) -> Vec<Route<'a>> {
    let default = sites.iter().find(|it| it.host.is_none());
    let has_wildcard =
        sites.iter().any(|it| it.host.as_ref().is_some_and(|host| host.starts_with('*')));
    let is_needed = |site: &Site| {
        site.host.is_none()
            || site.is_automatic
            || has_wildcard
            || default.is_none_or(|it| it.rules != site.rules || it.named != site.named)
    };

    let has_many_listeners = sites.len() > MANY_LISTENERS
        && sites.iter().any(|site| site.certificate != sites[0].certificate);
    let max_hosts = if has_many_listeners { MAX_HOSTS_AT_MANY_LISTENERS } else { usize::MAX };

    let mut routes: Vec<Route<'a>> = Vec::new();
    // The routes that can take further hostnames, by their fingerprints.
    let mut open: HashMap<String, Vec<usize>> = HashMap::new();
    for site in sites.iter().copied().filter(|site| is_needed(site)) {
        let route = Route {
            ports: [site.port].into(),
            hosts: site.host.as_deref().into_iter().collect(),
            rules: &site.rules,
            named: &site.named,
        };
        if route.hosts.is_empty() {
            routes.push(route);
            continue;
        }

        let similar = open.entry(route.fingerprint()).or_default();
        match similar.iter().position(|n| routes[*n].has_rules_of(&route)) {
            Some(position) => {
                let hosts = &mut routes[similar[position]].hosts;
                hosts.extend(route.hosts);
                if hosts.len() >= max_hosts {
                    similar.swap_remove(position);
                }
            }
            None => {
                similar.push(routes.len());
                routes.push(route);
            }
        }
    }

    routes
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;
    use std::path::Path;

    use crate::report::Report;

    /// As one route, these sites would exceed the size limit of a compiled configuration.
    #[test]
    #[ignore = "ci: slow"]
    fn the_documents_of_many_equal_tls_sites_can_be_loaded() {
        let server = |name: &str, status: u16| {
            format!(
                "server {{ listen 443 ssl; server_name {name}.test; return {status}; \
                 ssl_certificate /tls/{name}.crt; ssl_certificate_key /tls/{name}.key; }}"
            )
        };
        let mut source = server("default", 404);
        for n in 0..1_100 {
            let _ = write!(source, "\n{}", server(&format!("s{n}"), 204));
        }

        let report = Report::default();
        let conversion = crate::nginx::convert(Path::new("nginx.conf"), &source, &report).unwrap();
        assert_eq!(super::routes(&conversion).len(), 1 + 550);

        let text = crate::documents::write(conversion);
        let errors = ::documents::load_text("sites.yaml", &text, 1).err().unwrap_or_default();
        assert_eq!(errors.first().map(ToString::to_string), None);
    }
}
