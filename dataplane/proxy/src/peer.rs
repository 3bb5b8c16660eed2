//! The client-connection state that all of its requests share.

use std::cell::{Cell, OnceCell};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;

use driver::{ConnKey, Driver};
use http_codec::write::{Address, Scheme};
use limit::BucketHandle;
use routing::config::LimitId;
use routing::config::access::ClientAuthId;

use super::client_auth::ClientAuth;
use super::error::ProxyError;
use super::mesh::Direction;

/// The other end of a client connection.
#[derive(Debug)]
pub(super) struct Peer {
    /// The number of the listener that accepted the connection.
    pub(super) listener: u16,
    pub(super) ip: IpAddr,
    /// The peer's TCP port. 0 for QUIC, where it can change at any time.
    pub(super) port: u16,
    /// The peer's IP address as text.
    pub(super) address: Address,
    pub(super) scheme: Scheme,
    /// Whether the peer's address matches `--trusted-proxy`, so that its forwarding headers are
    /// trusted.
    pub(super) is_trusted: bool,
    /// The traffic direction of a sidecar's listener. `None` on other listeners.
    pub(super) direction: Option<Direction>,
    /// Set if a sidecar has intercepted the client's inbound connection.
    pub(super) interception: OnceCell<Box<Interception>>,
    /// The rate limit bucket that the connection's last request used, cached to save the lookup
    /// when all its requests use the same one.
    pub(super) bucket: Cell<Option<KnownBucket>>,
    /// Whether the connection closes after its next response, because its sidecar drains it.
    pub(super) is_draining: Cell<bool>,
    tls: OnceCell<Rc<Handshake>>,
}

/// How a sidecar connects an intercepted caller to its program.
#[derive(Debug)]
pub(super) struct Interception {
    /// The address that the caller has dialled.
    pub(super) destination: SocketAddr,
    /// Whether the program gets its connections from the caller's address.
    pub(super) keeps_address: bool,
}

/// The results of the TLS handshake.
#[derive(Debug)]
struct Handshake {
    server_name: Option<Box<str>>,
    has_certificate: bool,
    identities: Box<[Box<str>]>,
    client_auth: Option<Box<ClientAuth>>,
    needs_tcp: bool,
}

/// The results of a QUIC handshake.
#[derive(Clone, Copy, Debug)]
pub(super) struct QuicHandshake<'a> {
    pub(super) server_name: Option<&'a str>,
    /// The client's certificate as DER.
    pub(super) certificate: Option<&'a [u8]>,
    /// Whether the server name has client CAs of its own, which the handshake has not applied.
    pub(super) needs_tcp: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct KnownBucket {
    /// The version (generation) of the configuration for which the cached rate limit bucket is
    /// valid.
    pub(super) generation: u64,
    pub(super) limit: LimitId,
    pub(super) handle: BucketHandle,
}

impl Peer {
    pub(super) fn new(
        listener: u16,
        address: SocketAddr,
        scheme: Scheme,
        is_trusted: bool,
        direction: Option<Direction>,
    ) -> Rc<Self> {
        let ip = address.ip().to_canonical();
        let (bucket, tls) = Default::default();
        Rc::new(Self {
            listener,
            ip,
            port: address.port(),
            address: Address::of(ip),
            scheme,
            is_trusted,
            direction,
            interception: OnceCell::new(),
            bucket,
            is_draining: Cell::new(false),
            tls,
        })
    }

    /// The client of a QUIC connection whose handshake is complete.
    pub(super) fn over_quic(
        listener: u16,
        ip: IpAddr,
        is_trusted: bool,
        handshake: QuicHandshake<'_>,
    ) -> Rc<Self> {
        let QuicHandshake { server_name, certificate, needs_tcp } = handshake;
        let peer = Self::new(listener, (ip, 0).into(), Scheme::Https, is_trusted, None);

        peer.tls.get_or_init(|| {
            Rc::new(Handshake {
                server_name: server_name.map(Box::from),
                has_certificate: certificate.is_some(),
                identities: certificate.into_iter().flat_map(driver::tls::identities).collect(),
                client_auth: None,
                needs_tcp,
            })
        });
        peer
    }

