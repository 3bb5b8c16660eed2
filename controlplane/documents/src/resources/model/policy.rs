//! The parsed form of a RateLimitPolicy document.

use base::rate::{MAX_BUCKET_NAME_BYTES, MAX_TOKENS, RateError};
use base::time::Nanos;
use routing::config::input::{Key, Limit};

use routing::config::limits::{Algorithm, Enforcers, LimitOptions, refill_rate};

use super::{ClusterRef, Id, ModelReader, RouteKind, ServiceRef, Spanned, mesh, named};
use super::{limit_options, limit_plan, limit_sharing};
use crate::resources::formats::duration;
use crate::resources::tree::Node;

const DAY: Nanos = Nanos(86_400 * Nanos::SECOND.0);

/// A RateLimitPolicy: limits and their targets.
#[derive(Clone, Debug)]
pub struct RateLimitPolicy {
    /// The RateLimitPolicy's namespace and name.
    pub id: Id,
    /// The routes whose requests are rate limited.
    pub targets: Vec<TargetRef>,
    /// The Gateways whose requests the policy limits.
    pub gateways: Vec<GatewayRef>,
    /// The Services whose sidecars enforce the policy.
    pub services: Vec<ServiceRef>,
    /// The limits, all of which a request must pass.
    pub limits: Vec<Limit>,
    /// The RemoteClusters that the limits are shared with.
    pub clusters: Vec<ClusterRef>,
    /// Index and name of every limit, including invalid ones.
    pub names: Vec<(usize, Spanned<String>)>,
}

/// A policy's reference to a route or to one of its rules.
#[derive(Clone, Debug)]
pub struct TargetRef {
    /// Field path for errors, such as `spec.targetRefs[0]`.
    pub path: String,
    /// The route's kind.
    pub kind: RouteKind,
    /// The route's name.
    pub name: Spanned<String>,
    /// Restricts the reference to the rule with this name.
    pub section: Option<Spanned<String>>,
}

/// A policy's reference to a Gateway or to one of its listeners.
#[derive(Clone, Debug)]
pub struct GatewayRef {
    /// Field path for errors, such as `spec.targetRefs[0]`.
    pub path: String,
    /// The Gateway's name.
    pub name: Spanned<String>,
    /// Restricts the reference to the listener with this name.
    pub section: Option<Spanned<String>>,
}

pub(super) fn read(id: Id, document: &Node, reader: &mut ModelReader<'_>) -> RateLimitPolicy {
    let spec = document.get("spec");
    let list = |field: &str| spec.and_then(|spec| spec.get(field)).map_or(&[][..], Node::items);
    reader.ensure_unique("spec.limits", "name", named(list("limits"), "name"));
    let targets = targets(list("targetRefs"), reader);
    let (mut limits, mut clusters) = (Vec::new(), Vec::new());
    for (n, node) in list("limits").iter().enumerate() {
        let path = format!("spec.limits[{n}]");
        if let Some((limit, spec)) = limit(&path, node, reader).zip(spec) {
            let options = limit_options::read(&path, (spec, node), &limit, reader);
            let plan = limit_plan::read(&path, node, &id.namespace, reader);
            let sharing = limit_sharing::read((&path, node), &options, &mut clusters, reader);
            let limit = Limit { options: LimitOptions { sharing, plan, ..options }, ..limit };
            limit_plan::check_order(&path, node, &limit, reader);
            limits.push(limit);
        }
    }
    let name = |(n, node)| Some((n, reader.is_valid(reader.text(node, "name"))?));
    let names = list("limits").iter().enumerate().filter_map(name).collect();
    let services = mesh::service_refs(&id, document, "targetRefs", reader);
    let gateways = gateways(list("targetRefs"), reader);

    let enforcers = match (services.is_empty(), targets.is_empty() && gateways.is_empty()) {
        (true, _) => Enforcers::Nodes,
        (false, true) => Enforcers::Sidecars,
        (false, false) => Enforcers::Both,
    };
    limits.iter_mut().for_each(|limit| limit.options.enforcers = enforcers);

    RateLimitPolicy { id, targets, gateways, services, limits, clusters, names }
}

/// Reads the routes in `spec.targetRefs`.
pub(super) fn targets(items: &[Node], reader: &ModelReader<'_>) -> Vec<TargetRef> {
    let targets = items.iter().enumerate().filter_map(|(n, node)| {
        let path = format!("spec.targetRefs[{n}]");
        let name = reader.text(node, "name")?;
        let section = reader.is_valid(reader.text(node, "sectionName"));
        let is_valid = !mesh::is_service(node)
            && !is_gateway(node)
            && reader.are_valid(node, &["group", "kind", "name"]);
        let kind = RouteKind::named(node.get("kind").and_then(Node::text).unwrap_or_default());
        is_valid.then_some(TargetRef { path, kind, name, section })
    });
    targets.collect()
}

