//! What the proxies need from their shard's event loop.

use std::io;
use std::os::fd::OwnedFd;

use base::ids::ShardId;
use base::partition::Partition;
use base::time::Now;
use driver::net::endpoint::EndpointAddress;
use driver::{ClientCounts, ConnKey, ConnRegistry, Driver, Listener, Owner, Socket};
use limit::{Limiter, RemoteCheck};

use super::policy::limits::Buckets;
use super::{CacheMessage, ShareMessage};

/// The node's room for buffers, and for clients that the proxy accepts itself, as with HTTP/3.
#[derive(Clone, Copy)]
pub struct Capacity<'a> {
    /// The node's open clients.
    pub clients: &'a ClientCounts,
    /// The shard's unsent bytes above which it must buffer as little as it can; 0 while memory is ample.
    pub max_unsent_bytes: usize,
}

/// A proxy's access to its shard during an event loop iteration.
pub struct Context<'a, D> {
    /// The I/O driver.
    pub driver: &'a mut D,
    /// Routes the events of new connections to a proxy.
    pub registry: &'a mut ConnRegistry,
    /// The shard's rate limits.
    pub limiter: &'a mut Limiter,
    /// The ID of this shard.
    pub shard: ShardId,
    /// The node's shards.
    pub partition: Partition,
    /// When this event loop iteration began.
    pub now: Now,
}

impl<D: Driver> Context<'_, D> {
    pub(crate) fn open(&mut self, socket: Socket, owner: Owner) -> io::Result<ConnKey> {
        self.registry.open(self.driver, socket, owner)
    }

    pub(crate) fn accept(&mut self, socket: Socket, listener: Listener) -> io::Result<ConnKey> {
        self.registry.accept(self.driver, socket, listener)
    }

    pub(crate) fn connect(&mut self, to: EndpointAddress, owner: Owner) -> io::Result<ConnKey> {
        self.registry.connect(self.driver, to, owner)
    }

    pub(crate) fn connect_pinned(&mut self, socket: OwnedFd, owner: Owner) -> io::Result<ConnKey> {
        self.registry.connect_pinned(self.driver, socket, owner)
    }

    pub(crate) fn shard_count(&self) -> usize {
        self.partition.shards().into()
    }

    #[inline]
    pub(crate) fn buckets(&mut self) -> Buckets<'_> {
        Buckets::new(self.limiter, self.partition, self.shard)
    }
}

/// The channels from a shard's HTTP proxy to the other shards.
pub trait ShardLinks {
    /// Queues a message about shared backend connections.
    fn post_share(&mut self, to: ShardId, message: ShareMessage);

    /// Queues a message for another shard's response cache.
    fn post_cache(&mut self, to: ShardId, message: CacheMessage);

    /// Queues a check of the rate limit bucket `name`. Returns `false` if too many requests to
    /// `home` are in flight.
    fn try_check(&mut self, home: ShardId, name: &[u8], check: RemoteCheck) -> bool;
}
