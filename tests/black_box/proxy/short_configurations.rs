//! Backends by `url`, Unix-socket backends, certificate files in a Gateway, and `--allow-path`.

use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Command;
use std::{fs, io, thread};

use support::certificates::{Authority, Certificate};
use support::commands::{apply, refused};
use support::http_client::{HttpClient, content};
use support::http_node::{Folder, configured, errors, reload};
use support::http_server::Upstream;
use support::peer::free_address;
use support::{Node, Options, eventually, http, tools};

use super::tls::{LIMIT, subject};

/// Relays the connections of a Unix socket to `backend`, until the test program ends.
fn relay(socket: &Path, backend: SocketAddr) {
    let listener = UnixListener::bind(socket).expect("bind");
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let Ok(mut server) = TcpStream::connect(backend) else { return };
            let mut from = client.try_clone().expect("clone");
            let mut to = server.try_clone().expect("clone");
            thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Write)));
            thread::spawn(move || {
                (io::copy(&mut server, &mut client), client.shutdown(Shutdown::Write))
            });
        }
    });
}

/// An HTTPRoute with a rule for each path prefix and URL.
fn route(rules: &[(&str, String)]) -> String {
    let rule = |(path, url): &(&str, String)| {
        format!("  - {{matches: [{{path: {{value: {path}}}}}], backendRefs: [{{url: '{url}'}}]}}\n")
    };
    let rules: String = rules.iter().map(rule).collect();
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: site}}\nspec:\n  rules:\n{rules}"
    )
}

fn unix(socket: &Path) -> String {
    format!("unix:{}", socket.display())
}

fn status(node: &Node, path: &str) -> u16 {
    HttpClient::connect(node.http[0]).get(path).status
}

fn urls_follow_a_reload(driver: &str) {
    let (dir, first, second) = (Folder::new(), Upstream::start(), Upstream::start());
    let (one, two) =
        (format!("http://{}", first.addr), format!("http://localhost:{}", second.addr.port()));
    let kept = route(&[("/status", two)]).replace("name: site", "name: kept");
    let file = dir.write("a.yaml", &format!("{}---\n{kept}", route(&[("/bytes", one.clone())])));
    let node = Node::start_with(configured(Options::driver(driver), &file));
    assert_eq!((status(&node, "/bytes/1"), status(&node, "/status/201")), (200, 201));
    // A new URL in front moves the backend of the unchanged route.
    let rules = [("/missing", unix(&dir.path("missing"))), ("/bytes", one)];
    dir.write("a.yaml", &format!("{}---\n{kept}", route(&rules)));
    assert!(reload(&node), "{}", node.output());
    assert_eq!(
        ["/missing", "/bytes/1", "/status/201"].map(|path| status(&node, path)),
        [502, 200, 201]
    );
    assert_eq!((first.requests(), second.requests()), (2, 2));
    dir.write("a.yaml", &route(&[("/", format!("http://{}", node.http[0]))]));
    assert!(!reload(&node) && node.output().contains("url: 127.0.0.1:"), "{}", node.output());
}

fn unix_sockets_carry_http_and_tcp(driver: &str) {
    let (dir, upstream, tcp) = (Folder::new(), Upstream::start(), free_address());
    let socket = dir.path("app.sock");
    let options = Options::driver(driver).arg("--proxy").arg(unix(&socket));
    let node = Node::start_with(options.arg(format!("--proxy=:{}={}", tcp.port(), unix(&socket))));
    assert_eq!(status(&node, "/bytes/1"), 502, "the application has not started yet");
    relay(&socket, upstream.addr);
    let body = content("upload", 3_000_000);
    for address in [node.http[0], tcp] {
        let mut client = HttpClient::connect(address);
        assert!(client.get("/bytes/3000000").body == content("/bytes/3000000", 3_000_000));
        client.send(format!(
            "POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n",
            body.len()
        ));
        client.send(&body);
        assert!(client.response().body == body);
    }
    let mut curl = Command::new("curl");
    curl.args(["-sf", "--http2-prior-knowledge", &format!("http://{}/bytes/5", node.http[0])]);
    assert_eq!(tools::run(&mut curl, LIMIT).stdout.len(), 5);
    assert!(http::get(node.admin, "/routes").2.contains(&unix(&socket)));
    upstream.expect_no_complaints();
}

on_each_driver!(
    urls_follow_a_reload,
    unix_sockets_carry_http_and_tcp,
    a_socket_that_becomes_a_link_is_checked_again
);

/// Starts a node without a configuration, whose `--allow-path` is the subdirectory `allowed` of
/// `dir`. `dir` also holds its data.
fn node_for_apply(dir: &Folder) -> Node {
    fs::create_dir(dir.path("allowed")).expect("a directory");
    let flag = |flag: &str, name: &str| format!("{flag}={}", dir.path(name).display());
    let options = Options::default().arg(flag("--data-dir", "allowed/data"));
    Node::start_with(options.arg(flag("--allow-path", "allowed")))
}

