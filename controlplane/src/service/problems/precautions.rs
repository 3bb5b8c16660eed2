//! The problems that do no harm yet: copies that share a zone, sidecars that are cut off, and
//! credentials that expire soon.

use std::collections::{BTreeMap, BTreeSet};

use super::kinds;
use crate::api::{NodeStatus, Problem};
use crate::placement::CacheRole;

/// Remaining validity below which a node's certificate is reported. It is renewed at 36 hours.
const NODE_CERTIFICATE_SECONDS: u64 = 24 * 3_600;
const RENEW_NODE: &str = "Start a voter, and check the clocks. The node's log says why its certificate \
    was not renewed.";

/// The problems in the status of these nodes. `now` is in Unix seconds.
pub(super) fn problems(nodes: &[NodeStatus], now: u64) -> Vec<Problem> {
    let running: Vec<&NodeStatus> = nodes.iter().filter(|node| node.silent.is_none()).collect();

    let mut problems = crowded_zones(&running);
    problems.extend(lost_services(&running));
    problems.extend(expiring_tokens(&running, now));
    problems.extend(running.iter().filter_map(|node| expiring_certificate(node, now)));
    problems
}

/// The replica sets with several copies in one zone, although a spare is in a zone without any.
fn crowded_zones(nodes: &[&NodeStatus]) -> Vec<Problem> {
    let mut spare_zones = BTreeSet::new();
    let mut sets = BTreeMap::<usize, BTreeMap<&str, Vec<String>>>::new();
    for node in nodes.iter().filter(|node| !node.zone.is_empty()) {
        let Some(cache) = &node.cache else { continue };
        let zone = node.zone.as_str();

        if cache.role == CacheRole::Spare {
            spare_zones.insert(zone);
        } else {
            let set = cache.share.and_then(|share| share.set).unwrap_or(1);
            sets.entry(set).or_default().entry(zone).or_default().push(node.name.clone());
        }
    }

    let problem = |zones: &BTreeMap<&str, Vec<String>>| {
        let unused = spare_zones.iter().find(|zone| !zones.contains_key(**zone))?;
        let (crowded, names) = zones.iter().find(|(_, names)| names.len() > 1)?;

        let cause = format!(
            "the copies on nodes {} are all in zone {crowded}, while zone {unused} has a spare",
            names.join(", ")
        );
        Some(Problem { nodes: names.clone(), ..kinds::COPIES_IN_ONE_ZONE.problem("Cache", cause) })
    };
    sets.values().filter_map(problem).collect()
}

fn lost_services(nodes: &[&NodeStatus]) -> Vec<Problem> {
    let problem = |(name, count): (&String, &usize)| {
        let cause =
            format!("{count} of its sidecars no longer call the nodes, and no other one serves");
        kinds::SIDECARS_CUT_OFF.problem(format!("Service {name}"), cause)
    };
    nodes.iter().flat_map(|node| &node.lost_instances).map(problem).collect()
}

fn expiring_tokens(nodes: &[&NodeStatus], now: u64) -> Vec<Problem> {
    let mut earliest = BTreeMap::<&String, u64>::new();
    for (name, &expiry) in nodes.iter().flat_map(|node| &node.expiring_tokens) {
        earliest.entry(name).and_modify(|it| *it = expiry.min(*it)).or_insert(expiry);
    }

    let problem = |(name, expiry): (&String, u64)| {
        let verb = if expiry <= now { "expired" } else { "expires" };
        let cause =
            format!("{verb} at {}; after that, no new member can start with it", time(expiry));
        kinds::CREDENTIAL_EXPIRING.problem(format!("Token of {name}"), cause)
    };
    earliest.into_iter().map(problem).collect()
}

fn expiring_certificate(node: &NodeStatus, now: u64) -> Option<Problem> {
    let expiry = node.certified_until_ms? / 1_000;
    if expiry >= now + NODE_CERTIFICATE_SECONDS {
        return None;
    }

    let cause =
        format!("its certificate for other nodes is not renewed, and ends at {}", time(expiry));
    let problem = kinds::CREDENTIAL_EXPIRING.problem(format!("Node {}", node.name), cause);
    Some(Problem { remedy: RENEW_NODE.into(), nodes: vec![node.name.clone()], ..problem })
}

fn time(unix_seconds: u64) -> jiff::Timestamp {
    jiff::Timestamp::from_second(unix_seconds as i64).unwrap_or_default()
}
