//! Whole exchanges on real sockets must be the same through two sidecars as over a direct connection.
//! `tests/sim/transparency` has the seeded comparison.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Mutex;

use support::http_client::{HttpClient, Response, content};
use support::http_node::{Folder, allow_files};
use support::http_server::{Line, ScriptRequest, Upstream, site};
use support::sidecar::{LIMIT, Sidecar, instances};
use support::{BUSY, eventually};

use super::cluster;
use super::upgrade::upgrade;

/// More than all buffers between two programs hold.
const UPLOAD_BYTES: usize = 8 << 20;
/// More than a node lets wait for their ClientHello.
const BURST: usize = 1_500;

/// The body that `/accept` has read last.
static ACCEPTED: Mutex<Option<Vec<u8>>> = Mutex::new(None);

/// What a client sees of a response, without the headers that sidecars add.
#[derive(Debug, PartialEq)]
struct Seen {
    status: u16,
    closes: bool,
    body: Vec<u8>,
    trailers: String,
}

impl From<Response> for Seen {
    fn from(response: Response) -> Self {
        let closes = response.closes();
        Self { status: response.status, closes, body: response.body, trailers: response.trailers }
    }
}

/// Responds to `/accept` before it reads the body, and to `/count` afterwards.
fn program(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
    match request.target.as_str() {
        "/accept" => line.write("HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\n\r\n")?,
        "/count" => {}
        _ => return site(line, request),
    }

    let mut body = Vec::new();
    while let Ok(Some(piece)) = line.piece() {
        body.extend(piece);
    }

    if request.target == "/count" {
        return line.whole(body.len().to_string().as_bytes());
    }
    *ACCEPTED.lock().expect("the body") = Some(body);
    Ok(true)
}

fn post(address: SocketAddr, path: &str, len: usize) -> HttpClient {
    let mut client = HttpClient::connect(address);
    client.send(format!("POST {path} HTTP/1.1\r\nHost: api\r\nContent-Length: {len}\r\n\r\n"));
    client
}

/// The client gets its response, sends its body, and closes at once.
fn early_response(address: SocketAddr) -> Seen {
    let sent = content("upload", UPLOAD_BYTES);
    let mut client = post(address, "/accept", sent.len());
    let seen = client.response().into();
    client.send(&sent);
    drop(client);

    let mut received = None;
    eventually("the program has read the body", LIMIT, || {
        received = ACCEPTED.lock().expect("the body").take();
        received.is_some()
    });
    assert!(received == Some(sent), "{:?} bytes", received.map(|body| body.len()));
    seen
}

fn trailers(address: SocketAddr) -> Seen {
    HttpClient::connect(address).get("/trailers/100").into()
}

/// Calls `meanwhile` in the middle of an upload.
fn paused_upload(address: SocketAddr, meanwhile: impl FnOnce()) -> Seen {
    let mut client = post(address, "/count", 2);
    client.send("a");
    meanwhile();
    client.send("b");

    // The old process of an upgrade asks its clients to reconnect.
    Seen { closes: false, ..client.response().into() }
}

#[test]
#[ignore = "ci: slow"]
fn early_responses_trailers_and_uploads_across_an_upgrade() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let program = Upstream::with(([127, 0, 0, 1], 0).into(), program);
    let flags = format!("--port 80:{}/http --drain-timeout 0s", program.addr.port());
    let api = Sidecar::start(&node, "api", &flags);
    let web = Sidecar::start(&node, "web", "--upstream 0=api --drain-timeout 0s");
    let meshed = web.upstream("api");

    for exchange in [early_response, trailers] {
        assert_eq!(exchange(meshed), exchange(program.addr));
    }

    let mut idle = HttpClient::connect(meshed);
    idle.get("/bytes/1");
    let earlier_requests = program.requests();
    let mut successors = Vec::new();
    let seen = paused_upload(meshed, || {
        eventually("the upload has begun", LIMIT, || program.requests() > earlier_requests);
        successors.extend([upgrade(api.admin()), upgrade(web.admin())]);

        // By then, both old processes have ended all that they do not keep.
        idle.until_closed(LIMIT);
    });
    assert_eq!(seen, paused_upload(program.addr, || {}));
}

#[test]
#[ignore = "ci: slow"]
fn a_busy_program_is_down_and_still_gets_its_requests() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let direct = listener.local_addr().expect("an address");
    let api = Sidecar::start(&node, "api", &format!("--port 80:{}/http", direct.port()));

    // The backlog is now full of health checks.
    rustix::net::listen(&listener, 0).expect("a shorter queue");
    eventually("the instance is down", LIMIT, || instances(&node, "api") == ["down"]);

    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    let mut client = HttpClient::connect(web.upstream("api"));
    client.send("GET /bytes/10 HTTP/1.1\r\nHost: api\r\n\r\n");
    eventually("the request waits", LIMIT, || {
        api.metric("corelane_http_requests_total", &[]) > 0.0
    });

    let _program = Upstream::on(listener, site);
    assert_eq!(Seen::from(client.response()), HttpClient::connect(direct).get("/bytes/10").into());
}

/// Opens all connections before it reads from any. Returns how many get a successful response.
fn burst(address: SocketAddr) -> usize {
    let send = |_| {
        let mut client = HttpClient::connect(address);
        client.send("GET /close/1 HTTP/1.1\r\nHost: api\r\n\r\n");
        client.stream.set_read_timeout(Some(4 * LIMIT * BUSY)).expect("a timeout");
        client
    };
    let clients: Vec<_> = (0..BURST).map(send).collect();

    let responses = clients.into_iter().filter_map(|mut client| client.head().ok());
    responses.filter(|response| response.status == 200).count()
}

#[test]
#[ignore = "all: slow"]
fn a_burst_of_connections_is_served() {
    allow_files(20_000);
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let program = Upstream::start();
    let port = program.addr.port();
    let _api = Sidecar::start(&node, "api", &format!("--port 80:{port}/http --port 81:{port}"));
    let web = Sidecar::start(&node, "web", "--upstream 0=api:80 --upstream 0=api:81");

    assert_eq!(burst(program.addr), BURST);
    for address in web.upstreams("api") {
        assert_eq!(burst(address), BURST);
    }
}
