//! TLS towards clients and backends: certificates, sessions and verification.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use support::certificates::{Authority, Certificate};
use support::http_client::HttpClient;
use support::http_node::{configured, counter, errors, flags, manifests, reload};
use support::http_server::{Line, ScriptRequest, Upstream};
use support::peer::free_address;
use support::rejection::{refused, serve};
use support::{Node, Options, eventually, tools};

pub(crate) const LIMIT: Duration = Duration::from_secs(60);

/// Starts a proxy with `certificate` and TLS listeners on free ports.
fn node(driver: &str, certificate: &Certificate, upstream: &Upstream) -> Node {
    Node::start_with(flags(options(driver, certificate), &[upstream.addr]))
}

fn options(driver: &str, certificate: &Certificate) -> Options {
    let ports = ["--https", "127.0.0.1:0", "--resp-tls", "127.0.0.1:0", "--shards", "2"];
    let args = certificate.flags().into_iter().chain(ports.map(String::from));
    args.fold(Options::driver(driver), Options::arg)
}

/// Returns the port of the listener `what` from the node's startup output.
pub(crate) fn port(node: &Node, what: &str) -> u16 {
    let output = node.output();
    let line = output.lines().find_map(|line| line.split_once(&format!("{what} listening on ")));
    let address = line.unwrap_or_else(|| panic!("no {what} in {output}")).1.trim();
    address.rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port")
}

fn curl(authority: &Authority, args: &[&str]) -> Output {
    let mut command = Command::new("curl");
    command.args(["--silent", "--show-error", "--cacert"]).arg(authority.file()).args(args);
    tools::run(&mut command, LIMIT)
}

/// Returns the subject of the certificate that is served for the SNI `name`.
pub(crate) fn subject(port: u16, name: &str) -> String {
    let mut command = Command::new("openssl");
    command.args(["s_client", "-connect", &format!("127.0.0.1:{port}"), "-servername", name]);
    let output = tools::run(&mut command, LIMIT);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let line = text.lines().find_map(|line| line.strip_prefix("subject="));
    line.unwrap_or_default().replace(' ', "")
}

/// A handler that responds with the value of `X-Forwarded-Proto`.
fn scheme(line: &mut Line, request: &ScriptRequest) -> std::io::Result<bool> {
    let scheme = request.field("x-forwarded-proto").unwrap_or("none").to_owned();
    line.head(&format!("Content-Length: {}\r\n", scheme.len()))?;
    line.write(scheme).map(|()| true)
}

fn http_clients(driver: &str) {
    let (authority, upstream) = (Authority::new(), Upstream::start());
    let node = node(driver, &authority.issue("node", "localhost"), &upstream);
    let url = format!("https://localhost:{}", port(&node, "https"));
    for version in ["1.2", "1.3"] {
        let (least, max) = (format!("--tlsv{version}"), version);
        let url = format!("{url}/bytes/3000000");
        let output = curl(&authority, &[&least, "--tls-max", max, &url]);
        assert_eq!(output.stdout.len(), 3_000_000, "{output:?}");
    }
    let mut fetch = Command::new("node");
    fetch
        .arg(support::root().join("tests/clients/fetch.js"))
        .arg(&url)
        .env("NODE_EXTRA_CA_CERTS", authority.file());
    assert_eq!(tools::must(&mut fetch, LIMIT).trim(), "ok");
    upstream.expect_no_complaints();

    let upstream = Upstream::with("127.0.0.1:0".parse().expect("an address"), scheme);
    let node = self::node(driver, &authority.issue("other", "localhost"), &upstream);
    let url = format!("https://localhost:{}/", port(&node, "https"));
    assert_eq!(curl(&authority, &[&url]).stdout, b"https");
    let url = format!("http://{}/", node.http[0]);
    assert_eq!(curl(&authority, &[&url]).stdout, b"http");
}

