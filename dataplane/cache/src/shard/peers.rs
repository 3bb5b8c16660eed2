//! A shard's access to the other nodes of its cluster.

#![forbid(unsafe_code)]

use std::io;

use driver::peer::{IncomingLink, PeerDirectory, ShardPeers};
use driver::{ConnKey, Driver, Owner};
use shards::link::{MemberId, Preface};

use super::{CacheServer, Context, ShardHost};
use crate::channel::ring::Receiver;
use crate::publish::Subscriber;

/// Maximum number of incoming connections from other nodes that a shard takes in one event loop
/// iteration.
const LINKS_PER_TURN: usize = 16;

pub(super) struct Peers {
    directory: Subscriber<PeerDirectory>,
    incoming: Receiver<IncomingLink>,
}

impl CacheServer {
    /// Connects the shard to the peer port, on which other cluster nodes connect. Call this before
    /// the shard runs.
    pub fn with_peers(&mut self, ShardPeers { directory, incoming }: ShardPeers) {
        self.peers = Some(Peers { directory: directory.subscribe(), incoming });
    }

    /// Notifies the protocols and the limit service that the cluster's members may have changed.
    pub(super) fn members_changed(&mut self, driver: &mut impl Driver, host: &impl ShardHost) {
        let (mut cx, protocols) = self.split(driver);
        protocols.members_changed(&mut cx);
        host.members_changed();
    }

    /// Refreshes the member list, and passes incoming connections from other nodes to their
    /// protocols.
    #[inline]
    pub(super) fn take_links(&mut self, driver: &mut impl Driver, host: &impl ShardHost) {
        let Some(peers) = &mut self.peers else { return };
        if peers.directory.refresh() {
            self.members_changed(driver, host);
        }
        for _ in 0..LINKS_PER_TURN {
            let Some(link) = self.peers.as_mut().and_then(|peers| peers.incoming.pop()) else {
                return;
            };
            let (mut cx, protocols) = self.split(driver);
            protocols.incoming_link(&mut cx, *link);
        }
        driver.waker().wake(); // more may be waiting
    }
}

impl<D: Driver> Context<'_, D> {
    /// The current members of the cluster; `None` in a simulation.
    pub fn peers(&self) -> Option<&PeerDirectory> {
        self.peers.as_ref().map(|peers| peers.directory.get())
    }

    /// Dials a link to another node ([`PeerDirectory::dial`]). The link's events go to `owner`.
    ///
    /// # Errors
    /// As for [`PeerDirectory::dial`].
    pub fn dial_link(
        &mut self,
        to: MemberId,
        preface: Preface,
        owner: Owner,
    ) -> io::Result<ConnKey> {
        let peers = self.peers.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let key = peers.directory.get().dial(self.driver, to, preface)?;
        self.registry.set_owner(key, owner);
        Ok(key)
    }

    /// Accepts a link from another node ([`PeerDirectory::accept`]). The link's events go to
    /// `owner`.
    ///
    /// # Errors
    /// As for [`PeerDirectory::accept`].
    pub fn accept_link(&mut self, link: IncomingLink, owner: Owner) -> io::Result<ConnKey> {
        let peers = self.peers.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let key = peers.directory.get().accept(self.driver, link.socket)?;
        self.registry.set_owner(key, owner);
        Ok(key)
    }

    /// Identifies the cluster member at the other end of a node-to-node connection; see
    /// [`PeerDirectory::authenticate`].
    pub fn authenticate_link(&self, link: ConnKey) -> Option<MemberId> {
        self.peers()?.authenticate(&*self.driver, link)
    }
}
