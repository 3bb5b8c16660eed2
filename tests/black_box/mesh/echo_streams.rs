//! Each kind of open connection: a program that greets with its name and then echoes, and its client.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use support::sidecar::LIMIT;
use support::tcp_server::Server;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
/// On DATA and HEADERS this flag ends the stream, and on SETTINGS and PING it acknowledges.
const END_OR_ACK: u8 = 1;
const END_HEADERS: u8 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A request and a response that are both chunked.
    Http1,
    /// The same from an HTTP/2 client.
    Http2,
    WebSocket,
    Grpc,
    Tcp,
}

/// A program with the ports 80 for HTTP, 81 for gRPC, and 82 for TCP. Dropping it closes the ports,
/// while its connections go on.
pub(super) struct Program([Server; 3]);

/// The client of an open connection to a [`Program`].
pub(super) struct EchoStream {
    kind: Kind,
    socket: TcpStream,
}

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

impl Kind {
    pub(super) const ALL: [Self; 5] =
        [Self::Http1, Self::Http2, Self::WebSocket, Self::Grpc, Self::Tcp];

    /// The index of its port in a [`Program`].
    pub(super) fn port_index(self) -> usize {
        match self {
            Self::Http1 | Self::Http2 | Self::WebSocket => 0,
            Self::Grpc => 1,
            Self::Tcp => 2,
        }
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let len = (payload.len() as u32).to_be_bytes();
    [&len[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// A header block of literals.
fn header_block(fields: &[[&str; 2]]) -> Vec<u8> {
    let literal = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    fields
        .iter()
        .flat_map(|[name, value]| [vec![0], literal(name), literal(value)].concat())
        .collect()
}

/// Reads the next frame, and acknowledges it if it asks for that.
fn read_frame(mut socket: &TcpStream) -> io::Result<Frame> {
    let mut head = [0; 9];
    socket.read_exact(&mut head)?;
    let [_, high, low, kind, flags, stream @ ..] = head;

    let mut payload = vec![0; u16::from_be_bytes([high, low]).into()];
    socket.read_exact(&mut payload)?;

    match (kind, flags) {
        (SETTINGS, 0) => socket.write_all(&frame(SETTINGS, END_OR_ACK, 0, b""))?,
        (PING, 0) => socket.write_all(&frame(PING, END_OR_ACK, 0, &payload))?,
        _ => {}
    }
    Ok(Frame { kind, flags, stream: u32::from_be_bytes(stream), payload })
}

fn chunk(text: &str) -> String {
    format!("{:x}\r\n{text}\r\n", text.len())
}

fn serve_http(mut socket: &TcpStream, greeting: &str) -> io::Result<()> {
    let mut reader = BufReader::new(socket);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head)? == 0 {
                return Ok(());
            }
        }

        let response = match head.split(' ').nth(1) {
            Some("/tunnel") => {
                format!("101 X\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n{greeting}")
            }
            Some("/echo") => {
                format!("200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{}", chunk(greeting))
            }
            _ => {
                write!(socket, "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")?;
                continue;
            }
        };
        socket.write_all(format!("HTTP/1.1 {response}").as_bytes())?;
        return io::copy(&mut reader, &mut socket).map(drop);
    }
}

fn serve_grpc(mut socket: &TcpStream, greeting: &str) -> io::Result<()> {
    socket.read_exact(&mut [0; PREFACE.len()])?;
    socket.write_all(&frame(SETTINGS, 0, 0, b""))?;

    loop {
        let Frame { kind, stream, payload, .. } = read_frame(socket)?;
        if kind == HEADERS {
            let head = header_block(&[[":status", "200"], ["content-type", "application/grpc"]]);
            socket.write_all(&frame(HEADERS, END_HEADERS, stream, &head))?;
            socket.write_all(&frame(DATA, 0, stream, greeting.as_bytes()))?;
        } else if kind == DATA {
            socket.write_all(&frame(DATA, 0, stream, &payload))?;
        }
    }
}

fn serve_tcp(mut socket: &TcpStream, greeting: &str) -> io::Result<()> {
    socket.write_all(greeting.as_bytes())?;
    io::copy(&mut { socket }, &mut socket).map(drop)
}

impl Program {
    pub(super) fn start(name: &str) -> Self {
        Self([serve_http, serve_grpc, serve_tcp].map(|serve| {
            let greeting = format!("<{name}>");
            Server::start(move |socket| drop(serve(&socket, &greeting)))
        }))
    }

