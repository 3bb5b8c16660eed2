//! What a listener serves, and the protocols that own connections.

#![forbid(unsafe_code)]

use store::server_mode::ServerMode;

use crate::driver::Socket;
use crate::tls::TlsProfile;

/// The reply to a plaintext client on a TLS port.
const RESP_PLAINTEXT_REJECTION: &[u8] =
    b"-ERR This port requires TLS. Use a rediss:// URL or redis-cli --tls\r\n";

/// The response to a client that sends plain HTTP to an HTTPS port.
const HTTP_PLAINTEXT_REJECTION: &[u8] = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\n\
    Content-Length: 46\r\nConnection: close\r\n\r\n\
    This port speaks HTTPS. Use an https:// URL.\r\n";

/// The protocol that handles a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The Redis server.
    Resp,
    /// The HTTP proxy: its client and backend connections.
    Http,
    /// The TCP proxy: its clients, and its connections to backends.
    Tcp,
    /// The relay that forwards Redis clients to the primary node. Its connections count towards the
    /// Redis server's clients.
    Relay,
    /// The Redis proxy (`--resp-proxy`) for clients without Redis Cluster support, and its
    /// connections to the primaries. Its clients count towards the Redis server's clients.
    RespProxy,
    /// Former Redis clients, which only get their last replies.
    Drain,
}

impl Owner {
    /// Number of variants.
    pub const COUNT: usize = 6;
}

/// The service that a listener provides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// The Redis server, either standalone with all keys of the node, or with this shard acting as
    /// one Redis Cluster node.
    Resp(ServerMode),
    /// The Redis port `--resp-direct`, whose clients are never relayed to the primary. On a replica
    /// it serves reads and rejects writes.
    Direct,
    /// The memcached protocols, which the Redis server also serves.
    Memcached,
    /// The Redis proxy (`--resp-proxy`), through which clients without Redis Cluster support reach
    /// all keys of a sharded cache.
    RespProxy,
    /// The HTTP proxy, with the listener's index in the proxy configuration.
    Http(u16),
    /// The TCP proxy, with the listener's index in the proxy configuration.
    Tcp(u16),
    /// Envoy's rate-limit service, which the HTTP proxy serves.
    Rls,
}

impl Service {
    /// The protocol that handles this service's connections.
    pub fn owner(self) -> Owner {
        match self {
            Self::Resp(_) | Self::Direct | Self::Memcached | Self::RespProxy => Owner::Resp,
            Self::Http(_) | Self::Rls => Owner::Http,
            Self::Tcp(_) => Owner::Tcp,
        }
    }

    /// The reply to a plaintext client on a TLS listener.
    pub(crate) fn plaintext_rejection(self) -> Option<&'static [u8]> {
        match self {
            Self::Resp(_) | Self::Direct | Self::RespProxy => Some(RESP_PLAINTEXT_REJECTION),
            Self::Http(_) => Some(HTTP_PLAINTEXT_REJECTION),
            Self::Tcp(_) | Self::Rls | Self::Memcached => None,
        }
    }

    /// The listener's index in the proxy configuration; `None` unless the service is the HTTP or
    /// TCP proxy.
    pub fn configured(self) -> Option<usize> {
        match self {
            Self::Resp(_) | Self::Direct | Self::Memcached | Self::RespProxy | Self::Rls => None,
            Self::Http(number) | Self::Tcp(number) => Some(number.into()),
        }
    }

    /// Whether connections stay on the shard that accepted them, as they do on a shard's own Redis
    /// Cluster port.
    pub fn stays(self) -> bool {
        self == Self::Resp(ServerMode::Cluster)
    }
}

/// The properties shared by all connections of a listener. Sent with each connection to the shard
/// that serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listener {
    /// The protocol that the listener serves.
    pub service: Service,
    /// The TLS configuration, or `None` for plaintext.
    pub tls: Option<TlsProfile>,
}

impl Listener {
    /// A plaintext listener for `service`.
    pub fn plain(service: Service) -> Self {
        Self { service, tls: None }
    }

    /// Rejects a client with `text`. A TLS client could not read it, so its connection is only
    /// closed.
    pub fn refuse(self, socket: Socket, text: &'static [u8]) {
        if self.tls.is_none() {
            socket.refuse(text);
        }
    }
}