/// With `--http off`, routes are served only over TLS.
fn https_alone(driver: &str) {
    let (authority, upstream) = (Authority::new(), Upstream::start());
    let options = options(driver, &authority.issue("node", "localhost")).arg("--http").arg("off");
    let node = Node::start_with(flags(options, &[upstream.addr]));
    assert!(!node.output().contains("http listening"), "{}", node.output());
    let url = format!("https://localhost:{}/bytes/5", port(&node, "https"));
    assert_eq!(curl(&authority, &[&url]).stdout.len(), 5);
    node.signal(rustix::process::Signal::HUP);
    eventually("it is read again", LIMIT, || {
        node.output().contains("configuration 2 is published")
    });
    assert_eq!(curl(&authority, &[&url]).stdout.len(), 5);
}

/// A redis-py script with large values, pipelines and concurrent connections to both shards.
const REDIS: &str = "
import redis, sys, threading
def client(n):
    r = redis.Redis(host='localhost', port=int(sys.argv[1]), ssl=True, ssl_ca_certs=sys.argv[2])
    value = bytes([65 + n]) * (3_000_000 + n)
    assert r.set(f'long{n}', value)
    pipe = r.pipeline(transaction=False)
    for i in range(500): pipe.set(f'{n}:{i}', 'x' * i)
    for i in range(500): pipe.get(f'{n}:{i}')
    assert [len(got) for got in pipe.execute()[500:]] == list(range(500))
    assert r.get(f'long{n}') == value
    done.append(n)
done = []
threads = [threading.Thread(target=client, args=(n,)) for n in range(8)]
for thread in threads: thread.start()
for thread in threads: thread.join()
print(len(done))
";

fn redis_clients(driver: &str) {
    let (authority, upstream) = (Authority::new(), Upstream::start());
    let node = node(driver, &authority.issue("node", "localhost"), &upstream);
    let port = port(&node, "resp-tls").to_string();
    let mut command = Command::new(tools::python());
    let text = tools::must(command.args(["-c", REDIS, &port]).arg(authority.file()), LIMIT);
    assert_eq!(text.trim(), "8");
    assert_eq!(node.client().call("GETRANGE long3 0 2").text(), "DDD", "it is the same cache");
}

/// A redis-py cluster script that uses the TLS ports of both shards.
const CLUSTER: &str = "
import redis, sys
r = redis.RedisCluster(host='localhost', port=int(sys.argv[1]), ssl=True, ssl_ca_certs=sys.argv[2])
assert len(r.get_nodes()) == 2
for n in range(40): r.set(f'key:{n}', n)
print(sum(int(r.get(f'key:{n}')) for n in range(40)))
";

fn cluster_clients(driver: &str) {
    let (authority, upstream) = (Authority::new(), Upstream::start());
    let certificate = authority.issue("node", "localhost");
    let options = options(driver, &certificate).arg("--cluster-tls").arg("127.0.0.1:0");
    let node = Node::start_with(flags(options, &[upstream.addr]));
    let output = node.output();
    let ports =
        output.lines().find_map(|line| line.strip_prefix("cluster-tls listening on 127.0.0.1:"));
    let first: String = ports.expect("a line").chars().take_while(char::is_ascii_digit).collect();
    let mut command = Command::new(tools::python());
    let text = tools::must(command.args(["-c", CLUSTER, &first]).arg(authority.file()), LIMIT);
    assert_eq!(text.trim(), "780");
    assert_eq!(node.client().call("GET key:39").text(), "39", "it is the same cache");
}

/// A TLS session can be resumed on any shard.
fn sessions(driver: &str) {
    let (authority, upstream) = (Authority::new(), Upstream::start());
    let node = node(driver, &authority.issue("node", "localhost"), &upstream);
    let address = format!("127.0.0.1:{}", port(&node, "resp-tls"));
    let file = authority.dir.path("session");
    let connect = |option: &str| {
        let mut client =
            Client::connect(&address, &["-servername", "localhost", option, &path(&file)]);
        assert_eq!(client.ask("PING"), "+PONG");
        client
    };
    // Keep the connections open, so that they are spread over both shards.
    let first = connect("-sess_out");
    let others: Vec<_> = (0..3).map(|_| connect("-sess_in")).collect();
    drop((first, others));
    assert_eq!(counter(&node, "corelane_tls_handshakes_total", &["kind=\"resumed\""]), 3);
}

pub(crate) fn path(path: &Path) -> String {
    path.display().to_string()
}

/// An `openssl s_client` process used as a line-based client.
struct Client {
    child: Child,
    replies: BufReader<std::process::ChildStdout>,
}

