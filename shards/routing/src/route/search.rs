//! The route lookup: listener, then host, path and match.

#![forbid(unsafe_code)]

use super::selector::Selector;
use super::{Headers, NoRoute, Patterns, Request, RouteMatch, host_hash, path_hash, query};
use crate::config::hash_table::{self, hash_exact};
use crate::config::{
    ArchivedConfig, ArchivedHost, ArchivedHostKind, ArchivedListener, ArchivedPathEntry,
    ArchivedRouteMatch, HostKind, PathKind, PortId, RuleId,
};

/// Maximum length of a DNS name without the trailing dot (RFC 1035 section 2.3.4). Longer hosts
/// match no route.
const MAX_HOST_BYTES: usize = 253;

/// Maximum number of listeners of a port that are tried in turn. More are searched by bisection.
const MAX_SCANNED_LISTENERS: usize = 8;

pub(super) fn find<H: Headers + ?Sized>(
    config: &ArchivedConfig,
    patterns: &Patterns,
    port: PortId,
    request: &Request<'_>,
    headers: &H,
    accepts: &impl Fn(RuleId) -> bool,
) -> Result<RouteMatch, NoRoute> {
    // A trailing dot is ignored: `example.com.` is `example.com`.
    let name = request.host.strip_suffix(b".").unwrap_or(request.host);
    if name.len() > MAX_HOST_BYTES {
        return Err(NoRoute::Host);
    }
    let request = &Request { host: name, ..*request };
    let (row, listener) = listener(config, port, request.host).ok_or(NoRoute::Host)?;
    let mut at = host(config, row, listener, request.host);
    let mut failed = NoRoute::Host;
    while let Some((number, host)) = at {
        match at_host(config, patterns, (number, host), request, headers, accepts) {
            Ok(rule) => return Ok(rule),
            Err(reason) => failed = failed.max(reason),
        }
        let wider = host.parent.to_native();
        at = config.host(wider).map(|host| (wider, host));
    }
    Err(failed)
}

pub(super) fn find_named(
    config: &ArchivedConfig,
    port: PortId,
    name: &[u8],
    key: &[u8],
) -> Option<RouteMatch> {
    let name = name.strip_suffix(b".").unwrap_or(name);
    let (row, listener) = listener(config, port, name)?;
    let mut hosts = std::iter::successors(host(config, row, listener, name), |(_, host)| {
        let wider = host.parent.to_native();
        config.host(wider).map(|host| (wider, host))
    });
    let place = hosts.find_map(|(number, host)| exact(config, number, host, key))?;
    Some(RouteMatch {
        rule: RuleId(place.matches.of(&config.matches).first()?.rule.to_native()),
        path_start: place.path.start.to_native(),
        path_len: place.path.len.to_native(),
    })
}

pub(super) fn depends_on_path(config: &ArchivedConfig, port: PortId, name: &[u8]) -> bool {
    let name = name.strip_suffix(b".").unwrap_or(name);
    let Some((row, listener)) = listener(config, port, name) else { return false };

    let is_target = |name: &[u8]| matches!(Selector::parse(name), Selector::Target);
    let tests_path = |one: &ArchivedRouteMatch| {
        let mut values = one.headers.of(&config.field_matches).iter();
        let mut patterns = one.header_patterns.of(&config.field_patterns).iter();

        one.string_prefix.len.to_native() > 0
            || values.any(|it| is_target(config.bytes(&it.name)))
            || patterns.any(|it| is_target(config.bytes(&it.name)))
    };

    let most_specific = host(config, row, listener, name).map(|(_, host)| host);
    let mut hosts =
        std::iter::successors(most_specific, |host| config.host(host.parent.to_native()));

    hosts.any(|host| {
        let root = config.path(host.root.to_native());
        host.has_exact
            || host.patterns.len.to_native() > 0
            || host.depths.to_native() > 1
            || root.is_some_and(|root| root.matches.of(&config.matches).iter().any(tests_path))
    })
}

/// The most specific listener of a port that matches `host`.
pub(super) fn listener<'a>(
    config: &'a ArchivedConfig,
    port: PortId,
    host: &[u8],
) -> Option<(u32, &'a ArchivedListener)> {
    let range = &config.ports.get(port.0 as usize)?.listeners;
    let listeners = range.of(&config.listeners);
    if listeners.len() > MAX_SCANNED_LISTENERS {
        let index = bisect_listeners(config, listeners, host)?;
        return Some((range.start.to_native() + index as u32, &listeners[index]));
    }

    let takes = |(_, listener): &(u32, &ArchivedListener)| match listener.kind {
        ArchivedHostKind::Any => true,
        ArchivedHostKind::Exact => host.eq_ignore_ascii_case(config.bytes(&listener.hostname)),
        ArchivedHostKind::Wildcard => {
            let hostname = config.bytes(&listener.hostname);
            suffix(host, hostname.len()).is_some_and(|suffix| suffix.eq_ignore_ascii_case(hostname))
        }
    };
    (range.start.to_native()..).zip(listeners).find(takes)
}

