//! A program whose streams are HTTP/2 requests. The client has one connection for all of them.

use std::collections::{BTreeMap, BTreeSet};

use dataplane::http::h2::{self, ErrorCode, Event, HeadText, Role, StreamId};
use dataplane::http::terms::ConnectionTerms;
use dataplane::http::write::Scheme;
use shards::time::Nanos;

use super::network::{Network, Side, Socket, flush};
use super::{End, Program, Stream, trailers};

/// The context of a stream is its index in the script.
type Codec = h2::Connection<usize>;

pub(super) struct Http2Program {
    side: Side,
    streams: Vec<Stream>,
    /// The connection and the ID of each stream.
    places: BTreeMap<usize, (usize, StreamId)>,
    /// The streams that have received data, and not yet returned its window.
    unconsumed: BTreeSet<usize>,
    connections: Vec<Connection>,
}

struct Connection {
    socket: Socket,
    codec: Codec,
    unsent: Vec<u8>,
}

impl Connection {
    fn new(socket: Socket, role: Role) -> Self {
        let limits = ConnectionTerms::GATEWAY.http2.with_streams(10_000);
        let mut unsent = Vec::new();
        let mut codec = Codec::with_limits(role, 32 << 10, &limits, &mut unsent);
        codec.lift_flood_limits();
        Self { socket, codec, unsent }
    }
}

impl Http2Program {
    pub(super) fn new(side: Side) -> Self {
        Self {
            side,
            streams: Vec::new(),
            places: BTreeMap::new(),
            unconsumed: BTreeSet::new(),
            connections: Vec::new(),
        }
    }

    fn writer(&mut self, stream: usize) -> (&mut Codec, &mut Vec<u8>, StreamId) {
        let (number, id) = self.places[&stream];
        let connection = &mut self.connections[number];
        (&mut connection.codec, &mut connection.unsent, id)
    }

    /// Responds to the request for `/INDEX` whose head is `text`.
    fn accept_stream(&mut self, connection: usize, id: StreamId, text: &[u8]) {
        let path = std::str::from_utf8(text).unwrap().split(' ').nth(1).unwrap();
        let index: usize = path[1..].parse().unwrap();
        self.streams.resize_with(self.streams.len().max(index + 1), Stream::default);
        assert!(self.places.insert(index, (connection, id)).is_none(), "{index} was repeated");

        let (codec, out, id) = self.writer(index);
        codec.attach(id, index);
        codec.send_response(out, id, b"HTTP/1.1 200 OK\r\n\r\n", false);
    }

    fn end(&mut self, stream: usize, end: End) {
        self.streams[stream].end.get_or_insert(end);
    }

    fn receive(&mut self, number: usize, input: &[u8]) {
        let mut at = 0;
        let mut head = HeadText::default();

        loop {
            let Connection { codec, unsent, .. } = &mut self.connections[number];
            let Some(event) = codec.receive(input, &mut at, unsent, &mut head, Nanos(0)).unwrap()
            else {
                return;
            };

            match event {
                Event::Request { stream, .. } => self.accept_stream(number, stream, &head.text),
                Event::Data { context, range, end } => {
                    self.streams[context].received.extend_from_slice(&input[range]);
                    self.unconsumed.insert(context);
                    if end {
                        self.end(context, End::Finished);
                    }
                }
                Event::Trailers { context } => {
                    self.streams[context].received.extend_from_slice(&head.text);
                    self.end(context, End::Finished);
                }
                Event::Reset { context, .. } => self.end(context, End::Aborted),
                Event::Response { .. } | Event::Ready | Event::GoAway => {}
            }
        }
    }
}

impl Program for Http2Program {
    fn open(&mut self, network: &mut dyn Network) {
        if self.connections.is_empty() {
            self.connections.push(Connection::new(network.connect(), Role::Client));
        }

        let index = self.streams.len();
        let head = format!("POST /{index} HTTP/1.1\r\nHost: api\r\n\r\n");
        let Connection { codec, unsent, .. } = &mut self.connections[0];
        let id = codec.send_request(unsent, index, head.as_bytes(), Scheme::Http, false);

        self.streams.push(Stream::default());
        self.places.insert(index, (0, id));
    }

    fn send(&mut self, stream: usize, bytes: &[u8]) {
        let (codec, out, id) = self.writer(stream);
        codec.send_data(out, id, bytes, false);
    }

    fn finish(&mut self, stream: usize) {
        let (codec, out, id) = self.writer(stream);
        codec.send_end(out, id, trailers(stream));
    }

    fn reset(&mut self, _: &mut dyn Network, stream: usize) {
        let (codec, out, id) = self.writer(stream);
        codec.reset(out, id, ErrorCode::CANCEL);
    }

    fn run(&mut self, network: &mut dyn Network) -> bool {
        while self.side == Side::Server
            && let Some(socket) = network.accept()
        {
            self.connections.push(Connection::new(socket, Role::Server));
        }

        let mut has_moved = false;
        for number in 0..self.connections.len() {
            let mut input = Vec::new();
            network.read(self.connections[number].socket, &mut input);
            has_moved |= !input.is_empty();
            self.receive(number, &input);
        }

        for stream in std::mem::take(&mut self.unconsumed) {
            if self.streams[stream].is_paused {
                self.unconsumed.insert(stream);
            } else {
                let (codec, out, id) = self.writer(stream);
                codec.grant_credit(out, id);
            }
        }

        for Connection { socket, codec, unsent } in &mut self.connections {
            codec.pump(unsent, |_| {});
            has_moved |= flush(network, *socket, unsent);
        }
        has_moved
    }

    fn streams(&mut self) -> &mut Vec<Stream> {
        &mut self.streams
    }
}