impl Client {
    fn connect(address: &str, args: &[&str]) -> Self {
        let mut command = Command::new("openssl");
        command.args(["s_client", "-quiet", "-connect", address]).args(args);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().expect("openssl");
        let replies = BufReader::new(child.stdout.take().expect("piped"));
        Self { child, replies }
    }

    fn ask(&mut self, line: &str) -> String {
        let stdin = self.child.stdin.as_mut().expect("piped");
        stdin.write_all(format!("{line}\r\n").as_bytes()).expect("ask");
        let mut response = String::new();
        self.replies.read_line(&mut response).expect("an answer");
        response.trim_end().to_owned()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// New clients get a replaced certificate, and existing connections are unaffected.
fn a_changed_certificate(driver: &str) {
    let (authority, upstream) = (Authority::new(), Upstream::start());
    let in_use = authority.issue("node", "before.test");
    let node = node(driver, &in_use, &upstream);
    let (https, resp) = (port(&node, "https"), port(&node, "resp-tls"));
    let mut client = Client::connect(&format!("127.0.0.1:{resp}"), &[]);
    assert_eq!(client.ask("SET a b"), "+OK");
    let next = authority.issue("next", "after.test");
    fs::copy(&next.certificate, &in_use.certificate).expect("copy");
    fs::copy(&next.key, &in_use.key).expect("copy");
    eventually("new clients get the new certificate", Duration::from_secs(10), || {
        subject(https, "x") == "CN=after.test"
    });
    assert_eq!(subject(resp, "x"), "CN=after.test");
    fs::write(&in_use.certificate, "half of i").expect("write");
    eventually("it is said that the file is broken", Duration::from_secs(15), || {
        node.output().contains("no certificate in PEM in it")
    });
    assert!(node.output().contains("the old certificate stays in use"));
    assert_eq!(subject(https, "x"), "CN=after.test");
    assert_eq!(client.ask("INCR n"), ":1", "its connection has lived through all of that");
}

fn unusable_certificate_files(driver: &str) {
    let authority = Authority::new();
    let (good, other) =
        (authority.issue("good", "localhost"), authority.issue("other", "localhost"));
    let expired = authority.issue_expired("expired");
    let (cert, key, other) = (path(&good.certificate), path(&good.key), path(&other.key));
    let (old, old_key) = (path(&expired.certificate), path(&expired.key));
    for (certificate, key, flag, reason) in [
        ("/nowhere", &*key, "--tls-cert /nowhere", "No such file"),
        (&*cert, "/nowhere", "--tls-key /nowhere", "No such file"),
        (&*cert, &*other, "--tls-key", "the key does not belong to the certificate"),
        (&*key, &*key, "--tls-cert", "no certificate in PEM"),
        (&*cert, &*cert, "--tls-key", "no private key in PEM"),
        (&*old, &*old_key, "--tls-cert", "the certificate has expired"),
    ] {
        let line = refused(&mut serve(driver, &["--tls-cert", certificate, "--tls-key", key]));
        assert!(line.contains(flag) && line.contains(reason), "{line}");
    }
}

/// Failed handshakes are counted by reason and logged, and do not affect other clients.
fn handshakes_that_fail(driver: &str) {
    let (authority, upstream) = (Authority::new(), Upstream::start());
    let node = node(driver, &authority.issue("node", "localhost"), &upstream);
    let at = port(&node, "https");
    let failed = |reason: &str| {
        let reason = format!("reason=\"{reason}\"");
        counter(&node, "corelane_tls_handshake_failures_total", &[&reason])
    };
    let address = SocketAddr::from(([127, 0, 0, 1], at));
    let mut plain = TcpStream::connect(address).expect("connect");
    plain.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").expect("write");
    let _ = plain.read_to_end(&mut Vec::new());
    assert_eq!(failed("not_tls"), 1);
    eventually("the log says why", Duration::from_secs(10), || {
        node.output().contains("what the peer sends is no TLS")
    });
    let stranger = Authority::new();
    let url = format!("https://localhost:{at}/bytes/5");
    assert_eq!(curl(&stranger, &[&url]).status.code(), Some(60), "curl does not trust it");
    eventually("it is counted", Duration::from_secs(10), || failed("refused") == 1);
    drop(TcpStream::connect(address).expect("connect"));
    eventually("it is counted", Duration::from_secs(10), || failed("closed") == 1);
    assert_eq!(curl(&authority, &[&url]).stdout.len(), 5);
}

fn clients_need_a_certificate(driver: &str) {
    let (authority, upstream) = (Authority::new(), Upstream::start());
    let options = options(driver, &authority.issue("node", "localhost"));
    let options = options.arg("--tls-client-ca").arg(path(&authority.file()));
    let node = Node::start_with(flags(options, &[upstream.addr]));
    let url = format!("https://localhost:{}/bytes/5", port(&node, "https"));
    let stranger = Authority::new();
    let known = authority.issue("client", "client.test");
    let unknown = stranger.issue("client", "client.test");
    for (certificate, response) in [(None, 0), (Some(&unknown), 0), (Some(&known), 5)] {
        let files = certificate.map(|it| [path(&it.certificate), path(&it.key)]);
        let flags = files.iter().flat_map(|[cert, key]| ["--cert", cert, "--key", key]);
        let args: Vec<&str> = flags.chain([&*url]).collect();
        assert_eq!(curl(&authority, &args).stdout.len(), response, "{args:?}");
    }
    assert_eq!(upstream.requests(), 1);
    assert_eq!(
        counter(&node, "corelane_tls_handshake_failures_total", &["reason=\"certificate\""]),
        2
    );
}

#[test]
fn responses_to_clients_with_certificates_are_not_cached() {
    let respond = |line: &mut Line, _: &ScriptRequest| {
        line.head("Cache-Control: max-age=99\r\nContent-Length: 0\r\n").map(|()| true)
    };
    let (authority, upstream) =
        (Authority::new(), Upstream::with(([127, 0, 0, 1], 0).into(), respond));
    let options = options("epoll", &authority.issue("node", "localhost")).arg("--proxy-cache");
    let options = options.arg("--tls-client-ca").arg(path(&authority.file()));
    let node = Node::start_with(flags(options, &[upstream.addr]));
    let (url, client) = (
        format!("https://localhost:{}/", port(&node, "https")),
        authority.issue("client", "client.test"),
    );
    curl(
        &authority,
        &["--cert", &path(&client.certificate), "--key", &path(&client.key), &url, &url],
    );
    assert_eq!(upstream.requests(), 2);
}

/// Returns a TLS Secret document with the given certificate and key.
pub(crate) fn secret(name: &str, files: &Certificate) -> String {
    format!(
        "---\napiVersion: v1\nkind: Secret\nmetadata: {{name: {name}}}\ntype: kubernetes.io/tls\n\
         stringData:\n  tls.crt: |\n{}  tls.key: |\n{}",
        indented(&files.certificate),
        indented(&files.key)
    )
}

/// Returns a file's contents, indented for a YAML block scalar.
pub(crate) fn indented(path: &Path) -> String {
    let text = fs::read_to_string(path).expect("read");
    text.lines().map(|line| format!("    {line}\n")).collect()
}

/// Several HTTPS listeners share a port, and SNI selects the certificate.
fn gateways(driver: &str) {
    let (authority, upstream) = (Authority::new(), Upstream::start());
    let free = free_address().port();
    let gateway = format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: default}}\nspec:\n  \
         listeners:\n  - {{name: a, port: {free}, protocol: HTTPS, hostname: a.test, tls: \
         {{certificateRefs: [{{name: a}}]}}}}\n  - {{name: b, port: {free}, protocol: HTTPS, hostname: \
         '*.b.test', tls: {{certificateRefs: [{{name: b}}]}}}}\n"
    );
    let with = |a: &Certificate, b: &Certificate| {
        manifests(&[upstream.addr], "", &(gateway.clone() + &secret("a", a) + &secret("b", b)))
    };
    let (a, b) = (authority.issue("a", "a.test"), authority.issue("b", "*.b.test"));
    let file = authority.dir.write("config.yaml", &with(&a, &b));
    let node = Node::start_with(configured(Options::driver(driver), &file));
    assert_eq!(subject(free, "a.test"), "CN=a.test");
    assert_eq!(subject(free, "x.b.test"), "CN=*.b.test");
    assert_eq!(subject(free, "c.test"), "");
    eventually("the log says why", LIMIT, || {
        node.output().contains("no listener has a certificate")
    });
    let incompatible = ["reason=\"incompatible\""];
    assert_eq!(counter(&node, "corelane_tls_handshake_failures_total", &incompatible), 1);
    let url = format!("https://a.test:{free}/bytes/7");
    let resolve = format!("a.test:{free}:127.0.0.1");
    assert_eq!(curl(&authority, &["--resolve", &resolve, &url]).stdout.len(), 7);

    let renewed = authority.issue("c", "renewed.test");
    authority.dir.write("config.yaml", &with(&renewed, &b));
    assert!(reload(&node), "{}", node.output());
    assert_eq!(subject(free, "a.test"), "CN=renewed.test");
    let expired = authority.issue_expired("expired");
    authority.dir.write("config.yaml", &with(&expired, &b));
    assert!(!reload(&node), "it is refused");
    assert!(
        node.output().contains("data.tls.crt: the certificate has expired"),
        "{}",
        node.output()
    );
    assert_eq!(subject(free, "a.test"), "CN=renewed.test");
}

