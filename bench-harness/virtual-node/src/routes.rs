//! The routes of a virtual node's proxy, and the backend behind them.

use std::net::{Ipv4Addr, SocketAddr};

use routing::config::filters::{Filter, Filters};
use routing::config::input::{self, ConfigInput, Key, Limit, Listener, Match, Path, Route, Rule};
use routing::config::limits::{LimitOptions, Scope};
use shards::link::MemberId;
use shards::time::Nanos;

use crate::network::{Peer, PeerError};

/// The path of a route without filters or limits. Paths without a route of their own have a rate limit,
/// with one bucket for all clients unless it is cluster-wide.
pub const PLAIN_PATH: &str = "/plain";
/// The path of a route with a response cache.
pub const CACHED_PATH: &str = "/cached";
/// The header that selects the bucket of a cluster-wide limit.
pub const USER_HEADER: &str = "x-user";

/// Rates that no load reaches.
const TOKENS_PER_SECOND: u32 = 100_000_000;
const TOKENS_PER_USER: u32 = 10_000;
const END_OF_HEAD: &[u8] = b"\r\n\r\n";
const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\n\
    Cache-Control: max-age=86400\r\nContent-Length: 13\r\n\r\nHello, world!";

/// The kind of the rate limit of a virtual node's proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteLimit {
    /// One plain token bucket.
    Exact,
    /// One token bucket whose tokens the shards lease.
    Leased,
    /// A bucket for each value of [`USER_HEADER`], which three equal nodes share.
    Cluster,
}

impl RouteLimit {
    /// The number of nodes. Their IDs count from 1.
    pub(crate) fn members(self) -> MemberId {
        if self == Self::Cluster { 3 } else { 1 }
    }

    /// Whether a node needs the limit service.
    pub(crate) fn is_managed(self) -> bool {
        self != Self::Exact
    }
}

pub(crate) fn config(limit: RouteLimit) -> ConfigInput {
    let rule = |path: &str| Rule {
        matches: vec![Match { path: Path::Prefix(path.into()), ..Match::default() }],
        backends: vec![(1, Some(0))],
        ..Rule::default()
    };
    let cache = Filters { list: vec![Filter::Cache(Default::default())], ..Filters::default() };
    let rules = vec![
        Rule { limits: vec![0], ..rule("/") },
        rule(PLAIN_PATH),
        Rule { filters: Some(cache), ..rule(CACHED_PATH) },
    ];
    let route = Route { name: "default/app".into(), listeners: vec![0], rules, ..Route::default() };
    ConfigInput {
        generation: 1,
        listeners: vec![Listener { name: "default".into(), ..Listener::default() }],
        routes: vec![route],
        backends: vec![input::Backend {
            name: "app".into(),
            endpoints: vec![SocketAddr::from((Ipv4Addr::LOCALHOST, 8080))],
            ..input::Backend::default()
        }],
        limits: vec![match limit {
            RouteLimit::Exact => node_limit(),
            RouteLimit::Leased => leased_limit(),
            RouteLimit::Cluster => cluster_limit(),
        }],
    }
}

fn node_limit() -> Limit {
    Limit {
        name: "clients".into(),
        tokens: TOKENS_PER_SECOND.into(),
        period: Nanos::SECOND,
        burst: TOKENS_PER_SECOND,
        cost: 1,
        keys: vec![Key::ClientAddress { v4: 32, v6: 64 }],
        ..Limit::default()
    }
}

fn leased_limit() -> Limit {
    Limit { options: LimitOptions { is_leased: true, ..LimitOptions::default() }, ..node_limit() }
}

fn cluster_limit() -> Limit {
    Limit {
        tokens: TOKENS_PER_USER.into(),
        burst: TOKENS_PER_USER,
        keys: vec![Key::Header(USER_HEADER.into())],
        options: LimitOptions { scope: Scope::Strict, ..LimitOptions::default() },
        ..node_limit()
    }
}

/// An HTTP/1.1 server for requests without a body.
#[derive(Default)]
pub(crate) struct Backend {
    head: Vec<u8>,
}

impl Peer for Backend {
    fn receive(&mut self, input: &[u8], output: &mut Vec<u8>) -> Result<u64, PeerError> {
        // The proxy does not pipeline, so a request ends where the input ends.
        self.head.extend_from_slice(input);
        if self.head.ends_with(END_OF_HEAD) {
            self.head.clear();
            output.extend_from_slice(RESPONSE);
        }
        Ok(0)
    }
}
