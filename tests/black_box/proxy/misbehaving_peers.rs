//! Tests peers that send wrong lengths, stall or abort, with bodies small enough to be copied and
//! large enough to be spliced.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::mpsc;
use std::time::Duration;

use rustix::process::Signal;
use support::http_client::{HttpClient, content, difference};
use support::http_node::{Folder, configured, errors, manifests, proxy};
use support::peer::free_address;
use support::tcp_server::Server;
use support::{Node, Options, eventually};

const LIMIT: Duration = Duration::from_secs(60);
/// Body sizes that cover the proxy's three forwarding paths: copying, sending from the receive
/// buffer, and splice.
const SIZES: [usize; 4] = [100, 20_000, 100_000, 3_000_000];

/// Reads an HTTP message's start line and headers, and returns the start line, which is empty after
/// EOF.
fn read_head(reader: &mut impl BufRead) -> String {
    let lines = reader.lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    lines.collect::<Vec<_>>().into_iter().next().unwrap_or_default()
}

/// A backend that calls `respond` for each request, with the number in the request path.
fn backend(
    respond: impl Fn(&mut BufReader<TcpStream>, usize) -> io::Result<()> + Send + Sync + 'static,
) -> Server {
    Server::start(move |stream| {
        let mut reader = BufReader::new(stream);
        while let Some(Ok(number)) = read_head(&mut reader).split([' ', '/']).nth(2).map(str::parse)
            && respond(&mut reader, number).is_ok()
        {}
    })
}

/// Builds a response whose `Content-Length` is `len`, followed by `body`.
fn response(len: usize, body: &[u8]) -> Vec<u8> {
    [format!("HTTP/1.1 200 OK\r\nContent-Length: {len:08}\r\n\r\n").as_bytes(), body].concat()
}

fn send(node: &Node, request: &str) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect(node.http[0]).expect("connect");
    stream.set_read_timeout(Some(LIMIT)).expect("a timeout");
    stream.write_all(request.as_bytes()).expect("send");
    BufReader::new(stream)
}

fn get(size: usize) -> String {
    format!("GET /{size} HTTP/1.1\r\nHost: a\r\n\r\n")
}

fn node_with_settings(driver: &str, backend: &Server, spec: &str, dir: &Folder) -> Node {
    let settings = format!(
        "apiVersion: corelane.dev/v1\nkind: ProxySettings\nmetadata: {{name: default}}\nspec: {spec}\n"
    );
    let file = dir.write("a.yaml", &manifests(&[backend.at], "", &settings));
    Node::start_with(configured(Options::driver(driver), &file))
}

fn surplus_bytes_never_become_a_response(driver: &str) {
    let server = backend(|conn, size| {
        let mut bytes = response(size, &content("body", size));
        let surplus = if size > 4 { response(6, b"forged") } else { Vec::new() };
        // Surplus bytes that arrive after the next request are a valid response to it. A separate
        // small write keeps them in one segment with the end of the body.
        let tail = [bytes.split_off(bytes.len() - size.min(10)), surplus].concat();
        conn.get_ref().set_nodelay(true)?;
        conn.get_mut().write_all(&bytes)?;
        eventually("the proxy has taken the body", LIMIT, || unacknowledged(conn.get_ref()) == 0);
        conn.get_mut().write_all(&tail)
    });
    let (node, head_len) = (proxy(driver, &[server.at]), response(0, b"").len());
    let filling_buffers = [1, 2, 4, 8].map(|buffers| buffers * 16_384 - head_len);
    for size in SIZES.into_iter().chain(filling_buffers) {
        let mut client = HttpClient::connect(node.http[0]);
        client.send(get(size) + "POST /4 HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n");
        for size in [size, 4] {
            assert_eq!(difference(&content("body", size), &client.response().body), None, "{size}");
        }
    }
}

