//! Tests that the compiled configuration is deterministic, round-trips, and survives corruption.

use rkyv::util::AlignedVec;

use super::filters::{Filter, Filters, HeaderChange, Rewrite};
use super::input::{Backend, Balance, ConfigInput, Key, Limit, Listener, Match, Path, Route, Rule};
use super::*;
use crate::route::{self, Patterns, Request};
use base::rate::RateError;
use base::time::Nanos;

fn filters() -> Filters {
    Filters {
        list: vec![
            Filter::RequestHeaders(vec![HeaderChange::Set("a".into(), "b".into())]),
            Filter::Rewrite(Rewrite { hostname: Some("c".into()), path: None }),
        ],
        ..Filters::default()
    }
}

/// A configuration input that fills every table of the compiled configuration.
fn input() -> ConfigInput {
    let backend = |name: &str, balance, endpoints: &[&str]| Backend {
        name: name.into(),
        balance,
        endpoints: endpoints.iter().map(|at| at.parse().expect("an address")).collect(),
        names: vec![("shop.internal".into(), 80), (format!("_http._tcp.{name}"), 0)],
        ..Backend::default()
    };
    let limit = |name: &str, keys| Limit {
        name: name.into(),
        tokens: 100,
        period: Nanos::SECOND,
        burst: 20,
        cost: 2,
        keys,
        ..Limit::default()
    };
    let keys = vec![
        Key::ClientAddress { v4: 32, v6: 64 },
        Key::Header("X-Key".into()),
        Key::Path,
        Key::Route,
    ];
    let one = Match {
        path: Path::Exact("/exact".into()),
        method: Some("POST".into()),
        headers: vec![("X-A".into(), "1".into())],
        header_patterns: vec![("X-B".into(), "[0-9]+".into())],
        params: vec![("q".into(), "2".into())],
    };
    let pattern = Match { path: Path::Pattern("/p/[a-z]*".into()), ..Match::default() };
    let rule = Rule {
        is_grpc: false,
        name: Some("first".into()),
        matches: vec![
            one,
            Match { path: Path::Prefix("/a/b/".into()), ..Match::default() },
            pattern,
        ],
        backends: vec![(1, Some(0)), (2, Some(1)), (1, None)],
        request_timeout: Some(Nanos(5)),
        backend_timeout: None,
        response_timeout: None,
        limits: vec![1, 0],
        filters: Some(filters()),
    };
    let wild = Some("*.example.com".into());
    ConfigInput {
        generation: 7,
        listeners: vec![
            Listener { name: "default/http".into(), ..Listener::default() },
            Listener { name: "web/http".into(), port: 8000, hostname: wild, ..Listener::default() },
        ],
        routes: vec![Route {
            name: "default/shop".into(),
            created_us: None,
            listeners: vec![0, 1],
            hostnames: vec!["shop.example.com".into(), "*.example.com".into()],
            rules: vec![rule, Rule::default()],
        }],
        backends: vec![
            backend("default/a:80", Balance::RoundRobin, &["127.0.0.1:9000", "[::1]:9001"]),
            backend("default/b:80", Balance::default(), &["127.0.0.1:9000", "127.0.0.1:9000"]),
        ],
        limits: vec![limit("one", vec![]), limit("many", keys)],
    }
}

fn request<'a>(host: &'a str, path: &'a str) -> Request<'a> {
    let [host, path] = [host, path].map(str::as_bytes);
    Request { host, path, query: b"q=2", method: b"POST" }
}

