//! What a node has last heard from each cluster that shares its keys.

use std::collections::BTreeMap;

use base::pairing::Pairing;
use base::time::Nanos;

/// Why a call to the other cluster has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// This node's control plane cannot make calls yet.
    #[error("this node is still starting")]
    Starting,
    /// No call has ended in time.
    #[error("no response")]
    NoResponse,
    /// The control plane has reported this error, such as a missing right or a closed connection.
    #[error("{0}")]
    Failed(String),
}

/// The result of [`super::StandbyAction::Pull`]: the source's encoded response.
pub type PullResult = Result<Vec<u8>, CallError>;

/// The result of asking one node of another cluster for its pairing with this cluster.
pub type PeerReport = Result<Option<Pairing>, CallError>;

#[derive(Debug, Default)]
pub(super) struct Peer {
    /// The latest state that any node of the cluster has reported.
    pub(super) pairing: Option<Pairing>,
    pub(super) heard_at: Option<Nanos>,
    /// Whether the last response had no pairing with this cluster.
    pub(super) is_unpaired: bool,
    pub(super) last_error: Option<CallError>,
}

#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<String, Peer>);

impl Peers {
    pub(super) fn record(&mut self, name: String, report: PeerReport, now: Nanos) {
        let peer = self.0.entry(name).or_default();
        match report {
            Err(error) => peer.last_error = Some(error),
            Ok(pairing) => {
                let is_older = |old: &Pairing| {
                    pairing
                        .as_ref()
                        .is_some_and(|new| new.id == old.id && new.version < old.version)
                };
                (peer.heard_at, peer.is_unpaired) = (Some(now), pairing.is_none());
                peer.last_error = None;
                if pairing.is_some() && !peer.pairing.as_ref().is_some_and(is_older) {
                    peer.pairing = pairing;
                }
            }
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&Peer> {
        self.0.get(name)
    }

    /// The other cluster's state of the pairing `own`.
    pub(super) fn counterpart(&self, own: &Pairing) -> Option<&Pairing> {
        self.get(&own.peer)?.pairing.as_ref().filter(|peer| peer.id == own.id)
    }

    /// The change that accepts a new standby, among the clusters that have responded since `since`.
    pub(super) fn accept(&self, own: Option<&Pairing>, since: Nanos) -> Option<Pairing> {
        let mut current =
            self.0.iter().filter(|(_, it)| it.heard_at >= Some(since) && !it.is_unpaired);
        current.find_map(|(name, peer)| Pairing::accept(own, name, peer.pairing.as_ref()?))
    }
}
