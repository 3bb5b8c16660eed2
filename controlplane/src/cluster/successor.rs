//! Finds the cluster that has replaced this node's own after a recovery.
//!
//! A *successor* is a cluster with another CA to which all initial peers belong. Their responses
//! prove that they have the cluster secret.

use std::io;

use documents::configuration::ConfigState;
use futures_util::future::join_all;
use raft::peer::{Fingerprint, PeerState, call_before_joining, fingerprint};
use serde::{Deserialize, Serialize};

use super::member::{Member, SHORT};
use super::{Cluster, Discovery, NODES};

/// The RPC number with which a node asks another cluster for its [`ServedKinds`].
pub(super) const SERVED_KINDS: u8 = 97;
/// The message whose MAC authorizes that call.
const PURPOSE: &[u8] = b"served kinds";

/// How much of a site a configuration serves. A node joins no successor that would serve less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ServedKinds {
    /// At most a Keyspace, with which every new cluster of the chart begins.
    Nothing,
    /// Other documents, such as the policies of the rate-limit service, but no route.
    Documents,
    Routes,
}

impl ServedKinds {
    pub(crate) fn of(configuration: &ConfigState) -> Self {
        let of_kind = |kind: &str| match kind {
            "Keyspace" => Self::Nothing,
            kind if kind.ends_with("Route") => Self::Routes,
            _ => Self::Documents,
        };
        let documents = configuration.documents().others();
        documents.map(|(key, _)| of_kind(&key.kind)).max().unwrap_or(Self::Nothing)
    }
}

/// The cluster to which all initial peers belong instead of this node's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Successor {
    /// `None` while it has no leader, or runs an older release.
    pub(crate) served_kinds: Option<ServedKinds>,
}

impl Cluster {
    /// Asks the initial peers whether they belong to another cluster.
    pub(crate) fn find_successor(&self, discovery: &Discovery) -> Option<Successor> {
        self.runtime.block_on(async {
            let states = discovery.probe_others().await;
            let trusted: Vec<_> = self.member.trusted().iter().map(|it| fingerprint(it)).collect();
            let peers = foreign_peers(&states, &trusted)?;

            let proof = discovery.secret().sign(&[PURPOSE]);
            let ask = async |(address, authority): (&str, Fingerprint)| {
                let call =
                    call_before_joining(address, authority, (NODES, SERVED_KINDS), &proof, SHORT);
                serde_json::from_slice::<ServedKinds>(&call.await.ok()?).ok()
            };
            let responses = join_all(peers.into_iter().map(ask)).await;
            Some(Successor { served_kinds: responses.into_iter().flatten().max() })
        })
    }

    /// The number of proxy-only members whose ID is lower than this node's.
    pub(crate) fn proxy_rank(&self) -> usize {
        self.member.proxy_only_nodes().range(..self.member.id()).count()
    }
}

impl Member {
    /// Responds to [`SERVED_KINDS`].
    pub(super) fn served_kinds(&self, proof: &[u8]) -> Result<ServedKinds, &'static str> {
        let secret = self.endpoint.shared_secret().ok_or("this node has no cluster secret")?;
        if !secret.verify(&[PURPOSE], proof) {
            return Err("this node has another cluster secret");
        }

        // The caller gives up its routes before it joins, which needs a leader.
        if !super::data_plane::has_leader(self) {
            return Err("the cluster has no leader just now");
        }
        Ok(ServedKinds::of(&self.replicated.borrow().configuration))
    }
}

/// The peers with their CAs, if each of them is a member and this node trusts none of the CAs.
fn foreign_peers<'a>(
    states: &[(&'a str, io::Result<PeerState>)],
    trusted: &[Fingerprint],
) -> Option<Vec<(&'a str, Fingerprint)>> {
    let foreign = |(address, state): &(&'a str, io::Result<PeerState>)| match state {
        Ok(PeerState::Member(ca)) if !trusted.contains(ca) => Some((*address, *ca)),
        _ => None,
    };
    let peers: Vec<_> = states.iter().map(foreign).collect::<Option<_>>()?;
    (!peers.is_empty()).then_some(peers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successor_needs_all_peers() {
        let trusted = [[1; 32], [2; 32]];
        let foreign = || Ok(PeerState::Member([3; 32]));

        for (other, expected) in [
            (foreign(), true),
            (Ok(PeerState::Member([2; 32])), false),
            (Ok(PeerState::Empty), false),
            (Ok(PeerState::Occupied), false),
            (Err(io::Error::other("silent")), false),
        ] {
            let states = [("a", foreign()), ("b", other)];
            assert_eq!(foreign_peers(&states, &trusted).is_some(), expected, "{states:?}");
        }
        assert_eq!(foreign_peers(&[], &trusted), None);
    }
}
