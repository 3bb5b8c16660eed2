//! The client side of connections between nodes.

use std::fs::File;
use std::io::Seek;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, io};

use rustls::{AlertDescription, CertificateError, ClientConfig};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::body::send_file;
use super::certificate::expected_name;
use super::tls::{Endpoint, Fingerprint, pinned};
use super::token::TokenError;
use super::{MAX_RESPONSE_BYTES, put_length, receive, send};
use crate::NodeId;

/// An RPC client for another node, which connects on first use.
#[derive(Debug)]
pub struct Peer {
    endpoint: Arc<Endpoint>,
    node: NodeId,
    address: String,
    /// Whether to dial `address` even if a newer address of the node is known.
    is_fixed: bool,
    /// Whether a call that fails on a reused connection is sent again on a new one.
    may_resend: bool,
    connection: Option<TlsStream<TcpStream>>,
}

impl Peer {
    /// Creates an RPC client for `node`. It dials `address`, unless `endpoint` has learned a newer
    /// address of that node.
    pub fn new(endpoint: Arc<Endpoint>, node: NodeId, address: &str) -> Self {
        let address = address.into();
        Self { endpoint, node, address, is_fixed: false, may_resend: true, connection: None }
    }

    /// A client that dials only `address`, to probe whether the node is there.
    pub fn at(endpoint: Arc<Endpoint>, node: NodeId, address: &str) -> Self {
        Self { is_fixed: true, ..Self::new(endpoint, node, address) }
    }

    /// Sets whether a call that fails on a reused connection is sent again, as it is by default. The
    /// node may then execute it twice.
    pub fn set_resend(&mut self, may_resend: bool) {
        self.may_resend = may_resend;
    }

    /// Whether the next call can reuse a connection.
    pub(crate) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    pub(crate) async fn connect(&self) -> io::Result<TlsStream<TcpStream>> {
        let client = self.endpoint.sides()?.client.clone();
        let newer = self.endpoint.address_of(self.node).filter(|_| !self.is_fixed);
        dial(newer.as_ref().unwrap_or(&self.address), client, Some(self.node)).await
    }

    /// Makes an RPC. `limit` is the timeout of a small request, and grows with the body's size.
    ///
    /// # Errors
    /// `TimedOut` after the timeout, `Other` with the node's message if it rejects the call (see
    /// [`rejection_message`] and [`is_removed`]), or the connection's error.
    pub async fn call(
        &mut self,
        service: u8,
        call: u8,
        body: &[u8],
        limit: Duration,
    ) -> io::Result<Vec<u8>> {
        if self.endpoint.is_closed() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        // The future may be dropped midway. Reuse the connection only after a complete response, or
        // the next call would read the old one.
        let connection = self.connection.take();
        let exchange = async {
            if let Some(mut connection) = connection {
                match exchange(&mut connection, service, call, body).await {
                    Ok(response) => return Ok((connection, response)),
                    Err(error) if !self.may_resend => return Err(error),
                    Err(_) => {}
                }
            }
            // The idle connection failed: the node may have restarted.
            let mut connection = self.connect().await?;
            let response = exchange(&mut connection, service, call, body).await?;
            Ok((connection, response))
        };
        let limit = limit + time_for(body.len());
        let (connection, response) = tokio::time::timeout(limit, exchange).await??;
        self.connection = Some(connection);
        response
    }

    /// Like [`Self::call`], on a new connection. The body is `prefix` and the rest of `file`.
    pub(crate) async fn call_with_file(
        &self,
        service: u8,
        call: u8,
        prefix: &[u8],
        mut file: File,
        limit: Duration,
    ) -> io::Result<Vec<u8>> {
        if self.endpoint.is_closed() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }

        let file_bytes = file.metadata()?.len().saturating_sub(file.stream_position()?);
        let length = prefix.len() + file_bytes as usize;
        let mut head = Vec::new();
        put_length(length, &mut head);
        head.extend([service, call]);
        head.extend_from_slice(prefix);

        let exchange = async {
            let mut connection = self.connect().await?;
            connection.write_all(&head).await?;
            send_file(&mut connection, file, file_bytes).await?;
            read_response(&mut connection).await?
        };
        tokio::time::timeout(limit + time_for(length), exchange).await?
    }
}

/// The rejection of a call by the other node's service.
#[derive(Debug)]
struct Rejected(String);

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Rejected {}

/// The rejection of a call from a node that was removed from the cluster.
#[derive(Debug)]
struct Removed(String);

impl fmt::Display for Removed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Removed {}

/// Whether a call was rejected because this node was removed from the cluster.
pub fn is_removed(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|reason| reason.is::<Removed>())
}