/// A Python HTTPS backend that serves 10,000 bytes with keep-alive.
const SERVER: &str = "
import http.server, ssl, sys
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'
    def do_GET(self):
        self.send_response(200)
        self.send_header('Content-Length', '10000')
        self.end_headers()
        self.wfile.write(b'x' * 10000)
    def log_message(self, *args): pass
server = http.server.ThreadingHTTPServer(('127.0.0.1', 0), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1], sys.argv[2])
server.socket = context.wrap_socket(server.socket, server_side=True)
print(server.server_port, flush=True)
server.serve_forever()
";

/// A Python backend that reads one plaintext line (such as a PROXY header), then accepts TLS and
/// echoes that line with the first TLS data. It supports only an ALPN protocol of its own.
const TELLING_SERVER: &str = "
import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1], sys.argv[2])
context.set_alpn_protocols(['telling'])
listener = socket.create_server(('127.0.0.1', 0))
print(listener.getsockname()[1], flush=True)
while True:
    client, _ = listener.accept()
    line = b''
    while not line.endswith(b'\\n'):
        line += client.recv(1)
    with context.wrap_socket(client, server_side=True) as secure:
        secure.sendall(line + secure.recv(100))
        secure.recv(1)
";

/// A Python HTTPS backend that requires a client certificate and responds with its URI SAN.
const MUTUAL_SERVER: &str = "
import http.server, ssl, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        names = self.connection.getpeercert()['subjectAltName']
        body = names[0][1].encode()
        self.send_response(200)
        self.send_header('Content-Length', str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    def log_message(self, *args): pass
server = http.server.ThreadingHTTPServer(('127.0.0.1', 0), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1], sys.argv[2])
context.load_verify_locations(sys.argv[3])
context.verify_mode = ssl.CERT_REQUIRED
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
print(server.server_port, flush=True)
server.serve_forever()
";

