//! etcd as a baseline for the Raft log: three members, and writers that use gRPC.
//!
//! The client supports only one request type, which keeps its own cost negligible.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use support::eventually;
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::machines::{Machines, address};

/// Timeout for electing a leader.
const SOON: Duration = Duration::from_secs(60);
const CLIENTS: u16 = 2379;
const PEERS: u16 = 2380;

/// An etcd cluster whose members are killed on drop.
pub(crate) struct Etcd {
    members: Vec<Child>,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for member in &mut self.members {
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}

/// Returns etcd's version, if it is installed.
pub(crate) fn version() -> Option<String> {
    let output = Command::new("etcd").arg("--version").stderr(Stdio::null()).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    Some(text.lines().next()?.trim_start_matches("etcd Version: ").to_owned())
}

fn client_address(n: usize) -> SocketAddr {
    format!("{}:{CLIENTS}", address(n)).parse().expect("an address")
}

impl Etcd {
    /// Starts one member on each machine.
    pub(crate) fn start(machines: &Machines, dir: &Folder, count: usize) -> Self {
        let url = |n: usize, port: u16| format!("http://{}:{port}", address(n));
        let all: Vec<_> = (0..count).map(|n| format!("m{n}={}", url(n, PEERS))).collect();
        let member = |n: usize| {
            let (peer, client) = (url(n, PEERS), url(n, CLIENTS));
            let mut command = Command::new("etcd");
            command.args(["--name", &format!("m{n}"), "--initial-cluster", &all.join(",")]);
            command.arg("--data-dir").arg(dir.path(&format!("etcd{n}")));
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--log-level", "error"]).stdout(Stdio::null()).stderr(Stdio::null());
            machines.on(n, || command.spawn().expect("etcd"))
        };
        Self { members: (0..count).map(member).collect() }
    }

    /// Waits for a leader and returns its index.
    pub(crate) fn leader(&self, machines: &Machines) -> usize {
        let mut leader = None;
        eventually("etcd has a leader", SOON, || {
            leader = (0..self.members.len()).find(|n| machines.on(*n, || leads(*n)));
            leader.is_some()
        });
        leader.expect("one leads")
    }
}

fn leads(n: usize) -> bool {
    let Ok(mut client) = HttpClient::try_connect(client_address(n)) else { return false };
    client.send("POST /v3/maintenance/status HTTP/1.1\r\nHost: e\r\nContent-Length: 2\r\n\r\n{}");
    let Ok(response) = client.try_answer(false) else { return false };
    let status: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let own = &status["header"]["member_id"];
    own.is_string() && *own == status["leader"]
}

/// Runs `writers` clients that each put values of `bytes` bytes sequentially. Returns the latency
/// of each put.
pub(crate) fn write(
    machines: &Machines,
    leader: usize,
    (writers, bytes): (usize, usize),
    duration: Duration,
) -> Vec<Duration> {
    let end = Instant::now() + duration;
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..writers)
            .map(|writer| {
                let network = machines.network(leader);
                scope.spawn(move || {
                    network.enter();
                    let mut client = Grpc::connect(client_address(leader)).expect("a connection");
                    let (key, value) = (format!("key{writer:02}"), vec![7; bytes]);
                    let mut times = Vec::new();
                    while Instant::now() < end {
                        let began = Instant::now();
                        client.put(key.as_bytes(), &value).expect("written");
                        times.push(began.elapsed());
                    }
                    times
                })
            })
            .collect();
        writers.into_iter().flat_map(|writer| writer.join().expect("a writer")).collect()
    })
}

/// A connection with one request at a time.
struct Grpc {
    stream: TcpStream,
    /// Stream ID of the next request.
    next: u32,
    /// Received DATA bytes not yet returned in a WINDOW_UPDATE.
    read: u32,
}

/// The HTTP/2 DATA frame type (RFC 9113 section 6.1).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    let length = (body.len() as u32).to_be_bytes();
    let mut frame = vec![length[1], length[2], length[3], kind, flags];
    frame.extend(stream.to_be_bytes());
    frame.extend(body);
    frame
}

/// Encodes a literal header field whose `name` is a static table index or a string (RFC 7541
/// section 6.2.2).
fn header(name: Result<u8, &str>, value: &str) -> Vec<u8> {
    let text = |text: &str| [&[text.len() as u8][..], text.as_bytes()].concat();
    let name = name.map_or_else(|name| [vec![0], text(name)].concat(), |index| vec![index]);
    [name, text(value)].concat()
}

/// Encodes a length-delimited Protocol Buffers field.
fn field(number: u8, value: &[u8]) -> Vec<u8> {
    let mut field = vec![number << 3 | 2];
    let mut length = value.len();
    while length >= 0x80 {
        field.push(length as u8 | 0x80);
        length >>= 7;
    }
    field.push(length as u8);
    field.extend(value);
    field
}

impl Grpc {
    fn connect(address: SocketAddr) -> io::Result<Self> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")?;
        stream.write_all(&frame(SETTINGS, 0, 0, &[]))?;
        Ok(Self { stream, next: 1, read: 0 })
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let stream = self.next;
        self.next += 2;
        let fields = [
            vec![0x83, 0x86], // POST, http
            header(Ok(4), "/etcdserverpb.KV/Put"),
            header(Ok(1), "etcd"),
            header(Err("content-type"), "application/grpc"),
            header(Err("te"), "trailers"),
        ];
        let message = [field(1, key), field(2, value)].concat();
        let length = (message.len() as u32).to_be_bytes();
        let body = [&[0][..], &length, &message].concat();
        let mut request = frame(HEADERS, END_HEADERS, stream, &fields.concat());
        request.extend(frame(DATA, END_STREAM, stream, &body));
        if self.read > 16_384 {
            request.extend(frame(WINDOW_UPDATE, 0, 0, &self.read.to_be_bytes()));
            self.read = 0;
        }
        self.stream.write_all(&request)?;
        self.response(stream)
    }

    /// Reads until `stream` ends. A response without a message is an error.
    fn response(&mut self, stream: u32) -> io::Result<()> {
        let mut has_message = false;
        loop {
            let mut head = [0; 9];
            self.stream.read_exact(&mut head)?;
            let [a, b, c, kind, flags, id @ ..] = head;
            let mut body = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            self.stream.read_exact(&mut body)?;
            match kind {
                SETTINGS if flags & ACK == 0 => {
                    self.stream.write_all(&frame(SETTINGS, ACK, 0, &[]))?;
                }
                PING if flags & ACK == 0 => self.stream.write_all(&frame(PING, ACK, 0, &body))?,
                GOAWAY => return Err(io::ErrorKind::ConnectionAborted.into()),
                DATA => {
                    self.read += body.len() as u32;
                    has_message = true;
                }
                _ => {}
            }
            let is_end = matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0;
            if is_end && u32::from_be_bytes(id) == stream {
                let failed = || io::Error::other("etcd has refused a write");
                return if has_message { Ok(()) } else { Err(failed()) };
            }
        }
    }
}
