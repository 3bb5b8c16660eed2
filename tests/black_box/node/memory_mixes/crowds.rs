//! The clients of a mix that take memory with very many streams, requests or names, each of which is small.

use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::thread::sleep;
use std::time::Duration;

use support::commands::run_with;
use support::resp::request;

use super::consumers::{connect, read_until};
use super::{Phase, Target, document};

/// The memcached port of the first node. The others follow.
pub(super) const MEMCACHED_PORT: u16 = 11_211;
/// How long a crowd stays, and the pause before the next one.
const HOLD_TIME: Duration = Duration::from_millis(500);
const VALUE_BYTES: usize = 900_000;

#[derive(Clone, Copy, Debug)]
pub(super) enum Crowd {
    /// HTTP/2 downloads that nobody reads.
    Streams,
    /// Unfinished uploads to the spool.
    Uploads,
    /// Unfinished `set` requests.
    Memcached,
    /// Tasks whose handler sends long responses.
    Attempts,
    Libraries,
    GroupConsumers,
}

use Crowd::*;

pub(super) const CROWDS: [Crowd; 6] =
    [Streams, Uploads, Memcached, Attempts, Libraries, GroupConsumers];

pub(super) fn documents(backend: SocketAddr) -> String {
    let job = format!("http: {{url: 'http://{backend}/report/200000'}}");

    document("corelane.dev/v1", "ScheduledJob", "report", &job)
}

impl Crowd {
    /// Runs until the load ends, and accepts any refusal.
    pub(super) fn run(self, target: &Target) {
        let _ = match self {
            Libraries => load_libraries(target),
            GroupConsumers => create_consumers(target),
            Streams => repeat(target, open_streams),
            Uploads => repeat(target, begin_uploads),
            Memcached => repeat(target, begin_sets),
            Attempts => repeat(target, enqueue_reports),
        };
    }
}

/// Sends one crowd after the other to a node that is at least half full.
fn repeat(target: &Target, arrive: fn(&Target) -> Vec<TcpStream>) -> io::Result<()> {
    while target.goes_on() {
        let crowd = target.has_reached(Phase::HalfFull).then(|| arrive(target));

        sleep(if crowd.is_some() { HOLD_TIME } else { HOLD_TIME / 10 });
    }
    Ok(())
}

/// Opens `count` connections, and then sends `bytes` on each.
fn send_on_each(
    target: &Target,
    address: SocketAddr,
    count: usize,
    bytes: &[u8],
) -> Vec<TcpStream> {
    let mut streams: Vec<_> = (0..count).map_while(|_| connect(address).ok()).collect();

    for stream in streams.iter_mut().take_while(|_| target.goes_on()) {
        let _ = stream.write_all(bytes);
    }
    streams
}

/// An HTTP/2 frame (RFC 9113 section 4.1).
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let len = (payload.len() as u32).to_be_bytes();

    [&len[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

fn open_streams(target: &Target) -> Vec<TcpStream> {
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const END_STREAM_AND_HEADERS: u8 = 5;
    const PATH: &[u8] = b"/downloads/2000000";

    // GET, http, and then the authority and the path as literals (RFC 7541 appendix A).
    let fields = [&[0x82, 0x86, 1, 1, b'a', 4, PATH.len() as u8], PATH].concat();

    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(SETTINGS, 0, 0, &[]));
    for number in 0..100 {
        bytes.extend(frame(HEADERS, END_STREAM_AND_HEADERS, 2 * number + 1, &fields));
    }
    send_on_each(target, target.http, 5, &bytes)
}

fn begin_uploads(target: &Target) -> Vec<TcpStream> {
    let len = VALUE_BYTES + 1;
    let head = format!("POST /spooled HTTP/1.1\r\nHost: a\r\nContent-Length: {len}\r\n\r\n");

    send_on_each(target, target.http, 60, (head + &"v".repeat(VALUE_BYTES)).as_bytes())
}

fn begin_sets(target: &Target) -> Vec<TcpStream> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, MEMCACHED_PORT));
    let line = format!("set item 0 0 {}\r\n", VALUE_BYTES + 1);

    send_on_each(target, address, 60, (line + &"v".repeat(VALUE_BYTES)).as_bytes())
}

fn enqueue_reports(target: &Target) -> Vec<TcpStream> {
    run_with(target.admin, &["job", "enqueue", "report", "-f", "-"], &"{}\n".repeat(200));

    Vec::new()
}

/// Sends each pipeline, and waits for its replies.
fn send_pipelines(target: &Target, pipelines: impl Iterator<Item = Vec<u8>>) -> io::Result<()> {
    let mut stream = connect(target.resp)?;

    for pipeline in pipelines.take_while(|_| target.goes_on()) {
        stream.write_all(&pipeline)?;
        stream.write_all(b"PING\r\n")?;
        read_until(&mut stream, "+PONG\r\n")?;
    }
    Ok(())
}

fn load_libraries(target: &Target) -> io::Result<()> {
    let text = "x".repeat(100_000);
    let library = |number| {
        let function =
            format!("redis.register_function('f{number}', function() return '{text}' end)");

        request(&["FUNCTION", "LOAD", &format!("#!lua name=library{number}\n{function}")])
    };

    send_pipelines(target, (0..120).map(library))
}

fn create_consumers(target: &Target) -> io::Result<()> {
    let group = request(&["XGROUP", "CREATE", "events", "workers", "$", "MKSTREAM"]);
    let padding = "w".repeat(200);
    let consumers = |batch| {
        let name = |number| format!("{padding}-{batch}-{number}");
        let create =
            |name: String| request(&["XGROUP", "CREATECONSUMER", "events", "workers", &name]);

        (0..1_000).map(name).flat_map(create).collect()
    };

    send_pipelines(target, std::iter::once(group).chain((0..50).map(consumers)))
}
