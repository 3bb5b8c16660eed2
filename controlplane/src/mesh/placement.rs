//! Session affinity and traffic policies of a Kubernetes Service.
//!
//! A sidecar takes the place of kube-proxy for its pod, so it narrows the endpoints in the same way.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::PodView;

/// The rules by which a caller chooses among the endpoints of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Placement {
    /// Whether the Service sets `sessionAffinity: ClientIP`.
    pub is_sticky: bool,
    /// Whether the Service sets `internalTrafficPolicy: Local`.
    pub is_node_local: bool,
    /// The node and topology hints of each endpoint. Empty if they do not affect endpoint
    /// selection.
    pub sites: BTreeMap<IpAddr, Locality>,
}

/// The node of an endpoint, and its topology hints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Locality {
    /// The node that runs the endpoint.
    pub node: String,
    /// The nodes whose pods should prefer the endpoint.
    pub for_nodes: Vec<String>,
    /// The zones whose pods should prefer the endpoint.
    pub for_zones: Vec<String>,
}

impl Placement {
    /// Filters endpoints for a calling pod by the traffic policy or the topology hints.
    fn nearby(&self, caller: &PodView, all: BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
        let having = |test: &dyn Fn(&Locality) -> bool| -> BTreeSet<_> {
            all.iter().copied().filter(|ip| self.sites.get(ip).is_some_and(test)).collect()
        };
        if self.is_node_local {
            return having(&|site| site.node == caller.node);
        }
        // Hints count only if every endpoint has one, and one of them names the caller's location.
        let hinted = |hints: fn(&Locality) -> &Vec<String>, own: &String| {
            let is_complete = having(&|site| !hints(site).is_empty()).len() == all.len();
            Some(having(&|site| hints(site).contains(own)))
                .filter(|chosen| is_complete && !chosen.is_empty())
        };
        let chosen = hinted(|site| &site.for_nodes, &caller.node)
            .or_else(|| hinted(|site| &site.for_zones, &caller.zone));
        chosen.unwrap_or(all)
    }
}

/// The endpoint that session affinity pins a sidecar to, by backend name.
#[derive(Debug, Default)]
pub struct Affinities(HashMap<String, IpAddr>);

impl Affinities {
    /// The endpoints of a backend that a pod may call. With session affinity that is one endpoint,
    /// which stays the same for as long as it is listed.
    pub fn select(
        &mut self,
        (backend, placement): (&str, &Placement),
        caller: &PodView,
        all: BTreeSet<IpAddr>,
    ) -> BTreeSet<IpAddr> {
        let (nearby, previous) = (placement.nearby(caller, all), self.0.remove(backend));
        if !placement.is_sticky {
            return nearby;
        }
        // Rendezvous hashing spreads the callers, and gives all ports of a Service the same pod.
        let rank =
            |ip: &IpAddr| BuildHasherDefault::<DefaultHasher>::new().hash_one((caller.ip, ip));
        let kept = previous.filter(|ip| nearby.contains(ip));
        let chosen = kept.or_else(|| nearby.into_iter().max_by_key(rank));
        // A pod's first views lack its address, and would give all callers the same choice.
        self.0.extend(chosen.filter(|_| caller.ip.is_some()).map(|ip| (backend.into(), ip)));
        chosen.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ips(hosts: impl IntoIterator<Item = u8>) -> BTreeSet<IpAddr> {
        hosts.into_iter().map(|host| [10, 0, 0, host].into()).collect()
    }

    fn caller(host: u8, node: &str, zone: &str) -> PodView {
        let ip = Some([10, 0, 1, host].into());
        PodView { ip, node: node.into(), zone: zone.into(), ..PodView::default() }
    }

    #[test]
    fn a_caller_keeps_its_endpoint_until_that_leaves() {
        let sticky = Placement { is_sticky: true, ..Placement::default() };
        let mut first_choices = BTreeSet::new();
        for host in 0..32 {
            let (mut affinities, caller) = (Affinities::default(), caller(host, "", ""));
            let mut select = |all| affinities.select(("db", &sticky), &caller, all);
            let first = select(ips(1..=2));
            assert_eq!((first.len(), &select(ips(1..=50))), (1, &first));
            let rest = &ips(1..=2) - &first;
            assert_eq!(select(rest.clone()), rest);
            assert_eq!(select(ips(1..=2)), rest);
            first_choices.extend(first);
        }
        assert_eq!(first_choices, ips(1..=2));
    }

    #[test]
    fn a_local_policy_has_no_fallback_but_hints_do() {
        let site = |node: &str, zone: &str| Locality {
            node: node.into(),
            for_nodes: Vec::new(),
            for_zones: vec![zone.into()],
        };
        let sites = ips(1..=3).into_iter().zip([site("a", "x"), site("b", "x"), site("c", "y")]);
        let hinted = Placement { sites: sites.collect(), ..Placement::default() };
        assert_eq!(hinted.nearby(&caller(1, "a", "x"), ips(1..=3)), ips(1..=2));
        assert_eq!(hinted.nearby(&caller(1, "d", "z"), ips(1..=3)), ips(1..=3));
        assert_eq!(hinted.nearby(&caller(1, "a", "x"), ips(1..=4)), ips(1..=4));
        let local = Placement { is_node_local: true, ..hinted };
        assert_eq!(local.nearby(&caller(1, "b", "x"), ips(1..=3)), ips([2]));
        assert_eq!(local.nearby(&caller(1, "d", "x"), ips(1..=3)), ips([]));
    }
}
