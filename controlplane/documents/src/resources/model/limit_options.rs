//! Reads and validates the algorithm, scope, calendar and overrides of a rate limit.

use std::collections::HashSet;
use std::net::IpAddr;

use routing::config::input::{Key, Limit};
use routing::config::limits::{
    Algorithm, Calendar, Enforcers, LimitOptions, Override, Plan, Scope, refill_rate,
};

use super::ModelReader;
use crate::resources::tree::{Node, Value};
use crate::schedule;

/// Maximum `rate` of a rate limit with the algorithm `slidingLog` or `concurrency`. These keep a
/// log with one entry per request, which is replicated as a whole.
const MAX_LOG_ENTRIES: u32 = 10_000;

fn word<'a>(node: &'a Node, field: &str) -> Option<&'a str> {
    node.get(field)?.text()
}

fn is_true(node: &Node, field: &str) -> bool {
    matches!(node.get(field).map(|node| &node.value), Some(Value::Bool(true)))
}

pub(super) fn algorithm(node: &Node) -> Algorithm {
    match word(node, "algorithm") {
        Some("slidingWindow") => Algorithm::SlidingWindow,
        Some("slidingLog") => Algorithm::SlidingLog,
        Some("fixedWindow") => Algorithm::FixedWindow,
        Some("concurrency") => Algorithm::Concurrency,
        _ => Algorithm::TokenBucket,
    }
}

/// Reports a problem at a field, or at its object if the field is missing.
pub(super) fn reject(
    reader: &mut ModelReader<'_>,
    path: &str,
    node: &Node,
    field: &str,
    problem: &str,
) {
    reader.error(node.get(field).unwrap_or(node).at, format!("{path}.{field}: {problem}"));
}

/// Reads the options of the limit at `node`, whose other fields are in `limit`.
pub(super) fn read(
    path: &str,
    (spec, node): (&Node, &Node),
    limit: &Limit,
    reader: &mut ModelReader<'_>,
) -> LimitOptions {
    let algorithm = algorithm(node);
    let scope = match (word(node, "scope"), word(node, "consistency")) {
        (Some("cluster"), Some("eventual")) => Scope::Eventual,
        (Some("cluster"), _) => Scope::Strict,
        (None | Some("node"), Some(_)) => {
            reject(reader, path, node, "consistency", "needs scope: cluster");
            Scope::Node
        }
        _ => Scope::Node,
    };
    let is_all_or_nothing = is_true(spec, "allOrNothing");
    if scope == Scope::Eventual && (is_all_or_nothing || algorithm == Algorithm::Concurrency) {
        let problem = "concurrency limits and allOrNothing return tokens, which needs strict";
        reject(reader, path, node, "consistency", problem);
    }
    let charges_after = node.get("chargeAfter").is_some();
    let has_overdraft = is_true(node, "overdraft") || charges_after;
    if has_overdraft && matches!(algorithm, Algorithm::SlidingLog | Algorithm::Concurrency) {
        let field = if charges_after { "chargeAfter" } else { "overdraft" };
        reject(reader, path, node, field, "needs tokenBucket, slidingWindow or fixedWindow");
    }

    let is_leased = is_true(node, "lease");
    if is_leased && (algorithm != Algorithm::TokenBucket || is_all_or_nothing) {
        reject(reader, path, node, "lease", "needs tokenBucket, without allOrNothing");
    }

    check_numbers(path, node, algorithm, reader);
    LimitOptions {
        algorithm,
        scope,
        calendar: calendar(path, node, algorithm, reader),
        overrides: overrides(path, node, limit, reader),
        is_dry_run: is_true(spec, "dryRun"),
        is_all_or_nothing,
        has_overdraft,
        is_leased,
        sharing: None,
        plan: Plan::default(),
        enforcers: Enforcers::default(),
        descriptor: super::limit_descriptor::read(path, node, limit, reader),
    }
}