/// The index of the most specific of a port's `listeners` that matches `host`. They are sorted by
/// descending kind and length, and then by their lower-case hostnames.
#[inline(never)]
fn bisect_listeners(
    config: &ArchivedConfig,
    listeners: &[ArchivedListener],
    host: &[u8],
) -> Option<usize> {
    let position = |kind: HostKind, name: &[u8]| {
        let compare = |listener: &ArchivedListener| {
            let own_name = config.bytes(&listener.hostname);
            let own_kind = match listener.kind {
                ArchivedHostKind::Any => HostKind::Any,
                ArchivedHostKind::Wildcard => HostKind::Wildcard,
                ArchivedHostKind::Exact => HostKind::Exact,
            };
            let by_name = || own_name.iter().copied().cmp(name.iter().map(u8::to_ascii_lowercase));

            (kind, name.len()).cmp(&(own_kind, own_name.len())).then_with(by_name)
        };
        listeners.binary_search_by(compare).ok()
    };

    let wildcard = || {
        let mut suffixes = (0..host.len()).rev().filter_map(|len| suffix(host, len));
        suffixes.find_map(|suffix| position(HostKind::Wildcard, suffix))
    };

    position(HostKind::Exact, host).or_else(wildcard).or_else(|| position(HostKind::Any, b""))
}

/// The last `len` bytes of `host`, if at least one label precedes them.
fn suffix(host: &[u8], len: usize) -> Option<&[u8]> {
    let start = host.len().checked_sub(len)?;
    (start >= 2 && host[start - 1] == b'.').then(|| &host[start..])
}

/// The listener's most specific hostname pattern in the routing table that matches the request's
/// host `name`.
fn host<'a>(
    config: &'a ArchivedConfig,
    row: u32,
    listener: &ArchivedListener,
    name: &[u8],
) -> Option<(u32, &'a ArchivedHost)> {
    let lookup = |exact: bool, pattern: &[u8]| {
        hash_table::find(&config.host_table, host_hash(row, exact, pattern), |n| {
            let host = &config.hosts[n as usize];
            let kind = if exact { HostKind::Exact } else { HostKind::Wildcard };
            host.listener.to_native() == row
                && host.kind == kind
                && config.bytes(&host.pattern).eq_ignore_ascii_case(pattern)
        })
    };
    let wildcard = || {
        let lengths = listener.wildcard_lengths.of(&config.lengths).iter();
        let mut suffixes = lengths.filter_map(|len| suffix(name, len.to_native() as usize));
        suffixes.find_map(|suffix| lookup(false, suffix))
    };
    let n = lookup(true, name).or_else(wildcard).unwrap_or(listener.any.to_native());
    config.host(n).map(|host| (n, host))
}

/// Finds the rule that matches the request among the routes of one hostname pattern. Never fails
/// with [`NoRoute::Host`].
fn at_host<H: Headers + ?Sized>(
    config: &ArchivedConfig,
    patterns: &Patterns,
    (number, host): (u32, &ArchivedHost),
    request: &Request<'_>,
    headers: &H,
    accepts: &impl Fn(RuleId) -> bool,
) -> Result<RouteMatch, NoRoute> {
    let holds = |place: &ArchivedPathEntry| {
        let mut matches = place.matches.of(&config.matches).iter();
        let found = matches.find(|one| {
            accepts(RuleId(one.rule.to_native())) && meets(config, patterns, one, request, headers)
        });
        found.map(|route_match| RouteMatch {
            rule: RuleId(route_match.rule.to_native()),
            path_start: place.path.start.to_native(),
            path_len: place.path.len.to_native(),
        })
    };
    let mut failed = NoRoute::Path;
    if let Some(place) = exact(config, number, host, request.path) {
        if let Some(rule) = holds(place) {
            return Ok(rule);
        }
        failed = NoRoute::Match;
    }
    let by_pattern = |is_fallback: bool, failed: &mut NoRoute| {
        let places = host.patterns.of(&config.paths).iter().rev();
        let fits = |one: &&ArchivedPathEntry| {
            one.is_fallback == is_fallback
                && patterns.matches(one.pattern.to_native(), request.path)
        };
        places.filter(fits).inspect(|_| *failed = NoRoute::Match).find_map(holds)
    };
    let has_patterns = host.patterns.len.to_native() > 0;
    if has_patterns && let Some(rule) = by_pattern(false, &mut failed) {
        return Ok(rule);
    }
    let mut at = prefix(config, number, host, request.path);
    while let Some(place) = at.filter(|place| place.path.len.to_native() > 0) {
        if let Some(rule) = holds(place) {
            return Ok(rule);
        }
        failed = NoRoute::Match;
        at = config.path(place.parent.to_native());
    }
    if has_patterns && let Some(rule) = by_pattern(true, &mut failed) {
        return Ok(rule);
    }
    at.map_or(Err(failed), |root| holds(root).ok_or(NoRoute::Match))
}

