//! TCP routes forward connections unchanged, whatever their protocol.

#![forbid(unsafe_code)]

#[macro_use]
extern crate support;

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value as Json;
use support::http_client::HttpClient;
use support::http_node::{Folder, configured, counter, reload};
use support::http_server::Upstream;
use support::peer::{Kind, Peer, free_address};
use support::tcp_server::Server;
use support::{BUSY, Client, Node, Options, Value, eventually};

const TIMEOUT: Duration = Duration::from_secs(10);
const MIB: usize = 1 << 20;

/// Starts a node that forwards a free port to `servers`. Returns the node and that address.
fn relay(driver: &str, servers: &[SocketAddr]) -> (Node, SocketAddr) {
    let at = free_address();
    let options = Options::driver(driver).arg("--shards").arg("2");
    let flag = |options: Options, server: &SocketAddr| {
        options.arg("--proxy").arg(format!(":{}=tcp://{server}", at.port()))
    };
    let node = Node::start_with(servers.iter().fold(options, flag));
    assert!(node.output().contains(&format!("\ntcp listening on {at}\n")), "{}", node.output());
    (node, at)
}

fn connect(at: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(at).expect("connect");
    stream.set_read_timeout(Some(TIMEOUT * BUSY)).expect("a time-out");
    stream
}

/// Whether the peer resets the connection.
fn is_reset(mut stream: TcpStream) -> bool {
    matches!(stream.read(&mut [0]), Err(error) if error.kind() == ErrorKind::ConnectionReset)
}

/// Whether a new connection is reset. The reset can arrive before `connect` returns.
fn is_new_connection_reset(at: SocketAddr) -> bool {
    match TcpStream::connect(at) {
        Ok(stream) => {
            stream.set_read_timeout(Some(TIMEOUT * BUSY)).expect("a timeout");
            is_reset(stream)
        }
        Err(error) => error.kind() == ErrorKind::ConnectionReset,
    }
}

/// Forwards a real Redis client and server, with pipelines and values of all sizes.
fn a_real_client_and_its_server(driver: &str) {
    let redis = Peer::start(Kind::Redis);
    let (node, at) = relay(driver, &[redis.addr]);
    let mut clients: Vec<Client> = (0..8).map(|_| Client::connect(at)).collect();
    for (n, client) in clients.iter_mut().enumerate() {
        for len in [1, 1_000, 8_192, 16_385, 3 * MIB + n] {
            let value = "x".repeat(len);
            assert_eq!(client.command(&["SET", &format!("key:{n}"), &value]), Value::ok());
            assert_eq!(client.call(&format!("GET key:{n}")).text(), value);
        }
    }
    let port = at.port().to_string();
    let output = Command::new("redis-cli").args(["-p", &port, "GET", "key:0"]).output();
    assert_eq!(output.expect("redis-cli").stdout.len(), 3 * MIB + 1);
    let load = ["-p", &port, "-t", "get,set", "-n", "20000", "-P", "16", "-c", "20", "-q"];
    let load = Command::new("redis-benchmark").args(load).output().expect("redis-benchmark");
    assert!(load.status.success(), "{}", String::from_utf8_lossy(&load.stderr));
    drop(clients);
    eventually("all connections are gone, on both sides", TIMEOUT, || {
        counter(&node, "corelane_tcp_connections", &[]) == 0
    });
    assert_eq!(
        counter(&node, "corelane_tcp_accepted_connections_total", &[]),
        counter(&node, "corelane_tcp_closed_connections_total", &["cause=\"done\""])
    );
}

/// A client that half-closes its connection still gets the response.
fn a_half_closed_client_gets_its_response(driver: &str) {
    let server = Server::start(|mut stream| {
        let mut all = Vec::new();
        stream.read_to_end(&mut all).expect("all of it");
        all.reverse();
        stream.write_all(&all).expect("send it back");
    });
    let (_node, at) = relay(driver, &[server.at]);
    for len in [0, 1, 100_000, 5 * MIB] {
        let mut stream = connect(at);
        let sent: Vec<u8> = (0..len).map(|n| (n * 31 % 251) as u8).collect();
        stream.write_all(&sent).expect("send");
        stream.shutdown(Shutdown::Write).expect("that was all");
        let mut incoming = Vec::new();
        stream.read_to_end(&mut incoming).expect("the answer");
        incoming.reverse();
        assert!(incoming == sent, "{len} bytes came back as {}", incoming.len());
    }
}

