//! Hands connections between the data planes of two nodes over from the shared peer port. The data
//! plane then serves them itself, including the TLS handshake.

use std::io;
use std::sync::Arc;

use base::link::Preface;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ServerConfig};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::certificate::{expected_name, node_of};
use crate::NodeId;

/// Takes over a data plane connection from another node after its protocol preface has been read.
/// The peer is not authenticated yet.
pub trait LinkHandler: std::fmt::Debug + Send + Sync {
    /// Takes ownership of an accepted non-blocking socket. Must not block.
    fn accept_link(&self, preface: Preface, socket: std::net::TcpStream);
}

/// This node's current certificate and trusted CAs, for both ends of data plane connections between
/// nodes.
#[derive(Clone, Debug)]
pub struct LinkTls {
    /// TLS configuration for the data plane connections that this node opens to other nodes.
    pub client: Arc<ClientConfig>,
    /// TLS configuration for data plane connections from other nodes. It also admits clients
    /// without a certificate, and workloads with one from the same CA, so [`LinkTls::node_of`] must
    /// check each client.
    pub server: Arc<ServerConfig>,
}

impl LinkTls {
    /// The name in a node's certificate.
    pub fn server_name(node: NodeId) -> ServerName<'static> {
        expected_name(Some(node))
    }

    /// The node ID in a verified DER certificate; `None` for a workload's certificate.
    pub fn node_of(certificate: &[u8]) -> Option<NodeId> {
        node_of(&certificate.into())
    }
}

/// Consumes the preface that starts a data plane connection between nodes. A connection that begins
/// otherwise is left untouched.
pub(super) async fn read_preface(stream: &mut TcpStream) -> io::Result<Option<Preface>> {
    let mut bytes = [0; Preface::BYTES];
    if stream.peek(&mut bytes[..1]).await? == 0 || bytes[0] != Preface::MAGIC[0] {
        return Ok(None);
    }
    stream.read_exact(&mut bytes).await?;
    Preface::decode(bytes).map(Some).ok_or_else(|| io::ErrorKind::InvalidData.into())
}
