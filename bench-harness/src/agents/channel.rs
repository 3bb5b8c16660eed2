//! The authenticated and encrypted connection between a coordinator and an agent.
//!
//! Each side first sends [`GREETING`] and 32 random bytes. The key is the HMAC-SHA256 of both
//! random values under the token, which itself is never sent. Each message is then a 32-bit length
//! and JSON sealed with ChaCha20-Poly1305. A length of 0 rejects the token.

use std::io::{self, Read, Write};

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::{hmac, rand};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::socket::BlockingSocket;

/// The name and version of the coordinator-agent protocol. Increase the version when the messages
/// or the generation of send times change.
const GREETING: &[u8; 16] = b"corelane-bench/2";
/// Maximum size of a connection's first message, which is read before the peer has proved that it
/// knows the shared token.
const MAX_FIRST_MESSAGE_BYTES: u32 = 1 << 10;
const MAX_MESSAGE_BYTES: u32 = 1 << 30;

/// Why a connection between a coordinator and an agent has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChannelError {
    #[error("the token is wrong")]
    WrongToken,
    #[error("the peer is not corelane-bench, or has another version")]
    WrongProtocol,
    #[error("the input files exceed 1 GiB when encoded")]
    TooLarge,
    #[error("no message arrived in time")]
    Timeout,
    #[error("the connection was closed")]
    Closed,
    #[error("invalid message: {0}")]
    Json(#[from] serde_json::Error),
    #[error("encryption failed")]
    Crypto(#[from] Unspecified),
    #[error("{0}")]
    Io(io::Error),
}

impl From<io::Error> for ChannelError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Self::Timeout,
            io::ErrorKind::UnexpectedEof => Self::Closed,
            _ => Self::Io(error),
        }
    }
}

/// Which end of the connection this process is: the coordinator or the agent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Coordinator,
    Agent,
}

/// An encrypted connection between a benchmark coordinator and an agent, authenticated by their
/// shared token.
pub(super) struct Channel {
    stream: BlockingSocket,
    key: LessSafeKey,
    side: Side,
    sent: u64,
    received: u64,
}

impl Channel {
    /// Opens the encrypted channel by exchanging the protocol version and random bytes with the
    /// peer.
    pub(super) fn open(
        mut stream: BlockingSocket,
        token: &str,
        side: Side,
    ) -> Result<Self, ChannelError> {
        let (mut ours, mut theirs, mut greeting) = ([0; 32], [0; 32], [0; GREETING.len()]);
        rand::fill(&mut ours)?;
        stream.write_all(&[&GREETING[..], &ours].concat())?;
        stream.read_exact(&mut greeting)?;
        if greeting != *GREETING {
            return Err(ChannelError::WrongProtocol);
        }
        stream.read_exact(&mut theirs)?;
        let randoms = if side == Side::Agent { [ours, theirs] } else { [theirs, ours] };
        let secret =
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes()), &randoms.concat());
        let key = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, secret.as_ref())?);
        Ok(Self { stream, key, side, sent: 0, received: 0 })
    }

    pub(super) fn send(&mut self, message: &impl Serialize) -> Result<(), ChannelError> {
        let mut bytes = serde_json::to_vec(message)?;
        let nonce = nonce(self.side == Side::Agent, self.sent);
        self.sent += 1;
        self.key.seal_in_place_append_tag(nonce, Aad::empty(), &mut bytes)?;
        let length = u32::try_from(bytes.len()).ok().filter(|length| *length <= MAX_MESSAGE_BYTES);
        bytes.splice(..0, length.ok_or(ChannelError::TooLarge)?.to_be_bytes());
        Ok(self.stream.write_all(&bytes)?)
    }

    pub(super) fn receive<T: DeserializeOwned>(&mut self) -> Result<T, ChannelError> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        let limit = if self.received == 0 { MAX_FIRST_MESSAGE_BYTES } else { MAX_MESSAGE_BYTES };
        let mut bytes = match u32::from_be_bytes(length) {
            0 => return Err(ChannelError::WrongToken),
            length if length > limit => return Err(ChannelError::WrongProtocol),
            length => vec![0; length as usize],
        };
        self.stream.read_exact(&mut bytes)?;
        let nonce = nonce(self.side != Side::Agent, self.received);
        self.received += 1;
        let Ok(json) = self.key.open_in_place(nonce, Aad::empty(), &mut bytes) else {
            self.stream.write_all(&[0; 4])?;
            return Err(ChannelError::WrongToken);
        };
        Ok(serde_json::from_slice(json)?)
    }
}

/// The nonce of a message, which is unique by its direction and its sequence number.
fn nonce(is_from_agent: bool, sequence: u64) -> Nonce {
    let mut bytes = [u8::from(is_from_agent); 12];
    bytes[4..].copy_from_slice(&sequence.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}
