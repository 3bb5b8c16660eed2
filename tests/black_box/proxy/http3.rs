//! HTTP/3 with real clients. The simulator tests frames, timers, faults and errors.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, UdpSocket};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use support::certificates::Authority;
use support::curl::{self, Version, free_https_address, https_address, with_http3, with_https};
use support::http_client::{content, difference};
use support::http_node::{Folder, configured, counter, flags, manifests, reload};
use support::http_server::Upstream;
use support::node::binary;
use support::upgrade::Installation;
use support::{Node, Options, eventually, http_peers, root, tools};

use super::convert_original::convert;
use super::tls::{path, port};
use crate::node::monitoring::tap;

const LIMIT: Duration = Duration::from_secs(120);
const HTTP3_SETTINGS: &str = "apiVersion: corelane.dev/v1\nkind: ProxySettings\n\
                              metadata: {name: default}\nspec: {http3: true}\n";

/// Four shards, and an HTTPS listener with a certificate of `authority`.
fn https_options(driver: &str, authority: &Authority) -> Options {
    let options = Options::driver(driver)
        .arg(format!("--https={}", free_https_address()))
        .arg("--resp-tls=off")
        .arg("--shards")
        .arg("4");

    authority.issue("node", "localhost").flags().into_iter().fold(options, Options::arg)
}

fn options(driver: &str, authority: &Authority, backend: SocketAddr) -> Options {
    flags(https_options(driver, authority).arg("--http3"), &[backend])
}

fn aioquic(node: &Node, authority: &Authority) -> Command {
    let mut command = Command::new(tools::python());
    command.arg(root().join("tests/clients/aioquic_client.py"));
    command.arg(port(node, "https").to_string()).arg(authority.file());
    command
}

/// ngtcp2's client, which writes the body of `target` into `downloads`.
fn ngtcp2(port: u16, downloads: &Folder, target: &str) -> Command {
    let mut command = Command::new("gtlsclient");
    command.args(["--quiet", "--exit-on-all-streams-close", "--download", &path(&downloads.0)]);
    command.args(["--handshake-timeout=120s", "--timeout=120s", "127.0.0.1"]);
    command.arg(port.to_string()).arg(format!("https://localhost{target}"));
    command
}

fn requests(node: &Node) -> u64 {
    counter(node, "corelane_http3_requests_total", &[])
}

fn aioquic_and_ngtcp2_are_served(driver: &str) {
    let authority = Authority::new();
    let server = Upstream::start();
    let node = Node::start_with(options(driver, &authority, server.addr));

    tools::must(&mut aioquic(&node, &authority), LIMIT);
    assert_eq!(requests(&node), 6);

    let downloads = Folder::new();
    tools::must(&mut ngtcp2(port(&node, "https"), &downloads, "/bytes/300000"), LIMIT);

    assert_eq!(downloads.path("300000").metadata().expect("the download").len(), 300_000);
    server.expect_no_complaints();
}

on_each_driver!(
    #[ignore = "ci: needs Python"]
    aioquic_and_ngtcp2_are_served,
);

