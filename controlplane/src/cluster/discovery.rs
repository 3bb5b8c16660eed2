//! How a node finds its cluster from a list of peers and a shared secret, without a token.
//!
//! A node joins any peer that is a member. It bootstraps a cluster only if all other peers report
//! empty state, so a node that has lost its data directory never starts a second cluster. Such a
//! node joins under a new node ID, and the leader removes its former ID, whose votes were lost.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use raft::GroupStatus;
use raft::peer::{Fingerprint, PeerState, ProbeResponder, SharedSecret, fingerprint, probe};

use super::Cluster;
use super::files::Saved;
use super::join::{Applicant, Credential, request_admission};
use super::member::{Management, Member};

const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The values of `--initial-peers` and `--cluster-secret-file`.
#[derive(Clone)]
pub struct Discovery {
    /// `HOST:PORT` of each peer. The first one bootstraps the cluster.
    peers: Vec<String>,
    /// `HOST:PORT` of this node.
    name: String,
    secret: SharedSecret,
    is_cancelled: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl std::fmt::Debug for Discovery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Discovery").field("peers", &self.peers).finish_non_exhaustive()
    }
}

/// The outcome of cluster discovery.
pub(crate) enum Discovered {
    Joined(Saved),
    /// This node must bootstrap the cluster.
    Bootstrap,
    Cancelled,
}

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// This node must join the cluster through one of these members, each given by its address and
    /// CA fingerprint.
    Join(Vec<(String, Fingerprint)>),
    Bootstrap,
    Wait(String),
}

/// Decides from the probed states of all other peers whether to join, bootstrap or wait. Joins if
/// any peer is a cluster member. Bootstraps only if `may_bootstrap` is set and all peers are
/// reachable and empty, so a peer that kept the configuration of a lost cluster gets to bootstrap
/// the next one.
fn decide(may_bootstrap: bool, others: &[(&str, io::Result<PeerState>)]) -> Decision {
    let member = |(name, state): &(&str, io::Result<PeerState>)| match state {
        Ok(PeerState::Member(authority)) => Some(((*name).to_owned(), *authority)),
        _ => None,
    };
    let obstacle = |(name, state): &(&str, io::Result<PeerState>)| match state {
        Ok(PeerState::Empty) => None,
        Ok(_) => Some(format!("{name} is not empty")),
        Err(error) => Some(format!("{name}: {error}")),
    };
    let members: Vec<_> = others.iter().filter_map(member).collect();
    let obstacles: Vec<_> = others.iter().filter_map(obstacle).collect();
    match () {
        () if !members.is_empty() => Decision::Join(members),
        () if !obstacles.is_empty() => Decision::Wait(obstacles.join("; ")),
        () if may_bootstrap => Decision::Bootstrap,
        () => Decision::Wait("all peers are empty, and the first one bootstraps it".into()),
    }
}

impl Discovery {
    /// Creates the discovery settings. `name` is the `HOST:PORT` of this node, and `is_cancelled`
    /// reports whether the node is shutting down.
    pub fn new(
        name: String,
        peers: Vec<String>,
        secret: &[u8],
        is_cancelled: Arc<dyn Fn() -> bool + Send + Sync>,
    ) -> Self {
        Self { peers, name, secret: SharedSecret::new(secret), is_cancelled }
    }

    /// Probes the peers until this node has joined a cluster or may bootstrap one.
    pub(crate) fn run(
        &self,
        directory: &Path,
        applicant: &Applicant<'_>,
        has_configuration: bool,
    ) -> io::Result<Discovered> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let is_joining = Arc::new(AtomicBool::new(false));
        let joining = is_joining.clone();
        let responder = self.responder(move || match joining.load(Ordering::Acquire) {
            false if !has_configuration => PeerState::Empty,
            _ => PeerState::Occupied,
        });
        let may_bootstrap = self.peers.first() == Some(&self.name)
            || has_configuration && self.peers.contains(&self.name);
        if may_bootstrap && applicant.is_proxy_only {
            return Err(io::Error::other(
                "a node with --proxy-only cannot be the first of a cluster",
            ));
        }

