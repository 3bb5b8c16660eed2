//! Probes, by which nodes with a shared secret learn whether a peer belongs to a cluster.
//!
//! ```text
//! request   preface, nonce (32 bytes)
//! response  state (1 byte), fingerprint of the CA (32), HMAC of both with the nonce and the peer's name (32)
//! ```
//! The name prevents one node from responding for another, as it would after stale DNS records.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hmac;
use base::link::{LinkKind, Preface};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::link::read_preface;
use super::tls::Fingerprint;

pub(super) const PREFACE: Preface = Preface { kind: LinkKind(129), version: 1 };
const TIMEOUT: Duration = Duration::from_secs(3);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
const STATE_BYTES: usize = 1 + size_of::<Fingerprint>();

type Nonce = [u8; 32];

/// The secret that admits nodes to a cluster.
#[derive(Clone, Debug)]
pub struct SharedSecret(hmac::Key);

/// The cluster membership state that a node reports when a peer probes it during discovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerState {
    /// The probed node belongs to no cluster and has no configuration.
    Empty,
    /// The probed node is not a cluster member but not empty either: it is joining or bootstrapping
    /// a cluster, or has a standalone configuration.
    Occupied,
    /// The node belongs to the cluster whose CA has this fingerprint.
    Member(Fingerprint),
}

/// Responds to the probes with which nodes discover their cluster.
pub struct ProbeResponder {
    /// The secret that authenticates the responses.
    pub secret: SharedSecret,
    /// The `HOST:PORT` by which other nodes know this one.
    pub name: String,
    /// The node's current state.
    pub state: Box<dyn Fn() -> PeerState + Send + Sync>,
}

impl std::fmt::Debug for ProbeResponder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProbeResponder").field("name", &self.name).finish_non_exhaustive()
    }
}

impl SharedSecret {
    /// Derives the key from the secret's bytes.
    pub fn new(secret: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    /// Computes the HMAC of a list of fields. The first field names the purpose, for domain
    /// separation.
    pub fn sign(&self, fields: &[&[u8]]) -> Vec<u8> {
        hmac::sign(&self.0, &join_fields(fields)).as_ref().to_vec()
    }

    /// Checks the result of [`Self::sign`] in constant time.
    pub fn verify(&self, fields: &[&[u8]], tag: &[u8]) -> bool {
        hmac::verify(&self.0, &join_fields(fields), tag).is_ok()
    }
}

fn join_fields(fields: &[&[u8]]) -> Vec<u8> {
    fields.iter().flat_map(|it| [&(it.len() as u64).to_le_bytes()[..], it].concat()).collect()
}

impl PeerState {
    fn encode(self) -> Vec<u8> {
        let (code, fingerprint) = match self {
            Self::Empty => (0, Fingerprint::default()),
            Self::Occupied => (1, Fingerprint::default()),
            Self::Member(fingerprint) => (2, fingerprint),
        };
        [&[code][..], &fingerprint].concat()
    }

    fn decode([code, fingerprint @ ..]: [u8; STATE_BYTES]) -> Self {
        match code {
            0 => Self::Empty,
            2 => Self::Member(fingerprint),
            _ => Self::Occupied,
        }
    }
}

impl ProbeResponder {
    /// Answers a discovery probe with this node's membership state and an HMAC. The connection's
    /// protocol preface must already have been read.
    pub(super) async fn respond(&self, mut stream: TcpStream) -> io::Result<()> {
        let mut nonce = Nonce::default();
        timeout(TIMEOUT, stream.read_exact(&mut nonce)).await??;
        let state = (self.state)().encode();
        let tag = self.secret.sign(&[b"probe", &nonce, self.name.as_bytes(), &state]);
        stream.write_all(&[state, tag].concat()).await
    }

    /// Answers discovery probes on the peer port of a node that belongs to no cluster yet. All
    /// other connections are closed.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Ok((mut stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            let responder = self.clone();
            tokio::spawn(async move {
                if let Ok(Ok(Some(PREFACE))) = timeout(TIMEOUT, read_preface(&mut stream)).await {
                    let _ = responder.respond(stream).await; // the peer tries again
                }
            });
        }
    }
}

/// Asks the node at `address` for its state. `name` is the `HOST:PORT` that it must have.
///
/// # Errors
/// When it cannot be reached, or has another secret or name.
pub async fn probe(address: &str, name: &str, secret: &SharedSecret) -> io::Result<PeerState> {
    let (mut nonce, mut state, mut tag) = (Nonce::default(), [0; STATE_BYTES], [0; 32]);
    aws_lc_rs::rand::fill(&mut nonce).map_err(|_| io::Error::other("no random numbers"))?;
    let exchange = async {
        let mut stream = super::connect(address).await?;
        stream.write_all(&[&PREFACE.encode()[..], &nonce].concat()).await?;
        stream.read_exact(&mut state).await?;
        stream.read_exact(&mut tag).await
    };
    timeout(TIMEOUT, exchange).await??;
    match secret.verify(&[b"probe", &nonce, name.as_bytes(), &state], &tag) {
        true => Ok(PeerState::decode(state)),
        false => Err(io::Error::other("it has another cluster secret, or another name in --peer")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_needs_the_secret_and_the_name() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let (secret, state) = (SharedSecret::new(b"right"), PeerState::Member([7; 32]));
            let (own, name) = (secret.clone(), "a:1".into());
            let responder = ProbeResponder { secret: own, name, state: Box::new(move || state) };
            tokio::spawn(Arc::new(responder).serve(listener));
            assert_eq!(probe(&address, "a:1", &secret).await.unwrap(), state);
            assert!(probe(&address, "b:1", &secret).await.is_err());
            assert!(probe(&address, "a:1", &SharedSecret::new(b"wrong")).await.is_err());
        });
    }
}
