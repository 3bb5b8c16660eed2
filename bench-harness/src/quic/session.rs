//! One QUIC connection of the load generator, with its control streams.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use dataplane::http::h2::Role;
use dataplane::http::h3::{self, Budget, ControlReader, ErrorCode, Interest, StreamInput};
use driver::quic::{self, MAX_SEGMENTS};
use driver::{DatagramBatch, DatagramId, Driver, RECEIVE_BUFFER_BYTES};
use quinn_proto::crypto::rustls::QuicClientConfig;
use quinn_proto::{
    ClientConfig, Connection, ConnectionHandle, DatagramEvent, Dir, Endpoint, EndpointConfig,
    Event, ReadError, StreamEvent, StreamId, VarInt,
};
use shards::time::Nanos;

use super::records::{HEADER_BYTES, Kind, Record};
use crate::clients::http::h2::MAX_HEAD_BYTES;

/// The longest payload of a record that fits into a receive buffer.
const MAX_PAYLOAD_BYTES: usize = RECEIVE_BUFFER_BYTES - HEADER_BYTES;

/// A request that QUIC has not taken in full.
struct Request {
    slot: usize,
    frames: Bytes,
}

/// How a read from a stream has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadEnd {
    Full,
    Blocked,
    Finished,
    Reset(VarInt),
}

pub(super) struct Session {
    endpoint: Endpoint,
    handle: ConnectionHandle,
    pub(super) connection: Connection,
    control: ControlReader,
    budget: Budget,
    /// Requests that wait for the server to allow another stream.
    unopened: VecDeque<Request>,
    uploads: BTreeMap<StreamId, Request>,
    /// The slot of each stream whose response has not ended.
    slots: BTreeMap<StreamId, usize>,
    /// Whether the handshake has completed since this was last cleared.
    pub(super) has_connected: bool,
    /// The records for the client that have not been delivered.
    pub(super) received: Vec<u8>,
    scratch: Vec<u8>,
}

impl Session {
    pub(super) fn connect(
        tls: Arc<rustls::ClientConfig>,
        name: &str,
        server: SocketAddr,
        now: Instant,
    ) -> io::Result<Self> {
        let crypto = QuicClientConfig::try_from(tls).map_err(io::Error::other)?;
        let config = ClientConfig::new(Arc::new(crypto));

        let mut endpoint = Endpoint::new(Arc::new(EndpointConfig::default()), None, true, None);
        let (handle, connection) =
            endpoint.connect(now, config, server, name).map_err(io::Error::other)?;

        Ok(Self {
            endpoint,
            handle,
            connection,
            control: ControlReader::new(Role::Client),
            budget: Budget::default(),
            unopened: VecDeque::new(),
            uploads: BTreeMap::new(),
            slots: BTreeMap::new(),
            has_connected: false,
            received: Vec::new(),
            scratch: Vec::new(),
        })
    }

    pub(super) fn queue_requests(&mut self, mut records: &[u8]) {
        while let Some(Record { slot, payload, .. }) = Record::read(&mut records) {
            self.unopened.push_back(Request { slot, frames: Bytes::copy_from_slice(payload) });
        }
    }

    pub(super) fn receive(&mut self, batch: &DatagramBatch, now: Instant) {
        for (path, datagram) in batch.iter() {
            self.scratch.clear();
            let event = self.endpoint.handle(
                now,
                path.remote,
                None,
                None,
                datagram.into(),
                &mut self.scratch,
            );

            if let Some(DatagramEvent::ConnectionEvent(_, event)) = event {
                self.connection.handle_event(event);
            }
        }
    }

    /// Turns what has arrived into records. Fails if the connection has ended.
    pub(super) fn read_streams(&mut self, now: Nanos) -> io::Result<()> {
        self.budget.advance(now);

        while let Some(event) = self.connection.poll() {
            match event {
                Event::Connected => self.open_control_stream()?,
                Event::ConnectionLost { reason } => return Err(io::Error::other(reason)),
                Event::Stream(StreamEvent::Opened { dir: Dir::Uni }) => {
                    while let Some(id) = self.connection.streams().accept(Dir::Uni) {
                        self.read_control(id)?;
                    }
                }
                Event::Stream(StreamEvent::Readable { id }) if id.dir() == Dir::Uni => {
                    self.read_control(id)?;
                }
                Event::Stream(StreamEvent::Readable { id }) => self.read_response(id),
                Event::Stream(StreamEvent::Stopped { id, error_code }) => {
                    self.uploads.remove(&id);
                    let _ = self.connection.send_stream(id).reset(error_code);
                }
                _ => {}
            }
        }

        if self.control.goaway().is_some() {
            for Request { slot, .. } in self.unopened.drain(..) {
                Record { kind: Kind::Unprocessed, slot, payload: &[] }.write(&mut self.received);
            }
        }
        Ok(())
    }