fn check_numbers(path: &str, node: &Node, algorithm: Algorithm, reader: &mut ModelReader<'_>) {
    if algorithm != Algorithm::TokenBucket && node.get("burst").is_some() {
        reject(reader, path, node, "burst", "only the algorithm tokenBucket has a burst");
    }
    if matches!(algorithm, Algorithm::SlidingLog | Algorithm::Concurrency)
        && reader.number(node, "rate").is_some_and(|rate| rate.value > MAX_LOG_ENTRIES)
    {
        let problem = format!("expected at most {MAX_LOG_ENTRIES} with slidingLog and concurrency");
        reject(reader, path, node, "rate", &problem);
    }
}

fn calendar(
    path: &str,
    node: &Node,
    algorithm: Algorithm,
    reader: &mut ModelReader<'_>,
) -> Option<Calendar> {
    let zone = word(node, "timeZone");
    let Some(unit @ ("day" | "month")) = word(node, "period") else {
        if zone.is_some() {
            reject(reader, path, node, "timeZone", "needs period: day or period: month");
        }
        return None;
    };
    if algorithm != Algorithm::FixedWindow {
        reject(reader, path, node, "period", "day and month need algorithm: fixedWindow");
    }
    let zone = zone.unwrap_or("UTC").trim();
    if let Err(problem) = schedule::zone(zone) {
        reject(reader, path, node, "timeZone", &problem);
    }
    Some(Calendar { zone: zone.into(), is_monthly: unit == "month" })
}

fn overrides(
    path: &str,
    node: &Node,
    limit: &Limit,
    reader: &mut ModelReader<'_>,
) -> Vec<Override> {
    let (mut overrides, mut seen) = (Vec::new(), HashSet::new());
    for (n, item) in node.get("overrides").map_or(&[][..], Node::items).iter().enumerate() {
        let path = format!("{path}.overrides[{n}]");
        let texts = item.get("values").map_or(&[][..], Node::items).iter().filter_map(Node::text);
        let values: Vec<String> = texts.map(str::to_owned).collect();
        match identity(&values, &limit.keys).map(|identity| seen.insert(identity)) {
            Ok(true) => {}
            Ok(false) => {
                reject(reader, &path, item, "values", "an earlier override has this bucket")
            }
            Err(problem) => reject(reader, &path, item, "values", &problem),
        }
        let number = |field| reader.number(item, field).map(|number| number.value);
        let quota = number("rate").map(|rate| (rate, number("burst").unwrap_or(rate)));
        check_numbers(&path, item, algorithm(node), reader);
        match (quota, is_true(item, "exempt")) {
            (None, true) if item.get("burst").is_none() => {}
            (_, true) => reject(reader, &path, item, "exempt", "cannot have a rate or burst"),
            (None, false) if item.get("rate").is_some() => {} // the schema has reported it
            (None, false) => {
                reject(reader, &path, item, "rate", "expected a rate, or exempt: true")
            }
            (Some((rate, burst)), false) if rate > 0 && burst < limit.cost => {
                reject(reader, &path, item, "rate", "the bucket is smaller than the limit's cost");
            }
            (Some((rate, burst)), false) => {
                if let Err(error) = refill_rate(rate.into(), limit.period, burst) {
                    reject(reader, &path, item, "rate", error.text());
                }
            }
        }
        overrides.push(Override { values, quota });
    }
    overrides
}

/// Normalizes the key values of a rate limit override by reducing each IP address to its network,
/// so that values which select the same bucket compare equal.
fn identity(values: &[String], keys: &[Key]) -> Result<Vec<String>, String> {
    if !keys.is_empty() && keys.len() != values.len() {
        return Err(format!("expected {}, one for each part of the limit's key", keys.len()));
    }
    let normalize = |(n, value): (usize, &String)| {
        let Some(&Key::ClientAddress { v4, v6 }) = keys.get(n) else { return Ok(value.clone()) };
        match value.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            Ok(IpAddr::V4(ip)) => Ok(format!("4/{}", ip.to_bits() >> (32 - v4.clamp(1, 32)))),
            Ok(IpAddr::V6(ip)) => Ok(format!("6/{}", ip.to_bits() >> (128 - v6.clamp(1, 128)))),
            Err(_) => Err(format!("expected an IP address, not '{}'", value.escape_debug())),
        }
    };
    values.iter().enumerate().map(normalize).collect()
}
