//! Connections from workers and sidecars ("light members", which take no part in Raft) to a node: a
//! protocol preface, TLS 1.3 without a client certificate, and messages.
//!
//! The node's certificate is signed by the CA that also signs their tokens, which a rotation of the
//! cluster's CA does not replace. The client proves its role with a token in its first message.

use std::io;
use std::sync::Arc;

use base::link::{LinkKind, Preface};
use rustls::pki_types::PrivateKeyDer;
use rustls::version::TLS13;
use rustls::{ServerConfig, crypto};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::certificate::{ANY_NODE, Authority, NodeKey, expected_name};
use super::dial::has_other_authority;
use super::link::read_preface;
use super::tls::{Fingerprint, pinned};
use super::{receive, send};

/// The first bytes that a worker or sidecar sends to a node's peer port. A `kind` of 128 or more
/// routes the connection to the control plane instead of the data plane.
pub(super) const PREFACE: Preface = Preface { kind: LinkKind(128), version: 1 };

/// Takes over the connection of a worker or sidecar after its protocol preface has been read. Must
/// not block.
pub struct LightHandler(pub Box<dyn Fn(std::net::TcpStream) + Send + Sync>);

impl std::fmt::Debug for LightHandler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LightHandler")
    }
}

/// A node's TLS settings for accepting workers and sidecars. Its certificate is valid for
/// [`super::VALID`].
#[derive(Clone, Debug)]
pub struct LightAcceptor(Arc<ServerConfig>);

impl LightAcceptor {
    /// Generates a key, and issues its certificate from the token anchor (the light members' CA).
    ///
    /// # Errors
    /// When the system has no random numbers.
    pub fn new(anchor: &Authority) -> io::Result<Self> {
        let key = NodeKey::create().map_err(io::Error::other)?;
        let names = ("spiffe://corelane/node", &[ANY_NODE.to_owned()][..]);
        let (certificate, _) =
            anchor.sign_names(names, "corelane node", &key.public()).map_err(io::Error::other)?;
        let chain = vec![certificate.into(), anchor.certificate()];
        let mut config =
            ServerConfig::builder_with_provider(Arc::new(crypto::aws_lc_rs::default_provider()))
                .with_protocol_versions(&[&TLS13])
                .map_err(io::Error::other)?
                .with_no_client_auth()
                .with_single_cert(chain, PrivateKeyDer::Pkcs8(key.to_der().into()))
                .map_err(io::Error::other)?;
        config.send_tls13_tickets = 0;
        Ok(Self(Arc::new(config)))
    }

    /// Reads the preface and completes the handshake, on a port that serves only light members.
    ///
    /// # Errors When the client is not a light member, or the handshake fails.
    pub async fn accept_with_preface(&self, mut stream: TcpStream) -> io::Result<LightStream> {
        stream.set_nodelay(true)?;
        if read_preface(&mut stream).await? != Some(PREFACE) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.accept(stream).await
    }

    /// Completes the handshake of a connection whose preface has been read.
    ///
    /// # Errors
    /// When the handshake fails.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<LightStream> {
        Ok(LightStream(TlsAcceptor::from(self.0.clone()).accept(stream).await?.into()))
    }
}

/// Either end of the connection between a node and a worker or sidecar. A message is a one-byte
/// code and a body.
#[derive(Debug)]
pub struct LightStream(TlsStream<TcpStream>);

impl LightStream {
    /// Connects to a node whose token anchor has this fingerprint.
    ///
    /// # Errors
    /// `PermissionDenied` if the node belongs to another cluster.
    pub async fn connect(address: &str, anchor: Fingerprint) -> io::Result<Self> {
        let connector = TlsConnector::from(pinned(anchor).map_err(io::Error::other)?);
        let mut stream = super::connect(address).await.map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => io::Error::other(error),
            _ => error,
        })?;
        stream.set_nodelay(true)?;
        stream.write_all(&PREFACE.encode()).await?;
        match connector.connect(expected_name(None), stream).await {
            Ok(stream) => Ok(Self(stream.into())),
            Err(error) if has_other_authority(&error) => {
                Err(io::ErrorKind::PermissionDenied.into())
            }
            Err(error) => Err(error),
        }
    }

    /// Sends one message.
    ///
    /// # Errors
    /// When the connection fails.
    pub async fn send(&mut self, code: u8, body: &[u8]) -> io::Result<()> {
        send(&mut self.0, [code], body).await
    }

    /// Receives one message.
    ///
    /// # Errors
    /// When the connection fails, or the body has more than `max_bytes`.
    pub async fn receive(&mut self, max_bytes: u32) -> io::Result<(u8, Vec<u8>)> {
        let message = receive::<1>(&mut self.0, max_bytes).await?;
        Ok((message.head[0], message.body))
    }
}