    /// Gives QUIC the waiting requests, and sends its datagrams.
    pub(super) fn transmit(&mut self, driver: &mut impl Driver, socket: DatagramId, now: Instant) {
        while !self.unopened.is_empty()
            && self.control.goaway().is_none()
            && let Some(id) = self.connection.streams().open(Dir::Bi)
            && let Some(request) = self.unopened.pop_front()
        {
            self.slots.insert(id, request.slot);
            self.uploads.insert(id, request);
        }

        self.uploads.retain(|id, request| {
            let mut stream = self.connection.send_stream(*id);
            let _ = stream.write_chunks(std::slice::from_mut(&mut request.frames));
            if request.frames.is_empty() {
                let _ = stream.finish();
            }
            !request.frames.is_empty()
        });

        while let Some(event) = self.connection.poll_endpoint_events() {
            if let Some(reply) = self.endpoint.handle_event(self.handle, event) {
                self.connection.handle_event(reply);
            }
        }

        self.scratch.clear();
        while let Some(transmit) =
            self.connection.poll_transmit(now, MAX_SEGMENTS, &mut self.scratch)
        {
            // QUIC repeats what the kernel drops.
            let _ = driver.send_datagrams(socket, quic::datagrams(&transmit, &self.scratch));
            self.scratch.clear();
        }
    }

    pub(super) fn close(&mut self, now: Instant) {
        self.connection.close(now, VarInt::from_u32(ErrorCode::NO_ERROR.0), Bytes::new());
    }

    fn open_control_stream(&mut self) -> io::Result<()> {
        let mut settings = Vec::new();
        h3::write::control_stream(&mut settings, MAX_HEAD_BYTES);

        let id = self.connection.streams().open(Dir::Uni);
        let id = id.ok_or_else(|| io::Error::other("the server allows no control stream"))?;
        self.connection.send_stream(id).write(&settings).map_err(io::Error::other)?;

        self.has_connected = true;
        Ok(())
    }

    /// Replaces `scratch` with the next bytes of a stream. Returns `None` if it has ended before.
    fn read(&mut self, id: StreamId) -> Option<ReadEnd> {
        self.scratch.clear();
        let mut stream = self.connection.recv_stream(id);
        let mut chunks = stream.read(true).ok()?;

        while self.scratch.len() < MAX_PAYLOAD_BYTES {
            match chunks.next(MAX_PAYLOAD_BYTES - self.scratch.len()) {
                Ok(Some(chunk)) => self.scratch.extend_from_slice(&chunk.bytes),
                Ok(None) => return Some(ReadEnd::Finished),
                Err(ReadError::Blocked) => return Some(ReadEnd::Blocked),
                Err(ReadError::Reset(code)) => return Some(ReadEnd::Reset(code)),
            }
        }
        Some(ReadEnd::Full)
    }

    fn read_control(&mut self, id: StreamId) -> io::Result<()> {
        let earlier_goaway = self.control.goaway();

        while let Some(end) = self.read(id) {
            let is_last = !matches!(end, ReadEnd::Full | ReadEnd::Blocked);
            let input = StreamInput { bytes: &self.scratch, is_last };
            let interest = self.control.read(id.into(), input, &mut self.budget);

            if interest.map_err(io::Error::other)? == Interest::Stop {
                let code = VarInt::from_u32(ErrorCode::STREAM_CREATION_ERROR.0);
                let _ = self.connection.recv_stream(id).stop(code);
            }
            if end != ReadEnd::Full {
                break;
            }
        }

        let Some(first_rejected) = self.control.goaway().filter(|id| earlier_goaway != Some(*id))
        else {
            return Ok(());
        };
        Record { kind: Kind::GoAway, slot: 0, payload: &[] }.write(&mut self.received);
        self.slots.retain(|id, slot| {
            let is_processed = u64::from(*id) < first_rejected;
            if !is_processed {
                Record { kind: Kind::Unprocessed, slot: *slot, payload: &[] }
                    .write(&mut self.received);
            }
            is_processed
        });
        Ok(())
    }

    fn read_response(&mut self, id: StreamId) {
        while let Some(&slot) = self.slots.get(&id)
            && let Some(end) = self.read(id)
        {
            let is_draining = self.control.goaway().is_some();
            let kind = match end {
                ReadEnd::Full | ReadEnd::Blocked => Kind::Bytes,
                ReadEnd::Finished => Kind::LastBytes,
                ReadEnd::Reset(code)
                    if is_draining && code == VarInt::from_u32(ErrorCode::REQUEST_REJECTED.0) =>
                {
                    Kind::Unprocessed
                }
                ReadEnd::Reset(code) => {
                    self.scratch = format!("{:#x}", code.into_inner()).into_bytes();
                    Kind::Reset
                }
            };
            Record { kind, slot, payload: &self.scratch }.write(&mut self.received);

            if kind != Kind::Bytes {
                self.slots.remove(&id);
            }
            if end != ReadEnd::Full {
                return;
            }
        }
    }
}
