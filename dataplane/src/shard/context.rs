//! The shard state shared by all protocols, and the protocol of each connection.

#![forbid(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use rustix::net::SocketAddrUnix;
use shards::command::Shard;
use shards::settings::Settings;
use shards::time::Now;
use store::NextTick;

use super::commit::Commit;
use super::departures::Departures;
use super::links::Mesh;
use super::{Listener, Owner, ShardHandle};
use crate::driver::{ConnKey, Driver, Security, Socket, make_room};
use crate::net::endpoint::EndpointAddress;
use crate::publish::Subscriber;
use crate::telemetry::LoopStats;
use crate::tls::TlsConfigs;

/// Maximum entries that key expiry visits per event loop iteration: about 10 us.
const TICK_BUDGET: usize = 256;

/// A protocol's access to its shard during an event loop iteration.
pub struct Context<'a, D> {
    /// The I/O driver.
    pub driver: &'a mut D,
    /// The shard's data: keys, rate limits, settings and counters.
    pub shard: &'a mut Shard,
    /// The channels to the node's other shards, if there are any.
    pub mesh: Option<&'a mut Mesh>,
    /// The handles of all shards, by ID. The first also holds node-wide state, such as client
    /// counts.
    pub node: &'a [Arc<ShardHandle>],
    /// When this event loop iteration began.
    pub now: Now,
    pub(super) owners: &'a mut Owners,
    pub(super) departures: &'a mut Departures,
    pub(super) settings: &'a mut Subscriber<Settings>,
    pub(super) commit: &'a mut Commit,
    pub(super) peers: &'a Option<super::peers::Peers>,
    pub(super) tls: &'a mut Option<Subscriber<TlsConfigs>>,
}

