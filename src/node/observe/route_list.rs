//! The active routing table and the state of its endpoints, for the admin API.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;

use controlplane::admin::browse::{RoutePage, Search};
use controlplane::admin::loaded::{
    Backend, Endpoint, EndpointState, Field, MAX_ROUTES, Route, RouteList,
};
use controlplane::stats::BackendHealth;
use proxy::{ActiveConfig, EndpointView};
use routing::config::{BackendId, Protocol, RouteRow, RuleId};

/// Lists the routes of the active configuration.
pub(crate) fn of(served: &ActiveConfig) -> RouteList {
    let config = served.config();
    RouteList {
        generation: config.generation(),
        routes: routes(served, config.route_rows().take(MAX_ROUTES)),
        omitted: config.route_row_count().saturating_sub(MAX_ROUTES),
    }
}

/// Returns a page of the routes whose host, path, name or backend contains the search text.
/// Unhealthy routes come first.
pub(crate) fn search(served: &ActiveConfig, search: &Search) -> RoutePage {
    let config = served.config();
    let has_text = |name: &str| name.to_lowercase().contains(&search.text);
    let backends = |row: &RouteRow<'_>| config.rule(row.rule).weights().map(|(_, id)| id);
    let matches = |row: &RouteRow<'_>| {
        search.text.is_empty()
            || has_text(&format!("{}{}", row.host, row.path))
            || has_text(config.rule(row.rule).route())
            || backends(row).flatten().any(|id| has_text(config.backend(id).name()))
    };
    let failing = unhealthy_backends(served);
    let is_unhealthy = |row: &RouteRow<'_>| {
        backends(row).any(|id| id.is_none_or(|id| failing.contains_key(&id.0)))
    };

    let mut total = 0;
    let mut unhealthy_count = 0;
    for row in config.route_rows().filter(matches) {
        total += 1;
        unhealthy_count += usize::from(is_unhealthy(&row));
    }

    // The rows are visited again, since keeping them would take memory for each route.
    let unhealthy = config.route_rows().filter(matches).filter(is_unhealthy).take(unhealthy_count);
    let healthy = config.route_rows().filter(matches).filter(|row| !is_unhealthy(row));
    let rows = unhealthy.chain(healthy).skip(search.offset).take(search.limit);
    let routes = routes(served, rows);
    let displayed: HashSet<_> = routes
        .iter()
        .flat_map(|route| &route.backends)
        .filter_map(|it| it.name.as_deref())
        .collect();
    let breakers = served.circuits().filter(|(name, _)| displayed.contains(name));
    let circuit_breakers = breakers.map(|(name, is_open)| (name.to_owned(), is_open)).collect();
    let limits = served.adaptive_limits().filter(|(name, _)| displayed.contains(name));
    let adaptive_limits = limits.map(|(name, limit)| (name.to_owned(), limit)).collect();
    RoutePage { total, unhealthy: unhealthy_count, routes, circuit_breakers, adaptive_limits }
}

/// Returns, by ID, the routed backends that have an open circuit breaker, no endpoints, or failing
/// endpoints.
pub(crate) fn unhealthy_backends(served: &ActiveConfig) -> BTreeMap<u32, BackendHealth> {
    let config = served.config();
    let open: HashSet<_> =
        served.circuits().filter_map(|(name, is_open)| is_open.then_some(name)).collect();
    // A Service that only sidecars call has no endpoints on the node.
    let rules = (0..config.rules()).map(|n| config.rule(RuleId(n)));
    let routed: HashSet<u32> =
        rules.flat_map(|rule| rule.weights()).filter_map(|(_, id)| Some(id?.0)).collect();
    let health = |id: u32| {
        let name = config.backend(BackendId(id)).name();
        let (mut ready, mut endpoints) = (0, 0);
        for endpoint in served.endpoints_of(BackendId(id)) {
            endpoints += 1;
            ready += usize::from(!endpoint.is_ejected && endpoint.failed_check.is_none());
        }
        let circuit_open = open.contains(name);
        (circuit_open || ready < endpoints.max(1))
            .then(|| (id, BackendHealth { name: name.into(), ready, endpoints, circuit_open }))
    };
    routed.into_iter().filter_map(health).collect()
}

fn routes<'a>(served: &ActiveConfig, rows: impl Iterator<Item = RouteRow<'a>>) -> Vec<Route> {
    let config = served.config();
    // The default port can have two listeners: plaintext and TLS.
    let mut listeners: HashMap<_, Vec<SocketAddr>> = HashMap::new();
    for (port, address) in served.addresses() {
        listeners.entry(port).or_default().push(address);
    }
    let route = |row: &RouteRow<'_>, listener: Option<SocketAddr>| {
        let rule = config.rule(row.rule);
        let fields = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(name, value)| Field::new(name, value)).collect()
        };
        Route {
            listener,
            protocol: match config.protocol(row.port) {
                Protocol::Http => "http",
                Protocol::Tcp => "tcp",
            },
            host: row.host.clone(),
            path: row.path.to_owned(),
            path_type: row.path_type,
            method: row.method.map(str::to_owned),
            headers: fields(&row.headers),
            query_params: fields(&row.params),
            route: rule.route().to_owned(),
            rule: rule.name().to_owned(),
            limits: rule.limits().map(|limit| config.limit(limit).name().to_owned()).collect(),
            backends: rule.weights().map(|(weight, id)| backend(served, weight, id)).collect(),
            job: served.enqueue_job(row.rule).map(str::to_owned),
        }
    };
    let each = |row: RouteRow<'_>| match listeners.get(&row.port) {
        Some(open) => open.iter().map(|address| route(&row, Some(*address))).collect(),
        None => vec![route(&row, None)],
    };
    rows.flat_map(each).collect()
}

fn backend(served: &ActiveConfig, weight: u32, id: Option<BackendId>) -> Backend {
    let config = served.config();
    let Some(id) = id else {
        return Backend { name: None, weight, endpoints: Vec::new() };
    };
    let endpoint = |it: EndpointView| Endpoint {
        address: it.address.to_string(),
        state: if it.is_ejected { EndpointState::Ejected } else { EndpointState::Ready },
        failures: it.failures,
        failure: it.failure.map(|failure| failure.to_string()),
        failed_check: it.failed_check.map(|failure| failure.to_string()),
    };
    let endpoints = served.endpoints_of(id).map(endpoint).collect();
    Backend { name: Some(config.backend(id).name().to_owned()), weight, endpoints }
}
