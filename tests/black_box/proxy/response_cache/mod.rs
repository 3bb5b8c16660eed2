//! The HTTP response cache. The headers of each request tell the backend how to respond.

mod concurrency;
mod memory_files;
mod operations;
mod ranges;
mod semantics;

use std::collections::BTreeSet;
use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use support::http_client::{HttpClient, Response, content};
use support::http_node::{Folder, configured, counter, manifests};
use support::http_server::{Line, ScriptRequest, Upstream};
use support::{Node, Options, comes_about, eventually};

use super::extension_filters::{LIMIT, request};

const FRESH: &str = "X-Reply: Cache-Control: max-age=3600\n";

/// The ports of the test backends that have been told to stop delaying their responses.
static RELEASED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Compressible text that depends on `len`.
fn body(len: usize) -> Vec<u8> {
    content("cached", len).iter().map(|byte| b'a' + byte % 4).collect()
}

/// A backend handler that the request's headers control: `X-Status` sets the status, `X-Reply` the
/// `|`-separated response headers, and `X-Length` the body size. `X-Framing` is `chunked`, `close`
/// or `cut` (truncated). `X-Hold` pauses the response before its `head`, or within its `body`.
fn backend(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
    static SERIAL: AtomicU64 = AtomicU64::new(0);
    let port = line.stream.local_addr()?.port();
    let field = |name, default| request.field(name).unwrap_or(default);
    let hold = |at| {
        field("x-hold", "") != at
            || comes_about(LIMIT, || RELEASED.lock().expect("ports").contains(&port))
    };
    let (status, framing) = (field("x-status", "200"), field("x-framing", ""));
    let len = field("x-length", "10").parse().expect("a length");
    hold("head");
    let mut head =
        format!("HTTP/1.1 {status} X\r\nX-Serial: {}\r\n", SERIAL.fetch_add(1, Ordering::Relaxed));
    field("x-reply", "A: b").split('|').for_each(|header| head += &format!("{header}\r\n"));
    for name in ["if-none-match", "if-modified-since", "range"] {
        head += &format!("Got-{name}: {}\r\n", field(name, "-"));
    }
    let is_chunked = framing.contains("chunked");
    line.write(match framing {
        "drop" => return Ok(false),
        "close" => head + "\r\n",
        _ if is_chunked => head + "Transfer-Encoding: chunked\r\n\r\n",
        _ => format!("{head}Content-Length: {len}\r\n\r\n"),
    })?;
    if request.method == "HEAD" || status == "304" {
        return Ok(true);
    }
    for (n, half) in body(len).chunks(len.div_ceil(2).max(1)).enumerate() {
        if n == 1 && (!hold("body") || framing.contains("cut")) {
            return Ok(false);
        }
        let size = format!("{:x}\r\n", half.len());
        line.write(if is_chunked {
            [size.as_bytes(), half, b"\r\n"].concat()
        } else {
            half.into()
        })?;
    }
    line.write(if is_chunked { "0\r\n\r\n" } else { "" }).map(|()| framing != "close")
}

fn start_backend() -> Upstream {
    let server = Upstream::with(([127, 0, 0, 1], 0).into(), backend);
    RELEASED.lock().expect("ports").remove(&server.addr.port());
    server
}

/// A node with four shards and a caching route, and its backend.
struct Site {
    node: Node,
    server: Upstream,
    dir: Folder,
}

impl Site {
    fn new() -> Self {
        Self::with(Options::default(), "{type: Cache}")
    }

    fn with(options: Options, filters: &str) -> Self {
        let (dir, server) = (Folder::new(), start_backend());
        let options = options.arg("--data-dir").arg(dir.path("data").display().to_string());
        let file = dir.write("a.yaml", &Self::documents(&server, filters));
        Self {
            node: Node::start_with(configured(options.arg("--shards").arg("4"), &file)),
            server,
            dir,
        }
    }

    fn documents(server: &Upstream, filters: &str) -> String {
        manifests(&[server.addr], &format!("    filters: [{filters}]\n"), "")
    }

    fn get(&self, path: &str, headers: &str) -> Response {
        request(&self.node, "GET", path, headers)
    }

    /// Sends two requests with the headers `first` and `second`, and returns whether the second was
    /// served the cached response to the first.
    fn shares(&self, path: &str, first: &str, second: &str) -> bool {
        serial(&self.get(path, first)) == serial(&self.get(path, second))
    }

    /// Sends requests on `count` connections without reading the responses, and waits until the
    /// node has received them.
    fn begin(&self, count: u64, path: &str, headers: &str) -> Vec<HttpClient> {
        let seen = || counter(&self.node, "corelane_http_requests_total", &[]);
        let (before, headers) = (seen(), headers.replace('\n', "\r\n"));
        let send = |_| {
            let mut client = HttpClient::connect(self.node.http[0]);
            client.send(format!("GET {path} HTTP/1.1\r\nHost: site.test\r\n{headers}\r\n"));
            client
        };
        let clients = (0..count).map(send).collect();
        eventually("the requests arrive", LIMIT, || seen() == before + count);
        clients
    }

    fn await_backend_requests(&self, count: u64) {
        eventually("the backend gets the requests", LIMIT, || self.server.requests() == count);
    }

    fn release(&self) {
        RELEASED.lock().expect("ports").insert(self.server.addr.port());
    }

    fn gauge(&self, name: &str) -> u64 {
        counter(&self.node, &format!("corelane_response_cache_{name}"), &[])
    }
}

/// The serial number that the backend gave this response, which shows whether it came from the
/// cache.
#[track_caller]
fn serial(response: &Response) -> String {
    response.field("x-serial").unwrap_or_else(|| panic!("{}", response.head)).into()
}

/// The response's `Cache-Status` header, without the cache's name and the `ttl` parameter.
fn status(response: &Response) -> String {
    let parameters = response.field("cache-status").unwrap_or_default().split("; ").skip(1);
    parameters.filter(|it| !it.starts_with("ttl=")).collect::<Vec<_>>().join("; ")
}
