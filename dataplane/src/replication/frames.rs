//! The framing of a replication link.
//!
//! ```text
//! u32 length of the body | u8 kind | body
//! ```
//! Bulk messages are cut into pieces, so that heartbeats and acknowledgements can pass between them.

use std::collections::VecDeque;

use replication::{Endpoint, Message, WireError};
use shards::settings::lasting::Values;
use shards::settings::proxied;
use store::journal::Bytes;

const HELLO: u8 = 0;
const CONTROL: u8 = 1;
const BULK_PIECE: u8 = 2;
const BULK_END: u8 = 3;

const HEAD_BYTES: usize = 5;
/// Maximum bytes of bulk (non-control) replication messages per send.
const PIECE_BYTES: usize = 256 << 10;
const MAX_FRAME_BYTES: usize = 1 << 20;
/// Size of the data queued on a replication connection, excluding control messages, above which
/// PUBLISH messages are dropped.
const MAX_BULK_BYTES: usize = 32 << 20;

/// The handshake message that a node sends when a replication link opens, and again whenever its
/// content changes.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Hello {
    pub(super) map_id: u64,
    pub(super) endpoint: Endpoint,
    /// The node's Redis password when it began to replicate.
    pub(super) first_password: Vec<u8>,
    pub(super) password: Vec<u8>,
    /// The settings of the node's replica set that were made through a proxy port. `None` if the
    /// node does not know them, as after a restart.
    pub(super) settings: Option<Values>,
}

impl Hello {
    /// Whether two nodes have a Redis password in common, and so may replicate. `CONFIG SET
    /// requirepass` on the primary makes a node's current and initial passwords differ, so either
    /// may match.
    pub(super) fn has_same_password(&self, other: &Self) -> bool {
        self.password == other.password || self.first_password == other.first_password
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = self.map_id.to_le_bytes().to_vec();
        bytes.extend(self.endpoint.port.to_le_bytes());
        bytes.extend(self.endpoint.tls_port.unwrap_or(0).to_le_bytes());
        for ports in [&self.endpoint.shard_ports, &self.endpoint.shard_tls_ports] {
            bytes.extend((ports.len() as u16).to_le_bytes());
            bytes.extend(ports.iter().flat_map(|port| port.to_le_bytes()));
        }
        for text in [self.endpoint.host.as_bytes(), &self.first_password, &self.password] {
            bytes.extend((text.len() as u32).to_le_bytes());
            bytes.extend_from_slice(text);
        }
        for port in [self.endpoint.direct_port, self.endpoint.sentinel_port] {
            bytes.extend(port.unwrap_or(0).to_le_bytes());
        }
        self.settings.iter().for_each(|values| proxied::encode(values, &mut bytes));
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut bytes = Bytes(bytes);
        let (map_id, port) = (bytes.u64()?, bytes.u16()?);
        let tls_port = Some(bytes.u16()?).filter(|port| *port != 0);
        let mut ports = || (0..bytes.u16()?).map(|_| bytes.u16()).collect::<Option<Vec<u16>>>();
        let (shard_ports, shard_tls_ports) = (ports()?, ports()?);
        let mut text = || bytes.u32().and_then(|len| Some(bytes.take(len as usize)?.to_vec()));
        let (host, first_password, password) = (text()?, text()?, text()?);
        // Older releases end here.
        let mut optional_port = || bytes.u16().filter(|port| *port != 0);
        let endpoint = Endpoint {
            direct_port: optional_port(),
            sentinel_port: optional_port(),
            host: String::from_utf8(host).ok()?,
            port,
            tls_port,
            shard_ports,
            shard_tls_ports,
        };
        let settings = proxied::decode(&mut bytes);
        Some(Self { map_id, endpoint, first_password, password, settings })
    }
}

/// A complete message received over a replication link.
pub(super) enum Received {
    Hello(Hello),
    Message(Message),
}

fn put_frame(out: &mut Vec<u8>, kind: u8, write_body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend([0, 0, 0, 0, kind]);
    write_body(out);
    let len = (out.len() - start - HEAD_BYTES) as u32;
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
}

/// The send queue of a replication link. The replication protocol's flow-control window bounds the
/// bulk messages in it.
#[derive(Default)]
pub(super) struct Outbox {
    control: Vec<u8>,
    bulk: VecDeque<Message>,
    bulk_bytes: usize,
    /// Number of payload bytes of the first queued bulk message that have already been sent.
    sent: usize,
}

impl Outbox {
    pub(super) fn add_hello(&mut self, hello: &Hello) {
        put_frame(&mut self.control, HELLO, |out| out.extend(hello.encode()));
    }

    pub(super) fn add(&mut self, message: Message) {
        if message.is_droppable() && self.bulk_bytes > MAX_BULK_BYTES {
            return;
        }
        if message.is_bulk() {
            self.bulk_bytes += message.records().len();
            self.bulk.push_back(message);
        } else {
            put_frame(&mut self.control, CONTROL, |out| message.encode_head(out));
        }
    }

    /// Whether the send queue is over its limit, because the peer has stopped reading.
    pub(super) fn is_overfull(&self) -> bool {
        self.control.len() > MAX_FRAME_BYTES
    }

    /// Appends the next queued frames to `out`.
    pub(super) fn fill(&mut self, out: &mut Vec<u8>) {
        out.append(&mut self.control);
        while out.len() < PIECE_BYTES
            && let Some(message) = self.bulk.front()
        {
            let rest = &message.records()[self.sent..];
            let (piece, is_last) =
                (&rest[..rest.len().min(PIECE_BYTES)], rest.len() <= PIECE_BYTES);
            put_frame(out, if is_last { BULK_END } else { BULK_PIECE }, |out| {
                if self.sent == 0 {
                    message.encode_head(out);
                }
                out.extend_from_slice(piece);
            });
            self.sent += piece.len();
            self.bulk_bytes -= piece.len();
            if is_last {
                self.bulk.pop_front();
                self.sent = 0;
            }
        }
    }
}

/// Reassembles the frames received on a link.
#[derive(Default)]
pub(super) struct Inbox {
    unread: Vec<u8>,
    bulk: Vec<u8>,
}

impl Inbox {
    pub(super) fn is_amid_message(&self) -> bool {
        !self.unread.is_empty() || !self.bulk.is_empty()
    }

    pub(super) fn receive(&mut self, bytes: &[u8]) -> Result<Vec<Received>, WireError> {
        self.unread.extend_from_slice(bytes);
        let (mut rest, mut received) = (&self.unread[..], Vec::new());
        while let Some((&[a, b, c, d, kind], after)) = rest.split_first_chunk::<HEAD_BYTES>() {
            let len = u32::from_le_bytes([a, b, c, d]) as usize;
            if len > MAX_FRAME_BYTES {
                return Err(WireError);
            }
            let Some((body, after)) = after.split_at_checked(len) else { break };
            rest = after;
            match kind {
                HELLO => received.push(Received::Hello(Hello::decode(body).ok_or(WireError)?)),
                CONTROL => received.push(Received::Message(Message::decode(body)?)),
                BULK_END if self.bulk.is_empty() => {
                    received.push(Received::Message(Message::decode(body)?))
                }
                BULK_PIECE => self.bulk.extend_from_slice(body),
                BULK_END => {
                    self.bulk.extend_from_slice(body);
                    received
                        .push(Received::Message(Message::decode(&std::mem::take(&mut self.bulk))?));
                }
                _ => return Err(WireError),
            }
        }
        let consumed = self.unread.len() - rest.len();
        self.unread.drain(..consumed);
        Ok(received)
    }
}
