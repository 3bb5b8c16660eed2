//! Bulk data sent by splice or `SEND_ZC`, or received without an intermediate copy, arrives intact
//! and is counted in the metric of that I/O method.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use support::http_client::{HttpClient, content, difference};
use support::http_node::{counter, open_files, proxy};
use support::http_server::Upstream;
use support::peer::free_address;
use support::tcp_server::Server;
use support::{Node, Options, Value, eventually};

const LIMIT: Duration = Duration::from_secs(60);
const BYTES: usize = 24 << 20;

fn bytes_by(node: &Node, direction: &str, path: &str) -> u64 {
    let name = format!("corelane_socket_{direction}_bytes_total");
    counter(node, &name, &[&format!("path=\"{path}\"")])
}

/// Repeats `transfer` until the node has forwarded `bytes` bytes with `splice`. How much of one
/// transfer is spliced depends on how the sender and the node are scheduled.
#[track_caller]
fn until_spliced(node: &Node, bytes: usize, mut transfer: impl FnMut()) {
    let before = bytes_by(node, "sent", "splice");
    eventually("enough is spliced", LIMIT, || {
        transfer();
        bytes_by(node, "sent", "splice") - before >= bytes as u64
    });
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("socket I/O");
    stream.set_read_timeout(Some(LIMIT)).expect("socket I/O");
    stream
}

/// Sends `bytes` and EOF to a server that echoes them, and checks the echo.
fn echo(mut stream: &TcpStream, bytes: &[u8]) {
    let mut echoed = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            stream
                .write_all(bytes)
                .and_then(|()| stream.shutdown(Shutdown::Write))
                .expect("socket I/O")
        });
        stream.read_to_end(&mut echoed).expect("socket I/O");
    });
    assert_eq!(difference(bytes, &echoed), None);
}

fn tcp_routes_splice(driver: &str) {
    let server = Server::start(|stream| drop(io::copy(&mut &stream, &mut &stream)));
    let at = free_address();
    let route = format!("--proxy=:{}=tcp://{}", at.port(), server.at);
    let node = Node::start_with(Options::driver(driver).arg(route));
    let (files, bytes, mut total) = (open_files(&node), content("tcp", BYTES), 0);
    until_spliced(&node, BYTES, || {
        echo(&connect(at), &bytes);
        total += 2 * BYTES as u64;
    });
    assert_eq!(counter(&node, "corelane_tcp_received_bytes_total", &[]), total);
    eventually("the pipes are closed", LIMIT, || open_files(&node) <= files);
}

fn tunnels_splice(driver: &str) {
    let upstream = Upstream::start();
    let (node, bytes) = (proxy(driver, &[upstream.addr]), content("tunnel", BYTES));
    let tunnel = |mut stream: TcpStream| {
        let mut head = Vec::new();
        let request =
            "GET /upgrade HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n";
        stream.write_all(request.as_bytes()).expect("socket I/O");
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).expect("socket I/O");
            head.extend(byte);
        }
        assert!(head.starts_with(b"HTTP/1.1 101 "));
        echo(&stream, &bytes);
    };
    until_spliced(&node, BYTES, || tunnel(connect(node.http[0])));
    // After a long response, the backend connection has short receives. One direction alone, with
    // that response, has too few bytes.
    eventually("both directions are spliced after a long response", LIMIT, || {
        let (before, stream) = (bytes_by(&node, "sent", "splice"), connect(node.http[0]));
        HttpClient::over(stream.try_clone().expect("socket I/O")).get("/bytes/100000");
        tunnel(stream);
        bytes_by(&node, "sent", "splice") - before > BYTES as u64 + 100_000
    });
}