/// Reads every table and returns a dump of the results.
fn read(config: &ArchivedConfig) -> String {
    let mut seen = format!("{}", config.generation());
    let patterns = Patterns::of(config).unwrap_or_default();
    for (port, number) in config.ports() {
        for host in ["shop.example.com", "x.example.com", "other", ""] {
            for path in ["/exact", "/a/b/c", "/p/q", "/", "x", ""] {
                let found = route::find_with(
                    config,
                    &patterns,
                    port,
                    &request(host, path),
                    &[(&b"x-a"[..], &b"1"[..]), (b"x-b", b"12")][..],
                );
                seen += &format!("\n{number:?} {host}{path}: {found:?}");
            }
        }
    }
    for rule in (0..config.rules()).map(RuleId) {
        let view = config.rule(rule);
        let picks = [0, 1 << 62, 1 << 63, u64::MAX].map(|random| route::pick(config, rule, random));
        let limits: Vec<_> = view.limits().collect();
        let backends: Vec<_> = view.backends().collect();
        seen += &format!("\n{}/{} {:?}", view.route(), view.name(), view.timeouts());
        seen += &format!(" {limits:?} {backends:?} {picks:?} {:?}", view.filters());
    }
    for backend in (0..config.backends()).map(BackendId) {
        let view = config.backend(backend);
        let endpoints: Vec<_> = view.endpoints().map(|at| config.endpoint(at)).collect();
        let names: Vec<_> = view.names().collect();
        seen += &format!("\n{} {:?} {endpoints:?} {names:?}", view.name(), view.balance());
    }
    for limit in (0..config.limits()).map(LimitId) {
        let view = config.limit(limit);
        let keys: Vec<_> = view.keys().collect();
        seen += &format!("\n{} {} {:?}", view.name(), view.tokens(), view.period());
        seen += &format!(" {} {} {keys:?}", view.burst(), view.cost());
    }
    seen + &format!("\n{:?}", config.limit_named(b"many"))
}

#[test]
fn archive_round_trips() {
    let config = input().compile().expect("a configuration");
    assert_eq!(config.generation(), 7);
    assert_eq!(config.port(Some(8000)), Some(PortId(1)));
    assert_eq!((config.port(None), config.port(Some(1))), (Some(PortId(0)), None));
    let rule = config.rule(RuleId(0));
    assert_eq!((rule.route(), rule.name()), ("default/shop", "first"));
    assert_eq!(rule.timeouts(), Timeouts { request: Some(Nanos(5)), backend: None });
    assert_eq!(rule.limits().collect::<Vec<_>>(), [LimitId(1), LimitId(0)]);
    assert_eq!(rule.backends().collect::<Vec<_>>(), [Some(BackendId(0)), Some(BackendId(1)), None]);
    assert_eq!((rule.filters(), config.rule(RuleId(1)).filters()), (Some(filters()), None));
    assert_eq!(config.rule(RuleId(1)).name(), "1", "called by its position");
    let endpoints = |n| config.backend(BackendId(n)).endpoints().collect::<Vec<_>>();
    assert_eq!(endpoints(0), [EndpointId(0), EndpointId(1)]);
    assert_eq!(endpoints(1), [EndpointId(0)], "one address is one endpoint");
    assert_eq!(config.endpoint(EndpointId(1)).to_string(), "[::1]:9001");
    assert_eq!(config.backend(BackendId(0)).balance(), Balance::RoundRobin);
    let names: Vec<_> = config.backend(BackendId(1)).names().collect();
    assert_eq!(names, [("shop.internal", 80), ("_http._tcp.default/b:80", 0)]);
    let limit = config.limit_named(b"many").expect("a limit");
    assert_eq!(config.limit_named(b"man"), None);
    let keys: Vec<_> = config.limit(limit).keys().collect();
    let address = KeyPart::ClientAddress { v4: 32, v6: 64 };
    assert_eq!(keys, [address, KeyPart::Header(b"x-key"), KeyPart::Path, KeyPart::Route]);
    assert_eq!((config.limit(limit).burst(), config.limit(limit).cost()), (20, 2));
}

#[test]
fn compilation_is_deterministic() {
    let (one, other) = (input().compile().expect("good"), input().compile().expect("good"));
    assert!(one.as_bytes() == other.as_bytes());
    let changed = ConfigInput { generation: 8, ..input() }.compile().expect("good");
    assert!(one.as_bytes() != changed.as_bytes());
}

