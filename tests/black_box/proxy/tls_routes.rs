//! TLS termination on TCP routes, and certificates that change at run time.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::Value;

use super::tls::{LIMIT, indented, path, port, secret, subject};
use support::certificates::{Authority, Certificate};
use support::http_client::HttpClient;
use support::http_node::{configured, counter, manifests, reload};
use support::http_server::Upstream;
use support::peer::free_address;
use support::tcp_server::Server;
use support::{Node, Options, eventually, tools};

/// A Python client that reads a greeting, sends data and half-closes. It prints the ALPN protocol
/// and the received data.
const CLIENT: &str = "
import socket, ssl, sys
port, authority, name, own = int(sys.argv[1]), sys.argv[2], sys.argv[3], sys.argv[4:]
context = ssl.create_default_context(cafile=authority)
context.set_alpn_protocols(['postgresql'])
if own: context.load_cert_chain(*own)
incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
tls = context.wrap_bio(incoming, outgoing, server_hostname=name)
stream = socket.create_connection(('127.0.0.1', port))
stream.settimeout(30)
def step(act, *args):
    while True:
        try:
            return act(*args)
        except ssl.SSLWantReadError:
            stream.sendall(outgoing.read())
            incoming.write(stream.recv(65536)) or incoming.write_eof()
step(tls.do_handshake)
print(tls.selected_alpn_protocol(), step(tls.read, 100).decode())
step(tls.write, b'abc')
try:
    tls.unwrap()
except ssl.SSLWantReadError:
    stream.sendall(outgoing.read())
answer = b''
try:
    while True: answer += step(tls.read, 65536)
except ssl.SSLZeroReturnError:
    print(answer.decode())
";

fn client(port: u16, authority: &Authority, name: &str, own: Option<&Certificate>) -> Output {
    let mut command = Command::new(tools::python());
    command.args(["-c", CLIENT, &port.to_string()]).arg(authority.file()).arg(name);
    command.args(own.iter().flat_map(|own| [&own.certificate, &own.key]));
    tools::run(&mut command, LIMIT)
}

/// Starts a backend that sends `name`, reads until EOF, and then echoes everything.
fn telling(name: &'static str, connections: &Arc<AtomicUsize>) -> Server {
    let connections = connections.clone();
    Server::start(move |mut stream| {
        connections.fetch_add(1, Ordering::Relaxed);
        let mut all = Vec::new();
        let result = stream.write_all(name.as_bytes()).and_then(|()| stream.read_to_end(&mut all));
        let _ = result.and_then(|_| stream.write_all(&all));
    })
}

/// Returns a Service for `server`, and a TCPRoute to it from the listener `name` of the Gateway
/// `data`.
fn routed(name: &str, server: SocketAddr) -> String {
    format!(
        "---\napiVersion: gateway.networking.k8s.io/v1\nkind: TCPRoute\nmetadata: {{name: {name}}}\nspec:\n  \
         parentRefs: [{{name: data, sectionName: {name}}}]\n  \
         rules: [{{backendRefs: [{{name: {name}, port: 1}}]}}]\n---\n\
         apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\nspec: {{ports: [{{port: 1}}]}}\n---\n\
         apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: {name}\n  \
         labels: {{kubernetes.io/service-name: {name}}}\naddressType: IPv4\n\
         endpoints: [{{addresses: ['{}']}}]\nports: [{{port: {}}}]\n",
        server.ip(),
        server.port()
    )
}

