//! Helpers for the route precedence tests.

use super::{NoBackend, NoRoute, Patterns, Request, find, find_with, pick};
use crate::config::input::{ConfigInput, Listener, Match, Path, Route, Rule};
use crate::config::{CompiledConfig, RuleId};

mod naive;
mod precedence;
mod random;
mod shares;

/// Builds a configuration input with one catch-all listener and these routes.
fn draft(routes: Vec<Route>) -> ConfigInput {
    let listeners = vec![Listener { name: "default/http".into(), ..Listener::default() }];
    ConfigInput { listeners, routes, ..ConfigInput::default() }
}

/// Builds a route with one match per rule. Each rule is named by its text,
/// `METHOD PATH name=value ?name=value`, where a path is `=/exact` or `/prefix`.
fn route(hostnames: &[&str], rules: &[&str]) -> Route {
    Route {
        name: "default/route".into(),
        created_us: None,
        listeners: vec![0],
        hostnames: hostnames.iter().map(|name| (*name).into()).collect(),
        rules: rules.iter().map(|text| rule(text)).collect(),
    }
}

fn rule(text: &str) -> Rule {
    let mut one = Match::default();
    for word in text.split(' ').filter(|word| !word.starts_with('#')) {
        if let Some(exact) = word.strip_prefix("=/") {
            one.path = Path::Exact(format!("/{exact}"));
        } else if word.starts_with('/') {
            one.path = Path::Prefix(word.into());
        } else if let Some((name, value)) = word.strip_prefix('?').and_then(|p| p.split_once('=')) {
            one.params.push((name.into(), value.into()));
        } else if let Some((name, value)) = word.split_once('=') {
            one.headers.push((name.into(), value.into()));
        } else {
            one.method = Some(word.into());
        }
    }
    Rule { name: Some(text.into()), matches: vec![one], ..Rule::default() }
}

/// Routes a request given as text: `METHOD host/path?query name=value`.
fn ask(config: &CompiledConfig, port: u32, text: &str) -> Result<RuleId, NoRoute> {
    let mut words = text.split(' ');
    let (method, target) = (words.next().expect("a method"), words.next().expect("a target"));
    let headers: Vec<(&[u8], &[u8])> = words
        .map(|word| word.split_once('=').expect("name=value"))
        .map(|(name, value)| (name.as_bytes(), value.as_bytes()))
        .collect();
    let (target, query) = target.split_once('?').unwrap_or((target, ""));
    let (host, path) = target.split_at(target.find('/').unwrap_or(target.len()));
    let [host, path, query, method] = [host, path, query, method].map(str::as_bytes);
    let request = Request { host, path, query, method };
    find(config, crate::config::PortId(port), &request, &headers[..])
}

/// The name of the matching rule, or the error.
fn reply(config: &CompiledConfig, port: u32, text: &str) -> String {
    match ask(config, port, text) {
        Ok(rule) => config.rule(rule).name().to_owned(),
        Err(reason) => format!("{reason:?}"),
    }
}

#[track_caller]
fn check(routes: Vec<Route>, requests: &[(&str, &str)]) {
    let config = draft(routes).compile().expect("a configuration");
    for (request, expect) in requests {
        assert_eq!(reply(&config, 0, request), *expect, "{request}");
    }
}

#[test]
fn a_host_depends_on_the_path_if_any_of_its_routes_does() {
    let routes = vec![
        route(&["plain.test", "a.wide.test"], &["/", "POST /"]),
        route(&["prefix.test", "*.wide.test"], &["/", "/admin"]),
        route(&["exact.test"], &["/", "=/admin"]),
        route(&["target.test"], &["/", "/ :path=/admin"]),
    ];
    let config = draft(routes).compile().unwrap();
    let depends =
        |host: &str| super::depends_on_path(&config, crate::config::PortId(0), host.as_bytes());

    assert!(!depends("plain.test"));
    for host in ["prefix.test", "exact.test", "target.test", "a.wide.test"] {
        assert!(depends(host), "{host}");
    }
}