fn exact<'a>(
    config: &'a ArchivedConfig,
    number: u32,
    host: &ArchivedHost,
    path: &[u8],
) -> Option<&'a ArchivedPathEntry> {
    if !host.has_exact {
        return None;
    }
    let hash = path_hash(number, PathKind::Exact, path);
    place(config, number, hash, PathKind::Exact, path)
}

/// Finds the host's longest matching path prefix. Scans the path once, only as deep as the host's
/// prefixes go.
fn prefix<'a>(
    config: &'a ArchivedConfig,
    number: u32,
    host: &ArchivedHost,
    path: &[u8],
) -> Option<&'a ArchivedPathEntry> {
    if path.first() != Some(&b'/') {
        return None;
    }
    let depths = host.depths.to_native();
    let mut longest = config.path(host.root.to_native());
    let mut hash = path_hash(number, PathKind::Prefix, b"");
    let (mut start, mut depth) = (1, 1);
    while depth < u32::BITS && depths >> depth != 0 {
        let rest = &path[start..];
        let segment = rest.iter().position(|byte| *byte == b'/').unwrap_or(rest.len());
        if segment == 0 {
            break; // no prefix has an empty segment
        }
        hash = hash_exact(hash, &rest[..segment]);
        let end = start + segment;
        if depths >> depth & 1 == 1 {
            let found = place(config, number, hash, PathKind::Prefix, &path[..end]);
            longest = found.or(longest);
        }
        if end == path.len() {
            break;
        }
        (start, depth) = (end + 1, depth + 1);
    }
    longest
}

fn place<'a>(
    config: &'a ArchivedConfig,
    host: u32,
    hash: u64,
    kind: PathKind,
    path: &[u8],
) -> Option<&'a ArchivedPathEntry> {
    let is = |n: u32| {
        let place = &config.paths[n as usize];
        place.host.to_native() == host && place.kind == kind && config.bytes(&place.path) == path
    };
    hash_table::find(&config.path_table, hash, is).and_then(|n| config.path(n))
}

fn meets<H: Headers + ?Sized>(
    config: &ArchivedConfig,
    patterns: &Patterns,
    route_match: &ArchivedRouteMatch,
    request: &Request<'_>,
    headers: &H,
) -> bool {
    let method = config.bytes(&route_match.method);
    let bytes = |range| config.bytes(range);
    (route_match.string_prefix.len.to_native() == 0
        || request.path.starts_with(bytes(&route_match.string_prefix)))
        && (method.is_empty() || method == request.method)
        && route_match.headers.of(&config.field_matches).iter().all(|condition| {
            let is_equal = |value: &[u8]| value == config.bytes(&condition.value);
            Selector::parse(bytes(&condition.name)).matches(request, headers, is_equal)
        })
        && route_match.header_patterns.of(&config.field_patterns).iter().all(|condition| {
            let is_match = |value: &[u8]| patterns.matches(condition.pattern.to_native(), value);
            Selector::parse(bytes(&condition.name)).matches(request, headers, is_match)
        })
        && route_match.params.of(&config.field_matches).iter().all(|condition| {
            query::has(request.query, bytes(&condition.name), bytes(&condition.value))
        })
}

#[cfg(test)]
mod tests {
    use crate::config::PortId;
    use crate::config::input::{ConfigInput, Listener};
    use crate::route::is_misdirected;

    #[test]
    fn the_most_specific_of_many_listeners_is_found() {
        let sites = (0..100).map(|n| Some(format!("s{n}.a.test")));
        let wildcards = [Some("*.a.test".to_owned()), Some("*.test".to_owned()), None];
        let listener = |hostname: Option<String>| Listener { hostname, ..Listener::default() };
        let listeners = sites.chain(wildcards).map(listener).collect();
        let config = ConfigInput { listeners, ..ConfigInput::default() }.compile().unwrap();

        let share_listener = |one: &str, other: &str| {
            !is_misdirected(&config, PortId(0), one.as_bytes(), other.as_bytes())
        };

        for n in 0..100 {
            let site = format!("s{n}.a.test");
            assert!(share_listener(&site, &site.to_uppercase()), "{site}");
            assert!(!share_listener(&site, "x.a.test"), "{site}");
            assert!(!share_listener(&site, &format!("s{}.a.test", n + 1)), "{site}");
        }
        assert!(share_listener("x.a.test", "y.s1.a.test"));
        assert!(share_listener("a.test", "x.b.test"));
        assert!(share_listener("test", "example.com"));
        assert!(!share_listener("x.a.test", "a.test"));
        assert!(!share_listener("a.test", "example.com"));
    }
}
