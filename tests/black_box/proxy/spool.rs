//! `--buffer` with real disks and clients of all HTTP versions.

use std::time::Duration;

use support::curl::{self, VERSIONS, with_http3};
use support::http_client::{HttpClient, content};
use support::http_node::{Folder, counter, errors, flags};
use support::http_server::{Line, ScriptRequest, Upstream, site};
use support::node::fresh_dir;
use support::small_disk::SmallDisk;
use support::{Node, Options, eventually, on_each_driver, tools};

const SOON: Duration = Duration::from_secs(60);
/// More than the socket buffers of a client hold.
const LONG: usize = 24 << 20;

on_each_driver!(
    #[ignore = "ci: slow"]
    slow_clients_hold_no_backend,
);

/// Like a WSGI server, takes no body without a length, and closes after each response.
fn wsgi(line: &mut Line, request: &ScriptRequest) -> std::io::Result<bool> {
    if request.field("transfer-encoding").is_some() {
        return line.write("HTTP/1.1 411 X\r\nContent-Length: 0\r\n\r\n").map(|()| false);
    }
    if request.target == "/cut" {
        line.head(&format!("Content-Length: {}\r\n", 2 * LONG))?;
        return line.content("/cut", LONG).map(|()| false);
    }
    site(line, request).map(|_| false)
}

fn start(options: Options) -> (Upstream, Node) {
    let backend = Upstream::with(([127, 0, 0, 1], 0).into(), wsgi);
    let options = options.arg("--buffer").arg("--proxy-connection-reuse").arg("never");
    let node = Node::start_with(flags(options, &[backend.addr]));
    (backend, node)
}

fn begin_download(node: &Node) -> HttpClient {
    let mut client = HttpClient::connect(node.http[0]);
    client.send(format!("GET /bytes/{LONG} HTTP/1.1\r\nHost: a\r\n\r\n"));
    assert_eq!(client.head().expect("a head").status, 200);
    client
}

fn finish_download(mut client: HttpClient) {
    assert!(client.take(LONG).expect("the body") == content(&format!("/bytes/{LONG}"), LONG));
}

fn disk_bytes(node: &Node) -> u64 {
    counter(node, "corelane_http_spool_bytes", &["place=\"disk\""])
}

fn slow_clients_hold_no_backend(driver: &str) {
    let (spool, files) = (Folder::new(), Folder::new());
    let options = Options::driver(driver).arg("--spool-dir").arg(spool.0.display().to_string());
    let (backend, node) = start(with_http3(options));

    let client = begin_download(&node);
    eventually("the backend is done", SOON, || backend.open() == 0 && disk_bytes(&node) > 0);
    assert_eq!(std::fs::read_dir(&spool.0).expect("the directory").count(), 0);
    finish_download(client);

    let mut cut = HttpClient::connect(node.http[0]);
    cut.send("GET /cut HTTP/1.1\r\nHost: a\r\n\r\n");
    cut.head().expect("a head");
    eventually("the backend has closed", SOON, || backend.open() == 0);
    assert!(cut.until_closed(SOON) == content("/cut", LONG), "all that the backend has sent");

    let body = content("upload", 5 << 20);
    std::fs::write(files.path("body"), &body).expect("write");
    for version in VERSIONS {
        let mut curl = curl::request(&node, version, "/echo");
        // `--silent` would hide the warning with which curl 7.88 sends an unreadable file as empty.
        curl.args(["--no-progress-meter", "--fail", "-H", "Transfer-Encoding: chunked"]);
        curl.arg("--data-binary").arg(format!("@{}", files.path("body").display()));

        let output = tools::run(&mut curl, SOON);
        assert!(
            output.status.success() && output.stdout == body,
            "{version:?}: {}, received {} of {} bytes, first difference at {:?}\n{}",
            output.status,
            output.stdout.len(),
            body.len(),
            output.stdout.iter().zip(&body).position(|(received, sent)| received != sent),
            String::from_utf8_lossy(&output.stderr),
        );
    }

    eventually("the spool is empty", SOON, || {
        counter(&node, "corelane_http_spool_bytes", &[]) == 0
    });
    backend.expect_no_complaints();
}

#[test]
#[ignore = "ci: needs root"]
fn a_small_disk_keeps_room_for_the_journal() {
    let dir = fresh_dir();
    let _disk = SmallDisk::new(&dir, 20);
    let data = dir.join("data").display().to_string();
    let (_backend, node) = start(Options::default().arg("--data-dir").arg(data));

    let download = begin_download(&node);
    let limited = || counter(&node, "corelane_http_spool_limited_bodies_total", &["\"disk\""]);
    eventually("the spool stops", SOON, || limited() == 1);
    assert_eq!(node.client().command(&["SET", "page", &"v".repeat(1 << 20)]).text(), "OK");

    let mut upload = HttpClient::connect(node.http[0]);
    upload.send(format!("POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: {LONG}\r\n\r\n"));
    // The node may close the connection before it has taken everything.
    _ = upload.try_send(content("upload", LONG));
    eventually("the upload is refused", SOON, || errors(&node, "spool_full") == 1);

    finish_download(download);
}