    /// The same client, after its QUIC connection has migrated to `ip`.
    pub(super) fn moved_to(&self, ip: IpAddr, is_trusted: bool) -> Rc<Self> {
        let peer =
            Self::new(self.listener, (ip, 0).into(), self.scheme, is_trusted, self.direction);
        if let Some(handshake) = self.tls.get() {
            peer.tls.get_or_init(|| handshake.clone());
        }
        peer
    }

    /// Whether this is a sidecar's own program, or a caller that must prove its identity to one.
    #[inline]
    pub(super) fn is_member(&self) -> bool {
        match self.direction {
            Some(Direction::Outbound) => true,
            Some(Direction::Inbound) => self.scheme == Scheme::Https,
            None => false,
        }
    }

    /// Whether the client has used QUIC for a server name that has client CAs of its own.
    #[inline]
    pub(super) fn needs_tcp(&self) -> bool {
        self.tls.get().is_some_and(|handshake| handshake.needs_tcp)
    }

    /// A placeholder peer for requests that the proxy makes itself.
    pub(super) fn none() -> Rc<Self> {
        Self::new(u16::MAX, (Ipv4Addr::UNSPECIFIED, 0).into(), Scheme::Http, false, None)
    }

    /// Copies the results of the connection's TLS handshake, which must be complete.
    pub(super) fn read_handshake(&self, driver: &impl Driver, key: ConnKey) {
        self.tls.get_or_init(|| {
            // A host's own CA can sign any name, which the policies of others must not believe.
            let trusted = driver.certificate(key).filter(|_| driver.client_auth_id(key).is_none());
            let identities = trusted.into_iter().flat_map(driver::tls::identities);
            let client_auth = |id| Box::new(ClientAuth::new(id, driver.certificate(key)));
            Rc::new(Handshake {
                server_name: driver.server_name(key).map(Box::from),
                has_certificate: driver.certificate(key).is_some(),
                identities: identities.collect(),
                client_auth: driver.client_auth_id(key).map(client_auth),
                needs_tcp: false,
            })
        });
    }

    /// The name in the client's SNI extension.
    #[inline]
    pub(super) fn server_name(&self) -> Option<&str> {
        self.tls.get()?.server_name.as_deref()
    }

    /// The outcome of the handshake, if the server name has its own client CAs.
    #[inline]
    pub(super) fn client_auth(&self) -> Option<&ClientAuth> {
        self.tls.get()?.client_auth.as_deref()
    }

    /// Whether the handshake had the client CAs of another host than `host`.
    #[inline]
    pub(super) fn is_verified_for_other_host(&self, host: &[u8]) -> bool {
        if self.client_auth().is_none() {
            return false;
        }

        let name = self.server_name().unwrap_or_default().trim_end_matches('.');
        !host.strip_suffix(b".").unwrap_or(host).eq_ignore_ascii_case(name.as_bytes())
    }

    /// Checks that the handshake had the settings `required`.
    pub(super) fn check_client_auth(&self, required: ClientAuthId) -> Result<(), ProxyError> {
        match self.client_auth() {
            Some(auth) if auth.id == required => Ok(()),
            _ if self.scheme == Scheme::Http => Err(ProxyError::Denied),
            _ => Err(ProxyError::Misdirected),
        }
    }

    /// Whether the client has presented a certificate, with or without names.
    #[inline]
    pub(super) fn has_certificate(&self) -> bool {
        self.tls.get().is_some_and(|handshake| handshake.has_certificate)
    }

    /// The DNS names, URIs and mail addresses in the client's certificate.
    #[inline]
    pub(super) fn identities(&self) -> &[Box<str>] {
        self.tls.get().map_or(&[], |handshake| &handshake.identities)
    }
}