#[test]
fn applied_documents_reach_only_allowed_sockets() {
    let (dir, upstream) = (Folder::new(), Upstream::start());
    let node = node_for_apply(&dir);
    for name in ["allowed/app.sock", "allowed/data/own.sock", "other.sock"] {
        relay(&dir.path(name), upstream.addr);
    }
    symlink("../other.sock", dir.path("allowed/link")).expect("a link");
    let rules = [
        ("/ok", "allowed/app.sock"),
        ("/outside", "other.sock"),
        ("/dots", "allowed/../other.sock"),
        ("/link", "allowed/link"),
        ("/data", "allowed/data/own.sock"),
    ];
    apply(node.admin, &route(&rules.map(|(path, name)| (path, unix(&dir.path(name))))));
    assert_eq!(rules.map(|(path, _)| status(&node, path)), [200, 500, 500, 500, 500]);
    assert_eq!((upstream.requests(), errors(&node, "path_not_allowed")), (1, 4));
    eventually("the reason is logged", LIMIT, || {
        node.output().contains("other.sock: it is not below a directory of --allow-path")
    });
}

fn a_socket_that_becomes_a_link_is_checked_again(driver: &str) {
    let (dir, allowed, other) = (Folder::new(), Upstream::start(), Upstream::start());
    fs::create_dir(dir.path("allowed")).expect("a directory");
    let flag = |flag: &str, name: &str| format!("{flag}={}", dir.path(name).display());
    let options = Options::driver(driver).arg(flag("--data-dir", "data"));
    let node = Node::start_with(options.arg(flag("--allow-path", "allowed")));
    relay(&dir.path("allowed/v2.sock"), allowed.addr);
    relay(&dir.path("other.sock"), other.addr);
    let socket = dir.path("allowed/app.sock");
    apply(node.admin, &route(&[("/", unix(&socket))]));
    assert_eq!(status(&node, "/bytes/1"), 502);
    symlink("../other.sock", &socket).expect("a link");
    assert_eq!((status(&node, "/bytes/1"), other.requests()), (500, 0));
    fs::remove_file(&socket).and_then(|()| symlink("v2.sock", &socket)).expect("another link");
    assert_eq!((status(&node, "/bytes/1"), allowed.requests()), (200, 1));
}

fn gateway(port: u16, listeners: &[(&str, &Certificate)]) -> String {
    let listener = |(name, files): &(&str, &Certificate)| {
        let (certificate, key) = (files.certificate.display(), files.key.display());
        format!(
            "  - {{name: {name}, hostname: {name}, port: {port}, protocol: HTTPS, tls: {{certificateRefs: \
             [{{certFile: {certificate}, keyFile: {key}}}]}}}}\n"
        )
    };
    let listeners: String = listeners.iter().map(listener).collect();
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: default}}\nspec:\n  listeners:\n{listeners}"
    )
}

#[test]
#[ignore = "ci: needs openssl"]
fn certificate_files_of_a_gateway_are_reloaded() {
    let (authority, held) = (Authority::new(), free_address());
    let (files, port) = (authority.issue("site", "old.test"), held.port());
    let file = authority.dir.write("a.yaml", &gateway(port, &[("site.test", &files)]));
    let node = Node::start_with(configured(Options::default(), &file));
    assert_eq!(subject(port, "site.test"), "CN=old.test");
    let renewed = authority.issue("renewed", "new.test");
    fs::rename(&renewed.certificate, &files.certificate).expect("rename");
    eventually("the mismatch is logged", LIMIT, || node.output().contains("does not belong"));
    assert_eq!(subject(port, "site.test"), "CN=old.test");
    fs::rename(&renewed.key, &files.key).expect("rename");
    eventually("the new pair is used", LIMIT, || subject(port, "site.test") == "CN=new.test");
}

#[test]
#[ignore = "ci: needs openssl"]
fn applied_gateways_read_only_allowed_files() {
    let (authority, held) = (Authority::new(), free_address());
    let (node, port) = (node_for_apply(&authority.dir), held.port());
    let (inside, outside) =
        (authority.issue("allowed/a", "a.test"), authority.issue("b", "b.test"));
    apply(node.admin, &gateway(port, &[("a.test", &inside), ("b.test", &outside)]));
    assert_eq!([subject(port, "a.test"), subject(port, "b.test")], ["CN=a.test", ""]);
    eventually("the reason is logged", LIMIT, || {
        node.output().contains("b.crt: it is not below a directory of --allow-path")
    });
}

#[test]
#[ignore = "ci: needs openssl"]
fn a_reload_does_not_hide_a_broken_certificate_file_of_an_applied_gateway() {
    let authority = Authority::new();
    let held = free_address();
    let node = node_for_apply(&authority.dir);
    let files = authority.issue("allowed/a", "a.test");
    apply(node.admin, &gateway(held.port(), &[("a.test", &files)]));
    assert_eq!(subject(held.port(), "a.test"), "CN=a.test");

    fs::write(&files.certificate, "garbage").expect("a write");
    let error = refused(node.admin, &["reload"]);

    assert!(error.contains("a.crt"), "{error}");
    assert_eq!(subject(held.port(), "a.test"), "CN=a.test");
}