struct SecureServer {
    child: Child,
    port: u16,
}

impl SecureServer {
    fn start(files: &Certificate) -> Self {
        Self::run(SERVER, files, &[])
    }

    fn run(program: &str, files: &Certificate, more: &[&Path]) -> Self {
        let mut command = Command::new(tools::python());
        command.args(["-c", program]).arg(&files.certificate).arg(&files.key).args(more);
        let mut child = command.stdout(Stdio::piped()).spawn().expect("python");
        let mut line = String::new();
        let mut output = BufReader::new(child.stdout.take().expect("piped"));
        output.read_line(&mut line).expect("its port");
        Self { child, port: line.trim().parse().expect("a port") }
    }
}

impl Drop for SecureServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A backend with an untrusted, expired or mismatched certificate gets no request, and the log
/// gives the reason.
fn tls_to_backends(driver: &str) {
    let (authority, stranger) = (Authority::new(), Authority::new());
    let good = authority.issue("good", "localhost");
    let other_name = authority.issue("name", "other.test");
    let (expired, foreign) =
        (authority.issue_expired("old"), stranger.issue("foreign", "localhost"));
    let ask = |files: &Certificate, host: &str| {
        let server = SecureServer::start(files);
        let options = Options::driver(driver).arg("--proxy");
        let options = options.arg(format!("https://{host}:{}", server.port));
        let options = options.arg("--upstream-ca").arg(path(&authority.file()));
        let node = Node::start_with(options.arg("--shards").arg("2"));
        let mut client = HttpClient::connect(node.http[0]);
        let replies = [client.get("/a"), client.get("/b")].map(|got| (got.status, got.body.len()));
        let dialled = counter(&node, "corelane_http_dialled_connections_total", &[]);
        if replies[0].0 != 200 {
            eventually("the log says why", Duration::from_secs(10), || {
                node.output().contains("TLS handshake to server")
            });
        }
        (replies, dialled, node.output(), errors(&node, "upstream_tls"))
    };
    for host in ["localhost", "127.0.0.1"] {
        let (replies, dialled, output, _) = ask(&good, host);
        assert_eq!((replies, dialled), ([(200, 10_000); 2], 1), "one connection: {output}");
    }
    // Both CAs have the same name, so the foreign certificate fails on its signature.
    for (files, reason) in
        [(&other_name, "not valid for name"), (&expired, "expired"), (&foreign, "BadSignature")]
    {
        let (replies, _, output, refused) = ask(files, "localhost");
        assert_eq!((replies.map(|(status, _)| status), refused), ([502; 2], 2), "{output}");
        assert!(
            output.contains("TLS handshake to server 127.0.0.1") && output.contains(reason),
            "{output}"
        );
    }
}

