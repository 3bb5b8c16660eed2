//! A program with one connection for each stream: TCP, an upgraded connection, or a chunked HTTP/1.1
//! request with its response.

use dataplane::http::{self as h1, Body, BodyEvent, Framing, HeadLimits, Sender};
use driver::sim::Read;

use super::network::{Network, Side, Socket, flush};
use super::{End, Program, Protocol, Stream, trailers};

pub(super) struct ByteProgram {
    side: Side,
    protocol: Protocol,
    streams: Vec<Stream>,
    connections: Vec<Connection>,
}

struct Connection {
    socket: Socket,
    unsent: Vec<u8>,
    must_half_close: bool,
    is_reset: bool,
    input: Vec<u8>,
    awaits_head: bool,
    /// The decoder of an HTTP/1.1 body.
    body: Option<Body>,
}

fn head(protocol: Protocol, side: Side) -> &'static [u8] {
    match (protocol, side) {
        (Protocol::Tcp | Protocol::Http2, _) => b"",
        (Protocol::WebSocket, Side::Client) => {
            b"GET / HTTP/1.1\r\nHost: api\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
        }
        (Protocol::WebSocket, Side::Server) => {
            b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
        }
        (Protocol::Http1, Side::Client) => {
            b"POST / HTTP/1.1\r\nHost: api\r\nTransfer-Encoding: chunked\r\n\r\n"
        }
        (Protocol::Http1, Side::Server) => b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n",
    }
}

impl ByteProgram {
    pub(super) fn new(side: Side, protocol: Protocol) -> Self {
        Self { side, protocol, streams: Vec::new(), connections: Vec::new() }
    }

    fn add(&mut self, socket: Socket, unsent: &[u8]) {
        let sender = if self.side == Side::Client { Sender::Server } else { Sender::Client };
        let body = Body::new(Framing::Chunked, &HeadLimits::default(), sender);

        self.streams.push(Stream::default());
        self.connections.push(Connection {
            socket,
            unsent: unsent.into(),
            must_half_close: false,
            is_reset: false,
            input: Vec::new(),
            awaits_head: self.protocol != Protocol::Tcp,
            body: (self.protocol == Protocol::Http1).then_some(body),
        });
    }
}

impl Connection {
    /// Returns whether anything was written.
    fn write(&mut self, network: &mut dyn Network) -> bool {
        let has_written = flush(network, self.socket, &mut self.unsent);
        let half_closes = self.unsent.is_empty() && std::mem::take(&mut self.must_half_close);
        if half_closes {
            network.finish(self.socket);
        }
        has_written || half_closes
    }

    /// Returns whether anything was read. `reply` is sent once the peer's head has arrived.
    fn read(&mut self, network: &mut dyn Network, stream: &mut Stream, reply: &[u8]) -> bool {
        let before = self.input.len();
        let state = network.read(self.socket, &mut self.input);
        let has_read = self.input.len() > before;

        if self.awaits_head
            && let Some(at) = self.input.windows(4).position(|it| it == b"\r\n\r\n")
        {
            self.input.drain(..at + 4);
            self.awaits_head = false;
            self.unsent.extend_from_slice(reply);
        }
        if !self.awaits_head {
            self.decode(stream);
        }

        stream.end = stream.end.or(match state {
            Read::Open => None,
            Read::Ended if self.body.is_none() => Some(End::Finished),
            Read::Ended | Read::Reset => Some(End::Aborted),
        });
        has_read
    }

    fn decode(&mut self, stream: &mut Stream) {
        let Some(body) = &mut self.body else { return stream.received.append(&mut self.input) };

        while stream.end.is_none() {
            let (consumed, event) = body.next(&self.input).unwrap();
            let input: Vec<u8> = self.input.drain(..consumed).collect();
            match event {
                BodyEvent::More => return,
                BodyEvent::Data(range) => stream.received.extend_from_slice(&input[range]),
                BodyEvent::End { trailers } => {
                    stream.received.extend_from_slice(&input[trailers]);
                    stream.end = Some(End::Finished);
                }
            }
        }
    }
}

impl Program for ByteProgram {
    fn open(&mut self, network: &mut dyn Network) {
        self.add(network.connect(), head(self.protocol, Side::Client));
    }

    fn send(&mut self, stream: usize, bytes: &[u8]) {
        let unsent = &mut self.connections[stream].unsent;
        match self.protocol {
            Protocol::Http1 => h1::write::chunk(unsent, bytes),
            _ => unsent.extend_from_slice(bytes),
        }
    }

    fn finish(&mut self, stream: usize) {
        let connection = &mut self.connections[stream];
        match self.protocol {
            Protocol::Http1 => {
                connection.unsent.extend([b"0\r\n", trailers(stream), b"\r\n"].concat())
            }
            _ => connection.must_half_close = true,
        }
    }

    fn reset(&mut self, network: &mut dyn Network, stream: usize) {
        self.connections[stream].is_reset = true;
        network.reset(self.connections[stream].socket);
    }

    fn run(&mut self, network: &mut dyn Network) -> bool {
        let is_server = self.side == Side::Server;
        while is_server && let Some(socket) = network.accept() {
            self.add(socket, b"");
        }

        let reply = if is_server { head(self.protocol, Side::Server) } else { b"" };
        let mut has_moved = false;
        for (connection, stream) in self.connections.iter_mut().zip(&mut self.streams) {
            if !connection.is_reset {
                has_moved |= !stream.is_paused && connection.read(network, stream, reply);
                has_moved |= connection.write(network);
            }
        }
        has_moved
    }

    fn streams(&mut self) -> &mut Vec<Stream> {
        &mut self.streams
    }
}