impl<D: Driver> Context<'_, D> {
    /// Registers a socket with the driver, and routes its events to `owner`.
    ///
    /// # Errors
    /// As for [`Driver::open`].
    pub(crate) fn open(&mut self, socket: Socket, owner: Owner) -> io::Result<ConnKey> {
        let key = self.driver.open(socket)?;
        self.owners.set(key, owner);
        Ok(key)
    }

    /// Registers an accepted socket, and starts the TLS handshake if the listener uses TLS.
    ///
    /// # Errors
    /// As for [`Driver::open`], and when there is no certificate for the listener any more.
    pub(crate) fn accept(&mut self, socket: Socket, listener: Listener) -> io::Result<ConnKey> {
        let owner = listener.service.owner();
        let Some(profile) = listener.tls else { return self.open(socket, owner) };
        let config = self.tls.as_ref().and_then(|tls| tls.get().of(profile));
        let config = config.ok_or(io::ErrorKind::NotConnected)?.clone();
        let peer = socket.peer_address();
        let key = self.open(socket, owner)?;
        let plaintext_rejection = listener.service.plaintext_rejection();
        let is_awaited = owner == Owner::Tcp;
        let security = Security::Server { config, peer, plaintext_rejection, is_awaited };
        if let Err(error) = self.driver.secure(key, security) {
            self.driver.close(key);
            return Err(error);
        }
        Ok(key)
    }

    /// Starts connecting to `to`, and routes the connection's events to `owner`.
    ///
    /// # Errors
    /// As for [`Driver::connect`].
    pub(crate) fn connect(&mut self, to: EndpointAddress, owner: Owner) -> io::Result<ConnKey> {
        let key = match to {
            EndpointAddress::Ip(to) => self.driver.connect(to)?,
            EndpointAddress::Unix(to) => self.driver.connect_unix(to, None)?,
        };
        self.owners.set(key, owner);
        Ok(key)
    }

    /// Like [`Self::connect`], but connects to the Unix socket that the `O_PATH` descriptor
    /// `socket` refers to.
    pub(crate) fn connect_pinned(&mut self, socket: OwnedFd, owner: Owner) -> io::Result<ConnKey> {
        let to = SocketAddrUnix::new(format!("/proc/self/fd/{}", socket.as_raw_fd()))?;
        let key = self.driver.connect_unix(&to, Some(socket))?;
        self.owners.set(key, owner);
        Ok(key)
    }

    /// Splits the context for executing a request that borrows from a receive buffer.
    #[inline]
    pub(crate) fn for_request(&mut self) -> RequestParts<'_, D> {
        let Self { driver, shard, mesh, node, now, .. } = self;
        RequestParts { driver, shard, node, mesh: mesh.as_deref_mut(), now: *now }
    }

    /// Applies newly published settings, and wakes the other shards, since some settings start
    /// timers.
    pub(crate) fn refresh_settings(&mut self) {
        if let Some(tls) = self.tls {
            tls.refresh();
        }
        if self.settings.refresh() {
            self.shard.set_settings(self.settings.get().clone());
            if let Some(mesh) = &self.mesh {
                mesh.wake_all();
            }
        }
    }

    /// Expires keys and releases unused memory, doing a bounded amount of work. Keys that are due
    /// after `limit_us` stay.
    pub(super) fn tick(&mut self, limit_us: Option<u64>) -> NextTick {
        let began = self.shard.times_own_work().then(|| self.driver.monotonic());
        let wall_us = limit_us.map_or(self.now.wall_us, |limit| limit.min(self.now.wall_us));
        let next = match self.shard.store.tick(Now { wall_us, ..self.now }, TICK_BUDGET) {
            // The limit ends with a message, or in a turn of this shard.
            NextTick::At(at) if limit_us.is_some() && at <= self.now.unix_ms() => NextTick::Idle,
            next => next,
        };
        if let Some(began) = began {
            self.shard.note_expiry(self.driver.monotonic().since(began), self.now);
        }
        next
    }

    /// Releases unused memory without expiring any key.
    pub(super) fn release_memory(&mut self) -> NextTick {
        match self.shard.store.tick(Now { wall_us: 0, ..self.now }, TICK_BUDGET) {
            NextTick::Soon => NextTick::Soon,
            _ => NextTick::Idle,
        }
    }

    /// Sends a connection's events to another protocol from now on.
    pub(crate) fn set_owner(&mut self, key: ConnKey, owner: Owner) {
        self.owners.set(key, owner);
    }

    /// This shard's counters.
    pub(crate) fn loop_stats(&self) -> &LoopStats {
        &self.node[usize::from(self.shard.id.0)].loop_stats
    }

    /// Sends pending batches and messages to other shards, and wakes the sleeping ones.
    pub(crate) fn flush_mesh(&mut self) {
        self.end_batch();
        if let Some(mesh) = &mut self.mesh {
            mesh.flush(&mut |waker| self.driver.wake(waker));
        }
    }
}

/// The parts of the shard context needed to execute a request. The driver is read-only, since the
/// arguments may be in its buffers.
pub(crate) struct RequestParts<'a, D> {
    pub(crate) driver: &'a D,
    pub(crate) shard: &'a mut Shard,
    pub(crate) node: &'a [Arc<ShardHandle>],
    pub(crate) mesh: Option<&'a mut Mesh>,
    pub(crate) now: Now,
}

/// The protocol of each connection, as one byte per [`ConnKey::index`], so that routing an event
/// takes one read.
///
/// Reuse of an index is not detected here. Events of a closed connection still go to a protocol
/// handler, which recognizes the stale key.
#[derive(Debug, Default)]
pub(super) struct Owners(Vec<Option<Owner>>);

const _: () = assert!(size_of::<Option<Owner>>() == 1, "a dense table");

impl Owners {
    #[inline]
    pub(super) fn of(&self, key: ConnKey) -> Option<Owner> {
        self.0.get(key.index as usize).copied().flatten()
    }

    pub(super) fn set(&mut self, key: ConnKey, owner: Owner) {
        let index = key.index as usize;
        if self.0.len() <= index {
            make_room(&mut self.0, index + 1);
            self.0.resize(index + 1, None);
        }
        self.0[index] = Some(owner);
    }
}