/// Reads the Gateways in `spec.targetRefs`.
pub(super) fn gateways(items: &[Node], reader: &ModelReader<'_>) -> Vec<GatewayRef> {
    let read = |(n, node): (usize, &Node)| {
        let is_valid = is_gateway(node) && reader.are_valid(node, &["group", "name"]);
        Some(GatewayRef {
            path: format!("spec.targetRefs[{n}]"),
            name: reader.text(node, "name").filter(|_| is_valid)?,
            section: reader.is_valid(reader.text(node, "sectionName")),
        })
    };
    items.iter().enumerate().filter_map(read).collect()
}

fn is_gateway(reference: &Node) -> bool {
    reference.get("kind").and_then(Node::text) == Some("Gateway")
}

fn limit(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Option<Limit> {
    let number = |field: &str| reader.number(node, field).map(|number| number.value);
    let (name, tokens) = (reader.text(node, "name")?, number("rate")?);
    let fits = |n| (1..=MAX_TOKENS.0).contains(&n);
    let cost = limit_plan::default_cost(node);
    let max_cost = limit_plan::method_costs(node).map(|(_, cost)| cost).fold(cost, u32::max);
    if tokens.max(max_cost) > MAX_TOKENS.0
        || node.get("burst").is_some() && !number("burst").is_some_and(fits)
    {
        return None; // already reported; the remaining checks depend on these numbers
    }
    let burst = number("burst").unwrap_or(tokens);

    let bits = |field: &str, default: u8| {
        number(field).and_then(|bits| u8::try_from(bits).ok()).unwrap_or(default)
    };
    let address = Key::ClientAddress { v4: bits("ipv4Prefix", 32), v6: bits("ipv6Prefix", 64) };
    let period = match node.get("period").and_then(Node::text) {
        Some("day") => DAY,
        Some("month") => Nanos(30 * DAY.0),
        Some(text) => duration(text)?,
        None if limit_options::algorithm(node) == Algorithm::Concurrency => {
            Nanos(60 * Nanos::SECOND.0)
        }
        None => Nanos::SECOND,
    };
    let at = |field: &str| node.get(field).unwrap_or(node).at;
    if max_cost > burst && tokens > 0 {
        let text =
            format!("{path}.cost: expected at most the burst, {burst}; no request would ever pass");
        reader.error(at("cost"), text);
    }
    match refill_rate(tokens.into(), period, burst) {
        Ok(_) => {}
        Err(RateError::Zero) if tokens == 0 && burst > 0 => {
            reader.error(
                at("burst"),
                format!("{path}.burst: the rate 0 rejects all requests, and has no burst"),
            );
        }
        Err(RateError::Zero) => {
            reader.error(at("period"), format!("{path}.period: expected more than 0"));
        }
        Err(RateError::TooLarge) => {
            let text = format!(
                "{path}.burst: an empty bucket takes too long to be full again: burst times \
                 period over rate must be below 292 years; lower burst or shorten period"
            );
            reader.error(at("burst"), text);
        }
    }
    let keys = keys(path, node, &name.value, &address, reader);
    let tokens = u64::from(tokens);
    Some(Limit {
        name: name.value,
        tokens,
        period,
        burst,
        cost,
        keys,
        options: LimitOptions::default(),
    })
}

/// Reads the key parts that select a limit's bucket.
fn keys(
    path: &str,
    node: &Node,
    name: &str,
    address: &Key,
    reader: &mut ModelReader<'_>,
) -> Vec<Key> {
    let Some(list) = node.get("key") else { return Vec::new() };
    let keys = list.items();
    if name.len() + keys.len() > MAX_BUCKET_NAME_BYTES {
        let text = format!(
            "{path}.key: expected fewer: the name of a bucket, {name}:VALUE:VALUE and so on, has \
             at most {MAX_BUCKET_NAME_BYTES} bytes"
        );
        reader.error(list.at, text);
    }
    let normal = |text: &str| {
        if text.starts_with("query:") || text.starts_with("claim:") {
            text.to_owned()
        } else {
            text.to_ascii_lowercase()
        }
    };
    let words = keys.iter().enumerate().filter_map(|(n, key)| Some((n, key, normal(key.text()?))));
    let words: Vec<_> = words.collect();
    for (n, key, word) in &words {
        if words[..*n].iter().any(|(_, _, before)| before == word) {
            reader.error(key.at, format!("{path}.key[{n}]: '{word}' is there twice"));
        }
    }
    words.iter().map(|(_, _, word)| key_named(word).unwrap_or_else(|| address.clone())).collect()
}

/// Parses the name of a request attribute that keys a rate limit. Returns `None` for the client's
/// address, which has further settings and is read separately.
pub(super) fn key_named(name: &str) -> Option<Key> {
    Some(match (name, name.split_once(':')) {
        (_, Some(("header", name))) => Key::Header(name.into()),
        (_, Some(("query", name))) => Key::Query(name.into()),
        (_, Some(("claim", name))) => Key::Claim(name.into()),
        ("path", _) => Key::Path,
        ("route", _) => Key::Route,
        ("method", _) => Key::Method,
        ("client.identity", _) => Key::ClientIdentity,
        ("client.consumer", _) => Key::Consumer,
        _ => return None,
    })
}