/// A backend's self-signed certificate can be used as `--upstream-ca`.
fn a_self_signed_backend(driver: &str) {
    let authority = Authority::new();
    let files = authority.issue_alone("alone");
    let server = SecureServer::start(&files);
    let status = |trusted: &Path| {
        let options = Options::driver(driver).arg("--upstream-ca").arg(path(trusted));
        let url = format!("https://localhost:{}", server.port);
        let node = Node::start_with(options.arg("--proxy").arg(url));
        HttpClient::connect(node.http[0]).get("/").status
    };
    assert_eq!((status(&files.certificate), status(&authority.file())), (200, 502));
}

#[test]
#[ignore = "ci: needs openssl"]
fn a_pin_accepts_one_certificate_whatever_its_name_and_dates() {
    let authority = Authority::new();
    let pinned = authority.issue_expired("pinned");
    let other = authority.issue("other", "localhost");

    let mut openssl = Command::new("openssl");
    openssl.args(["x509", "-noout", "-fingerprint", "-sha256", "-in"]).arg(&pinned.certificate);
    let output = String::from_utf8(tools::run(&mut openssl, LIMIT).stdout).expect("text");
    let pin = format!("--proxy-tls-pin={}", output.trim());

    let status = |files: &Certificate, flag: &str| {
        let server = SecureServer::start(files);
        let options = Options::default().arg("--upstream-ca").arg(path(&authority.file()));
        let url = format!("https://localhost:{}", server.port);
        let node = Node::start_with(options.arg(flag).arg("--proxy").arg(url));
        HttpClient::connect(node.http[0]).get("/").status
    };
    assert_eq!(status(&pinned, &pin), 200);
    assert_eq!(status(&other, &pin), 502, "a trusted CA does not replace the pin");
    assert_eq!(status(&pinned, "--proxy-tls-insecure"), 200);
}

/// A BackendTLSPolicy sets the expected hostname and the CA.
fn a_policy_for_a_service(driver: &str) {
    let authority = Authority::new();
    let server = SecureServer::start(&authority.issue("shop", "shop.internal"));
    let indented = indented(&authority.file());
    let policy = |hostname: &str| {
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: ca}}\ndata:\n  ca.crt: |\n{indented}---\n\
             apiVersion: gateway.networking.k8s.io/v1\nkind: BackendTLSPolicy\nmetadata: {{name: test}}\n\
             spec:\n  targetRefs: [{{group: '', kind: Service, name: test}}]\n  validation: {{hostname: \
             {hostname}, caCertificateRefs: [{{group: '', kind: ConfigMap, name: ca}}]}}\n"
        )
    };
    let address = SocketAddr::from(([127, 0, 0, 1], server.port));
    let write = |hostname: &str| {
        authority.dir.write("config.yaml", &manifests(&[address], "", &policy(hostname)))
    };
    let node = Node::start_with(configured(Options::driver(driver), &write("shop.internal")));
    let mut client = HttpClient::connect(node.http[0]);
    assert_eq!(client.get("/").status, 200, "{}", node.output());
    write("another.internal");
    assert!(reload(&node), "{}", node.output());
    assert_eq!(client.get("/").status, 502, "the connection that is there serves no more");
}