/// SNI selects the certificate and the backend, and half-closes are forwarded. Clients without TLS
/// or without a required certificate reach no backend.
fn connections_within_tls(driver: &str) {
    let (authority, connections) = (Authority::new(), Arc::default());
    let (a, b) = (telling("I am a", &connections), telling("I am b", &connections));
    let (open, closed) = (free_address().port(), free_address().port());
    let listener = |name: &str, port: u16, more: &str| {
        format!(
            "  - name: {name}\n    port: {port}\n    protocol: TLS\n    hostname: '{name}.test'\n    \
             tls: {{certificateRefs: [{{name: {name}}}]{more}}}\n"
        )
    };
    let known = ", frontendValidation: {caCertificateRefs: [{name: clients}]}";
    let text = [
        "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {name: data}\nspec:\n  \
         listeners:\n",
        &listener("a", open, ""),
        &listener("b", open, ""),
        &listener("c", closed, known),
        &routed("a", a.at),
        &routed("b", b.at),
        &routed("c", b.at),
        "---\napiVersion: corelane.dev/v1\nkind: TrafficPolicy\nmetadata: {name: b}\n\
         spec: {targetRefs: [{name: b}], proxyProtocol: v1}\n",
        &format!(
            "---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: clients}}\ndata:\n  ca.crt: |\n{}",
            indented(&authority.file())
        ),
        &["a", "b", "c"].map(|it| secret(it, &authority.issue(it, &format!("{it}.test")))).concat(),
    ];
    let file = authority.dir.write("data.yaml", &text.concat());
    let log = authority.dir.path("access.log");
    let options =
        Options::driver(driver).arg("--access-log").arg(path(&log)).arg("--shards").arg("2");
    let node = Node::start_with(configured(options, &file));
    assert!(node.output().contains(&format!("tls listening on 127.0.0.1:{open}\n")));

    let received = |output: Output| {
        assert!(output.status.success(), "{output:?} {}", node.output());
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    assert_eq!(received(client(open, &authority, "a.test", None)), "postgresql I am a\nabc\n");
    let of_b = received(client(open, &authority, "b.test", None));
    assert!(of_b.starts_with("postgresql I am b\nPROXY TCP4 127.0.0.1 127.0.0.1 "), "{of_b}");
    assert!(of_b.ends_with(&format!(" {open}\r\nabc\n")), "{of_b}");
    let own = authority.issue("client", "client.test");
    assert_eq!(
        received(client(closed, &authority, "c.test", Some(&own))),
        "postgresql I am b\nabc\n"
    );

    let before = connections.load(Ordering::Relaxed);
    assert!(!client(closed, &authority, "c.test", None).status.success());
    assert!(!client(open, &authority, "c.test", None).status.success(), "nobody has that name");
    let mut plain = TcpStream::connect(("127.0.0.1", open)).expect("connect");
    plain.write_all(b"no TLS, but a line\n").expect("write");
    let _ = plain.read_to_end(&mut Vec::new());
    let refused = ["cause=\"client_tls\""];
    eventually("they are counted", LIMIT, || {
        counter(&node, "corelane_tcp_closed_connections_total", &refused) == 3
    });
    assert_eq!(connections.load(Ordering::Relaxed), before, "no server has heard of them");
    let lines = || -> Vec<Value> {
        let text = fs::read_to_string(&log).unwrap_or_default();
        text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    };
    eventually("each has its line", LIMIT, || lines().len() == 6);
    let displayed = lines().into_iter().map(|line| format!("{} {}", line["route"], line["cause"]));
    let mut displayed: Vec<_> = displayed.collect();
    displayed.sort();
    let good = ["a", "b", "c"].map(|name| format!("\"default/{name}\" \"-\""));
    assert_eq!(displayed[3..], good);
    assert!(displayed[..3].iter().all(|line| line == "\"\" \"client_tls\""), "{displayed:?}");
}

on_each_driver!(
    #[ignore = "ci: needs Python"]
    connections_within_tls,
);

/// A changed Secret is reloaded without a signal, but other changes in its file are not. An invalid
/// certificate is ignored.
#[test]
#[ignore = "ci: needs openssl"]
fn a_changed_secret_is_reloaded_without_a_signal() {
    let (authority, first, second) = (Authority::new(), Upstream::start(), Upstream::start());
    let (at, secure) = (free_address().port(), free_address().port());
    let gateway = format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: default}}\nspec:\n  \
         listeners:\n  - {{name: web, port: {at}, protocol: HTTP}}\n  - {{name: secure, port: {secure}, protocol: \
         HTTPS, tls: {{certificateRefs: [{{name: own}}]}}}}\n"
    );
    let with = |server: &Upstream, certificate: &Certificate| {
        let text = manifests(&[server.addr], "", &(gateway.clone() + &secret("own", certificate)));
        authority.dir.write("config.yaml", &text)
    };
    let file = with(&first, &authority.issue("first", "first.test"));
    let node = Node::start_with(configured(Options::default(), &file));
    assert_eq!(subject(secure, "x"), "CN=first.test");

    with(&second, &authority.issue("second", "second.test"));
    eventually("new clients get the new certificate", Duration::from_secs(10), || {
        subject(secure, "x") == "CN=second.test"
    });
    eventually("the change is logged", Duration::from_secs(10), || {
        node.output().contains("Secret default/own: new clients get the changed certificate")
    });
    let ask = || HttpClient::connect(SocketAddr::from(([127, 0, 0, 1], at))).get("/bytes/5").status;
    assert_eq!((ask(), first.requests(), second.requests()), (200, 1, 0), "the route is as it was");

    let text = fs::read_to_string(&file).expect("read");
    fs::write(&file, &text[..text.len() - 100]).expect("half of it");
    eventually("it is said what is wrong", Duration::from_secs(15), || {
        node.output().contains("config.yaml:")
            && node.output().contains("; the old certificate stays")
    });
    assert_eq!(subject(secure, "x"), "CN=second.test");
    fs::write(&file, text).expect("all of it");
    assert!(reload(&node), "{}", node.output());
    assert_eq!((ask(), first.requests(), second.requests()), (200, 1, 1));
    assert_eq!(subject(secure, "x"), "CN=second.test");
}

/// With several `--tls-cert` flags, each certificate is selected by SNI, and is reloaded
/// independently.
#[test]
#[ignore = "ci: needs openssl"]
fn several_certificates_by_flags() {
    let authority = Authority::new();
    let (a, b) = (authority.issue("a", "a.test"), authority.issue("b", "*.b.test"));
    let flags = a.flags().into_iter().chain(b.flags());
    let options = flags.fold(Options::default(), Options::arg);
    let ports = ["--https", "127.0.0.1:0", "--resp-tls", "127.0.0.1:0"];
    let node = Node::start_with(ports.iter().fold(options, |options, flag| options.arg(*flag)));
    let https = port(&node, "https");
    let seen = |name: &str| subject(https, name);
    assert_eq!(
        ["a.test", "x.b.test", "x.y.b.test", "c.test"].map(seen),
        ["CN=a.test", "CN=*.b.test", "CN=a.test", "CN=a.test"]
    );
    assert_eq!(subject(port(&node, "resp-tls"), "x.b.test"), "CN=*.b.test");
    fs::write(&a.certificate, "no certificate").expect("write");
    let next = authority.issue("next", "next.test");
    fs::copy(&next.key, &b.key).expect("copy");
    fs::copy(&next.certificate, &b.certificate).expect("copy");
    eventually("the second one has changed", Duration::from_secs(10), || {
        seen("next.test") == "CN=next.test"
    });
    assert_eq!(seen("a.test"), "CN=a.test", "the first one stays, since its file is broken");
}
