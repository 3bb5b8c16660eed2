//! Connections between nodes: mutual TLS 1.3, with certificates from the cluster's own authority.
//!
//! ```text
//! request  length u32, service u8, call u8, body      answer  length u32, outcome u8, body
//! ```
//! The outcome is 0, 1 for an error message, or 2 if the caller was removed from the cluster.
//! One request at a time on a connection. A client without a certificate may only join, or renew
//! its certificate.
//! The services define the calls.

mod certificate;
mod connect;
mod dial;
mod external_ca;
mod issuer_name;
mod light;
mod link;
mod probe;
mod renewal;
mod serve;
mod tls;
mod token;

pub use certificate::{
    ANY_NODE, Authority, GenerateError, NodeKey, SKEW, SPIFFE, VALID, is_premature,
};
pub use connect::connect;
pub use dial::{
    HandshakeFault, Peer, call_before_joining, is_cluster_at, is_removed, rejection_message,
    time_for,
};
pub use external_ca::{ExternalCaError, ExternalCaFiles, Validity};
pub use light::{LightAcceptor, LightHandler, LightStream};
pub use link::{LinkHandler, LinkTls};
pub use probe::{PeerState, ProbeResponder, SharedSecret, probe};
pub use renewal::{RenewalError, RenewalRequest};
pub use serve::{CallRejection, Caller, Service, Services, enable_keepalive, serve};
pub use tls::{Endpoint, Fingerprint, Identity, fingerprint};
pub use token::{JoinToken, TokenError};

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Maximum message size. A snapshot of a large configuration with its history fits.
const MAX_LEN: u32 = 512 << 20;
/// Maximum number of body bytes that are copied into the header's buffer, so that both go out in
/// one write. Copying a whole Raft snapshot would stall the thread.
const MAX_COPIED_BYTES: usize = 64 << 10;

/// A framed message between nodes: a fixed header of `HEAD` bytes and a variable-length body.
struct Message<const HEAD: usize> {
    head: [u8; HEAD],
    body: Vec<u8>,
}

async fn send<const HEAD: usize>(
    stream: &mut (impl AsyncWrite + Unpin),
    head: [u8; HEAD],
    body: &[u8],
) -> io::Result<()> {
    let length = u32::try_from(body.len()).ok().filter(|length| *length <= MAX_LEN);
    let length = length.ok_or(io::ErrorKind::InvalidInput)?;
    let (first, rest) = body.split_at(body.len().min(MAX_COPIED_BYTES));
    let mut message = Vec::with_capacity(4 + HEAD + first.len());
    message.extend_from_slice(&length.to_le_bytes());
    message.extend_from_slice(&head);
    message.extend_from_slice(first);
    stream.write_all(&message).await?;
    stream.write_all(rest).await?;
    stream.flush().await
}

async fn receive<const HEAD: usize>(
    stream: &mut (impl AsyncRead + Unpin),
    longest: u32,
) -> io::Result<Message<HEAD>> {
    let length = stream.read_u32_le().await?;
    if length > longest {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a message is too long"));
    }
    let mut head = [0; HEAD];
    stream.read_exact(&mut head).await?;
    // Grow with the input instead of reserving for an untrusted length.
    let mut body = Vec::new();
    stream.take(u64::from(length)).read_to_end(&mut body).await?;
    if body.len() != length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Message { head, body })
}

#[cfg(test)]
pub(crate) mod tests;