/// Mutual TLS with SPIFFE IDs. The node reloads its certificate when the files change, and rejects
/// a backend with another ID.
fn mutual_tls(driver: &str) {
    let authority = Authority::new();
    let issue = |name: &str| authority.issue_uri(name, &format!("spiffe://test/{name}"));
    let files = issue("shop");
    let server = SecureServer::run(MUTUAL_SERVER, &files, &[&authority.file()]);
    let address = SocketAddr::from(([127, 0, 0, 1], server.port));
    let write = |uri: &str| {
        let policy = format!(
            "apiVersion: gateway.networking.k8s.io/v1\nkind: BackendTLSPolicy\nmetadata: {{name: test}}\n\
             spec:\n  targetRefs: [{{group: '', kind: Service, name: test}}]\n  validation:\n    \
             hostname: shop.internal\n    subjectAltNames: [{{type: URI, uri: '{uri}'}}]\n"
        );
        authority.dir.write("config.yaml", &manifests(&[address], "", &policy))
    };
    let own = issue("first");
    let trusting = |options: Options| options.arg("--upstream-ca").arg(path(&authority.file()));
    let options = trusting(configured(Options::driver(driver), &write("spiffe://test/shop")));
    let stranger = Node::start_with(options.clone());
    assert_eq!(HttpClient::connect(stranger.http[0]).get("/").status, 502, "it has no certificate");
    let options = options.arg("--upstream-cert").arg(path(&own.certificate));
    let node = Node::start_with(options.arg("--upstream-key").arg(path(&own.key)));
    let ask = || HttpClient::connect(node.http[0]).get("/").text();
    assert_eq!(ask(), "spiffe://test/first", "{}", node.output());

    let second = issue("second");
    fs::rename(&second.key, &own.key).expect("rename");
    fs::rename(&second.certificate, &own.certificate).expect("rename");
    eventually("the new certificate is shown", LIMIT, || ask() == "spiffe://test/second");

    write("spiffe://test/other");
    assert!(reload(&node), "{}", node.output());
    assert_eq!(HttpClient::connect(node.http[0]).get("/").status, 502);
    eventually("the log says why", LIMIT, || node.output().contains("not for spiffe://test/other"));
}

