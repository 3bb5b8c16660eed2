//! Load balancing and circuit breaking: TrafficPolicy and the annotation `corelane.dev/balance`.

use std::io::Read;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use support::http_client::HttpClient;
use support::http_node::{Folder, configured, errors, manifests, reload};
use support::http_server::{Line, ScriptRequest, Upstream};
use support::peer::free_address;
use support::{BUSY, Node, Options, eventually};

const SOON: Duration = Duration::from_secs(10);

fn policy(spec: &str) -> String {
    format!(
        "apiVersion: corelane.dev/v1\nkind: TrafficPolicy\nmetadata: {{name: test}}\nspec:\n  \
         targetRefs: [{{name: test}}]\n  {spec}\n"
    )
}

/// Starts a node whose only Service uses the load balancing algorithm `balance`.
fn node(driver: &str, servers: &[SocketAddr], balance: &str, policy: &str) -> (Node, Folder) {
    let text = manifests(servers, "", policy);
    let plain = "kind: Service\nmetadata: {name: test}";
    let annotated = format!(
        "kind: Service\nmetadata: {{name: test, annotations: {{corelane.dev/balance: {balance}}}}}"
    );
    let dir = Folder::new();
    let file = dir.write("a.yaml", &text.replace(plain, &annotated));
    (Node::start_with(configured(Options::driver(driver), &file)), dir)
}

fn requests(servers: &[Upstream]) -> Vec<u64> {
    servers.iter().map(Upstream::requests).collect()
}

/// Consistent hashing keeps each user on one backend, even after another backend goes down.
fn consistent_hashing_pins_a_key_to_a_backend(driver: &str) {
    let mut servers: Vec<Upstream> = (0..4).map(|_| Upstream::start()).collect();
    let addresses: Vec<SocketAddr> = servers.iter().map(|server| server.addr).collect();
    let hashed = policy("hashKey: header:X-User");
    let (node, _folder) = node(driver, &addresses, "consistent-hash", &hashed);
    let mut client = HttpClient::connect(node.http[0]);
    let mut ask = |user: u32| {
        client.send(format!("GET /bytes/1 HTTP/1.1\r\nHost: a\r\nX-User: {user}\r\n\r\n"));
        assert_eq!(client.response().status, 200);
    };
    (0..64).for_each(&mut ask);
    let first = requests(&servers);
    assert!(first.iter().all(|count| *count > 0), "{first:?}");
    (0..64).for_each(&mut ask);
    let doubled: Vec<u64> = first.iter().map(|count| 2 * count).collect();
    assert_eq!(requests(&servers), doubled);
    drop(servers.remove(0));
    (0..64).for_each(&mut ask);
    for (now, before) in requests(&servers).iter().zip(&first[1..]) {
        assert!(*now >= 3 * before, "they keep theirs, and share the others: {first:?}");
    }
}

fn slow(line: &mut Line, _: &ScriptRequest) -> std::io::Result<bool> {
    std::thread::sleep(Duration::from_millis(50));
    line.head("Content-Length: 0\r\n").map(|()| true)
}

fn faster_backends_get_more_requests(driver: &str) {
    let any = || "127.0.0.1:0".parse().expect("an address");
    let servers = [Upstream::start(), Upstream::with(any(), slow)];
    let addresses = servers.each_ref().map(|server| server.addr);
    // A node remembers a stall of the fast server for minutes, so each attempt has a new node.
    eventually("the slow one gets few", SOON, || {
        let (node, _folder) = node(driver, &addresses, "peak-ewma", "");
        let mut client = HttpClient::connect(node.http[0]);
        let before = requests(&servers);
        (0..100).for_each(|_| assert_eq!(client.get("/bytes/1").status, 200));
        requests(&servers)[1] - before[1] < 10
    });
    assert!(requests(&servers)[1] > 0, "it was tried");
}

/// A failing service opens its circuit breaker, which closes again after a successful probe.
fn a_failing_service_opens_the_circuit_breaker(driver: &str) {
    let server = Upstream::start();
    let breaker = policy("circuitBreaker: {errorPercent: 50, minRequests: 4, openFor: 4s}");
    let (node, _folder) = node(driver, &[server.addr], "round-robin", &breaker);
    let mut client = HttpClient::connect(node.http[0]);
    (0..4).for_each(|_| assert_eq!(client.get("/status/503").status, 503));
    assert_eq!((server.requests(), errors(&node, "circuit_open")), (4, 0));
    for _ in 0..3 {
        let response = client.get("/bytes/1");
        assert!(
            response.status == 503 && response.text().contains("circuit_open"),
            "{}",
            response.text()
        );
    }
    assert_eq!((server.requests(), errors(&node, "circuit_open")), (4, 3));
    eventually("one is let in", SOON, || client.get("/bytes/1").status == 200);
    (0..20).for_each(|_| assert_eq!(client.get("/bytes/1").status, 200));
}

