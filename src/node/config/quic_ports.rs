//! Binds the UDP sockets of the HTTPS listeners that serve HTTP/3, or takes them from an upgrade.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};

use driver::quic::{PortError, QuicPort, Succession};

/// Whether a listener serves HTTP/3.
#[derive(Clone, Debug, Default)]
pub(crate) enum QuicState {
    #[default]
    Off,
    Open(Arc<QuicPort>),
    /// The shards keep the port until its connections have ended, and it is reused until then.
    Draining(Weak<QuicPort>),
    /// Binding has failed with this message.
    Refused(String),
}

impl QuicState {
    pub(crate) fn port(&self) -> Option<&Arc<QuicPort>> {
        match self {
            Self::Open(port) => Some(port),
            Self::Off | Self::Draining(_) | Self::Refused(_) => None,
        }
    }

    /// The port, as long as its sockets exist.
    pub(crate) fn reusable_port(&self) -> Option<Arc<QuicPort>> {
        match self {
            Self::Draining(port) => port.upgrade(),
            _ => self.port().cloned(),
        }
    }

    pub(crate) fn close(&mut self) {
        *self =
            self.reusable_port().map_or(Self::Off, |port| Self::Draining(Arc::downgrade(&port)));
    }
}

/// The QUIC sockets of the previous process of an upgrade, and this process's place after it.
#[derive(Clone, Debug, Default)]
pub(crate) struct InheritedQuic {
    /// The sockets of all ports, each port's in their order.
    pub(crate) sockets: Vec<Arc<OwnedFd>>,
    pub(crate) succession: Option<Arc<Succession>>,
}

/// Opens the QUIC ports of one process.
#[derive(Clone, Debug, Default)]
pub(crate) struct QuicBinder {
    shards: usize,
    /// Its succession is created with the first port, unless an upgrade has passed one.
    inherited: InheritedQuic,
}

impl QuicBinder {
    pub(crate) fn new(shards: usize, inherited: InheritedQuic) -> Self {
        Self { shards, inherited }
    }

    pub(crate) fn open(&mut self, address: SocketAddr) -> Result<QuicPort, PortError> {
        let succession =
            self.succession().map_err(|source| PortError::System { address, source })?;

        let has_address = |fd: &mut Arc<OwnedFd>| {
            let own = rustix::net::getsockname(&**fd).ok();
            own.and_then(|own| SocketAddr::try_from(own).ok()) == Some(address)
        };
        let sockets: Vec<_> = self.inherited.sockets.extract_if(.., has_address).collect();

        if sockets.is_empty() {
            QuicPort::bind(address, self.shards, succession)
        } else {
            QuicPort::inherit(sockets, self.shards, succession)
        }
    }

    /// Releases the inherited sockets that the first configuration does not use.
    pub(crate) fn release_inherited(&mut self) {
        self.inherited.sockets.clear();
    }

    fn succession(&mut self) -> io::Result<Arc<Succession>> {
        if let Some(succession) = &self.inherited.succession {
            return Ok(succession.clone());
        }

        let first = Arc::new(Succession::first()?);
        Ok(self.inherited.succession.insert(first).clone())
    }
}
