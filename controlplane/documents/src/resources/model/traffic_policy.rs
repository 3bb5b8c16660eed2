//! The parsed form of a TrafficPolicy document.

use base::time::Nanos;
use routing::config::filters::{Fault, Share};
use routing::config::input::{
    Announcement, ConnectionReuse, HealthCheck, Key, RequestQueue, Retry, Trip,
};

use super::{Id, ModelReader, Spanned};
use crate::resources::formats::duration;
use crate::resources::tree::Node;

/// A TrafficPolicy: health checks, retries and circuit breaking for Services.
#[derive(Clone, Debug)]
pub struct TrafficPolicy {
    /// The TrafficPolicy's namespace and name.
    pub id: Id,
    /// Target Services, each with its field path for errors.
    pub targets: Vec<(String, Spanned<String>)>,
    /// Active health check of the endpoints.
    pub health_check: Option<HealthCheck>,
    /// The only Service port that gets the health check, if the policy names one.
    pub checked_port: Option<Spanned<u32>>,
    /// Maximum concurrent requests from this node to one Service port.
    pub max_requests: Option<u32>,
    /// Whether a further concurrency limit follows the latency.
    pub has_adaptive_limit: bool,
    /// Queue for requests beyond the concurrency limit.
    pub queue: Option<RequestQueue>,
    /// Retry policy.
    pub retry: Option<Retry>,
    /// PROXY protocol version for the backends of TCP routes.
    pub announces: Option<Announcement>,
    /// Error rate at which the circuit breaker opens.
    pub trip: Option<Trip>,
    /// Which requests may use a connection again.
    pub reuse: ConnectionReuse,
    /// Ramp-up time of new endpoints.
    pub slow_start: Option<Nanos>,
    /// Key for consistent hashing.
    pub hash_key: Option<Key>,
    /// The RemoteClusters to fail over to, in the order in which they are tried.
    pub failover: Vec<Spanned<String>>,
    /// Injected delays and aborts.
    pub fault: Option<Fault>,
}

/// Reads the field `connectionReuse` of a TrafficPolicy or a `backendRef`.
pub(super) fn connection_reuse(field: Option<&Node>) -> ConnectionReuse {
    match field.and_then(Node::text) {
        Some("private") => ConnectionReuse::Private,
        Some("never") => ConnectionReuse::Never,
        _ => ConnectionReuse::Shared,
    }
}

pub(super) fn read(id: Id, document: &Node, reader: &mut ModelReader<'_>) -> TrafficPolicy {
    let spec = document.get("spec");
    let targets = spec.and_then(|spec| spec.get("targetRefs")).map_or(&[][..], Node::items);
    let targets = targets.iter().enumerate().filter_map(|(n, node)| {
        let is_valid = reader.are_valid(node, &["group", "kind", "name"]);
        let name = reader.text(node, "name").filter(|_| is_valid)?;
        Some((format!("spec.targetRefs[{n}]"), name))
    });
    let targets = targets.collect();
    let part = |name: &str| spec.and_then(|spec| spec.get(name));
    let max = part("circuitBreaker").and_then(|it| reader.number(it, "maxParallelRequests"));
    let cluster = |node: &Node| {
        let (value, location) = (node.text()?.to_owned(), reader.location(node.at));
        reader.is_valid(Some(Spanned { value, location }))
    };
    let failover =
        part("failover").map_or(&[][..], Node::items).iter().filter_map(cluster).collect();
    TrafficPolicy {
        id,
        targets,
        failover,
        fault: part("faultInjection").map(|node| fault(node, reader)),
        health_check: part("healthCheck").map(|node| health_check(node, reader)),
        checked_port: part("healthCheck").and_then(|node| reader.number(node, "port")),
        max_requests: max.map(|max| max.value),
        has_adaptive_limit: part("circuitBreaker")
            .is_some_and(|it| it.get("adaptiveConcurrency").is_some()),
        queue: part("circuitBreaker").and_then(|node| queue(node, reader)),
        trip: part("circuitBreaker").and_then(|node| trip(node, reader)),
        reuse: connection_reuse(part("connectionReuse")),
        slow_start: part("slowStart").and_then(Node::text).and_then(duration),
        hash_key: part("hashKey").and_then(Node::text).and_then(key),
        retry: part("retry").map(|node| retry(node, reader)),
        announces: match part("proxyProtocol").and_then(Node::text) {
            Some("v1") => Some(Announcement::Text),
            Some("v2") => Some(Announcement::Binary),
            _ => None,
        },
    }
}

