//! Compression and `--compress`, with curl as the decoder.

use std::io::{self, Read};
use std::process::{Command, Stdio};

use support::curl::{VERSIONS, Version, with_http3};
use support::http_client::{HttpClient, content, difference};
use support::http_node::{Folder, configured, counter, flags, manifests};
use support::http_server::{Line, ScriptRequest, Upstream};
use support::{Node, Options, eventually, tools};

use super::extension_filters::{LIMIT, request};

fn json(len: usize) -> Vec<u8> {
    let items =
        (0..).flat_map(|n: u64| format!("{{\"id\":{n},\"x\":{}}},", n * n % 977).into_bytes());
    items.take(len).collect()
}

/// A backend handler that responds to `/FRAMING/LENGTH` with JSON. The request headers `X-Status`
/// and `X-Header` set the response's status and add a header.
fn backend(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
    let (framing, len) = request.target[1..].split_once('/').expect("two segments");
    let (len, status) =
        (len.parse().expect("a length"), request.field("x-status").unwrap_or("200"));
    let header = request.field("x-header").unwrap_or("Content-Type: application/json");
    line.write(format!(
        "HTTP/1.1 {status} X\r\n{header}\r\nContent-Type: text/event-stream\r\nETag: \"v\"\r\n\
         Accept-Ranges: bytes\r\n"
    ))?;
    match framing {
        "length" => {
            line.write(format!("Content-Length: {len}\r\n\r\n"))?;
            let has_body = request.method != "HEAD" && status != "304";
            line.write(json(if has_body { len } else { 0 })).map(|()| true)
        }
        "chunked" => {
            line.write("Transfer-Encoding: chunked\r\n\r\n")?;
            for piece in json(len).chunks(50_000) {
                line.write([format!("{:x}\r\n", piece.len()).as_bytes(), piece, b"\r\n"].concat())?;
            }
            // Over HTTP/3, curl 8.14 fails at trailers after a compressed body.
            let is_http3 = request.field("via").is_some_and(|via| via.starts_with("3.0"));
            line.write(if is_http3 { "0\r\n\r\n" } else { "0\r\nX-Sum: 42\r\n\r\n" }).map(|()| true)
        }
        "close" => line.write([&b"\r\n"[..], &json(len)].concat()).map(|()| false),
        "cut" => {
            line.write(format!("Content-Length: {}\r\n\r\n", 2 * len))?;
            line.write(json(len)).map(|()| false)
        }
        "event" => line.write("\r\ndata: 1\n\n").and_then(|()| line.until_closed()),
        _ => {
            line.write("\r\n")?;
            let noise = content("noise", len);
            loop {
                line.write(&noise)?;
            }
        }
    }
}

fn start(options: Options) -> (Upstream, Node) {
    let server = Upstream::with(([127, 0, 0, 1], 0).into(), backend);
    let node = Node::start_with(flags(with_http3(options).arg("--compress"), &[server.addr]));
    (server, node)
}

fn curl(node: &Node, version: Version, encoding: &str, path: &str) -> Command {
    let mut curl = support::curl::request(node, version, path);
    curl.args(["-fsSN", "--max-time", "60", "--compressed", "-w%{stderr}%{size_download}"]);
    curl.arg(format!("-HAccept-Encoding: {encoding}"));
    curl
}

const ENCODINGS: [&str; 3] = ["gzip", "br", "zstd"];

fn bodies_of_all_framings_are_compressed(driver: &str) {
    let (_server, node) = start(Options::driver(driver));
    for (version, encoding) in VERSIONS.into_iter().flat_map(|it| ENCODINGS.map(|own| (it, own))) {
        for (framing, len) in
            [("length", 2_000), ("length", 700_000), ("chunked", 200_000), ("close", 9_000)]
        {
            let path = format!("/{framing}/{len}");
            let output = tools::run(&mut curl(&node, version, encoding, &path), LIMIT);
            let sent = String::from_utf8_lossy(&output.stderr);
            let case = format!("{version:?} {encoding} {path}: {sent}");
            assert_eq!(difference(&json(len), &output.stdout), None, "{case}");
            assert!(sent.parse().is_ok_and(|sent: usize| sent < len / 2), "{case}");
        }
        let cut = tools::run(&mut curl(&node, version, encoding, "/cut/100000"), LIMIT);
        assert!(!cut.status.success(), "{version:?} {encoding}");
    }
    let chunked = request(&node, "GET", "/chunked/9000", "Accept-Encoding: br\nTE: trailers\n");
    assert!(chunked.trailers.contains("X-Sum: 42"), "{}", chunked.trailers);
}

#[test]
#[ignore = "ci: needs curl with HTTP/3"]
fn events_arrive_before_their_stream_ends() {
    let (_server, node) = start(Options::default());
    for (version, encoding) in VERSIONS.into_iter().flat_map(|it| ENCODINGS.map(|own| (it, own))) {
        let mut curl = curl(&node, version, encoding, "/event/0");
        let mut child = curl.stdout(Stdio::piped()).spawn().expect("curl");
        let mut event = [0; 9];
        let read = child.stdout.take().expect("a pipe").read_exact(&mut event);
        child.kill().and_then(|()| child.wait()).expect("kill");
        assert!(read.is_ok() && event == *b"data: 1\n\n", "{version:?} {encoding}");
    }
    assert_eq!(counter(&node, "corelane_http_compressed_responses_total", &[]), 9);
}