/// A TCP route passes TLS through, while HTTP routes to the same backend originate TLS. With a
/// BackendTLSPolicy the TCP route originates TLS too, after any PROXY header, and resets clients if
/// verification fails.
fn tcp_routes(driver: &str) {
    let authority = Authority::new();
    let files = authority.issue("shop", "shop.internal");
    let (web, telling) =
        (SecureServer::start(&files), SecureServer::run(TELLING_SERVER, &files, &[]));
    let at = free_address();
    let documents = |server: &SecureServer, service: &str, more: &str| {
        let text = format!(
            "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: data}}\nspec:\n  \
             listeners: [{{name: data, port: {}, protocol: TCP}}]\n---\n\
             apiVersion: gateway.networking.k8s.io/v1\nkind: TCPRoute\nmetadata: {{name: data}}\nspec:\n  \
             parentRefs: [{{name: data}}]\n  rules: [{{backendRefs: [{{name: data, port: 1}}]}}]\n---\n\
             apiVersion: v1\nkind: Service\nmetadata: {{name: data}}\nspec: {{ports: [{{port: 1{service}}}]}}\n---\n\
             apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: data\n  \
             labels: {{kubernetes.io/service-name: data}}\naddressType: IPv4\n\
             endpoints: [{{addresses: [127.0.0.1]}}]\nports: [{{port: {}}}]\n{more}",
            at.port(),
            server.port,
        );
        authority.dir.write("tcp.yaml", &text)
    };
    let policy = |hostname: &str| {
        format!(
            "---\napiVersion: gateway.networking.k8s.io/v1\nkind: BackendTLSPolicy\n\
             metadata: {{name: data}}\nspec:\n  targetRefs: [{{group: '', kind: Service, name: data}}]\n  \
             validation: {{hostname: {hostname}, wellKnownCACertificates: System}}\n"
        )
    };
    let requests = |service: &str| {
        format!(
            "---\napiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: web}}\n\
             spec:\n  rules: [{{backendRefs: [{{name: {service}, port: 1}}]}}]\n"
        )
    };
    let file = documents(&web, ", appProtocol: https", &requests("data"));
    let options = Options::driver(driver).arg("--upstream-ca").arg(path(&authority.file()));
    let node = Node::start_with(configured(options, &file));
    let both_pass = || {
        let got = curl(&authority, &[&format!("https://127.0.0.1:{}/", at.port())]);
        assert_eq!(got.stdout.len(), 10_000, "{got:?} {}", node.output());
        let response = HttpClient::connect(node.http[0]).get("/");
        assert_eq!((response.status, response.body.len()), (200, 10_000), "{}", node.output());
    };
    both_pass();
    let tls_documents = format!(
        "---\napiVersion: v1\nkind: Service\nmetadata: {{name: web}}\n\
         spec: {{ports: [{{port: 1, appProtocol: https}}]}}\n---\n\
         apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: web\n  \
         labels: {{kubernetes.io/service-name: web}}\naddressType: IPv4\n\
         endpoints: [{{addresses: [127.0.0.1]}}]\nports: [{{port: {}}}]\n",
        web.port
    );
    documents(&web, "", &format!("{}{tls_documents}", requests("web")));
    assert!(reload(&node), "{}", node.output());
    both_pass();

    let announced = "---\napiVersion: corelane.dev/v1\nkind: TrafficPolicy\nmetadata: {name: data}\n\
                     spec:\n  targetRefs: [{name: data}]\n  proxyProtocol: v1\n";
    documents(&telling, "", &format!("{}{announced}", policy("shop.internal")));
    assert!(reload(&node), "{}", node.output());
    let mut client = TcpStream::connect(at).expect("connect");
    client.set_read_timeout(Some(LIMIT)).expect("a time-out");
    client.write_all(b"hello").expect("send");
    let own = client.local_addr().expect("an address").port();
    let expected = format!("PROXY TCP4 127.0.0.1 127.0.0.1 {own} {}\r\nhello", at.port());
    let mut received = vec![0; expected.len()];
    client.read_exact(&mut received).expect("the bytes that the backend received");
    assert_eq!(String::from_utf8_lossy(&received), expected);

    documents(&web, "", &policy("another.internal"));
    assert!(reload(&node), "{}", node.output());
    // The reset can arrive before `connect` returns.
    let end = TcpStream::connect(at).and_then(|mut client| {
        client.set_read_timeout(Some(LIMIT))?;
        client.read_exact(&mut [0])
    });
    assert_eq!(end.map_err(|error| error.kind()), Err(std::io::ErrorKind::ConnectionReset));
    let refused = ["cause=\"upstream_tls\""];
    eventually("the connection is counted", LIMIT, || {
        counter(&node, "corelane_tcp_closed_connections_total", &refused) == 1
    });
}

on_each_driver!(
    #[ignore = "ci: slow"]
    http_clients,
    https_alone,
    #[ignore = "ci: needs Python"]
    redis_clients,
    #[ignore = "ci: needs Python"]
    cluster_clients,
    #[ignore = "ci: needs openssl"]
    sessions,
    #[ignore = "ci: needs openssl"]
    a_changed_certificate,
    #[ignore = "ci: needs openssl"]
    unusable_certificate_files,
    #[ignore = "ci: slow"]
    handshakes_that_fail,
    clients_need_a_certificate,
    #[ignore = "ci: needs openssl"]
    gateways,
    #[ignore = "ci: needs openssl"]
    tls_to_backends,
    #[ignore = "ci: needs openssl"]
    a_self_signed_backend,
    #[ignore = "ci: needs Python"]
    a_policy_for_a_service,
    #[ignore = "ci: needs Python"]
    mutual_tls,
    #[ignore = "ci: needs Python"]
    tcp_routes,
);