/// The message with which the other node rejected a call, if that is the error. The peer protocol has
/// no error codes, so each service turns these messages into its own error type.
pub fn rejection_message(error: &io::Error) -> Option<&str> {
    error.get_ref()?.downcast_ref::<Rejected>().map(|rejected| rejected.0.as_str())
}

/// Extra timeout for sending and storing `bytes` on a slow link or disk, at 1 MiB/s.
pub fn time_for(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 >> 10)
}

async fn dial(
    address: &str,
    client: Arc<ClientConfig>,
    node: Option<NodeId>,
) -> io::Result<TlsStream<TcpStream>> {
    let stream = super::connect(address).await.inspect_err(|error| {
        if error.kind() == io::ErrorKind::AddrNotAvailable {
            warn_of_missing_port(address);
        }
    })?;
    stream.set_nodelay(true)?;
    TlsConnector::from(client).connect(expected_name(node), stream).await
}

/// Logs, at most once a minute, that the fault is on this machine. Callers report the other node as down.
fn warn_of_missing_port(address: &str) {
    const INTERVAL: Duration = Duration::from_secs(60);
    static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);

    let mut last_warning = LAST_WARNING.lock().unwrap_or_else(PoisonError::into_inner);
    if last_warning.is_some_and(|last| last.elapsed() < INTERVAL) {
        return;
    }

    *last_warning = Some(Instant::now());
    tracing::warn!(
        "this machine has no free local port, or no address, for a connection to the node at \
         {address} (EADDRNOTAVAIL); check net.ipv4.ip_local_port_range"
    );
}

/// Sends one RPC on `connection` and reads the response. The outer error is an I/O failure; the
/// inner one means that the other node rejected the call.
async fn exchange(
    connection: &mut TlsStream<TcpStream>,
    service: u8,
    call: u8,
    body: &[u8],
) -> io::Result<io::Result<Vec<u8>>> {
    send(connection, [service, call], body).await?;
    read_response(connection).await
}

async fn read_response(connection: &mut TlsStream<TcpStream>) -> io::Result<io::Result<Vec<u8>>> {
    let response = receive::<1>(connection, MAX_RESPONSE_BYTES).await?;
    let words = || String::from_utf8_lossy(&response.body).into_owned();
    Ok(match response.head {
        [0] => Ok(response.body),
        [2] => Err(io::Error::other(Removed(words()))),
        _ => Err(io::Error::other(Rejected(words()))),
    })
}

/// Whether the error means that the peer's certificate is not from the expected CA.
pub(super) fn has_other_authority(error: &io::Error) -> bool {
    let reason = error.get_ref().and_then(|reason| reason.downcast_ref());
    matches!(reason, Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)))
}

/// Why two nodes that reach each other cannot connect. Neither can tell which of them is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandshakeFault {
    /// One node does not trust the CA of the other's certificate.
    OtherAuthority,
    /// By one node's clock, the other's certificate has expired or is not valid yet.
    Dates,
}

impl HandshakeFault {
    /// The fault that has made a call fail, if it is one.
    pub fn of(error: &io::Error) -> Option<Self> {
        use CertificateError::{BadSignature, ExpiredContext, NotValidYetContext, UnknownIssuer};
        use rustls::Error::{AlertReceived, InvalidCertificate};

        match error.get_ref()?.downcast_ref()? {
            // All CAs of nodes have the same name, so only the signature tells them apart.
            InvalidCertificate(UnknownIssuer | BadSignature) => Some(Self::OtherAuthority),
            InvalidCertificate(ExpiredContext { .. } | NotValidYetContext { .. })
            | AlertReceived(AlertDescription::CertificateExpired) => Some(Self::Dates),
            _ => None,
        }
    }
}

/// Whether the node at `address` has a certificate from the CA with this fingerprint.
pub async fn is_cluster_at(address: &str, authority: Fingerprint, limit: Duration) -> bool {
    let Ok(client) = pinned(authority) else { return false };
    tokio::time::timeout(limit, dial(address, client, None))
        .await
        .is_ok_and(|dialled| dialled.is_ok())
}

/// Makes one RPC without a client certificate, to a node whose CA has the fingerprint `authority`.
///
/// # Errors
/// As for [`Peer::call`]. A node with another CA is reported as an unknown token.
pub async fn call_before_joining(
    address: &str,
    authority: Fingerprint,
    (service, call): (u8, u8),
    body: &[u8],
    limit: Duration,
) -> io::Result<Vec<u8>> {
    let exchange = async {
        let client = pinned(authority).map_err(io::Error::other)?;
        let mut connection = match dial(address, client, None).await {
            Err(error) if has_other_authority(&error) => {
                return Err(io::Error::other(TokenError::Unknown.to_string()));
            }
            dialled => dialled?,
        };
        exchange(&mut connection, service, call, body).await
    };
    tokio::time::timeout(limit, exchange).await??
}