#[test]
#[ignore = "ci: needs curl with HTTP/3"]
fn requests_of_curl_are_logged_counted_and_tapped() {
    let dir = Folder::new();
    let server = Upstream::start();
    let log = dir.path("access.log");
    let options = with_http3(Options::default()).arg("--access-log").arg(path(&log));
    let options = options.arg("--data-dir").arg(path(&dir.path("data")));
    let node = Node::start_with(flags(options, &[server.addr]));

    let mut over_tcp = Command::new("curl");
    over_tcp.args(["-sSkI", "--noproxy", "*"]).arg(format!("https://{}/", https_address(&node)));
    let announcement = format!("alt-svc: h3=\":{}\"; ma=86400", https_address(&node).port());
    let head = tools::must(&mut over_tcp, LIMIT);
    assert!(head.contains(&announcement), "{head}");

    let get = || {
        let mut curl = curl::request(&node, Version::Http3, "/status/418");
        let head = tools::must(curl.arg("-sSi"), LIMIT);
        assert!(head.starts_with("HTTP/3 418") && !head.contains("alt-svc"), "{head}");
    };
    get();
    assert_eq!(requests(&node), 1);
    eventually("the request is logged", LIMIT, || {
        std::fs::read_to_string(&log).is_ok_and(|text| text.contains(r#""version":"3""#))
    });

    let event = tap(&node, "--status 4xx", get);
    assert!(event["target"].as_str().is_some_and(|it| it.ends_with("/status/418")), "{event}");
}

#[test]
#[ignore = "ci: needs curl with HTTP/3"]
fn a_client_certificate_is_required_and_names_the_client() {
    let authority = Authority::new();
    let server = Upstream::start();
    let rule = "    filters: [{type: HeaderTemplate, headerTemplate: \
                {response: [{name: X-Client, value: '${client.identity}'}]}}]\n";
    let file = authority.dir.write("a.yaml", &manifests(&[server.addr], rule, HTTP3_SETTINGS));
    let options = https_options("epoll", &authority).arg("--tls-client-ca");
    let node = Node::start_with(configured(options.arg(path(&authority.file())), &file));

    let get = |issuer: &Authority| {
        let client = issuer.issue("client", "client.test");
        let mut curl = curl::request(&node, Version::Http3, "/bytes/1");
        curl.args(["-si", "--cert", &path(&client.certificate), "--key", &path(&client.key)]);
        String::from_utf8_lossy(&tools::run(&mut curl, LIMIT).stdout).into_owned()
    };
    assert!(get(&authority).contains("x-client: client.test"));
    assert_eq!(get(&Authority::new()), "");
    assert_eq!(server.requests(), 1);
    eventually("the reason is logged", LIMIT, || {
        node.output().contains("invalid peer certificate")
    });
}

/// Relays the datagrams of one client. It loses every 20th, and those above the smallest MTU.
struct LossyPath {
    address: SocketAddr,
    is_closed: Arc<AtomicBool>,
}

impl LossyPath {
    const MAX_DATAGRAM_BYTES: usize = 1_200;

    fn to(server: SocketAddr) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("bind");
        socket.set_read_timeout(Some(Duration::from_millis(100))).expect("a timeout");
        let path = Self { address: socket.local_addr().expect("bound"), is_closed: Arc::default() };

        let is_closed = path.is_closed.clone();
        std::thread::spawn(move || {
            let mut buffer = [0; 2 * Self::MAX_DATAGRAM_BYTES];
            let mut client = server;
            let mut count = 0_u64;

            while !is_closed.load(Ordering::Relaxed) {
                let Ok((len, source)) = socket.recv_from(&mut buffer) else { continue };
                if source != server {
                    client = source;
                }

                count += 1;
                if len <= Self::MAX_DATAGRAM_BYTES && !count.is_multiple_of(20) {
                    let destination = if source == server { client } else { server };
                    let _ = socket.send_to(&buffer[..len], destination);
                }
            }
        });
        path
    }
}

impl Drop for LossyPath {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "ci: needs gtlsclient"]
fn a_body_crosses_a_path_with_loss_and_a_small_mtu() {
    let dir = Folder::new();
    let server = Upstream::start();
    let node = Node::start_with(flags(with_http3(Options::default()), &[server.addr]));
    let lossy = LossyPath::to(https_address(&node));

    let body = content("upload", 300_000);
    std::fs::write(dir.path("body"), &body).expect("write");
    let mut client = ngtcp2(lossy.address.port(), &dir, "/echo");
    tools::must(client.args(["--http-method=POST", "--data", &path(&dir.path("body"))]), LIMIT);

    assert_eq!(difference(&body, &std::fs::read(dir.path("echo")).expect("the echo")), None);
}

#[test]
fn a_taken_udp_port_is_an_error_only_with_http3() {
    let address = free_https_address();
    let mut taken = None;
    eventually("the UDP port is free", LIMIT, || {
        taken = UdpSocket::bind(address).ok();
        taken.is_some()
    });
    let options = with_https(Options::default(), address);
    drop(Node::start_with(options.clone()));

    // The first node's TCP socket may outlive it for a moment.
    eventually("the start fails for the UDP port", LIMIT, || {
        Node::try_start(options.clone().arg("--http3"))
            .is_err_and(|it| it.contains("the UDP port is in use"))
    });
}

#[test]
#[ignore = "ci: slow"]
fn the_load_generator_gets_all_responses() {
    let authority = Authority::new();
    let server = Upstream::start();
    let node = Node::start_with(options("epoll", &authority, server.addr));

    let mut bench = Command::new(binary().with_file_name("corelane-bench"));
    bench.arg("run").arg(format!("https://127.0.0.1:{}/bytes/100000", port(&node, "https")));
    bench.args(["--http3", "--insecure", "--closed", "--json", "-"]);
    bench.args(["-c4", "-m8", "-n100", "--warmup=0", "-T120"]);
    // The exit code also says whether other programs have disturbed the run.
    let output = tools::run(&mut bench, LIMIT);
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("a report");

    assert_eq!(requests(&node), 100, "{report}");
    assert_eq!(report["wrong"], serde_json::json!({}), "{report}");
    assert_eq!(report["unanswered"], 0, "{report}");
}

/// Eight connections of aioquic, each in the middle of an upload.
struct Uploads(Child);

impl Uploads {
    fn begin(node: &Node, authority: &Authority) -> Self {
        let mut command = aioquic(node, authority);
        command.arg("uploads").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut uploads = Self(command.spawn().expect("Python"));

        let mut line = String::new();
        let output = uploads.0.stdout.as_mut().expect("a pipe");
        BufReader::new(output).read_line(&mut line).expect("read");
        assert_eq!(line, "paused\n");
        uploads
    }

    /// Moves the clients to other addresses, from which they must complete their requests.
    fn finish(mut self) {
        self.0.stdin.take().expect("a pipe").write_all(b"\n").expect("write");
        assert!(self.0.wait().expect("wait").success());
    }
}

impl Drop for Uploads {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn moving_clients_survive_reloads(driver: &str) {
    let authority = Authority::new();
    let server = Upstream::start();
    let write = |more: &str| authority.dir.write("a.yaml", &manifests(&[server.addr], "", more));
    let node = Node::start_with(configured(https_options(driver, &authority), &write("")));

    write(HTTP3_SETTINGS);
    assert!(reload(&node));
    let uploads = Uploads::begin(&node, &authority);
    write(&HTTP3_SETTINGS.replace("true", "true, serverTiming: true"));
    assert!(reload(&node));
    uploads.finish();

    let uploads = Uploads::begin(&node, &authority);
    write("");
    assert!(reload(&node));
    uploads.finish();

    eventually("the UDP port is free", LIMIT, || UdpSocket::bind(https_address(&node)).is_ok());
    assert_eq!(requests(&node), 16);
    server.expect_no_complaints();
}

on_each_driver!(
    #[ignore = "ci: needs Python"]
    moving_clients_survive_reloads,
);

#[test]
#[ignore = "ci: needs Python"]
fn moving_clients_survive_two_upgrades_that_keep_the_number_of_shards() {
    let authority = Authority::new();
    let server = Upstream::start();
    let installation = Installation::new();
    let node = Node::start_with(installation.options(options("epoll", &authority, server.addr)));
    let upgrade = || {
        let mut command = Command::new(installation.program());
        command.args(["upgrade", "--server", &node.admin.to_string()]);
        command
    };

    let command_line = std::fs::read_to_string(format!("/proc/{}/cmdline", node.pid())).unwrap();
    let two_shards = command_line.replace("--shards\x004", "--shards\x002");
    let mut refused = Command::new(installation.program());
    refused.args(["upgrade", "--pid", &node.pid().to_string(), "--"]);
    let output = tools::run(refused.args(two_shards.split_terminator('\0').skip(1)), LIMIT);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains("number of shards from 4"), "{errors}");

    for _ in 0..2 {
        let uploads = Uploads::begin(&node, &authority);
        tools::must(&mut upgrade(), LIMIT);
        uploads.finish();
    }
    Uploads::begin(&node, &authority).finish();

    assert_eq!(requests(&node), 8, "the third process has served the last uploads");
    server.expect_no_complaints();
}

#[test]
fn convert_keeps_http3() {
    let dir = Folder::new();
    let nginx = "events {} http { server { listen 8080; listen 8443 quic; return 204; } }";
    let caddy = "{\nservers {\nprotocols h1 h2 h3\n}\n}\n:8080 {\nrespond 204\n}\n";

    for (server, text, has_flag) in [
        ("nginx", nginx, true),
        ("nginx", &nginx.replace("listen 8443 quic;", ""), false),
        ("caddy", caddy, true),
        ("caddy", &caddy.replace(" h3", ""), false),
    ] {
        let output = convert(server, &dir.write("main", text));
        assert!(output.status.success(), "{output:?}");
        assert_eq!(
            String::from_utf8_lossy(&output.stdout).contains(" --http3"),
            has_flag,
            "{text}"
        );
    }
}

#[test]
#[ignore = "ci: needs Helm"]
fn the_chart_opens_udp_on_https_ports() {
    let dir = Folder::new();

    for is_enabled in [false, true] {
        let mut helm = Command::new(tools::kubernetes("helm"));
        helm.env("HOME", &dir.0).args(["template", "corelane", "-s", "templates/gateway.yaml"]);
        helm.arg(format!("--set=gateway.enabled=true,gateway.http3={is_enabled}"));
        helm.arg("--set=gateway.service.http3=Separate");
        let objects = tools::must(helm.arg(root().join("packaging/helm/corelane")), LIMIT);

        for part in ["- --http3", r#"{"name":"https-udp","port":443,"protocol":"UDP"}"#] {
            assert_eq!(objects.contains(part), is_enabled, "{part}\n{objects}");
        }
        assert!(!objects.contains("http-udp"), "{objects}");

        // A client-side patch would merge the ports of one Service that have the same number.
        let has_both = |line: &str| line.contains(r#""https""#) && line.contains("https-udp");
        assert!(!objects.lines().any(has_both), "{objects}");
    }
}

#[test]
#[ignore = "ci: needs Python"]
fn chromium_switches_through_alt_svc() {
    let authority = Authority::new();
    let site = Folder::new();
    let script = "setInterval(() => fetch('/', {cache: 'no-store'}), 200)";
    site.write("index.html", &format!("<script>{script}</script>"));
    let server = http_peers::python_files(&site.0);
    let node = Node::start_with(options("epoll", &authority, server.addr));

    let digest =
        "openssl pkey -in node.key -pubout -outform der | openssl dgst -sha256 -binary | base64";
    let digest =
        tools::must(Command::new("sh").args(["-c", digest]).current_dir(&authority.dir.0), LIMIT);
    let trust = format!("--ignore-certificate-errors-spki-list={}", digest.trim());

    // Naming another port forces nothing, but allows QUIC with a private CA for the host.
    let flags = [
        "--origin-to-force-quic-on=localhost:1",
        "--host-resolver-rules=MAP localhost 127.0.0.1",
        &trust,
    ];
    let url = format!("https://localhost:{}/", port(&node, "https"));
    let _browser = http_peers::chromium_with(&url, &flags);

    eventually("Chromium uses HTTP/3", LIMIT, || requests(&node) > 0);
}