/// A client that does not read applies backpressure to its backend, and to no other connection.
fn a_slow_client_applies_backpressure(driver: &str) {
    let server = Server::start(|mut stream| {
        let piece = vec![b'.'; MIB];
        while stream.write_all(&piece).is_ok() {}
    });
    let (node, at) = relay(driver, &[server.at]);
    let slow = connect(at);
    eventually("its server is stopped", TIMEOUT, || {
        counter(&node, "corelane_tcp_pauses_total", &[]) > 0
    });
    let mut quick = connect(at);
    let (mut piece, expected) = (vec![0; MIB], vec![b'.'; MIB]);
    for _ in 0..256 {
        quick.read_exact(&mut piece).expect("others go on");
        assert!(piece == expected);
    }
    let received = counter(&node, "corelane_tcp_received_bytes_total", &["side=\"upstream\""]);
    // Kernel buffers hold about 40 MiB of each connection.
    assert!(received < 384 * MIB as u64, "{received} bytes for 256 MiB and one that reads nothing");
    drop((slow, quick));
    eventually("both are gone", TIMEOUT, || counter(&node, "corelane_tcp_connections", &[]) == 0);
}

/// The bytes sent before a reset arrive, followed by the reset.
fn a_reset_is_forwarded(driver: &str) {
    let server = Server::start(|mut stream| {
        stream.write_all(b"last words").expect("send");
        let mut first_byte = [0; 1];
        stream.read_exact(&mut first_byte).expect("a byte of two");
        // Closing with the second byte unread sends a reset.
        std::thread::sleep(Duration::from_millis(50));
    });
    let (node, at) = relay(driver, &[server.at]);
    let mut stream = connect(at);
    let mut incoming = [0; 10];
    stream.read_exact(&mut incoming).expect("what was sent before");
    assert_eq!(&incoming, b"last words");
    stream.write_all(b"ab").expect("send");
    assert!(is_reset(stream), "the client learns that it was no end in order");
    let by_server = ["cause=\"upstream_reset\""];
    eventually("the connection is counted", TIMEOUT, || {
        counter(&node, "corelane_tcp_closed_connections_total", &by_server) == 1
    });
}

/// A response arrives even if the backend closes before it has read the whole request.
fn an_early_response_arrives(driver: &str) {
    let server = Server::start(|mut stream| {
        stream.read_exact(&mut [0; 1]).expect("a byte of many");
        stream.write_all(b"no more").expect("send");
    });
    let (node, at) = relay(driver, &[server.at]);
    for _ in 0..20 {
        let mut stream = connect(at);
        let mut sending = stream.try_clone().expect("another handle");
        let sent = std::thread::spawn(move || sending.write_all(&vec![b'.'; 4 * MIB]));
        let mut incoming = [0; 7];
        stream.read_exact(&mut incoming).expect("the answer");
        assert_eq!(&incoming, b"no more");
        drop(stream);
        // The upload ends, whether or not all of it fit into the buffers.
        let _ = sent.join().expect("it ends");
    }
    eventually("all are gone", TIMEOUT, || counter(&node, "corelane_tcp_connections", &[]) == 0);
}

/// An endpoint that refuses connections fails no client, and is ejected after a while. Without any
/// endpoint, clients are reset.
fn an_endpoint_that_refuses_is_skipped(driver: &str) {
    let (gone, redis) = (free_address(), Peer::start(Kind::Redis));
    let (node, at) = relay(driver, &[gone, redis.addr]);
    for _ in 0..60 {
        assert_eq!(Client::connect(at).call("PING").text(), "PONG");
    }
    assert!(counter(&node, "corelane_tcp_retries_total", &[]) >= 5);
    assert_eq!(counter(&node, "corelane_tcp_ejections_total", &[]), 1);
    let tries = counter(&node, "corelane_tcp_retries_total", &[]);
    for _ in 0..20 {
        assert_eq!(Client::connect(at).call("PING").text(), "PONG");
    }
    assert_eq!(counter(&node, "corelane_tcp_retries_total", &[]), tries, "it gets no connections");
    drop(redis);
    assert!(is_new_connection_reset(at));
    let failed = ["cause=\"connect_failed\""];
    eventually("the connection is counted", TIMEOUT, || {
        counter(&node, "corelane_tcp_closed_connections_total", &failed) == 1
    });
}

fn documents(port: u16, protocol: &str, server: SocketAddr) -> String {
    let kind = if protocol == "TCP" { "TCPRoute" } else { "HTTPRoute" };
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: data}}\nspec:\n  \
         listeners: [{{name: data, port: {port}, protocol: {protocol}}}]\n---\n\
         apiVersion: gateway.networking.k8s.io/v1\nkind: {kind}\nmetadata: {{name: data}}\nspec:\n  \
         parentRefs: [{{name: data}}]\n  rules: [{{backendRefs: [{{name: data, port: 1}}]}}]\n---\n\
         apiVersion: v1\nkind: Service\nmetadata: {{name: data}}\nspec: {{ports: [{{port: 1}}]}}\n---\n\
         apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: data\n  \
         labels: {{kubernetes.io/service-name: data}}\naddressType: IPv4\n\
         endpoints: [{{addresses: ['{}']}}]\nports: [{{port: {}}}]\n",
        server.ip(),
        server.port()
    )
}

