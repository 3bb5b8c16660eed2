//! Opens a shard's connections, and records the protocol that gets the events of each.

#![forbid(unsafe_code)]

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;

use lock_free::publish::Subscriber;
use rustix::net::SocketAddrUnix;

use crate::driver::{ConnKey, Driver, Security, Socket, make_room};
use crate::listener::{Listener, Owner};
use crate::net::buffer_limits;
use crate::net::endpoint::EndpointAddress;
use crate::tls::{ServerConfigs, TlsConfigs, TlsProfile};

const _: () = assert!(size_of::<Option<Owner>>() == 1, "a dense table");

/// The protocol of each connection of a shard, and the TLS configurations for new clients.
#[derive(Default)]
pub struct ConnRegistry {
    /// One byte per [`ConnKey::index`], so that routing an event takes one read.
    ///
    /// Reuse of an index is not detected here. Events of a closed connection still go to a protocol
    /// handler, which recognizes the stale key.
    owners: Vec<Option<Owner>>,
    /// The TLS configurations for client connections, if the node has certificates.
    tls: Option<Subscriber<TlsConfigs>>,
}

impl ConnRegistry {
    /// The protocol that gets the events of a connection.
    #[inline]
    pub fn owner(&self, key: ConnKey) -> Option<Owner> {
        self.owners.get(key.index as usize).copied().flatten()
    }

    /// Sends a connection's events to `owner` from now on.
    pub fn set_owner(&mut self, key: ConnKey, owner: Owner) {
        let index = key.index as usize;
        if self.owners.len() <= index {
            make_room(&mut self.owners, index + 1);
            self.owners.resize(index + 1, None);
        }
        self.owners[index] = Some(owner);
    }

    /// Sets the TLS configurations for the clients of TLS listeners.
    pub fn set_tls(&mut self, configs: Subscriber<TlsConfigs>) {
        self.tls = Some(configs);
    }

    /// The current TLS configurations of a listener, unless it has no certificate.
    pub fn tls_configs(&self, profile: TlsProfile) -> Option<&Arc<ServerConfigs>> {
        self.tls.as_ref()?.get().of(profile)
    }

    /// Adopts newly published TLS configurations.
    #[inline]
    pub fn refresh_tls(&mut self) {
        if let Some(tls) = &mut self.tls {
            tls.refresh();
        }
    }

    /// Registers a socket with the driver, and routes its events to `owner`.
    ///
    /// # Errors
    /// As for [`Driver::open`].
    pub fn open(
        &mut self,
        driver: &mut impl Driver,
        socket: Socket,
        owner: Owner,
    ) -> io::Result<ConnKey> {
        let key = driver.open(socket)?;
        self.set_owner(key, owner);
        Ok(key)
    }

    /// Registers an accepted socket, and starts the TLS handshake if the listener uses TLS.
    ///
    /// # Errors
    /// As for [`Driver::open`], and when there is no certificate for the listener any more.
    pub fn accept(
        &mut self,
        driver: &mut impl Driver,
        socket: Socket,
        listener: Listener,
    ) -> io::Result<ConnKey> {
        let owner = listener.service.owner();
        match &socket {
            Socket::Kernel(fd) if owner == Owner::Resp => buffer_limits::limit_unsent(fd.as_fd()),
            Socket::Kernel(fd) => buffer_limits::apply(fd.as_fd()),
            Socket::Simulated(_) => {}
        }

        let Some(profile) = listener.tls else { return self.open(driver, socket, owner) };

        let config = self.tls_configs(profile).ok_or(io::ErrorKind::NotConnected)?.clone();
        let peer = socket.peer_address();
        let key = self.open(driver, socket, owner)?;

        let plaintext_rejection = listener.service.plaintext_rejection();
        let is_awaited = owner == Owner::Tcp;
        let security = Security::Server { config, peer, plaintext_rejection, is_awaited };
        if let Err(error) = driver.secure(key, security) {
            driver.close(key);
            return Err(error);
        }
        Ok(key)
    }

    /// Starts connecting to `to`, and routes the connection's events to `owner`.
    ///
    /// # Errors
    /// As for [`Driver::connect`].
    pub fn connect(
        &mut self,
        driver: &mut impl Driver,
        to: EndpointAddress,
        owner: Owner,
    ) -> io::Result<ConnKey> {
        let key = match to {
            EndpointAddress::Ip(to) => driver.connect(to)?,
            EndpointAddress::Unix(to) => driver.connect_unix(to, None)?,
        };
        self.set_owner(key, owner);
        Ok(key)
    }

    /// Like [`Self::connect`], with [`Driver::connect_for_request`].
    ///
    /// # Errors
    /// As for [`Driver::connect`].
    pub fn connect_for_request(
        &mut self,
        driver: &mut impl Driver,
        to: SocketAddr,
        owner: Owner,
    ) -> io::Result<ConnKey> {
        let key = driver.connect_for_request(to)?;
        self.set_owner(key, owner);
        Ok(key)
    }

    /// Like [`Self::connect`], with [`Driver::connect_as`].
    ///
    /// # Errors
    /// As for [`Driver::connect`].
    pub fn connect_as(
        &mut self,
        driver: &mut impl Driver,
        caller: IpAddr,
        to: SocketAddr,
        owner: Owner,
    ) -> io::Result<ConnKey> {
        let key = driver.connect_as(caller, to)?;
        self.set_owner(key, owner);
        Ok(key)
    }

    /// Like [`Self::connect`], but connects to the Unix socket that the `O_PATH` descriptor
    /// `socket` refers to.
    ///
    /// # Errors
    /// As for [`Driver::connect`].
    pub fn connect_pinned(
        &mut self,
        driver: &mut impl Driver,
        socket: OwnedFd,
        owner: Owner,
    ) -> io::Result<ConnKey> {
        let to = SocketAddrUnix::new(format!("/proc/self/fd/{}", socket.as_raw_fd()))?;
        let key = driver.connect_unix(&to, Some(socket))?;
        self.set_owner(key, owner);
        Ok(key)
    }
}
