//! Client addresses behind trusted proxies, as seen by rate limits, logs and backends.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use support::http_client::HttpClient;
use support::http_node::{Folder, configured, counter, flags, manifests};
use support::http_server::{Line, ScriptRequest, Upstream};
use support::peer::free_address;
use support::{BUSY, Node, Options, eventually};

const SOON: Duration = Duration::from_secs(10);

/// A handler that echoes the `X-Forwarded-For` and `Forwarded` headers.
fn echo_forwarding_headers(line: &mut Line, request: &ScriptRequest) -> std::io::Result<bool> {
    let text = request.field("x-forwarded-for").unwrap_or("nothing").to_owned();
    let forwarded = request.field("forwarded").unwrap_or("nothing");
    line.head(&format!("Content-Length: {}\r\nForwarded: {forwarded}\r\n", text.len()))?;
    line.write(text).map(|()| true)
}

fn server() -> Upstream {
    Upstream::with("127.0.0.1:0".parse().expect("an address"), echo_forwarding_headers)
}

fn ask(client: &mut HttpClient, fields: &str) -> String {
    client.send(format!("GET / HTTP/1.1\r\nHost: a\r\n{fields}\r\n"));
    client.response().text()
}

/// Rate limits and the access log use the client address that a trusted proxy reports.
fn clients_of_a_trusted_proxy(driver: &str) {
    let (server, dir) = (server(), Folder::new());
    let policy = "apiVersion: corelane.dev/v1\nkind: RateLimitPolicy\nmetadata: {name: a}\nspec:\n  \
                  targetRefs: [{kind: HTTPRoute, name: test}]\n  \
                  limits: [{name: a, rate: 1, period: 1h, key: [client.address]}]\n";
    let file = dir.write("a.yaml", &manifests(&[server.addr], "", policy));
    let log = dir.path("access.log");
    let options = Options::driver(driver).arg("--access-log").arg(log.display().to_string());
    let trusting = options.clone().arg("--trusted-proxy").arg("127.0.0.0/8");
    let node = Node::start_with(configured(trusting, &file));
    let mut client = HttpClient::connect(node.http[0]);
    let status = |client: &mut HttpClient, address: &str| {
        client.send(format!("GET / HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: {address}\r\n\r\n"));
        client.response().status
    };
    assert_eq!(status(&mut client, "192.0.2.7"), 200);
    assert_eq!(status(&mut client, "192.0.2.8, 127.0.0.5"), 200);
    assert_eq!(status(&mut client, "1.1.1.1, 192.0.2.7"), 429, "what a client adds does not count");
    let text = || std::fs::read_to_string(&log).unwrap_or_default();
    eventually("the log has them", SOON, || text().lines().count() == 3);
    assert_eq!(text().matches("\"client\":\"192.0.2.7\"").count(), 2, "{}", text());

    let options = Options::driver(driver).arg("--trusted-proxy").arg("127.0.0.1");
    let trusting = Node::start_with(flags(options, &[server.addr]));
    let fields = "X-Forwarded-For: 192.0.2.7\r\n";
    let mut client = HttpClient::connect(trusting.http[0]);
    assert_eq!(ask(&mut client, fields), "192.0.2.7, 127.0.0.1");
    // Both headers carry the client address, whichever one the trusted proxy sent.
    client.send(format!("GET / HTTP/1.1\r\nHost: a\r\n{fields}\r\n"));
    let forwarded = client.response().field("forwarded").map(str::to_owned);
    assert_eq!(forwarded.as_deref(), Some("for=192.0.2.7, for=127.0.0.1;proto=http;host=a"));
    assert_eq!(ask(&mut client, "Forwarded: for=192.0.2.8\r\n"), "192.0.2.8, 127.0.0.1");
    let careful = Node::start_with(flags(Options::driver(driver), &[server.addr]));
    let mut client = HttpClient::connect(careful.http[0]);
    assert_eq!(ask(&mut client, fields), "127.0.0.1", "others are not believed");
}