/// Of several equal route matches, the first gets all requests and the others are reported as
/// unreachable, even if they list their headers in another order.
#[test]
fn shadowed_matches_are_reported() {
    let one = |path: &str, method: Option<&str>, headers: &[&str]| Match {
        path: Path::Prefix(path.into()),
        method: method.map(str::to_owned),
        headers: headers.iter().map(|name| ((*name).into(), "1".into())).collect(),
        ..Match::default()
    };
    let route = |name: &str, host: &str, matches| Route {
        name: name.into(),
        listeners: vec![0],
        hostnames: vec![host.into()],
        rules: vec![Rule { matches, ..Rule::default() }],
        ..Route::default()
    };
    let input = ConfigInput {
        listeners: vec![Listener::default()],
        routes: vec![
            route("a", "x.test", vec![one("/a/", None, &["b", "c"]), one("/b", None, &[])]),
            route("b", "x.test", vec![one("/a", None, &["C", "b"]), one("/b", Some("GET"), &[])]),
            route("c", "y.test", vec![one("/b", None, &[]), one("/b/", None, &[])]),
            route("d", "X.test", vec![one("/b", None, &[])]),
        ],
        ..ConfigInput::default()
    };
    let config = input.compile().expect("a configuration");
    let mut seen: Vec<_> = config
        .unreached_rows()
        .map(|(row, by)| (config.rule(row.rule).route(), row.path, config.rule(by).route()))
        .collect();
    seen.sort_unstable();
    assert_eq!(seen, [("b", "/a", "a"), ("d", "/b", "a")]);
}

#[test]
fn names_are_unique_references_lead_somewhere_and_limits_are_rates() {
    let wrong = |change: fn(&mut ConfigInput)| {
        let mut input = input();
        change(&mut input);
        input.compile().expect_err("refused")
    };
    assert_eq!(
        wrong(|d| d.limits[1].name = "one".into()),
        BuildError::Twice("limit", "one".into())
    );
    let twice = wrong(|d| d.listeners[1] = Listener { name: "b".into(), ..d.listeners[0].clone() });
    assert_eq!(twice, BuildError::Twice("listener", "b".into()));
    let rate = |reason| BuildError::Rate("many".into(), reason);
    assert_eq!(wrong(|d| d.limits[1].burst = u32::MAX), rate(RateError::TooLarge));
    assert_eq!(wrong(|d| d.limits[1].period = Nanos(0)), rate(RateError::Zero));
    assert_eq!(wrong(|d| d.routes[0].rules[0].limits[0] = 2), BuildError::Dangling("limit"));
    assert_eq!(wrong(|d| d.routes[0].listeners[0] = 2), BuildError::Dangling("listener"));
}

#[test]
fn match_expansion_is_bounded() {
    let mut input = input();
    input.routes[0].hostnames = (0..1_000).map(|n| format!("h{n}.com")).collect();
    input.routes[0].rules[0].matches = vec![Match::default(); MAX_CANDIDATES / 2_000 + 1];
    assert!(matches!(input.compile(), Err(BuildError::TooLarge(_))));
}

fn load(bytes: &[u8]) -> Result<CompiledConfig, InvalidConfig> {
    let mut aligned = AlignedVec::new();
    aligned.extend_from_slice(bytes);
    CompiledConfig::from_bytes(aligned)
}

#[test]
fn truncated_archives_are_rejected() {
    let whole = input().compile().expect("a configuration");
    let bytes = whole.as_bytes();
    assert_eq!(read(&load(bytes).expect("whole")), read(&whole));
    let accepted = (0..bytes.len()).filter_map(|len| load(&bytes[..len]).ok());
    let accepted = accepted.inspect(|config| drop(read(config))).count();
    assert_eq!(accepted, 0, "the root is at the end");
}

#[test]
#[ignore = "all: slow"]
fn bit_flips_are_rejected_or_harmless() {
    let whole = input().compile().expect("a configuration");
    let (mut bytes, expected) = (whole.as_bytes().to_vec(), read(&whole));
    let (mut refused, mut changed) = (0, 0);
    for at in 0..bytes.len() {
        for flip in [0x01, 0x80, 0xff] {
            bytes[at] ^= flip;
            match load(&bytes) {
                Err(_) => refused += 1,
                Ok(config) => changed += usize::from(read(&config) != expected),
            }
            bytes[at] ^= flip;
        }
    }
    assert!(refused > bytes.len(), "{refused} of {} flips are seen", bytes.len() * 3);
    assert!(changed > 0, "flips in plain data are not detected");
}
