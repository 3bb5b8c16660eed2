//! The endpoints of each backend: the configured ones and those that its DNS names resolve to.
//!
//! The lists are built off the shards, from names that were resolved elsewhere.

#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use driver::net::trusted::TrustedProxies;
use driver::tls::UpstreamTls;
use routing::config::{BackendId, ProxySettings};

/// The addresses that a configured DNS name and port resolve to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvedName {
    /// The regular (non-standby) endpoint addresses, each with its relative weight.
    pub first: Vec<(SocketAddr, u32)>,
    /// Standby endpoints, used only while no regular endpoint is healthy.
    pub reserve: Vec<SocketAddr>,
}

/// The inputs for building an active configuration, besides the compiled configuration.
#[derive(Clone, Debug, Default)]
pub struct ActiveInputs {
    /// TLS settings by backend name.
    pub tls: HashMap<String, UpstreamTls>,
    /// The proxies whose forwarding headers are trusted.
    pub trusted: Arc<TrustedProxies>,
    /// Resolved addresses by name and port. Names that have not been resolved yet are absent.
    pub resolved: HashMap<(String, u16), ResolvedName>,
    /// The challenges and redirects of `--acme`, if the node has that flag.
    pub acme: Option<Arc<crate::AcmeResponses>>,
    /// Timeouts and size limits.
    pub settings: ProxySettings,
    /// Service mesh inputs: the role of each listener, and the discovered endpoints of each
    /// backend.
    pub mesh: crate::MeshInputs,
    /// The files and Unix sockets that the configuration may use.
    pub paths: Arc<crate::path_policy::PathPolicy>,
    /// Whether rules without a Compression filter get the default one.
    pub compresses: bool,
    /// Whether backends get paths as clients have spelled them (`--preserve-path`).
    pub preserves_paths: bool,
    /// The credentials and the issuers' keys of AuthPolicies.
    pub auth: credentials::AuthInputs,
    /// The secret that signs session cookies.
    pub session_key: crate::SessionKey,
}

/// The endpoints of one backend, as indices into the active configuration's endpoint list.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BackendMembers<'a> {
    pub(crate) first: &'a [u32],
    pub(crate) reserve: &'a [u32],
    /// The regular (non-standby) endpoints, each repeated in proportion to its weight.
    pub(crate) weighted: &'a [u32],
}

/// Size of the weighted selection table that a backend's endpoints share. Each endpoint gets at
/// least one entry.
const WEIGHTED_SLOTS: f64 = 1_024.0;

/// Repeats each endpoint in proportion to its weight, evenly interleaved. Empty if all weights are equal.
fn weighted_slots(endpoints: &[(u32, f64)]) -> Vec<u32> {
    if endpoints.windows(2).all(|pair| pair[0].1 == pair[1].1) {
        return Vec::new();
    }
    let total: f64 = endpoints.iter().map(|(_, weight)| weight).sum();
    let mut slots = Vec::new();
    for &(place, weight) in endpoints {
        let count = ((weight / total * WEIGHTED_SLOTS).round() as u32).max(1);
        slots.extend((0..count).map(|n| ((f64::from(n) + 0.5) / f64::from(count), place)));
    }
    slots.sort_by(|a, b| a.0.total_cmp(&b.0));
    slots.into_iter().map(|(_, place)| place).collect()
}

/// The endpoint lists of all backends, stored in one vector.
#[derive(Debug, Default)]
pub(crate) struct Members {
    places: Vec<u32>,
    /// For each backend, the end offsets of its regular endpoints, its standby endpoints and its
    /// weighted selection table.
    ends: Vec<[u32; 3]>,
    /// For each backend, the lengths of the tiers that make up its standby endpoints.
    tier_lens: Vec<Box<[usize]>>,
}

impl Members {
    /// Adds the next backend: its regular endpoints with their weights, and the tiers of its standby
    /// endpoints. Without regular endpoints, the first tier that has any takes their place.
    pub(crate) fn push(
        &mut self,
        mut first: Vec<(u32, f64)>,
        tiers: impl IntoIterator<Item = Vec<u32>>,
    ) {
        let mut tiers: Vec<_> = tiers.into_iter().filter(|tier| !tier.is_empty()).collect();
        if first.is_empty() && !tiers.is_empty() {
            first.extend(tiers.remove(0).into_iter().map(|place| (place, 1.0)));
        }

        let places: Vec<u32> = first.iter().map(|(place, _)| *place).collect();
        self.ends.push([places, tiers.concat(), weighted_slots(&first)].map(|list| {
            self.places.extend(list);
            self.places.len() as u32
        }));
        self.tier_lens.push(tiers.iter().map(Vec::len).collect());
    }

    /// The standby endpoints of a backend, by tier, beginning with the preferred one.
    pub(crate) fn reserve_tiers(&self, backend: BackendId) -> impl Iterator<Item = &[u32]> {
        let mut rest = self.of(backend).reserve;
        self.tier_lens[backend.0 as usize].iter().filter_map(move |len| rest.split_off(..*len))
    }

    #[inline]
    pub(crate) fn of(&self, backend: BackendId) -> BackendMembers<'_> {
        let index = backend.0 as usize;
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before][2] as usize);
        let [first_end, reserve_end, end] = self.ends[index].map(|end| end as usize);
        let first = &self.places[start..first_end];
        BackendMembers {
            first,
            reserve: &self.places[first_end..reserve_end],
            weighted: if end == reserve_end { first } else { &self.places[reserve_end..end] },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backends_have_separate_member_lists() {
        let mut members = Members::default();
        members.push(vec![(3, 1.0), (1, 2.0)], []);
        members.push(Vec::new(), []);
        members.push(vec![(2, 1.0)], [vec![5, 4]]);
        let of = |n| (members.of(BackendId(n)).first, members.of(BackendId(n)).reserve);
        assert_eq!([of(0), of(1), of(2)], [(&[3, 1][..], &[][..]), (&[], &[]), (&[2], &[5, 4])]);
        assert_eq!(members.of(BackendId(2)).weighted, [2]);
    }

    #[test]
    fn the_first_tier_with_endpoints_replaces_missing_regular_ones() {
        let mut members = Members::default();
        members.push(Vec::new(), [vec![], vec![1, 2], vec![3], vec![], vec![4, 5]]);

        let tiers: Vec<_> = members.reserve_tiers(BackendId(0)).collect();
        assert_eq!(members.of(BackendId(0)).first, [1, 2]);
        assert_eq!(tiers, [&[3][..], &[4, 5]]);
    }

    #[test]
    fn slots_follow_the_weights_and_are_interleaved() {
        let slots = weighted_slots(&[(0, 3.0), (1, 1.0), (2, 1e-9)]);
        let count = |slots: &[u32], place| slots.iter().filter(|it| **it == place).count();
        assert_eq!([0, 1, 2].map(|place| count(&slots, place)), [768, 256, 1]);
        assert!(slots.windows(6).all(|window| count(window, 1) > 0));
    }
}
