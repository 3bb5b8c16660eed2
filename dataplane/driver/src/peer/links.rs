//! Passes incoming links and the member list from the control plane to shards and other threads.

use std::sync::{Mutex, MutexGuard, PoisonError};

use base::link::{LinkKind, Preface};
use lock_free::channel::ring::{Receiver, Sender, ring};
use lock_free::publish::{Publisher, publication};

use super::PeerDirectory;
use crate::driver::{Socket, Waker};

/// Maximum number of incoming connections from other nodes that may be queued for one shard.
/// Further ones are closed, and their peers reconnect.
const WAITING_LINKS: usize = 1_024;

/// An accepted connection from another node, before its TLS handshake. Dropping it closes the
/// connection.
#[derive(Debug)]
pub struct IncomingLink {
    /// The purpose and protocol version of the connection, as the peer has announced them.
    pub preface: Preface,
    /// The link's socket, to be passed to [`PeerDirectory::accept`].
    pub socket: Socket,
}

/// One shard's end of [`PeerLinks`], through which it receives connections from other nodes and the
/// member list.
pub struct ShardPeers {
    /// The members of the cluster, and the keys for links to them.
    pub directory: Publisher<PeerDirectory>,
    /// Links that other nodes have opened.
    pub incoming: Receiver<IncomingLink>,
}

type LinkConsumer = Box<dyn Fn(IncomingLink) + Send>;

#[derive(Default)]
struct Routes {
    shards: Vec<Sender<IncomingLink>>,
    wakers: Vec<Waker>,
    next_shard: usize,
    claimed: Vec<(LinkKind, LinkConsumer)>,
}

/// The control plane's handle for passing the member list, and incoming connections from other
/// nodes, to the shards. Shards never take its lock.
pub struct PeerLinks {
    directory: Publisher<PeerDirectory>,
    routes: Mutex<Routes>,
}

impl std::fmt::Debug for PeerLinks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerLinks").finish_non_exhaustive()
    }
}

impl PeerLinks {
    /// Creates the control plane's end and one end for each shard.
    pub fn new(shards: usize) -> (Self, Vec<ShardPeers>) {
        let directory = publication(PeerDirectory::default());
        let end = |_| {
            let (sender, incoming) = ring(WAITING_LINKS);
            (sender, ShardPeers { directory: directory.clone(), incoming })
        };
        let (shards, ends) = (0..shards).map(end).unzip();
        (Self { directory, routes: Mutex::new(Routes { shards, ..Routes::default() }) }, ends)
    }

    fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the shards' wakers, once the shards are running.
    pub fn wake_by(&self, wakers: Vec<Waker>) {
        self.routes().wakers = wakers;
    }

    /// Routes all incoming node-to-node connections of one kind to `consumer` instead of to the
    /// shards. `consumer` must not block.
    pub fn claim(&self, kind: LinkKind, consumer: impl Fn(IncomingLink) + Send + 'static) {
        self.routes().claimed.push((kind, Box::new(consumer)));
    }

    /// The member list, for threads other than shards.
    pub fn directory(&self) -> &Publisher<PeerDirectory> {
        &self.directory
    }

    /// Publishes the member list if it has changed. The caller repeats this regularly, because it
    /// fails while a shard still holds several older lists.
    pub fn publish(&self, directory: &PeerDirectory) {
        let changed = |old: &PeerDirectory| (old != directory).then(|| directory.clone()).ok_or(());
        if self.directory.update(changed).is_ok() {
            self.routes().wakers.iter().for_each(Waker::wake);
        }
    }

    /// Passes an incoming node-to-node connection to the consumer registered for its kind, or else
    /// to the shards round-robin.
    pub fn route(&self, link: IncomingLink) {
        let mut routes = self.routes();
        if let Some((_, consumer)) =
            routes.claimed.iter().find(|(kind, _)| *kind == link.preface.kind)
        {
            return consumer(link);
        }
        let shard = routes.next_shard;
        routes.next_shard = (shard + 1) % routes.shards.len();
        if routes.shards[shard].push(Box::new(link)).is_ok() {
            routes.wakers.get(shard).into_iter().for_each(Waker::wake);
        }
    }
}
