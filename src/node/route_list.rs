//! The routing table in force, with the state of its endpoints, as the admin port shows it.

use std::collections::HashMap;
use std::net::SocketAddr;

use controlplane::admin::loaded::{
    Backend, Endpoint, EndpointState, Field, MAX_ROUTES, Route, RouteList,
};
use dataplane::proxy::{ActiveConfig, EndpointView};
use routing::config::{BackendId, Protocol, RouteRow};

/// What a generation routes where.
pub(crate) fn of(served: &ActiveConfig) -> RouteList {
    let config = served.config();
    // The default port has one with TLS beside it, or in its place.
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
        }
    };
    let each = |row: RouteRow<'_>| match listeners.get(&row.port) {
        Some(open) => open.iter().map(|address| route(&row, Some(*address))).collect(),
        None => vec![route(&row, None)],
    };
    RouteList {
        generation: config.generation(),
        routes: config.route_rows().take(MAX_ROUTES).flat_map(each).collect(),
        omitted: config.route_row_count().saturating_sub(MAX_ROUTES),
    }
}

fn backend(served: &ActiveConfig, weight: u32, id: Option<BackendId>) -> Backend {
    let config = served.config();
    let Some(id) = id else {
        return Backend { name: None, weight, endpoints: Vec::new() };
    };
    let endpoint = |it: EndpointView| Endpoint {
        address: it.address,
        state: if it.is_ejected { EndpointState::Ejected } else { EndpointState::Ready },
        failures: it.failures,
        failure: it.failure.map(|failure| failure.to_string()),
        failed_check: it.failed_check.map(|failure| failure.to_string()),
    };
    let endpoints = served.endpoints_of(id).map(endpoint).collect();
    Backend { name: Some(config.backend(id).name().to_owned()), weight, endpoints }
}
