//! `corelane reload` reports the outcome of a reload.

use std::fs;
use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use support::certificates::Authority;
use support::commands::{must, refused};
use support::http_node::{Folder, configured, manifests};
use support::http_server::Upstream;
use support::node::binary;
use support::{Node, Options, eventually, http};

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
    assert_eq!(http::get(node.http, "/").0, 200);
    assert_eq!(new_backend.requests(), 0);

    dir.write("config.yaml", &manifests(&[new_backend.addr], "", ""));
    let summary = must(node.admin, &["reload"]);
    assert!(summary.starts_with("configuration 2 is published: "), "{summary}");
    eventually("the new backend serves", Duration::from_secs(10), || {
        http::get(node.http, "/").0 == 200 && new_backend.requests() > 0
    });
}

#[test]
fn a_rejected_certificate_file_fails_the_command() {
    let authority = Authority::new();
    let certificate = authority.issue("node", "localhost");
    let options = certificate.flags().into_iter().fold(Options::default(), Options::arg);
    let node = Node::start_with(options);
    let pem = fs::read(&certificate.certificate).expect("the certificate");

    fs::write(&certificate.certificate, "garbage").expect("a write");
    let error = refused(node.admin, &["reload"]);
    assert!(error.contains("is published") && error.contains("node.crt"), "{error}");

    fs::write(&certificate.certificate, pem).expect("a write");
    must(node.admin, &["reload"]);
}

#[test]
fn a_process_without_the_socket_gets_status_3() {
    let own_pid = std::process::id().to_string();

    let output =
        Command::new(binary()).args(["reload", "--pid", &own_pid]).output().expect("a run");

    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{error}");
    assert!(error.contains("SIGHUP"), "{error}");
}