    /// The flags of its sidecar.
    pub(super) fn flags(&self) -> String {
        let [http, grpc, tcp] = self.0.each_ref().map(|server| server.at.port());
        format!("--port 80:{http}/http --port 81:{grpc}/grpc --port 82:{tcp}")
    }
}

impl EchoStream {
    /// Opens a stream, unless it fails or reaches another program than `name`.
    pub(super) fn open(kind: Kind, address: SocketAddr, name: &str) -> Option<Self> {
        let http2 = |path: &str, content_type: &str| {
            let head = header_block(&[
                [":method", "POST"],
                [":scheme", "http"],
                [":authority", "api"],
                [":path", path],
                ["content-type", content_type],
                ["te", "trailers"],
            ]);
            [PREFACE, &frame(SETTINGS, 0, 0, b""), &frame(HEADERS, END_HEADERS, 1, &head)].concat()
        };
        let request = match kind {
            Kind::Http1 => {
                "POST /echo HTTP/1.1\r\nHost: api\r\nTransfer-Encoding: chunked\r\n\r\n".into()
            }
            Kind::Http2 => http2("/echo", "text/plain"),
            Kind::WebSocket => "GET /tunnel HTTP/1.1\r\nHost: api\r\nConnection: Upgrade\r\n\
                Upgrade: websocket\r\n\r\n"
                .into(),
            Kind::Grpc => http2("/test.Echo/Echo", "application/grpc"),
            Kind::Tcp => Vec::new(),
        };

        let mut socket = TcpStream::connect(address).ok()?;
        socket.set_read_timeout(Some(LIMIT * support::BUSY)).expect("a timeout");
        socket.write_all(&request).ok()?;

        let mut stream = Self { kind, socket };
        (stream.receive()? == name).then_some(stream)
    }

    /// Whether the stream still works in both directions.
    pub(super) fn echoes(&mut self) -> bool {
        let message = match self.kind {
            Kind::Http1 => chunk("<ping>").into_bytes(),
            Kind::Http2 | Kind::Grpc => frame(DATA, 0, 1, b"<ping>"),
            Kind::WebSocket | Kind::Tcp => b"<ping>".to_vec(),
        };
        self.socket.write_all(&message).is_ok() && self.receive().is_some_and(|it| it == "ping")
    }

    /// The next text in angle brackets. `None` if the stream ends, or gets an error response.
    fn receive(&mut self) -> Option<String> {
        let mut text = String::new();

        while !text.contains('>') {
            text += &String::from_utf8_lossy(&self.read()?);
            if ["HTTP/1.1 4", "HTTP/1.1 5"].iter().any(|error| text.starts_with(error)) {
                return None;
            }
        }
        text.split(['<', '>']).nth(1).map(str::to_owned)
    }

    fn read(&mut self) -> Option<Vec<u8>> {
        let result = match self.kind {
            Kind::Http2 | Kind::Grpc => read_frame(&self.socket).map(|frame| match frame.kind {
                RST_STREAM => None,
                DATA | HEADERS if frame.flags & END_OR_ACK != 0 => None,
                DATA => Some(frame.payload),
                _ => Some(Vec::new()),
            }),
            _ => {
                let mut bytes = [0; 1_024];
                self.socket.read(&mut bytes).map(|len| (len > 0).then(|| bytes[..len].to_vec()))
            }
        };

        let is_silent = result.as_ref().is_err_and(|it| it.kind() == io::ErrorKind::WouldBlock);
        assert!(!is_silent, "a stream of {:?} neither works nor ends", self.kind);
        result.ok().flatten()
    }
}