/// Requests beyond `maxParallelRequests` queue across shards, up to the queue limit and
/// `pendingTimeout`.
fn requests_wait_for_a_busy_service(driver: &str) {
    let any = "127.0.0.1:0".parse().expect("an address");
    let server = Upstream::with(any, slow);
    let limits = |timeout| {
        policy(&format!(
            "circuitBreaker: {{maxParallelRequests: 1, maxPendingRequests: 7, \
             pendingTimeout: {timeout}}}"
        ))
    };
    let text = manifests(&[server.addr], "", &limits("1m"));
    let dir = Folder::new();
    let file = dir.write("a.yaml", &text);
    let options = Options::driver(driver).arg("--shards").arg("2");
    let node = Node::start_with(configured(options, &file));
    let ask = || HttpClient::connect(node.http[0]).get("/bytes/1").status;
    let statuses = |count: usize| -> Vec<u16> {
        std::thread::scope(|scope| {
            let all: Vec<_> = (0..count).map(|_| scope.spawn(ask)).collect();
            all.into_iter().map(|one| one.join().expect("an answer")).collect()
        })
    };
    assert_eq!(statuses(8), [200; 8]);
    assert_eq!((server.requests(), errors(&node, "overloaded")), (8, 0));
    let refused = statuses(40).into_iter().filter(|status| *status == 503).count() as u64;
    assert!(refused > 0 && errors(&node, "overloaded") == refused, "{refused} refused");
    dir.write("a.yaml", &manifests(&[server.addr], "", &limits("10ms")));
    assert!(reload(&node));
    eventually("a request waits for too long", SOON, || {
        statuses(8);
        errors(&node, "pending_timeout") > 0
    });
}

/// `maxParallelRequests` counts connections of TCP routes, too.
fn connections_are_limited(driver: &str) {
    let server = TcpListener::bind("127.0.0.1:0").expect("listen");
    let (to, at) = (server.local_addr().expect("an address"), free_address());
    let text = manifests(&[to], "", &policy("circuitBreaker: {maxParallelRequests: 1}"));
    let text = text.replace(
        "---\napiVersion: v1\nkind: Service",
        &format!(
            "---\napiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: tcp}}\n\
             spec: {{listeners: [{{name: a, port: {}, protocol: TCP}}]}}\n---\n\
             apiVersion: gateway.networking.k8s.io/v1\nkind: TCPRoute\nmetadata: {{name: a}}\nspec:\n  \
             parentRefs: [{{name: tcp}}]\n  rules: [{{backendRefs: [{{name: test, port: 80}}]}}]\n---\n\
             apiVersion: v1\nkind: Service",
            at.port()
        ),
    );
    let dir = Folder::new();
    let file = dir.write("a.yaml", &text);
    let _node = Node::start_with(configured(Options::driver(driver), &file));
    let is_reset_within = |limit: Duration, mut stream: &TcpStream| {
        stream.set_read_timeout(Some(limit)).expect("a limit");
        let error = stream.read(&mut [0]).expect_err("nobody sends anything");
        error.kind() == std::io::ErrorKind::ConnectionReset
    };
    // The reset can arrive before `connect` returns.
    let is_rejected_within = |limit: Duration| match TcpStream::connect(at) {
        Ok(stream) => is_reset_within(limit, &stream),
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => true,
        Err(error) => panic!("connect: {error}"),
    };
    const A_WHILE: Duration = Duration::from_millis(300);
    let first = TcpStream::connect(at).expect("connect");
    let accepted = server.accept().expect("a connection");
    assert!(!is_reset_within(A_WHILE, &first));
    assert!(is_rejected_within(SOON * BUSY));
    drop((first, accepted));
    eventually("there is room again", SOON, || !is_rejected_within(A_WHILE));
}

on_any_driver!(
    consistent_hashing_pins_a_key_to_a_backend,
    faster_backends_get_more_requests,
    a_failing_service_opens_the_circuit_breaker,
    #[ignore = "ci: slow"]
    requests_wait_for_a_busy_service,
    connections_are_limited,
);
