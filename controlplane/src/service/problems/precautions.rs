//! The problems that do no harm yet: copies that share a zone, sidecars that are cut off or have a
//! wrong clock or outdated rules, and credentials that expire soon.

use std::collections::{BTreeMap, BTreeSet};

use super::kinds;
use crate::api::{CaExpiry, NodeStatus, Problem};
use crate::placement::CacheRole;

/// Remaining validity below which a node's certificate is reported. It is renewed at 36 hours.
const NODE_CERTIFICATE_SECONDS: u64 = 24 * 3_600;
const RENEW_NODE: &str = "Start a voter, and check the clocks. The node's log says why its certificate \
    was not renewed.";
const ROTATE_CA: &str = "Run `corelane cluster rotate`.";
const REPLACE_EXTERNAL_CA: &str =
    "Get a new certificate for the CA, and run `corelane cluster rotate --workload-ca DIR`.";

/// The problems in the status of these nodes. `now` is in Unix seconds.
pub(super) fn problems(nodes: &[NodeStatus], now: u64) -> Vec<Problem> {
    let running: Vec<&NodeStatus> = nodes.iter().filter(|node| node.silent.is_none()).collect();

    let mut problems = crowded_zones(&running);
    problems.extend(lost_services(&running));
    problems.extend(running.iter().flat_map(|node| skewed_sidecars(node)));
    problems.extend(outdated_interception(&running));
    problems.extend(expiring_tokens(&running, now));
    problems.extend(running.iter().filter_map(|node| expiring_certificate(node, now)));

    let ca_expiries = running.iter().flat_map(|node| &node.ca_expiries);
    problems.extend(ca_expiries.filter_map(|ca| expiring_ca(ca, now)));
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

fn skewed_sidecars(node: &NodeStatus) -> impl Iterator<Item = Problem> {
    node.skewed_sidecars.iter().map(|(service, seconds_ahead)| {
        let direction = if *seconds_ahead > 0 { "ahead of" } else { "behind" };
        let cause = format!(
            "the clock of a sidecar is {} h {direction} that of node {}, so it may reject certificates",
            seconds_ahead.unsigned_abs().saturating_add(1_800) / 3_600,
            node.name
        );

        let problem = kinds::SIDECAR_CLOCK_SKEW.problem(format!("Service {service}"), cause);
        Problem { nodes: vec![node.name.clone()], ..problem }
    })
}

fn outdated_interception(nodes: &[&NodeStatus]) -> impl Iterator<Item = Problem> {
    let machines: BTreeMap<_, _> =
        nodes.iter().flat_map(|node| &node.outdated_interception).collect();

    machines.into_iter().map(|(service, address)| {
        let cause = format!(
            "the sidecar at {address} runs behind the interception table of release 0.5.0, or \
             behind none, so lookups may fail, and plain callers of --port may bypass the firewall"
        );
        kinds::INTERCEPTION_OUTDATED.problem(format!("Service {service}"), cause)
    })
}

fn expiring_tokens(nodes: &[&NodeStatus], now: u64) -> Vec<Problem> {
    let mut earliest = BTreeMap::<&String, u64>::new();
    for (name, &expiry) in nodes.iter().flat_map(|node| &node.expiring_tokens) {
        earliest.entry(name).and_modify(|it| *it = expiry.min(*it)).or_insert(expiry);
    }

    let problem = |(name, expiry): (&String, u64)| {
        let cause = match expiry <= now {
            true => "has expired or was replaced, so no new member can start with it".to_owned(),
            false => {
                format!("expires at {}; after that, no new member can start with it", time(expiry))
            }
        };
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

fn expiring_ca(ca: &CaExpiry, now: u64) -> Option<Problem> {
    if now < ca.warn_at {
        return None;
    }

    let subject = if ca.external { "Workload CA" } else { "Cluster CA" };
    let expiry = time(ca.expires_at);
    let problem = if now < ca.expires_at {
        kinds::CREDENTIAL_EXPIRING.problem(subject, format!("expires at {expiry}"))
    } else {
        kinds::CERTIFICATE_INVALID.problem(subject, format!("expired at {expiry}"))
    };

    let remedy = if ca.external { REPLACE_EXTERNAL_CA } else { ROTATE_CA };
    Some(Problem { remedy: remedy.into(), ..problem })
}

fn time(unix_seconds: u64) -> jiff::Timestamp {
    jiff::Timestamp::from_second(unix_seconds as i64).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sidecar_with_a_wrong_clock_is_reported() {
        let skewed_sidecars = BTreeMap::from([("api".to_owned(), -86_399)]);
        let nodes = [NodeStatus { name: "2".into(), skewed_sidecars, ..NodeStatus::default() }];

        let found = problems(&nodes, 0);
        assert_eq!(found[0].kind, "sidecar_clock_skew");
        assert_eq!(found[0].subject, "Service api");
        assert!(found[0].cause.contains("24 h behind that of node 2"), "{}", found[0].cause);
    }

    #[test]
    fn a_ca_is_reported_before_and_after_it_expires() {
        let ca = CaExpiry { external: true, expires_at: 300, warn_at: 200 };
        let nodes = [NodeStatus { ca_expiries: vec![ca], ..NodeStatus::default() }];

        assert!(problems(&nodes, 199).is_empty());
        assert_eq!(problems(&nodes, 200)[0].kind, "credential_expiring");
        assert_eq!(problems(&nodes, 300)[0].kind, "certificate_invalid");
        assert!(problems(&nodes, 300)[0].remedy.contains("--workload-ca"));
    }
}