/// After a spliced response, the proxy receives only the first 2 KiB of the next one.
fn responses_after_a_spliced_one_are_delimited(driver: &str) {
    const LONG: usize = 100_000;
    let server = backend(|conn, size| {
        let surplus = if size % 2 == 1 { response(6, b"forged") } else { Vec::new() };
        conn.get_mut().write_all(&[response(size, &content("body", size)), surplus].concat())
    });
    let (node, filling) = (proxy(driver, &[server.at]), 2_048 - response(0, b"").len());
    assert_eq!(filling % 2, 1, "surplus bytes follow the response that fills the receive");
    let mut client = HttpClient::connect(node.http[0]);
    for size in [LONG, 4, filling - 1, filling, filling + 1, 20_000] {
        for size in [LONG, LONG, size, 4] {
            let body = client.get(&format!("/{size}")).body;
            assert_eq!(difference(&content("body", size), &body), None, "{size}");
        }
    }
}

/// A client that asks to close may send nothing more, but if it does, it still gets its response.
fn input_after_a_last_request_does_not_cut_its_response(driver: &str) {
    let server =
        backend(|conn, size| conn.get_mut().write_all(&response(size, &content("body", size))));
    let node = proxy(driver, &[server.at]);
    for size in SIZES {
        let request = format!("GET /{size} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
        let (mut client, mut body) = (send(&node, &request), Vec::new());
        assert_eq!(read_head(&mut client), "HTTP/1.1 200 OK");
        client.get_mut().write_all(b"\r\n").expect("send");
        client.take(size as u64).read_to_end(&mut body).expect("the body");
        assert_eq!(difference(&content("body", size), &body), None, "{size}");
    }
}

/// Returns the fields of the `/proc/net/tcp` row for the socket with the ports `local` and
/// `remote`.
fn socket_row(local: u16, remote: u16) -> Option<Vec<String>> {
    let table = std::fs::read_to_string("/proc/net/tcp").expect("the socket table");
    let ends = [local, remote].map(|port| format!(":{port:04X}"));
    let mut rows = table.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
    let row = rows.find(|row| row[1].ends_with(&ends[0]) && row[2].ends_with(&ends[1]))?;
    Some(row.into_iter().map(str::to_owned).collect())
}

fn ports(stream: &TcpStream) -> [u16; 2] {
    [stream.local_addr(), stream.peer_addr()].map(|address| address.map_or(0, |it| it.port()))
}

pub(super) fn unacknowledged(stream: &TcpStream) -> usize {
    let [local, remote] = ports(stream);
    let queue = socket_row(local, remote).map(|row| usize::from_str_radix(&row[4][..8], 16));
    queue.map_or(usize::MAX, |bytes| bytes.expect("a number"))
}

fn a_short_body_ends_the_connection(driver: &str) {
    let server = backend(|conn, size| {
        conn.get_mut().write_all(&response(size + 1, &content("body", size)))?;
        Err(ErrorKind::Other.into())
    });
    let node = proxy(driver, &[server.at]);
    for size in SIZES {
        let (mut client, mut body) = (send(&node, &get(size)), Vec::new());
        assert_eq!(read_head(&mut client), "HTTP/1.1 200 OK");
        client.read_to_end(&mut body).expect("EOF");
        assert_eq!(difference(&content("body", size), &body), None, "{size}");
    }
    eventually("each is counted", LIMIT, || errors(&node, "truncated") == SIZES.len() as u64);
}

fn a_stalled_body_times_out(driver: &str) {
    let server =
        backend(|conn, size| conn.get_mut().write_all(&response(2 * size, &vec![0; size])));
    let dir = Folder::new();
    let node = node_with_settings(driver, &server, "{responseTimeout: 2s}", &dir);
    for mut client in SIZES.map(|size| send(&node, &get(size))) {
        // A busy backend may also miss the timeout of its head.
        if read_head(&mut client) == "HTTP/1.1 200 OK" {
            io::copy(&mut client, &mut io::sink()).expect("EOF");
        }
    }
    eventually("each is counted", LIMIT, || {
        errors(&node, "stalled") + errors(&node, "response_timeout") == SIZES.len() as u64
    });
}

fn an_aborted_upload_ends_the_backend_connection(driver: &str) {
    let (sender, progress) = mpsc::channel();
    let server = backend(move |conn, size| {
        let received = io::copy(&mut conn.take(size as u64), &mut io::sink())?;
        sender.send(received).expect("the test waits");
        sender.send(io::copy(conn, &mut io::sink()).unwrap_or(0)).expect("the test waits");
        Ok(())
    });
    let node = proxy(driver, &[server.at]);
    for size in SIZES {
        let head =
            format!("PUT /{size} HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n", 2 * size);
        let client = send(&node, &(head + &"x".repeat(size)));
        assert_eq!(progress.recv_timeout(LIMIT), Ok(size as u64));
        drop(client);
        assert_eq!(progress.recv_timeout(LIMIT), Ok(0));
    }
    eventually("each is counted", LIMIT, || errors(&node, "client_gone") == SIZES.len() as u64);
}

/// Opens three idle streams through the proxy: a close-delimited response, an upgraded connection
/// and a TCP relay. Returns the node, and the client's and the backend's end of each.
fn open_streams(driver: &str) -> (Node, Vec<(BufReader<TcpStream>, TcpStream)>) {
    let (sender, accepted) = mpsc::channel();
    let server = backend(move |conn, status| {
        let head = format!("HTTP/1.1 {status} OK\r\nConnection: Upgrade\r\nUpgrade: x\r\n\r\n");
        conn.get_mut().write_all(head.as_bytes())?;
        sender.send(conn.get_ref().try_clone()?).expect("the test waits");
        Err(ErrorKind::Other.into())
    });
    let relay = free_address();
    let options = Options::driver(driver).arg("--drain-timeout=1");
    let options = options.arg(format!("--proxy=:{}=tcp://{}", relay.port(), server.at));
    let node = Node::start_with(options.arg(format!("--proxy=http://{}", server.at)));
    let upgrade = "GET /101 HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: x\r\n\r\n";
    let old = "GET /200 HTTP/1.0\r\n\r\n";
    let streams = [(node.http[0], old), (node.http[0], upgrade), (relay, old)].map(|(to, head)| {
        let mut client = BufReader::new(TcpStream::connect(to).expect("connect"));
        client.get_ref().set_read_timeout(Some(LIMIT)).expect("a timeout");
        client.get_mut().write_all(head.as_bytes()).expect("send");
        assert!(read_head(&mut client).ends_with(" OK"));
        (client, accepted.recv_timeout(LIMIT).expect("the backend's end"))
    });
    (node, streams.into())
}

fn the_drain_timeout_resets_open_streams(driver: &str) {
    let (node, streams) = open_streams(driver);
    node.signal(Signal::TERM);
    for (mut client, _backend) in streams {
        assert_eq!(client.read(&mut [0]).map_err(|it| it.kind()), Err(ErrorKind::ConnectionReset));
    }
}

fn quiet_connections_have_keep_alive(driver: &str) {
    let (_node, streams) = open_streams(driver);
    for stream in streams.iter().flat_map(|(client, backend)| [client.get_ref(), backend]) {
        let [own, nodes] = ports(stream);
        eventually("the node's socket has a keep-alive timer", LIMIT, || {
            socket_row(nodes, own).is_some_and(|row| row[5].starts_with("02:"))
        });
    }
}

on_each_driver!(
    surplus_bytes_never_become_a_response,
    responses_after_a_spliced_one_are_delimited,
    input_after_a_last_request_does_not_cut_its_response,
    a_short_body_ends_the_connection,
    a_stalled_body_times_out,
    an_aborted_upload_ends_the_backend_connection,
    the_drain_timeout_resets_open_streams,
    quiet_connections_have_keep_alive,
);