#[test]
fn headers_decide_what_is_compressed() {
    let (dir, server) = (Folder::new(), Upstream::with(([127, 0, 0, 1], 0).into(), backend));
    let rule = "    filters: [{type: Compression, compression: {encodings: [gzip, zstd], minSize: 100}}]\n";
    let file = dir.write("a.yaml", &manifests(&[server.addr], rule, ""));
    let node = Node::start_with(configured(Options::default(), &file));
    let (vary, all) = ("Accept-Encoding", "Accept-Encoding: zstd, br, gzip\n");
    for (method, len, accept, more, expected) in [
        ("GET", 100, all, "", ["gzip", vary, "W/\"v\"", ""]),
        ("GET", 100, "Accept-Encoding: br\n", "", ["", vary, "\"v\"", "bytes"]),
        ("GET", 100, "", "", ["", vary, "\"v\"", "bytes"]),
        ("HEAD", 100, all, "", ["", vary, "\"v\"", "bytes"]),
        ("GET", 99, all, "", ["", "", "\"v\"", "bytes"]),
        ("GET", 100, all, "Cache-Control: no-transform\n", ["", vary, "\"v\"", "bytes"]),
        ("GET", 9, all, "X-Status: 206\n", ["", vary, "\"v\"", "bytes"]),
        ("GET", 100, all, "X-Status: 206\n", ["", vary, "\"v\"", "bytes"]),
        (
            "GET",
            100,
            all,
            "X-Status: 304\nIf-None-Match: W/\"v\"\n",
            ["", vary, "W/\"v\"", "bytes"],
        ),
        ("GET", 100, all, "X-Header: Vary: *\n", ["gzip", "*", "W/\"v\"", ""]),
        ("GET", 100, all, "X-Header: Content-Encoding: br\n", ["br", "", "\"v\"", "bytes"]),
        ("GET", 100, all, "X-Header: Content-Type: image/png\n", ["", "", "\"v\"", "bytes"]),
        ("GET", 100, all, "X-Header: Cache-Control: a, No-Transform\n", ["", "", "\"v\"", "bytes"]),
    ] {
        let response =
            request(&node, method, &format!("/length/{len}"), &format!("{accept}{more}"));
        let names = ["content-encoding", "vary", "etag", "accept-ranges"];
        let seen = names.map(|name| response.field(name).unwrap_or_default());
        assert_eq!(seen, expected, "{method} {len} {accept}{more}");
    }
}

#[test]
#[ignore = "ci: needs curl with HTTP/3"]
fn static_files_are_compressed() {
    let (dir, expected) = (Folder::new(), json(500_000));
    std::fs::write(dir.path("a.json"), &expected).expect("write");
    let url = format!("file://{}", dir.0.display());
    let options = Options::default().arg("--compress").arg("--proxy").arg(url);
    let node = Node::start_with(with_http3(options));
    for version in VERSIONS {
        let output = tools::run(&mut curl(&node, version, "gzip", "/a.json"), LIMIT);
        assert_eq!(difference(&expected, &output.stdout), None, "{version:?}");
    }
    assert_eq!(counter(&node, "corelane_http_compressed_responses_total", &[]), 3);
}

fn slow_readers_hold_their_backends_back(driver: &str) {
    let (server, node) = start(Options::driver(driver));
    let before = node.anonymous_bytes();
    let begin = |_| {
        let mut client = HttpClient::connect(node.http[0]);
        client.send("GET /endless/1000000 HTTP/1.1\r\nHost: a\r\nAccept-Encoding: zstd\r\n\r\n");
        assert_eq!(client.head().expect("a head").field("content-encoding"), Some("zstd"));
        client
    };
    let clients: Vec<_> = (0..4).map(begin).collect();
    let received = || counter(&node, "corelane_http_received_bytes_total", &["side=\"upstream\""]);
    let mut last = 0;
    eventually("the backends are paused", LIMIT, || {
        std::mem::replace(&mut last, received()) == last
    });
    let grown = node.anonymous_bytes().saturating_sub(before);
    // With io_uring, a backend's first burst can fill all 4 MiB of receive buffers before a pause
    // takes effect. Each client holds a copy, as much again that its growing queue has freed, and an
    // encoder. Each shard with a client touches 6 MiB of receive buffers.
    let shards: u64 = support::node::shards().parse().expect("a number");
    let limit_mib = if driver == "uring" { 4 * 10 + 6 * shards.min(4) } else { 16 };
    assert!(grown < limit_mib << 20, "{grown} bytes");
    drop(clients);
    eventually("the backends are closed", LIMIT, || server.open() == 0);
}

on_any_driver!(
    #[ignore = "ci: slow"]
    bodies_of_all_framings_are_compressed,
    slow_readers_hold_their_backends_back,
);
