//! A reference implementation of route matching that scores every match, straight from Gateway
//! API's text.

use std::cmp::Reverse;

use super::*;

/// A test request that owns its host, path and other attributes.
#[derive(Clone, Debug)]
pub(super) struct OwnedRequest {
    pub(super) host: String,
    pub(super) path: String,
    pub(super) query: Vec<(String, String)>,
    pub(super) method: String,
    pub(super) headers: Vec<(String, String)>,
}

/// The specificity of `hostname`, if it matches `name`.
fn specific(hostname: Option<&str>, name: &str) -> Option<(u8, usize)> {
    let name = name.to_ascii_lowercase();
    match hostname {
        None => Some((0, 0)),
        Some(pattern) => match pattern.strip_prefix('*') {
            // `*.a.com` matches every name that ends in `.a.com` after a non-empty prefix.
            Some(end) => {
                (name.ends_with(end) && name.len() > end.len()).then_some((1, pattern.len()))
            }
            None => (name == pattern).then_some((2, pattern.len())),
        },
    }
}

fn path_fits(path: &Path, request_path: &str) -> Option<(bool, usize)> {
    match path {
        Path::Exact(path) => (path == request_path).then_some((true, path.len())),
        Path::Prefix(path) => {
            let path = path.strip_suffix('/').unwrap_or(path);
            let below = request_path.starts_with(&format!("{path}/"));
            (below || (request_path == path && !path.is_empty())).then_some((false, path.len()))
        }
        Path::StringPrefix(_) | Path::Pattern(_) | Path::FallbackPattern(_) => None, // none is made here
    }
}

fn rest_fits(one: &Match, request: &OwnedRequest) -> bool {
    let first = |pairs: &[(String, String)], name: &str, value: &str| {
        pairs.iter().find(|(there, _)| there == name).is_some_and(|(_, there)| there == value)
    };
    one.method.as_ref().is_none_or(|method| *method == request.method)
        && one.headers.iter().all(|(name, value)| first(&request.headers, name, value))
        && one.params.iter().all(|(name, value)| first(&request.query, name, value))
}

/// The index of the matching rule among all rules of the input.
pub(super) fn find(
    input: &ConfigInput,
    port: u16,
    request: &OwnedRequest,
) -> Result<usize, NoRoute> {
    let listener = (0..input.listeners.len())
        .filter(|n| input.listeners[*n].port == port)
        .filter_map(|n| Some((specific(input.listeners[n].hostname.as_deref(), &request.host)?, n)))
        .max();
    let (_, listener) = listener.ok_or(NoRoute::Host)?;
    let (mut best, mut failed, mut number) = (None, NoRoute::Host, 0);
    for route in &input.routes {
        let host = match &route.hostnames[..] {
            [] => Some((0, 0)),
            names => names.iter().filter_map(|name| specific(Some(name), &request.host)).max(),
        };
        for rule in &route.rules {
            number += 1;
            let Some(host) = host.filter(|_| route.listeners.contains(&listener)) else { continue };
            failed = failed.max(NoRoute::Path);
            for one in &rule.matches {
                let Some(path) = path_fits(&one.path, &request.path) else { continue };
                failed = failed.max(NoRoute::Match);
                if rest_fits(one, request) {
                    let demands = (one.method.is_some(), one.headers.len(), one.params.len());
                    best = best.max(Some((host, path, demands, Reverse(number))));
                }
            }
        }
    }
    best.map(|(.., Reverse(number))| number - 1).ok_or(failed)
}
