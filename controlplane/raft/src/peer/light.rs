//! Connections from workers and sidecars ("light members", which take no part in Raft) to a node: a
//! protocol preface, TLS 1.3 without a client certificate, and messages.
//!
//! The node's certificate is signed by the CA that also signs their tokens, which only `cluster rotate
//! --token-key` replaces. The client proves its role with a token in its first message.

use std::io;
use std::sync::Arc;

use base::link::{LinkKind, Preface};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::PrivateKeyDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{ServerConfig, crypto};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::certificate::{ANY_NODE, Authority, NodeKey, expected_name};
use super::dial::has_other_authority;
use super::link::read_preface;
use super::tls::{Fingerprint, fingerprint, pinned};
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

/// The ALPN name with which a client says which token anchor it pins. No server selects it.
fn anchor_hint(anchor: &Fingerprint) -> Vec<u8> {
    format!("anchor-{}", hex::encode(&anchor[..8])).into_bytes()
}

/// Selects a certificate by the client's [`anchor_hint`].
#[derive(Debug)]
struct CertificateByAnchor {
    /// Each certificate with its hint. Clients of older releases send none, and get the first one.
    certificates: Vec<(Vec<u8>, Arc<CertifiedKey>)>,
}

impl ResolvesServerCert for CertificateByAnchor {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let sent = hello.alpn().and_then(|mut names| names.next());
        let hinted = self.certificates.iter().find(|(hint, _)| Some(&hint[..]) == sent);

        hinted.or(self.certificates.first()).map(|(_, certificate)| certificate.clone())
    }
}

fn issue(anchor: &Authority, provider: &CryptoProvider) -> io::Result<CertifiedKey> {
    let key = NodeKey::create().map_err(io::Error::other)?;
    let names = ("spiffe://corelane/node", &[ANY_NODE.to_owned()][..]);
    let (certificate, _) =
        anchor.sign_names(names, "corelane node", &key.public()).map_err(io::Error::other)?;

    let chain = vec![certificate.into(), anchor.certificate()];
    CertifiedKey::from_der(chain, PrivateKeyDer::Pkcs8(key.to_der().into()), provider)
        .map_err(io::Error::other)
}

impl LightAcceptor {
    /// Generates a key, and issues its certificate from the token anchor (the light members' CA).
    ///
    /// # Errors
    /// When the system has no random numbers.
    pub fn new(anchor: &Authority) -> io::Result<Self> {
        Self::with_anchors([anchor])
    }

    /// Like [`Self::new`], for clients that pin any of these anchors. The first one is the default.
    ///
    /// # Errors
    /// When the system has no random numbers.
    pub fn with_anchors<'a>(anchors: impl IntoIterator<Item = &'a Authority>) -> io::Result<Self> {
        let provider = Arc::new(crypto::aws_lc_rs::default_provider());
        let mut certificates = Vec::new();
        for anchor in anchors {
            let hint = anchor_hint(&fingerprint(&anchor.certificate()));
            certificates.push((hint, Arc::new(issue(anchor, &provider)?)));
        }

        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(CertificateByAnchor { certificates }));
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
        let mut config = Arc::unwrap_or_clone(pinned(anchor).map_err(io::Error::other)?);
        config.alpn_protocols = vec![anchor_hint(&anchor)];
        let connector = TlsConnector::from(Arc::new(config));

        let mut stream = super::connect(address).await.map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => io::Error::other(error),
            _ => error,
        })?;
        stream.set_nodelay(true)?;
        // After an orderly close, the kernel would keep retransmitting an abandoned call. A poll
        // that arrives minutes late would register a sidecar that has deregistered since.
        stream.set_zero_linger()?;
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
        let message = receive::<1>(&mut self.0, max_bytes.into()).await?;
        Ok((message.head[0], message.body))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn an_abandoned_connection_is_reset() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let accept = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.read_u8().await.unwrap();
            socket
        };

        let mut socket = tokio::select! {
            socket = accept => socket,
            result = LightStream::connect(&address, Fingerprint::default()) => panic!("{result:?}"),
        };

        let error = socket.read_to_end(&mut Vec::new()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}