        let listener = applicant.listener;
        listener.set_nonblocking(true)?;
        let discovered = runtime.block_on(async {
            tokio::spawn(Arc::new(responder).serve(listener.try_clone()?.try_into()?));
            let mut logged = String::new();
            while !(self.is_cancelled)() {
                let reason = match decide(may_bootstrap, &self.probe_others().await) {
                    Decision::Bootstrap => return Ok(Discovered::Bootstrap),
                    Decision::Wait(reason) => reason,
                    Decision::Join(_) if has_configuration => format!(
                        "a cluster exists, and this node has a configuration of its own; `corelane \
                         cluster leave {}` moves it aside",
                        directory.display()
                    ),
                    Decision::Join(members) => {
                        is_joining.store(true, Ordering::Release);
                        match self.join_any(members, directory, applicant).await {
                            Ok(saved) => return Ok(Discovered::Joined(saved)),
                            Err(reason) => reason,
                        }
                    }
                };
                is_joining.store(false, Ordering::Release);
                if reason != logged {
                    tracing::info!("waiting for the cluster: {reason}");
                    logged = reason;
                }
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
            io::Result::Ok(Discovered::Cancelled)
        });
        runtime.shutdown_background(); // a name lookup may still block
        discovered
    }

    fn responder(&self, state: impl Fn() -> PeerState + Send + Sync + 'static) -> ProbeResponder {
        ProbeResponder {
            secret: self.secret.clone(),
            name: self.name.clone(),
            state: Box::new(state),
        }
    }

    pub(super) fn secret(&self) -> &SharedSecret {
        &self.secret
    }

    pub(super) async fn probe_others(&self) -> Vec<(&str, io::Result<PeerState>)> {
        let others = self.peers.iter().map(String::as_str).filter(|peer| *peer != self.name);
        join_all(others.map(|peer| async move { (peer, probe(peer, peer, &self.secret).await) }))
            .await
    }

    async fn join_any(
        &self,
        members: Vec<(String, Fingerprint)>,
        directory: &Path,
        applicant: &Applicant<'_>,
    ) -> Result<Saved, String> {
        let mut errors = Vec::new();
        for member in members {
            let credential = Credential::Secret(&self.secret);
            match request_admission(directory, member, credential, applicant).await {
                Ok(saved) => return Ok(saved),
                Err(error) => errors.push(error),
            }
        }
        Err(errors.join("; "))
    }
}

impl Cluster {
    /// Responds to probes from nodes with the cluster secret, and admits them.
    pub(crate) fn enable_discovery(&self, discovery: &Discovery) {
        let member = Arc::downgrade(&self.member);
        self.member.endpoint.set_probe_responder(discovery.responder(move || {
            let authority = member.upgrade().and_then(|member| member.trusted().into_iter().next());
            authority.map_or(PeerState::Occupied, |it| PeerState::Member(fingerprint(&it)))
        }));
    }
}

impl Member {
    /// Removes former members that had the same address as a node which now joins with an empty
    /// data directory.
    pub(super) async fn remove_predecessors(
        &self,
        address: &str,
        status: &GroupStatus,
    ) -> Result<(), String> {
        for (&node, _) in status.members.iter().filter(|(_, known)| *known == address) {
            if self.responds_at(node, address).await {
                return Err(format!("node {node} already runs at {address}"));
            }
            self.manage(Management::Remove(node)).await?;
            tracing::warn!("node {node} at {address} has lost its data directory, and is removed");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_empty_peers_allow_a_bootstrap() {
        let (empty, member) = (|| Ok(PeerState::Empty), || Ok(PeerState::Member([1; 32])));
        let silent = || Err(io::Error::other("silent"));
        let join = || Decision::Join(vec![("c".into(), [1; 32])]);
        let wait = |reason: &str| Decision::Wait(reason.into());
        for (b, c, expected) in [
            (empty(), empty(), Decision::Bootstrap),
            (empty(), silent(), wait("c: silent")),
            (Ok(PeerState::Occupied), empty(), wait("b is not empty")),
            (empty(), member(), join()),
            (silent(), member(), join()),
        ] {
            assert_eq!(decide(true, &[("b", b), ("c", c)]), expected);
        }
        assert!(matches!(decide(false, &[("a", empty())]), Decision::Wait(_)));
    }
}
