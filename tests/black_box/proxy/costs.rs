//! Memory and file descriptor use with stalled and slow peers: it is bounded, and released
//! afterwards.

use std::io::Write;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use support::http_client::{HttpClient, content, difference};
use support::http_load::Load;
use support::http_node::{
    allow_files, clear_stage, counter, errors, expect_files_back, flags, open_files, proxy, stage,
};
use support::http_server::{Upstream, new_gate, resume};
use support::{Node, Options, eventually};

/// Ends a wait that hangs. A busy machine takes many seconds to serve a thousand clients.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Raises the file descriptor limit for many clients, then starts a backend and a proxy.
fn staged(driver: &str) -> (Upstream, Node, usize) {
    allow_files(20_000);
    stage(driver)
}

/// Checks that memory stays low while a thousand clients start a large upload and stall, three
/// times in a row.
fn stalled_uploads_cost_little(driver: &str) {
    const CLIENTS: usize = 1_000;
    let (upstream, node, files) = staged(driver);
    let mut warm = HttpClient::connect(node.http[0]);
    assert_eq!(warm.get("/bytes/1000").status, 200);
    let before = node.anonymous_bytes();
    let head = "POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000000\r\n\r\n";
    let part = [head.as_bytes(), &content("part", 100_000)].concat();
    for round in 1..=3 {
        let mut clients: Vec<HttpClient> =
            (0..CLIENTS).map(|_| HttpClient::connect(node.http[0])).collect();
        clients.iter_mut().for_each(|web| web.send(&part));
        eventually("all have reached the server", TIMEOUT, || {
            upstream.requests() > (CLIENTS * round) as u64
        });
        let each = node.anonymous_bytes().saturating_sub(before) / CLIENTS as u64;
        println!("{driver}: {each} bytes for each of {CLIENTS} stalled uploads");
        assert!(each <= 64 << 10, "{each} bytes for a stalled upload that is passed on");
        assert_eq!(warm.get("/bytes/7").status, 200, "others are served");
        drop(clients);
        all_but(&node, 1, TIMEOUT);
        memory_comes_back(&node, before + NO_BURST);
    }
    drop(warm);
    clear_stage(upstream, &node, files);
}

/// Bytes of memory that the node may retain after a traffic burst has ended: up to 16 MiB of
/// buffers plus allocator fragmentation.
const NO_BURST: u64 = 20 << 20;