/// A reload sends new connections to another backend and keeps existing ones. It may also change
/// the protocol of a port.
fn sighup_changes_where_connections_go(driver: &str) {
    let (first, second, web) =
        (Peer::start(Kind::Redis), Peer::start(Kind::Redis), Upstream::start());
    let (dir, at) = (Folder::new(), free_address());
    let file = dir.write("data.yaml", &documents(at.port(), "TCP", first.addr));
    let node = Node::start_with(configured(Options::driver(driver), &file));
    let port = |client: &mut Client| format!("{:?}", client.call("CONFIG GET port"));
    let mut old = Client::connect(at);
    let of_first = port(&mut old);
    dir.write("data.yaml", &documents(at.port(), "TCP", second.addr));
    assert!(reload(&node), "{}", node.output());
    assert_eq!(port(&mut old), of_first, "it stays where it is");
    assert_ne!(port(&mut Client::connect(at)), of_first);
    dir.write("data.yaml", &documents(at.port(), "HTTP", web.addr));
    assert!(reload(&node), "{}", node.output());
    assert!(node.output().contains(&format!("http listening on http://{at}")), "{}", node.output());
    eventually("requests are answered there", TIMEOUT, || {
        HttpClient::connect(at).get("/status/204").status == 204
    });
    assert_eq!(port(&mut old), of_first, "it stays where it is");
}

/// The HTTP port keeps working beside a TCP route, and both write to the access log.
fn http_and_tcp_share_the_access_log(driver: &str) {
    let (redis, web, dir) = (Peer::start(Kind::Redis), Upstream::start(), Folder::new());
    let (at, log) = (free_address(), dir.path("access.log"));
    let options = Options::driver(driver).arg("--access-log").arg(log.display().to_string());
    let options = options.arg("--proxy").arg(format!(":{}=tcp://{}", at.port(), redis.addr));
    let node = Node::start_with(options.arg("--proxy").arg(format!("http://{}", web.addr)));
    assert_eq!(HttpClient::connect(node.http[0]).get("/bytes/7").body.len(), 7);
    assert_eq!(Client::connect(at).call("PING").text(), "PONG");
    let lines = || -> Vec<Json> {
        let text = fs::read_to_string(&log).unwrap_or_default();
        text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    };
    eventually("two lines", TIMEOUT, || lines().len() == 2);
    let lines = lines();
    let line = lines.iter().find(|line| line["protocol"] == "tcp").expect("one of the connection");
    let names = ["port", "route", "bytes_in", "bytes_out", "tries", "endpoint", "cause"];
    let displayed: Vec<String> = names.iter().map(|name| line[name].to_string()).collect();
    let (port, endpoint) = (at.port().to_string(), format!("\"{}\"", redis.addr));
    // *1 $4 PING is 14 bytes, +PONG is 7.
    let expected = [&*port, "\"default/proxy-1\"", "14", "7", "1", &endpoint, "\"-\""];
    assert_eq!(displayed, expected, "{line}");
}

/// At shutdown, an active connection may continue until the drain timeout.
fn a_connection_in_use_outlives_the_first_signal(driver: &str) {
    let redis = Peer::start(Kind::Redis);
    let (mut node, at) = relay(driver, &[redis.addr]);
    let mut client = Client::connect(at);
    assert_eq!(client.call("PING").text(), "PONG");
    node.signal(Signal::TERM);
    eventually("it drains", TIMEOUT, || node.output().contains("draining"));
    assert_eq!(client.call("PING").text(), "PONG");
    drop(client);
    assert_eq!(node.wait(TIMEOUT).code(), Some(0), "nobody is left");
}

on_each_driver!(
    #[ignore = "ci: needs Redis"]
    a_real_client_and_its_server,
    a_half_closed_client_gets_its_response,
    #[ignore = "ci: slow"]
    a_slow_client_applies_backpressure,
    a_reset_is_forwarded,
    #[ignore = "ci: slow"]
    an_early_response_arrives,
    #[ignore = "ci: needs Redis"]
    an_endpoint_that_refuses_is_skipped,
    #[ignore = "ci: needs Redis"]
    sighup_changes_where_connections_go,
    #[ignore = "ci: needs Redis"]
    http_and_tcp_share_the_access_log,
    #[ignore = "ci: needs Redis"]
    a_connection_in_use_outlives_the_first_signal,
);
