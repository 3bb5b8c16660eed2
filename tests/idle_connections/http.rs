//! Memory cost of idle HTTP connections that have each completed one request.

use std::time::Duration;

use support::http_client::HttpClient;
use support::http_node::{allow_files, counter, expect_files_back, open_files, proxy};
use support::http_server::Upstream;
use support::{connect_one_of_many, eventually, notify};

use crate::{AT_A_TIME, WARM_UP};

const WANTED: usize = 20_000;
/// File descriptors that a node reserves for itself. Clients may use 15/16 of the rest.
const OWN: usize = 64;
/// Headroom for the test's other connections.
const OTHERS: usize = 50;
/// Maximum resident memory per idle connection, in bytes.
const BYTES_EACH: u64 = 1024;

/// Returns how many connections to open: `WANTED`, or fewer if the file descriptor limit requires.
///
/// The test process has the same limit as the node. It needs one descriptor per client and two per
/// backend connection, of which there are at most `AT_A_TIME`.
fn allowed() -> usize {
    let files = allow_files(3 * WANTED as u64) as usize;
    let clients = (files - OWN) / 16 * 15 - OTHERS;
    assert!(clients + 2 * AT_A_TIME + OTHERS < files, "the test's own process has no room");
    WANTED.min(clients) / AT_A_TIME * AT_A_TIME
}

fn idle_connections_are_cheap(driver: &str) {
    let _alone = crate::alone();
    let count = allowed();
    let upstream = Upstream::start();
    let node = proxy(driver, &[upstream.addr]);
    let files = open_files(&node);
    let mut first = HttpClient::connect(node.http[0]);
    assert_eq!(first.get("/bytes/1000").status, 200);
    let mut before = 0;
    let mut clients: Vec<HttpClient> = Vec::with_capacity(count);
    while clients.len() < count {
        let from = clients.len();
        if from == WARM_UP {
            before = node.anonymous_bytes();
        }
        let one = |n| HttpClient::over(connect_one_of_many(from + n, node.http[0]));
        clients.extend((0..AT_A_TIME).map(one));
        for web in &mut clients[from..] {
            web.send("GET /bytes/1000 HTTP/1.1\r\nHost: a\r\nUser-Agent: one of many\r\n\r\n");
        }
        for web in &mut clients[from..] {
            let response = web.response();
            assert_eq!((response.status, response.body.len()), (200, 1_000), "{}", response.head);
            web.forget_buffer();
        }
    }
    let open = counter(&node, "corelane_http_connections", &["side=\"client\""]);
    assert_eq!(open, count as u64 + 1);
    let each = node.anonymous_bytes().saturating_sub(before) / (count - WARM_UP) as u64;
    notify(&format!("{driver}: {each} bytes for each of {count} idle HTTP connections"));
    assert!(each <= BYTES_EACH, "{each} bytes an idle connection");
    assert_eq!(first.get("/bytes/7").status, 200);
    assert_eq!(clients[count / 2].get("/bytes/9").body.len(), 9);
    drop(clients);
    eventually("all are gone", Duration::from_secs(20), || {
        counter(&node, "corelane_http_connections", &["side=\"client\""]) == 1
    });
    assert_eq!(first.get("/bytes/11").status, 200);
    drop((first, upstream));
    expect_files_back(&node, files);
}

on_each_driver!(
    #[ignore = "ci: needs 20,000 open files"]
    idle_connections_are_cheap,
);