fn http_bodies_splice(driver: &str) {
    let upstream = Upstream::start();
    let (node, body) = (proxy(driver, &[upstream.addr]), content("body", BYTES));
    let (mut client, path) = (HttpClient::connect(node.http[0]), format!("/bytes/{BYTES}"));
    let expected = HttpClient::connect(upstream.addr).get(&path).body;
    until_spliced(&node, BYTES / 2, || {
        assert_eq!(difference(&expected, &client.get(&path).body), None)
    });
    let next = "GET /bytes/7 HTTP/1.1\r\nHost: a\r\n\r\n";
    for (framing, end) in [
        (format!("Content-Length: {BYTES}\r\n\r\n"), ""),
        (format!("Transfer-Encoding: chunked\r\n\r\n{BYTES:x}\r\n"), "\r\n0\r\n\r\n"),
    ] {
        // The request that follows the body must not be spliced to the backend with it.
        let head = format!("PUT /echo HTTP/1.1\r\nHost: a\r\n{framing}");
        let requests = [head.as_bytes(), &body, end.as_bytes(), next.as_bytes()].concat();
        until_spliced(&node, BYTES * 3 / 2, || {
            let mut writer = connect(node.http[0]);
            let mut client = HttpClient::over(writer.try_clone().expect("socket I/O"));
            std::thread::scope(|scope| {
                scope.spawn(|| writer.write_all(&requests).expect("socket I/O"));
                assert_eq!(difference(&body, &client.response().body), None);
                assert_eq!(client.response().body.len(), 7);
            });
        });
    }
    let served = counter(&node, "corelane_http_requests_total", &[]);
    assert_eq!(upstream.requests() - 1, served);
    upstream.expect_no_complaints();
}

/// Checks that TCP urgent data does not stall a proxied connection, although `splice` stops at the
/// urgent byte that `recv` would skip.
fn urgent_data_does_not_stall_a_splice(driver: &str) {
    let server = Server::start(|stream| drop(io::copy(&mut &stream, &mut io::sink())));
    let at = free_address();
    let route = format!("--proxy=:{}=tcp://{}", at.port(), server.at);
    let node = Node::start_with(Options::driver(driver).arg(route));
    let (mut stream, bytes, mut total) = (connect(at), vec![7; BYTES], BYTES as u64);
    until_spliced(&node, 1, || {
        stream.write_all(&bytes).expect("socket I/O");
        total += BYTES as u64;
    });
    rustix::net::send(&stream, b"!", rustix::net::SendFlags::OOB).expect("socket I/O");
    stream.write_all(&bytes).and_then(|()| stream.shutdown(Shutdown::Write)).expect("socket I/O");
    assert_eq!(stream.read(&mut [0]).expect("socket I/O"), 0);
    assert_eq!(counter(&node, "corelane_tcp_received_bytes_total", &[]), total);
}

fn a_value_that_changes_during_its_send_arrives_intact(driver: &str) {
    let node = Node::start(driver);
    let mut writer = node.client();
    let value: String =
        content("value", BYTES).iter().map(|byte| char::from(b'a' + byte % 26)).collect();
    for change in ["SETRANGE k 20000000 changed", "SET k other", "DEL k", "FLUSHALL SYNC"] {
        assert_eq!(writer.command(&["SET", "k", &value]), Value::ok());
        let (mut reader, mut reply) = (connect(node.resp), format!("${BYTES}\r\n").into_bytes());
        reader.write_all(b"GET k\r\n").expect("socket I/O");
        reader.read_exact(&mut reply).expect("socket I/O");
        writer.call(change);
        assert_eq!(writer.command(&["SET", "filler", &"x".repeat(BYTES)]), Value::ok());
        reply.resize(BYTES, 0);
        reader.read_exact(&mut reply).expect("socket I/O");
        assert_eq!(difference(value.as_bytes(), &reply), None, "{change}");
    }
    // The metrics page shows old byte counts for a shard that is slow to report.
    eventually("values are received directly", LIMIT, || {
        bytes_by(&node, "received", "direct") > BYTES as u64
    });
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let version: Vec<u32> = release.split('.').map_while(|part| part.parse().ok()).collect();
    if driver != "uring" || version < vec![6, 2] {
        assert_eq!(bytes_by(&node, "sent", "zero_copy_fallback"), 0, "SEND_ZC is not available");
    } else {
        eventually("the kernel reports its copies", LIMIT, || {
            bytes_by(&node, "sent", "zero_copy_fallback") > 0
        });
        eventually("SEND_ZC is turned off on loopback", LIMIT, || {
            bytes_by(&node, "sent", "copy") > BYTES as u64
        });
    }
}

on_each_driver!(
    tcp_routes_splice,
    #[ignore = "ci: slow"]
    tunnels_splice,
    #[ignore = "ci: slow"]
    http_bodies_splice,
    urgent_data_does_not_stall_a_splice,
    #[ignore = "ci: slow"]
    a_value_that_changes_during_its_send_arrives_intact,
);