/// Waits until the node's memory use is at most `max`. A low-priority thread returns the memory of
/// traffic bursts to the system at least every six seconds.
#[track_caller]
fn memory_comes_back(node: &Node, max: u64) {
    let end = Instant::now() + TIMEOUT;
    while node.anonymous_bytes() > max {
        let now = node.anonymous_bytes();
        assert!(Instant::now() < end, "{now} bytes stay, not {max}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[track_caller]
fn all_but(node: &Node, stay: u64, limit: Duration) {
    eventually("all are gone", limit, || {
        counter(node, "corelane_http_connections", &["side=\"client\""]) == stay
    });
}

/// Memory allowance for the I/O driver's buffers, which stay resident after the first traffic
/// burst, and for fragmentation. Up to 13.7 MB has been observed.
const DRIVERS: u64 = 16 << 20;

/// Checks that for a backend that does not read, the proxy buffers only a bounded amount per
/// client, and frees it when the client leaves. The test's three rounds would reveal a leak of 20
/// KB per client.
fn a_backend_that_does_not_read_costs_bounded_memory(driver: &str) {
    let upstream = Upstream::with_small_buffers();
    let node = proxy(driver, &[upstream.addr]);
    let files = open_files(&node);
    let mut warm = HttpClient::connect(node.http[0]);
    assert_eq!(warm.get("/bytes/1000").status, 200);
    let before = node.anonymous_bytes();
    let mut held = [0; 3];
    held[0] = held_while_paused(&node, &mut warm, before);
    memory_comes_back(&node, before + DRIVERS);
    for (round, held) in held.iter_mut().enumerate().skip(1) {
        *held = held_while_paused(&node, &mut warm, before);
        memory_comes_back(&node, before + DRIVERS);
        println!(
            "{driver}: {} bytes stay after round {round}",
            node.anonymous_bytes().saturating_sub(before)
        );
    }
    // Per client: twice the credit, since half-filled buffers are retained whole, plus two
    // receives, plus the unread input, which is paused one receive late.
    let max = CLIENTS * ((2 * 256 + 2 * 16 + 40 + 16) << 10) + DRIVERS;
    held.sort_unstable();
    assert!(held[1] <= max && held[2] <= 2 * max, "{held:?} bytes are held for {CLIENTS} clients");
    drop(warm);
    clear_stage(upstream, &node, files);
}

/// Number of clients that upload to the paused backend.
const CLIENTS: u64 = 200;

/// Uploads to a backend that does not read until backpressure stops every client, and returns the
/// memory that the node then holds. The clients finally reset their connections, because after a
/// clean close the node would keep waiting to send them a response.
fn held_while_paused(node: &Node, warm: &mut HttpClient, before: u64) -> u64 {
    let pauses = || counter(node, "corelane_http_pauses_total", &["side=\"client\""]);
    let paused = pauses();
    let number = new_gate();
    let head =
        format!("POST /paused/{number} HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000000\r\n\r\n");
    let mut clients: Vec<HttpClient> =
        (0..CLIENTS).map(|_| HttpClient::connect(node.http[0])).collect();
    clients.iter_mut().for_each(|web| web.send(&head));
    let part = vec![b'x'; 64 << 10];
    for web in &clients {
        web.stream.set_nonblocking(true).expect("never to wait");
    }
    eventually("every client is stopped", TIMEOUT, || {
        for web in &mut clients {
            while web.stream.write(&part).is_ok() {}
        }
        pauses() >= paused + CLIENTS
    });
    let held = node.anonymous_bytes().saturating_sub(before);
    println!("{}: {held} bytes are held for {CLIENTS} clients", node.driver);
    clients.iter().for_each(HttpClient::reset_on_drop);
    assert_eq!(warm.get("/bytes/7").status, 200, "others are served");
    drop(clients);
    resume(number);
    // Some resets are lost: after a full buffer has dropped packets they are out of sequence, and
    // Linux rate-limits challenge ACKs (RFC 5961 section 5, tcp_invalid_ratelimit). The minimum
    // body rate closes those connections once the backend has read the buffered data.
    let mut lost = 0;
    eventually("clients whose end has come are gone", TIMEOUT, || {
        lost = established(node.http[0]) - 1;
        counter(node, "corelane_http_connections", &["side=\"client\""]) == 1 + lost
    });
    println!("{}: {lost} of {CLIENTS} resets were lost", node.driver);
    assert!(lost <= CLIENTS / 2, "{lost} resets were lost");
    eventually("all are gone", Duration::from_secs(45), || {
        // This wait can outlast the timeout of an idle client.
        assert_eq!(warm.get("/bytes/7").status, 200, "others are served");
        counter(node, "corelane_http_connections", &["side=\"client\""]) == 1
    });
    held
}

/// Counts the connections to a node's port that the kernel lists as ESTABLISHED.
fn established(node: SocketAddr) -> u64 {
    let local = format!(":{:04X}", node.port());
    let table = std::fs::read_to_string("/proc/net/tcp").expect("the kernel's table");
    let whole = |line: &&str| {
        let mut columns = line.split_whitespace();
        let there = columns.nth(1).is_some_and(|address| address.ends_with(&local));
        there && columns.nth(1) == Some("01")
    };
    table.lines().filter(whole).count() as u64
}

/// Waits until the kernel buffers are full and data flows only at the pace of the slow peers.
#[track_caller]
fn settled(node: &Node) {
    let received = || counter(node, "corelane_http_received_bytes_total", &["side=\"upstream\""]);
    let mut last = 0;
    eventually("only slow ones are left", TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(100));
        let now = received();
        now - std::mem::replace(&mut last, now) < 4 << 20
    });
}

/// Large responses that are read slowly or never, and responses that trickle in, use little memory
/// and do not block other clients.
fn slow_sides_cost_little(driver: &str) {
    let (upstream, node, files) = staged(driver);
    let mut other = HttpClient::connect(node.http[0]);
    for (what, path, reads) in [
        ("who never reads", "/bytes/100000000", 0),
        ("who reads slowly", "/bytes/100000000", 50_000),
        ("who trickles", "/trickle/100000", 1_000),
    ] {
        let mut slow: Vec<HttpClient> =
            (0..10).map(|_| HttpClient::connect(node.http[0])).collect();
        for web in &mut slow {
            web.send(format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n"));
            if reads > 0 {
                read_slowly(web, reads);
            }
        }
        settled(&node);
        for _ in 0..100 {
            assert_eq!(other.get("/bytes/1000").status, 200, "{what}: others are served");
        }
        let held = node.anonymous_bytes();
        assert!(held < 128 << 20, "{what}: {held} bytes");
        for web in slow {
            web.stream.shutdown(Shutdown::Both).expect("close"); // also stops the reader thread
        }
    }
    drop(other);
    clear_stage(upstream, &node, files);
}

/// Reads up to `bytes` bytes every 50 ms until the connection closes.
fn read_slowly(web: &HttpClient, bytes: usize) {
    let mut stream = web.stream.try_clone().expect("a second handle");
    std::thread::spawn(move || {
        let mut part = vec![0; bytes];
        while let Ok(1..) = std::io::Read::read(&mut stream, &mut part) {
            std::thread::sleep(Duration::from_millis(50));
        }
    });
}

/// A late reader receives a large response intact, while the node buffers little of it.
fn a_slow_reader_gets_the_whole_response(driver: &str) {
    let (upstream, node, files) = staged(driver);
    for kind in ["bytes", "chunked"] {
        let path = format!("/{kind}/20000000");
        let mut web = HttpClient::connect(node.http[0]);
        let before = node.anonymous_bytes();
        web.send(format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n"));
        settled(&node);
        let held = node.anonymous_bytes().saturating_sub(before);
        assert!(held < 4 << 20, "{kind}: {held} bytes are held for one client");
        let response = web.response();
        assert_eq!(difference(&content(&path, 20_000_000), &response.body), None, "{kind}");
    }
    clear_stage(upstream, &node, files);
}

/// Repeated rounds of successful and failed requests need no more memory than the first round.
fn nothing_is_leaked(driver: &str) {
    let (upstream, node, files) = staged(driver);
    let paths = ["/bytes/100", "/chunked/70000", "/close/500", "/trailers/900", "/bytes/300000"];
    let mut after = Vec::new();
    for _ in 0..4 {
        let load = Load::start(node.http[0], 6, &paths, Duration::ZERO);
        load.wait_for(3_000);
        load.stop().expect_no_failures(3_000);
        for n in 0..600 {
            let mut web = HttpClient::connect(node.http[0]);
            match n % 4 {
                0 => web.send("GET /stall/20000 HTTP/1.1\r\nHost: a\r\n\r\n"),
                1 => web.send("BAD\r\n\r\n"),
                2 => assert_eq!(web.get("/bytes/40").status, 200),
                _ => web.send("POST /hold HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nab"),
            }
            if n % 8 < 4 {
                web.reset_on_drop();
            }
        }
        all_but(&node, 0, TIMEOUT);
        after.push(node.anonymous_bytes());
    }
    println!("{driver}: {after:?} bytes after each round");
    assert!(after[3] <= after[0] + (4 << 20), "{after:?} bytes after each round");
    clear_stage(upstream, &node, files);
}

/// Starts a backend and a proxy that is limited to 128 file descriptors.
fn with_few_files(driver: &str) -> (Upstream, Node, usize) {
    let upstream = Upstream::start();
    let options = Options { ulimit: Some("-n 128".into()), ..Options::driver(driver) };
    let node = Node::start_with(flags(options, &[upstream.addr]));
    let files = open_files(&node);
    (upstream, node, files)
}

/// Clients beyond the file descriptor limit get a 503, the others are served, and the node recovers
/// when clients leave.
fn few_open_files(driver: &str) {
    let (upstream, node, files) = with_few_files(driver);
    let mut clients: Vec<HttpClient> =
        (0..100).map(|_| HttpClient::connect(node.http[0])).collect();
    let (mut served, mut refused, mut rejection) = (0, 0, None);
    for web in &mut clients {
        // The rejection may precede the request, in which case a reset discards the response.
        match web.try_get("/slow/1/100") {
            Ok(response) if response.status == 200 => served += 1,
            Ok(response) if response.status == 503 => {
                refused += 1;
                rejection = Some(response);
            }
            Ok(response) => panic!("{}", response.head),
            Err(_) => refused += 1,
        }
    }
    assert!(served >= 40 && refused > 0 && served + refused == 100, "{served} {refused}");
    assert_eq!(errors(&node, "too_many_clients"), refused);
    let rejection = rejection.expect("an answer to one of those that were refused");
    assert!(
        rejection.text().contains("urn:corelane:too_many_clients"),
        "{}{}",
        rejection.head,
        rejection.text()
    );
    assert!(
        rejection.text().contains("Try again"),
        "there is no request to report: {}",
        rejection.text()
    );
    drop(clients);
    all_but(&node, 0, Duration::from_secs(5));
    for _ in 0..50 {
        assert_eq!(HttpClient::connect(node.http[0]).get("/bytes/7").status, 200);
    }
    clear_stage(upstream, &node, files);
}

/// The node survives running out of file descriptors: it closes idle backend connections, and the
/// admin port recovers.
fn survives_descriptor_exhaustion(driver: &str) {
    let (upstream, node, files) = with_few_files(driver);
    let askers: Vec<TcpStream> =
        (0..150).map(|_| TcpStream::connect(node.admin).expect("the kernel takes it")).collect();
    // The idle clients outnumber the node's descriptors, so it must close some to accept another.
    assert_eq!(support::http::get(node.admin, "/healthz").0, 200, "the admin port goes on");
    drop(askers);
    expect_files_back(&node, files);
    // Use up the descriptors with pairs of client and backend connections, which then become idle.
    let pairs = (126 - files) / 2;
    let mut clients: Vec<_> = (0..pairs).map(|_| HttpClient::connect(node.http[0])).collect();
    // An early response would free its backend connection for a later request.
    let gate = new_gate();
    for web in &mut clients {
        web.send(format!("GET /gated/{gate} HTTP/1.1\r\nHost: a\r\n\r\n"));
    }
    eventually("all have reached the backend", TIMEOUT, || upstream.requests() >= pairs as u64);
    resume(gate);
    assert!(clients.iter_mut().all(|web| web.response().status == 200));
    let idle = counter(&node, "corelane_http_idle_upstreams", &[]);
    assert!(idle as usize > pairs * 3 / 4, "{idle} of {pairs} backend connections are idle");
    let mut more: Vec<_> = (0..12).map(|_| node.client()).collect();
    for client in &mut more {
        assert_eq!(client.call("PING").text(), "PONG");
    }
    assert!(counter(&node, "corelane_http_idle_upstreams", &[]) < idle, "some have made room");
    drop((clients, more));
    clear_stage(upstream, &node, files);
}

on_each_driver!(
    #[ignore = "all: slow, needs 20,000 open files"]
    nothing_is_leaked,
    few_open_files,
    survives_descriptor_exhaustion,
    #[ignore = "ci: needs 20,000 open files"]
    stalled_uploads_cost_little,
    #[ignore = "ci: slow"]
    a_backend_that_does_not_read_costs_bounded_memory,
    #[ignore = "ci: needs 20,000 open files"]
    slow_sides_cost_little,
    #[ignore = "ci: needs 20,000 open files"]
    a_slow_reader_gets_the_whole_response,
);