/// Reports an error for each of the circuit breaker `fields` that is set in `node`. Call this if
/// the field `needed`, which they require, is missing.
fn need(node: &Node, needed: &str, fields: &[&str], reader: &mut ModelReader<'_>) {
    for field in fields {
        if let Some(there) = node.get(field) {
            let text = format!("spec.circuitBreaker.{field}: means nothing without {needed}");
            reader.error(there.at, text);
        }
    }
}

fn queue(node: &Node, reader: &mut ModelReader<'_>) -> Option<RequestQueue> {
    if node.get("maxParallelRequests").is_none() {
        need(node, "maxParallelRequests", &["maxPendingRequests"], reader);
    }
    let Some(max) = reader.number(node, "maxPendingRequests") else {
        need(node, "maxPendingRequests", &["pendingTimeout"], reader);
        return None;
    };
    let timeout = node.get("pendingTimeout").and_then(Node::text).and_then(duration);
    Some(RequestQueue { max: max.value, timeout: timeout.unwrap_or(Nanos(5 * Nanos::SECOND.0)) })
}

fn trip(node: &Node, reader: &mut ModelReader<'_>) -> Option<Trip> {
    let number = |reader: &ModelReader<'_>, field| reader.number(node, field).map(|it| it.value);
    let Some(percent) = number(reader, "errorPercent") else {
        need(node, "errorPercent", &["minRequests", "openFor"], reader);
        return None;
    };
    let open = node.get("openFor").and_then(Node::text).and_then(duration);
    Some(Trip {
        percent,
        least: number(reader, "minRequests").unwrap_or(20),
        open: open.unwrap_or(Nanos(5 * Nanos::SECOND.0)),
    })
}

fn fault(node: &Node, reader: &ModelReader<'_>) -> Fault {
    let share = |node: &Node| {
        let numerator = reader.number(node, "percentage").map_or(100, |it| it.value);
        Share { numerator, denominator: 100 }
    };
    let delay = |it: &Node| Some((duration(it.get("fixedDelay")?.text()?)?.0, share(it)));
    let abort = |it: &Node| Some((u16::try_from(it.get("httpStatus")?.whole()?).ok()?, share(it)));
    Fault { delay: node.get("delay").and_then(delay), abort: node.get("abort").and_then(abort) }
}

fn retry(node: &Node, reader: &ModelReader<'_>) -> Retry {
    let number = |field: &str, default| reader.number(node, field).map_or(default, |it| it.value);
    let statuses = match node.get("statuses") {
        Some(list) => {
            list.items().iter().filter_map(|it| u16::try_from(it.whole()?).ok()).collect()
        }
        None => vec![502, 503, 504],
    };
    Retry { attempts: number("attempts", 1), statuses, budget_percent: number("budgetPercent", 20) }
}

fn health_check(node: &Node, reader: &mut ModelReader<'_>) -> HealthCheck {
    let text = |field: &str| node.get(field).and_then(Node::text);
    let span = |field: &str, seconds: u64| {
        text(field).and_then(duration).unwrap_or(Nanos(seconds * Nanos::SECOND.0))
    };
    let is_tcp = text("type") == Some("TCP");
    for field in ["path", "host"] {
        if let (true, Some(there)) = (is_tcp, node.get(field)) {
            let text = format!("spec.healthCheck.{field}: a check of type TCP sends nothing");
            reader.error(there.at, text);
        }
    }
    let is_grpc = text("type") == Some("GRPC");
    let (unused, reason) = if is_grpc {
        ("path", "has no path; use service")
    } else {
        ("service", "needs type: GRPC")
    };
    if let Some(there) = node.get(unused) {
        reader.error(there.at, format!("spec.healthCheck.{unused}: this check {reason}"));
    }
    let target = if is_grpc { text("service").unwrap_or("") } else { text("path").unwrap_or("/") };
    let (interval, timeout) = (span("interval", 5), span("timeout", 1));
    for (field, span) in [("interval", interval), ("timeout", timeout)] {
        if span < Nanos(10 * Nanos::MILLISECOND.0) {
            let at = node.get(field).unwrap_or(node).at;
            reader.error(at, format!("spec.healthCheck.{field}: expected at least 10ms"));
        }
    }
    let number = |field: &str, default| reader.number(node, field).map_or(default, |it| it.value);
    HealthCheck {
        target: (!is_tcp).then(|| target.to_owned()),
        is_grpc,
        host: text("host").unwrap_or_default().to_owned(),
        interval,
        timeout,
        thresholds: (number("unhealthyThreshold", 3), number("healthyThreshold", 2)),
    }
}

fn key(word: &str) -> Option<Key> {
    Some(match word.strip_prefix("header:") {
        Some(name) => Key::Header(name.to_owned()),
        None if word == "path" => Key::Path,
        None if word == "route" => Key::Route,
        None => Key::ClientAddress { v4: 32, v6: 128 },
    })
}
