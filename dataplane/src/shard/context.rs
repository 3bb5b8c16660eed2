//! What the protocols of a shard share, and whose each connection is.

#![forbid(unsafe_code)]

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use shards::command::Shard;
use shards::settings::Settings;
use shards::store::NextTick;
use shards::time::Now;

use super::commit::Commit;
use super::links::Mesh;
use super::{Listener, Owner, ShardHandle};
use crate::driver::{ConnKey, Driver, Security, Socket, make_room};
use crate::publish::Subscriber;
use crate::telemetry::LoopStats;
use crate::tls::TlsConfigs;

/// Entries that expiry visits in one turn: about 10 us.
const TICK_BUDGET: usize = 256;

/// What a protocol may use of its shard during a call. Made once a turn.
pub struct Context<'a, D> {
    /// The event loop's bottom.
    pub driver: &'a mut D,
    /// Keys, rate limits, settings and counts.
    pub shard: &'a mut Shard,
    /// The links to the other shards, if there are any.
    pub mesh: Option<&'a mut Mesh>,
    /// The handles of all shards of the node, in their order. The first one counts its clients.
    pub node: &'a [Arc<ShardHandle>],
    /// When this turn began.
    pub now: Now,
    pub(super) owners: &'a mut Owners,
    pub(super) settings: &'a mut Subscriber<Settings>,
    pub(super) commit: &'a mut Commit,
    pub(super) peers: &'a Option<super::peers::Peers>,
    pub(super) tls: &'a mut Option<Subscriber<TlsConfigs>>,
}

impl<D: Driver> Context<'_, D> {
    /// Takes a connection over; its events go to `owner` from now on.
    ///
    /// # Errors
    /// As for [`Driver::open`].
    pub(crate) fn open(&mut self, socket: Socket, owner: Owner) -> io::Result<ConnKey> {
        let key = self.driver.open(socket)?;
        self.owners.set(key, owner);
        Ok(key)
    }

    /// Takes over a client of a listener, within TLS where the listener has that.
    ///
    /// # Errors
    /// As for [`Driver::open`], and when there is no certificate for the listener any more.
    pub(crate) fn accept(&mut self, socket: Socket, listener: Listener) -> io::Result<ConnKey> {
        let owner = listener.service.owner();
        let Some(profile) = listener.tls else { return self.open(socket, owner) };
        let config = self.tls.as_ref().and_then(|tls| tls.get().of(profile));
        let config = config.ok_or(io::ErrorKind::NotConnected)?.clone();
        let peer = socket.addresses().0;
        let key = self.open(socket, owner)?;
        let plain_refusal = listener.service.plain_refusal();
        let is_awaited = owner == Owner::Tcp;
        let security = Security::Server { config, peer, plain_refusal, is_awaited };
        if let Err(error) = self.driver.secure(key, security) {
            self.driver.close(key);
            return Err(error);
        }
        Ok(key)
    }

    /// Begins to connect to a server; events of the connection go to `owner`.
    ///
    /// # Errors
    /// As for [`Driver::connect`].
    pub(crate) fn connect(&mut self, to: SocketAddr, owner: Owner) -> io::Result<ConnKey> {
        let key = self.driver.connect(to)?;
        self.owners.set(key, owner);
        Ok(key)
    }

    /// The context while a request is read that has just been received.
    #[inline]
    pub(crate) fn for_request(&mut self) -> RequestParts<'_, D> {
        let Self { driver, shard, mesh, now, .. } = self;
        RequestParts { driver, shard, mesh: mesh.as_deref_mut(), now: *now }
    }

    /// Looks for new settings; others that sleep are woken for them, since some set timers.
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

    /// Lets keys expire, and gives memory back.
    pub(super) fn tick(&mut self) -> NextTick {
        let began = self.shard.times_own_work().then(|| self.driver.monotonic());
        let next = self.shard.store.tick(self.now, TICK_BUDGET);
        if let Some(began) = began {
            self.shard.note_expiry(self.driver.monotonic().since(began), self.now);
        }
        next
    }

    /// Gives memory back without letting any key expire.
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

    /// Sends what there is for other shards, and wakes those that sleep.
    pub(crate) fn flush_mesh(&mut self) {
        self.end_batch();
        if let Some(mesh) = &mut self.mesh {
            mesh.flush(&mut |waker| self.driver.wake(waker));
        }
    }
}

/// What executing a request needs. The driver can only be read meanwhile, since the arguments may lie
/// in its buffers.
pub(crate) struct RequestParts<'a, D> {
    pub(crate) driver: &'a D,
    pub(crate) shard: &'a mut Shard,
    pub(crate) mesh: Option<&'a mut Mesh>,
    pub(crate) now: Now,
}

/// Whose each connection is: one byte by [`ConnKey::index`], so that an event finds its protocol
/// by one read.
///
/// Says whose the last user of an index was, and nothing about generations: events that were made
/// before a connection was closed still go to its protocol, which knows its keys.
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
