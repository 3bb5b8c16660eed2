//! Connections between nodes: mutual TLS 1.3, with certificates from the cluster's own authority.
//!
//! ```text
//! request  length u32, service u8, call u8, body      answer  length u32, outcome u8, body
//! ```
//! From 4 GiB on, `length` is `u32::MAX`, and the true length follows it as a u64.
//! The outcome is 0, 1 for an error message, or 2 if the caller was removed from the cluster.
//! One request at a time on a connection. A client without a certificate may only join, or renew
//! its certificate.
//! The services define the calls.

mod body;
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

pub use body::Body;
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

/// Maximum size of a response. A member's request may be longer, so that every state that a Raft
/// group has stored can be sent as a snapshot.
const MAX_RESPONSE_BYTES: u64 = 512 << 20;
/// The length that announces a u64 with the true length.
const EXTENDED_LENGTH: u32 = u32::MAX;
/// Maximum number of body bytes that are copied into the header's buffer, so that both go out in
/// one write. Copying a whole Raft snapshot would stall the thread.
const MAX_COPIED_BYTES: usize = 64 << 10;

/// A framed message between nodes: a fixed header of `HEAD` bytes and a variable-length body.
struct Message<const HEAD: usize> {
    head: [u8; HEAD],
    body: Vec<u8>,
}

fn put_length(length: usize, out: &mut Vec<u8>) {
    let short = u32::try_from(length).unwrap_or(EXTENDED_LENGTH);
    out.extend_from_slice(&short.to_le_bytes());

    if short == EXTENDED_LENGTH {
        out.extend_from_slice(&(length as u64).to_le_bytes());
    }
}

async fn read_length(stream: &mut (impl AsyncRead + Unpin), max_bytes: u64) -> io::Result<u64> {
    let mut length = u64::from(stream.read_u32_le().await?);
    if length == u64::from(EXTENDED_LENGTH) && length <= max_bytes {
        length = stream.read_u64_le().await?;
    }

    if length > max_bytes {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a message is too long"));
    }
    Ok(length)
}

async fn send<const HEAD: usize>(
    stream: &mut (impl AsyncWrite + Unpin),
    head: [u8; HEAD],
    body: &[u8],
) -> io::Result<()> {
    let (first, rest) = body.split_at(body.len().min(MAX_COPIED_BYTES));
    let mut message = Vec::with_capacity(4 + HEAD + first.len());
    put_length(body.len(), &mut message);
    message.extend_from_slice(&head);
    message.extend_from_slice(first);

    stream.write_all(&message).await?;
    stream.write_all(rest).await?;
    stream.flush().await
}

/// Reads a message up to its body.
async fn receive_head<const HEAD: usize>(
    stream: &mut (impl AsyncRead + Send + Unpin),
    max_bytes: u64,
) -> io::Result<([u8; HEAD], Body<'_>)> {
    let length = read_length(stream, max_bytes).await?;
    let mut head = [0; HEAD];
    stream.read_exact(&mut head).await?;

    Ok((head, Body::new(stream, length)))
}

async fn receive<const HEAD: usize>(
    stream: &mut (impl AsyncRead + Send + Unpin),
    max_bytes: u64,
) -> io::Result<Message<HEAD>> {
    let (head, body) = receive_head(stream, max_bytes).await?;

    Ok(Message { head, body: body.read().await? })
}

#[cfg(test)]
pub(crate) mod tests;
