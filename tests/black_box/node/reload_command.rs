//! `corelane reload` reports the outcome of a reload.

use std::fs;
use std::io::Read;
use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::process::{Command, Output};
use std::thread;
use std::time::Duration;

use rustix::process::Signal;
use support::certificates::Authority;
use support::commands::{must, refused, run_with};
use support::http_client::HttpClient;
use support::http_node::{Folder, configured, flags, manifests};
use support::http_server::Upstream;
use support::node::binary;
use support::{Node, Options, eventually, http, tools};

const LIMIT: Duration = Duration::from_secs(20);

fn reload_process(pid: u32) -> Output {
    tools::run(Command::new(binary()).args(["reload", "--pid", &pid.to_string()]), LIMIT)
}

#[test]
fn a_port_in_use_fails_the_command_and_changes_nothing() {
    let dir = Folder::new();
    let old_backend = Upstream::start();
    let new_backend = Upstream::start();
    let file = dir.write("config.yaml", &manifests(&[old_backend.addr], "", ""));
    let node = Node::start_with(configured(Options::default(), &file));

    let occupant = TcpListener::bind("127.0.0.1:0").expect("a listener");
    let port = occupant.local_addr().expect("its address").port();
    let gateway = format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: default}}\n\
         spec: {{listeners: [{{name: http, port: {port}, protocol: HTTP}}]}}\n"
    );
    dir.write("config.yaml", &manifests(&[new_backend.addr], "", &gateway));
    let error = refused(node.admin, &["reload"]);
    assert!(error.contains("stays as it was") && error.contains(&port.to_string()), "{error}");
    assert_eq!(http::get(node.http[0], "/").0, 200);
    assert_eq!(new_backend.requests(), 0);

    dir.write("config.yaml", &manifests(&[new_backend.addr], "", ""));
    let summary = must(node.admin, &["reload"]);
    assert!(summary.starts_with("configuration 2 is published: "), "{summary}");
    eventually("the new backend serves", LIMIT, || {
        http::get(node.http[0], "/").0 == 200 && new_backend.requests() > 0
    });
}

#[test]
fn a_rejected_certificate_file_fails_the_command() {
    let authority = Authority::new();
    let certificate = authority.issue("node", "localhost");
    let options = certificate.flags().into_iter().fold(Options::default(), Options::arg);
    let node = Node::start_with(options.arg("--resp-tls=127.0.0.1:0").arg("--https=127.0.0.1:0"));
    let pem = fs::read(&certificate.certificate).expect("the certificate");

    fs::write(&certificate.certificate, "garbage").expect("a write");
    let error = refused(node.admin, &["reload"]);
    assert!(error.contains("node.crt"), "{error}");

    fs::write(&certificate.certificate, pem).expect("a write");
    must(node.admin, &["reload"]);
}

#[test]
fn an_access_log_that_cannot_be_reopened_is_a_warning() {
    let dir = Folder::new();
    let log = dir.path("access.log");
    let node = Node::start_with(Options::default().arg(format!("--access-log={}", log.display())));

    fs::rename(&log, dir.path("access.log.1")).expect("a rotation");
    fs::create_dir(&log).expect("a directory in its place");
    let output = run_with(node.admin, &["reload"], "");

    assert!(output.good && output.out.contains("no --config"), "{output:?}");
    assert!(output.err.starts_with("warning: --access-log"), "{output:?}");
}

#[test]
fn a_missing_process_is_an_error() {
    let output = reload_process(0);

    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("no process 0"), "{output:?}");
}

/// The systemd unit sends SIGHUP after status 3.
#[test]
fn a_process_that_cannot_take_the_command_gets_status_3() {
    let own_pid = std::process::id();
    assert_eq!(reload_process(own_pid).status.code(), Some(3));

    // An earlier release has the socket, and closes it after a request that it does not know.
    let address = SocketAddr::from_abstract_name(format!("corelane/upgrade/{own_pid}"));
    let listener = UnixListener::bind_addr(&address.expect("an address")).expect("a listener");
    let old_node = thread::spawn(move || {
        let (mut client, _) = listener.accept().expect("a client");
        client.read_exact(&mut [0; 8]).expect("a request");
    });

    let output = reload_process(own_pid);
    old_node.join().expect("the request has arrived");
    assert_eq!(output.status.code(), Some(3), "{output:?}");
}

#[test]
fn a_draining_node_does_not_reload() {
    let backend = Upstream::start();
    let node =
        Node::start_with(flags(Options::default(), &[backend.addr]).arg("--drain-timeout=1h"));
    let mut tunnel = HttpClient::connect(node.http[0]);
    tunnel.send("GET /upgrade HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n");
    assert_eq!(tunnel.head().expect("a head").status, 101);

    node.signal(Signal::TERM);
    eventually("the node drains", LIMIT, || node.output().contains("draining"));

    let output = reload_process(node.pid());
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("is ending"), "{output:?}");
}
