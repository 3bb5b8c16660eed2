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

/// A frame whose body has not arrived completely.
#[derive(Clone, Copy)]
struct Frame {
    kind: u8,
    missing_bytes: usize,
}

/// The received part of a bulk message. Its records arrive in the buffer that the message keeps.
#[derive(Default)]
struct BulkMessage {
    head: Vec<u8>,
    records: Vec<u8>,
}

impl BulkMessage {
    /// Adds the next `bytes`, after which their frame has `missing_bytes` more.
    fn extend(&mut self, mut bytes: &[u8], missing_bytes: usize) {
        while !bytes.is_empty() && self.head.len() < Message::head_bytes(&self.head) {
            let missing_head = Message::head_bytes(&self.head) - self.head.len();
            self.head.extend_from_slice(take_prefix(&mut bytes, missing_head));
        }

        if !bytes.is_empty() {
            self.records.reserve(bytes.len() + missing_bytes);
            self.records.extend_from_slice(bytes);
        }
    }

    fn finish(&mut self) -> Result<Message, WireError> {
        let mut records = std::mem::take(&mut self.records);
        records.shrink_to_fit(); // the backlog counts the lengths of its blocks

        let message = Message::decode_parts(&self.head, records);
        self.head.clear();
        message
    }
}

/// Removes and returns up to `max` bytes from the start of `bytes`.
fn take_prefix<'a>(bytes: &mut &'a [u8], max: usize) -> &'a [u8] {
    let (prefix, rest) = bytes.split_at(max.min(bytes.len()));
    *bytes = rest;
    prefix
}

/// Reassembles the frames received on a link.
#[derive(Default)]
pub(super) struct Inbox {
    frame: Option<Frame>,
    /// The received part of a frame's head, or of the body of a handshake or control frame.
    partial: Vec<u8>,
    bulk: BulkMessage,
}

impl Inbox {
    pub(super) fn is_amid_message(&self) -> bool {
        self.frame.is_some() || !self.partial.is_empty() || !self.bulk.head.is_empty()
    }

    /// The size so far of the records of an unfinished message.
    pub(super) fn bulk_bytes(&self) -> usize {
        self.bulk.records.len()
    }

    pub(super) fn receive(&mut self, mut bytes: &[u8]) -> Result<Vec<Received>, WireError> {
        let mut received = Vec::new();

        while let Some(mut frame) = self.next_frame(&mut bytes)? {
            let body = take_prefix(&mut bytes, frame.missing_bytes);
            frame.missing_bytes -= body.len();
            match frame.kind {
                BULK_PIECE | BULK_END => self.bulk.extend(body, frame.missing_bytes),
                _ => self.partial.extend_from_slice(body),
            }

            if frame.missing_bytes > 0 {
                self.frame = Some(frame);
                break;
            }
            received.extend(self.finish_frame(frame.kind)?);
        }
        Ok(received)
    }

    /// Takes the unfinished frame, or reads the head of the next one from `bytes`.
    fn next_frame(&mut self, bytes: &mut &[u8]) -> Result<Option<Frame>, WireError> {
        if self.frame.is_some() {
            return Ok(self.frame.take());
        }

        let missing_head = HEAD_BYTES - self.partial.len();
        self.partial.extend_from_slice(take_prefix(bytes, missing_head));
        let [a, b, c, d, kind] = self.partial[..] else { return Ok(None) };
        self.partial.clear();

        let missing_bytes = u32::from_le_bytes([a, b, c, d]) as usize;
        if missing_bytes > MAX_FRAME_BYTES {
            return Err(WireError);
        }
        Ok(Some(Frame { kind, missing_bytes }))
    }

    /// Decodes the message that a complete frame ends, if any.
    fn finish_frame(&mut self, kind: u8) -> Result<Option<Received>, WireError> {
        let received = match kind {
            HELLO => Some(Received::Hello(Hello::decode(&self.partial).ok_or(WireError)?)),
            CONTROL => Some(Received::Message(Message::decode(&self.partial)?)),
            BULK_PIECE => None,
            BULK_END => Some(Received::Message(self.bulk.finish()?)),
            _ => return Err(WireError),
        };

        self.partial.clear();
        Ok(received)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The message of epoch 1 with the given further words of its head.
    fn message(words: &[u64], records: &[u8]) -> Message {
        let head = [1].iter().chain(words).flat_map(|word: &u64| word.to_le_bytes());
        let bytes: Vec<u8> = head.chain(records.iter().copied()).collect();
        Message::decode(&bytes).unwrap()
    }

    fn batches(len: usize) -> Message {
        let mut bytes = (len as u64).to_le_bytes().to_vec();
        bytes.extend((0..len).map(|index| (index % 251) as u8));
        message(&[5, 1, 7, 1], &bytes)
    }

    #[test]
    fn messages_arrive_whole_however_the_bytes_are_cut() {
        let heartbeat = message(&[2, 3, 4, 1], b"");
        let bulk = [
            batches(PIECE_BYTES + 100),
            batches(0),
            message(&[6, 1, 2, 1, 7], b""),
            message(&[7, 1, 0, 3, 4], b"keys"),
            message(&[7, 1, 0, 3, 4], b""),
            message(&[8, 1, 0, 0], b"moved keys"),
            message(&[10], b"published"),
        ];

        // The heartbeat passes between the two pieces of the first message.
        let mut outbox = Outbox::default();
        let mut wire = Vec::new();
        bulk.iter().for_each(|message| outbox.add(message.clone()));
        outbox.fill(&mut wire);
        outbox.add(heartbeat.clone());
        let mut rest = Vec::new();
        outbox.fill(&mut rest);
        wire.extend(rest);

        for size in [1, 3, 17, 16 << 10, wire.len()] {
            let mut inbox = Inbox::default();
            let received = wire.chunks(size).flat_map(|bytes| inbox.receive(bytes).unwrap());
            let messages = received.map(|received| match received {
                Received::Message(message) => message,
                Received::Hello(_) => panic!("none was sent"),
            });
            let messages: Vec<Message> = messages.collect();

            assert!(messages[0] == heartbeat && messages[1..] == bulk, "reads of {size} bytes");
            assert!(!inbox.is_amid_message());
        }
    }

    #[test]
    fn oversized_unknown_and_truncated_frames_are_errors() {
        let frames: [&[u8]; 3] =
            [&[1, 0, 16, 0, BULK_END], &[0, 0, 0, 0, 4], &[1, 0, 0, 0, BULK_END, 1]];

        for frame in frames {
            assert!(Inbox::default().receive(frame).is_err(), "{frame:?}");
        }
    }
}