/// Both PROXY protocol versions are accepted, and a connection without the header is closed and
/// counted.
fn headers_of_the_proxy_protocol(driver: &str) {
    let server = server();
    let options = Options::driver(driver).arg("--trusted-proxy").arg("127.0.0.1");
    let node = Node::start_with(flags(options.arg("--proxy-protocol"), &[server.addr]));
    let text = b"PROXY TCP4 192.0.2.7 192.0.2.1 4000 80\r\n".to_vec();
    let binary =
        [&b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c"[..], &[192, 0, 2, 9, 192, 0, 2, 1, 1, 2, 0, 80]];
    for (header, expect) in [(text, "192.0.2.7"), (binary.concat(), "192.0.2.9")] {
        for (at, pause) in [(header.len(), 0), (9, 30)] {
            let mut client = HttpClient::connect(node.http[0]);
            client.send(&header[..at]);
            std::thread::sleep(Duration::from_millis(pause));
            client.send(&header[at..]);
            assert_eq!(ask(&mut client, ""), expect);
            assert_eq!(ask(&mut client, ""), expect, "for the whole connection");
        }
    }
    let mut client = HttpClient::connect(node.http[0]);
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
    assert!(client.try_answer(false).is_err());
    let refused = ["reason=\"proxy_header\""];
    eventually("the connection is counted", SOON, || {
        counter(&node, "corelane_refused_connections_total", &refused) == 1
    });
}

/// The backend of a TCP route receives the client address in a PROXY header.
fn backends_get_the_client_address(driver: &str) {
    let server = TcpListener::bind("127.0.0.1:0").expect("listen");
    let (to, at, dir) = (server.local_addr().expect("an address"), free_address(), Folder::new());
    let documents = |version: &str| {
        format!(
            "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: a}}\nspec:\n  \
             listeners: [{{name: a, port: {}, protocol: TCP}}]\n---\n\
             apiVersion: gateway.networking.k8s.io/v1\nkind: TCPRoute\nmetadata: {{name: a}}\nspec:\n  \
             parentRefs: [{{name: a}}]\n  rules: [{{backendRefs: [{{name: a, port: 1}}]}}]\n---\n\
             apiVersion: v1\nkind: Service\nmetadata: {{name: a}}\nspec: {{ports: [{{port: 1}}]}}\n---\n\
             apiVersion: corelane.dev/v1\nkind: TrafficPolicy\nmetadata: {{name: a}}\nspec:\n  \
             targetRefs: [{{name: a}}]\n  proxyProtocol: {version}\n---\n\
             apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: a\n  \
             labels: {{kubernetes.io/service-name: a}}\naddressType: IPv4\n\
             endpoints: [{{addresses: ['{}']}}]\nports: [{{port: {}}}]\n",
            at.port(),
            to.ip(),
            to.port()
        )
    };
    let received = |version: &str, len: usize| -> (Vec<u8>, SocketAddr) {
        let file = dir.write("a.yaml", &documents(version));
        let _node = Node::start_with(configured(Options::driver(driver), &file));
        let mut client = TcpStream::connect(at).expect("connect");
        client.write_all(b"hello").expect("send");
        let (mut stream, _) = server.accept().expect("a connection");
        stream.set_read_timeout(Some(SOON * BUSY)).expect("a limit");
        let mut bytes = vec![0; len + 5];
        stream.read_exact(&mut bytes).expect("a header and what follows");
        assert!(bytes.ends_with(b"hello"), "{}", bytes.escape_ascii());
        (bytes, client.local_addr().expect("its address"))
    };
    let (bytes, client) = received("v2", 28);
    assert_eq!(bytes[12..16], [0x21, 0x11, 0, 12]);
    assert_eq!(bytes[24..26], client.port().to_be_bytes());
    let line = |port: u16| format!("PROXY TCP4 127.0.0.1 127.0.0.1 {port} {}\r\n", at.port());
    super::listeners::await_closed(at.port());
    let (bytes, client) = received("v1", line(50_000).len());
    assert_eq!(bytes, [line(client.port()).as_bytes(), b"hello"].concat());
}

on_each_driver!(
    clients_of_a_trusted_proxy,
    headers_of_the_proxy_protocol,
    backends_get_the_client_address,
);
