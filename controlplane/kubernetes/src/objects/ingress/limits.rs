//! Converts the `limit-` annotations to rate limits for each client address.

use base::time::Nanos;
use documents::resources::model::Id;
use routing::config::access::Network;
use routing::config::input::{Key, Limit};
use routing::config::limits::{Algorithm, Condition, LimitOptions, Plan};

use super::access::network;
use super::annotations::{Annotations, NGINX};

pub(super) const EXEMPT_LISTS: [&str; 2] = ["limit-allowlist", "limit-whitelist"];
const RPS: &str = "limit-rps";
const RPM: &str = "limit-rpm";
const CONNECTIONS: &str = "limit-connections";
const MULTIPLIER: &str = "limit-burst-multiplier";

const DEFAULT_MULTIPLIER: u32 = 5;
const MAX_MULTIPLIER: u32 = 400;
/// With [`MAX_MULTIPLIER`], a burst still fits into a bucket.
const MAX_RATE: u32 = 10_000_000;
/// The same as in a RateLimitPolicy.
const MAX_CONNECTIONS: u32 = 10_000;
const MINUTE: Nanos = Nanos(60 * Nanos::SECOND.0);
/// The time after which a request stops counting for `limit-connections`. nginx has none, so it
/// exceeds any download or stream.
const MAX_SLOT_TIME: Nanos = Nanos(30 * 24 * 60 * MINUTE.0);

/// A malformed `limit-` annotation.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LimitError {
    #[error("{}{name}: expected a whole number up to {max}", NGINX)]
    Number { name: &'static str, max: u32 },
    #[error("{}{name}: expected networks, as in 10.0.0.0/8,192.0.2.1", NGINX)]
    Networks { name: &'static str },
}

/// The rate limits of an Ingress, which all its paths share.
pub(crate) struct IngressLimits {
    /// The keys of the annotations that the Ingress has.
    pub(crate) keys: Vec<String>,
    pub(crate) limits: Result<Vec<Limit>, LimitError>,
}

impl IngressLimits {
    pub(super) fn read(id: &Id, annotations: &Annotations<'_>) -> Self {
        let names = [RPS, RPM, CONNECTIONS, MULTIPLIER].into_iter().chain(EXEMPT_LISTS);
        let present = names.filter(|name| annotations.get(name).is_some());
        let keys = present.map(|name| format!("{NGINX}{name}")).collect();
        Self { keys, limits: limits(id, annotations) }
    }
}

fn limits(id: &Id, annotations: &Annotations<'_>) -> Result<Vec<Limit>, LimitError> {
    let per_second = number(annotations, RPS, MAX_RATE)?;
    let per_minute = number(annotations, RPM, MAX_RATE)?;
    let connections = number(annotations, CONNECTIONS, MAX_CONNECTIONS)?;
    let multiplier = number(annotations, MULTIPLIER, MAX_MULTIPLIER)?.unwrap_or(DEFAULT_MULTIPLIER);

    let conditions = exempt_networks(annotations)?.map(Condition::NotAddress).into_iter().collect();
    let options = LimitOptions {
        // In nginx, a request that one rate rejects does not count for the other.
        is_all_or_nothing: per_second.is_some() && per_minute.is_some(),
        plan: Plan {
            conditions,
            is_before_authentication: true,
            exempts_preflights: true,
            ..Plan::default()
        },
        ..LimitOptions::default()
    };
    let limit = |name: &str, rate: u32, period: Nanos, burst: u32| Limit {
        name: format!("ingress/{id}/{name}"),
        tokens: rate.into(),
        period,
        burst,
        cost: 1,
        keys: vec![Key::ClientAddress { v4: 32, v6: 64 }],
        options: options.clone(),
    };

    let mut all = Vec::new();
    // nginx admits one request in addition to its `burst`.
    all.extend(per_second.map(|rate| limit(RPS, rate, Nanos::SECOND, rate * multiplier + 1)));
    all.extend(per_minute.map(|rate| limit(RPM, rate, MINUTE, rate * multiplier + 1)));
    if let Some(max) = connections {
        let mut concurrency = limit(CONNECTIONS, max, MAX_SLOT_TIME, max);
        concurrency.options.algorithm = Algorithm::Concurrency;
        concurrency.options.is_all_or_nothing = false;
        all.push(concurrency);
    }
    Ok(all)
}

/// Parses a number. As in ingress-nginx, 0 is the same as no annotation.
fn number(
    annotations: &Annotations<'_>,
    name: &'static str,
    max: u32,
) -> Result<Option<u32>, LimitError> {
    match annotations.get(name).map(str::parse::<u32>) {
        None | Some(Ok(0)) => Ok(None),
        Some(Ok(number)) if number <= max => Ok(Some(number)),
        Some(_) => Err(LimitError::Number { name, max }),
    }
}

fn exempt_networks(annotations: &Annotations<'_>) -> Result<Option<Vec<Network>>, LimitError> {
    for name in EXEMPT_LISTS {
        if let Some(list) = annotations.list(name) {
            let networks: Option<Vec<Network>> = list.into_iter().map(network).collect();
            return networks.map(Some).ok_or(LimitError::Networks { name });
        }
    }
    Ok(None)
}
