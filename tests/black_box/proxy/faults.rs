//! Faults under load: reloads, invalid configurations, backends that die and return, and shutdown.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use support::http_client::{HttpClient, content, difference};
use support::http_load::{Done, Load, request};
use support::http_node::{
    Folder, configured, counter, errors, expect_files_back, manifests, open_files, proxy, proxy_on,
    reload,
};
use support::http_peers;
use support::http_server::{Line, ScriptRequest, Upstream, site};
use support::{Node, Options, comes_about, eventually, tools};

const NO_PAUSE: Duration = Duration::ZERO;

/// Starts a node with `text` as its configuration file.
fn of_file(driver: &str, shards: u16, dir: &Folder, text: &str) -> Node {
    let file = dir.write("config.yaml", text);
    let options = Options::driver(driver).arg("--shards").arg(shards.to_string());
    Node::start_with(configured(options, &file))
}

/// Alternates two configurations a hundred times under load. No request fails, and the last
/// configuration takes effect.
fn a_hundred_reloads(driver: &str) {
    let one = http_peers::node("one", 0, Duration::from_secs(5));
    let two = http_peers::node("two", 0, Duration::from_secs(5));
    let dir = Folder::new();
    let texts = [&one, &two].map(|server| manifests(&[server.addr], "", ""));
    let node = of_file(driver, 2, &dir, &texts[0]);
    let files = open_files(&node);
    let paths = ["/bytes/100", "/bytes/50000", "/chunked/20000", "/slow/3/10"];
    let load = Load::start(node.http[0], 8, &paths, NO_PAUSE);
    load.wait_for(50);
    for n in 1..=100 {
        dir.write("config.yaml", &texts[n % 2]);
        assert!(reload(&node), "reload {n}");
    }
    dir.write("config.yaml", &texts[1]);
    assert!(reload(&node));
    load.wait_for(450); // with the first 50, the 500 that are expected below
    let done = load.stop();
    done.expect_no_failures(500);
    assert!(done.servers["one"] > 20 && done.servers["two"] > 20, "{:?}", done.servers);
    let mut after = Done::default();
    for _ in 0..50 {
        request(&mut HttpClient::connect(node.http[0]), "/bytes/10", &mut after)
            .expect("an answer");
    }
    assert_eq!(after.servers.keys().collect::<Vec<_>>(), ["two"], "the last one rules");
    assert_eq!(counter(&node, "corelane_http_errors_total", &[]), 0);
    drop((one, two));
    expect_files_back(&node, files);
}

/// An invalid file changes nothing, and the error gives its position and the expected value.
fn an_invalid_configuration_is_rejected_entirely(driver: &str) {
    let upstream = Upstream::start();
    let dir = Folder::new();
    let good = manifests(&[upstream.addr], "", "");
    let node = of_file(driver, 2, &dir, &good);
    let load = Load::start(node.http[0], 4, &["/bytes/100"], NO_PAUSE);
    let file = dir.path("config.yaml").display().to_string();
    for (wrong, line, column, parts) in [
        (good.replace("backendRefs", "backendRef"), 7, 5, ["backendRef", "backendRefs"]),
        (good.replace("port: 80}]}", "port: eighty}]}"), 12, 0, ["eighty", "65535"]),
        (good.replace("{name: test, port: 80}", "{name: tset, port: 80}"), 7, 0, ["tset", "test"]),
        (format!("{good}---\n{{"), 0, 0, ["config.yaml", ""]),
        ("# nothing yet\n".into(), 0, 0, ["config.yaml", "no document"]),
    ] {
        assert_ne!(wrong, good, "{parts:?}");
        dir.write("config.yaml", &wrong);
        let log = node.output().len();
        assert!(!reload(&node), "{parts:?} is refused");
        let log = node.output()[log..].to_owned();
        for part in parts {
            assert!(log.contains(part), "{part}: {log}");
        }
        if line > 0 {
            let place = format!("{file}:{line}:");
            let at = log.find(&place).unwrap_or_else(|| panic!("{place} is not in: {log}"));
            let found: String =
                log[at + place.len()..].chars().take_while(char::is_ascii_digit).collect();
            assert!(column == 0 || found == column.to_string(), "column {found}: {log}");
            assert!(!found.is_empty(), "a column: {log}");
        }
    }
    // A pipe without a writer reads as an empty file, and does not block the reload.
    let path = dir.path("config.yaml");
    std::fs::remove_file(&path).expect("take it away");
    tools::must(Command::new("mkfifo").arg(&path), Duration::from_secs(5));
    assert!(!reload(&node), "a pipe is refused");
    load.wait_for(100);
    load.stop().expect_no_failures(100);
    dir.write("config.yaml", &good);
    assert!(reload(&node), "a right one is taken again");
    assert_eq!(counter(&node, "corelane_config_generation", &[]), 2);
}

/// Kills one of two backends under load and restarts it. Only responses in progress may fail, and
/// the restarted backend must get traffic again.
fn a_server_is_killed(driver: &str) {
    for shards in [1, 2] {
        let mut one = http_peers::node("one", 0, Duration::from_secs(5));
        let two = http_peers::node("two", 0, Duration::from_secs(5));
        let node = proxy_on(driver, shards, &[one.addr, two.addr]);
        let paths = ["/bytes/100", "/chunked/3000", "/slow/5/1000"];
        let load = Load::start(node.http[0], 8, &paths, Duration::from_millis(1));
        load.wait_for(100);
        // The other server can answer all of those requests while this one is descheduled.
        let mut probes = Done::default();
        eventually("the first server gets requests", Duration::from_secs(10), || {
            let mut web = HttpClient::connect(node.http[0]);
            request(&mut web, "/bytes/10", &mut probes).expect("a response");
            probes.servers.get("one").is_some_and(|count| *count > 10)
        });
        one.kill();
        load.wait_for(300);
        one = http_peers::node("again", one.addr.port(), Duration::from_secs(5));
        load.wait_for(300);
        let done = load.stop();
        // A response that has already started cannot be retried, so it may be truncated.
        let broken = errors(&node, "truncated");
        assert!(done.failed <= broken, "{:?} beside {broken} aborted", done.reported);
        assert!(done.servers["two"] > 100, "{:?}", done.servers);
        if shards == 2 {
            serves_again(&node, "again");
        }
        drop((one, two));
    }
}

/// Waits until the backend `name` gets requests again after its ejection.
#[track_caller]
fn serves_again(node: &Node, name: &str) {
    let mut done = Done::default();
    eventually(&format!("{name} serves again"), Duration::from_secs(15), || {
        request(&mut HttpClient::connect(node.http[0]), "/bytes/10", &mut done).expect("an answer");
        done.servers.contains_key(name)
    });
}

/// While all backends are down, requests get 502 or 503 with a cause. Service resumes as soon as
/// one returns.
fn all_servers_are_down(driver: &str) {
    let upstream = Upstream::start();
    let addr = upstream.addr;
    let node = proxy(driver, &[addr]);
    let mut web = HttpClient::connect(node.http[0]);
    assert_eq!(web.get("/bytes/10").status, 200);
    drop(upstream);
    for n in 0..30 {
        let response = web.get("/bytes/10");
        assert!(matches!(response.status, 502 | 503), "{n}: {}", response.head);
        let body: serde_json::Value = serde_json::from_slice(&response.body).expect("JSON");
        let causes = ["connect_failed", "upstream_closed", "upstream_reset", "no_endpoint"];
        let cause = body["type"].as_str().and_then(|t| t.strip_prefix("urn:corelane:"));
        assert!(cause.is_some_and(|cause| causes.contains(&cause)), "{body}");
        assert_eq!(body["status"], response.status);
        assert_eq!(body["request_id"].as_str(), response.field("x-request-id"));
    }
    let upstream = Upstream::with(addr, site);
    assert_eq!(web.get("/bytes/10").status, 200, "it is back at once: there is no other");
    drop(upstream);
}

/// A reload closes the connections to removed backends: idle ones at once, and busy ones after
/// their response.
fn connections_to_removed_backends_are_closed(driver: &str) {
    let (old, new) = (Upstream::start(), Upstream::start());
    let dir = Folder::new();
    let node = of_file(driver, 2, &dir, &manifests(&[old.addr], "", ""));
    // A hundred concurrent requests leave as many idle backend connections.
    let mut clients: Vec<HttpClient> =
        (0..100).map(|_| HttpClient::connect(node.http[0])).collect();
    for web in &mut clients {
        web.send("GET /slow/300/10 HTTP/1.1\r\nHost: a\r\n\r\n");
    }
    assert!(clients.iter_mut().all(|web| web.response().status == 200));
    let mut busy = HttpClient::connect(node.http[0]);
    busy.send("GET /slow/6000/10 HTTP/1.1\r\nHost: a\r\n\r\n");
    eventually("it is under way", Duration::from_secs(3), || old.requests() == 101);
    assert!(old.open() > 50, "{} are open", old.open());
    dir.write("config.yaml", &manifests(&[new.addr], "", ""));
    assert!(reload(&node));
    eventually("the idle ones are closed", Duration::from_secs(5), || old.open() == 1);
    assert_eq!(busy.response().status, 200);
    eventually("and then the busy one", Duration::from_secs(5), || old.open() == 0);
    let served = old.requests();
    assert!(clients.iter_mut().all(|web| web.get("/bytes/10").status == 200));
    assert_eq!(old.requests(), served);
}

/// Slow or misbehaving clients cannot cause a backend to be ejected.
fn clients_cannot_eject(driver: &str) {
    let server = Upstream::with("127.0.0.1:0".parse().expect("an address"), |line, request| {
        match request.target.as_str() {
            // The backend gives up on a slow client, or switches protocols before the body is
            // complete.
            "/gives-up" => {
                std::thread::sleep(Duration::from_millis(2_600));
                Ok(false)
            }
            "/switches" => {
                let head = "HTTP/1.1 101 S\r\nUpgrade: x\r\nConnection: Upgrade\r\n\r\n";
                line.write(head)?;
                line.until_closed()
            }
            "/takes" => line.until_closed(),
            // A body that took time to compute would make the server the slow side.
            "/large" => {
                let part = vec![b'x'; 100_000];
                line.head("Content-Length: 30000000\r\n")?;
                (0..300).try_for_each(|_| line.write(&part)).map(|()| true)
            }
            _ => site(line, request),
        }
    });
    let dir = Folder::new();
    let timeouts = ["request: 2s", "backendRequest: 2s", "request: 10s"];
    for timeout in timeouts {
        let rule = format!("    timeouts: {{{timeout}}}\n");
        let node = of_file(driver, 1, &dir, &manifests(&[server.addr], &rule, ""));
        let mut clients = Vec::new();
        for path in ["/takes", "/gives-up", "/switches", "/large"] {
            for _ in 0..8 {
                let mut web = HttpClient::connect(node.http[0]);
                match path {
                    "/large" => web.send(format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n")),
                    _ => web.send(format!(
                        "POST {path} HTTP/1.1\r\nHost: a\r\nUpgrade: x\r\nConnection: Upgrade\r\n\
                         Content-Length: 100\r\n\r\nabc"
                    )),
                }
                clients.push(web);
            }
        }
        eventually("the switches are refused", Duration::from_secs(10), || {
            errors(&node, "early_switch") >= 8
        });
        std::thread::sleep(Duration::from_millis(3_300));
        assert_eq!(counter(&node, "corelane_http_ejections_total", &[]), 0, "{timeout}");
        assert_eq!(errors(&node, "early_switch"), 8, "{timeout}");
        drop(clients);
        assert_eq!(HttpClient::connect(node.http[0]).get("/bytes/10").status, 200);
    }
}

/// A backend that fails five times in a row is ejected for ten seconds, and then tried again.
fn a_failing_backend_is_ejected(driver: &str) {
    let bad = Upstream::with("127.0.0.1:0".parse().expect("an address"), |line, request| {
        if request.target == "/well" {
            return site(line, request);
        }
        line.write("HTTP/1.1 503 No\r\nContent-Length: 0\r\nX-Server: bad\r\n\r\n").map(|()| true)
    });
    let good = Upstream::start();
    let node = proxy_on(driver, 2, &[bad.addr, good.addr]);
    let ask = || HttpClient::connect(node.http[0]).get("/bytes/10").status;
    let mut start = Instant::now();
    eventually("it is ejected", Duration::from_secs(10), || {
        start = Instant::now();
        ask();
        counter(&node, "corelane_http_ejections_total", &[]) == 1
    });
    let before = bad.requests();
    while start.elapsed() < Duration::from_secs(8) {
        assert_eq!(ask(), 200, "{:?} after it was ejected", start.elapsed());
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(bad.requests(), before, "it gets nothing");
    eventually("it is tried again", Duration::from_secs(5), || {
        ask();
        bad.requests() > before
    });
    let took = start.elapsed();
    assert!(took >= Duration::from_millis(9_500), "after {took:?}");
    // On probation, a single failure ejects the backend again.
    eventually("it is ejected again", Duration::from_secs(5), || {
        ask();
        counter(&node, "corelane_http_ejections_total", &[]) == 2
    });
    assert!(bad.requests() <= before + 2, "{} more failures", bad.requests() - before);
}

/// A handler that responds to `/held/PATH` once the file `PATH` exists.
fn holding(line: &mut Line, request: &ScriptRequest) -> std::io::Result<bool> {
    let Some(file) = request.target.strip_prefix("/held") else { return site(line, request) };
    comes_about(Duration::from_secs(30), || Path::new(file).exists());
    let target = "/slow/500/70000".to_owned();
    site(
        line,
        &ScriptRequest { method: request.method.clone(), target, head: request.head.clone() },
    )
}

/// On SIGTERM under load, accepted requests complete, new connections are refused, and the exit
/// status is 0.
fn shutdown_under_load(driver: &str) {
    for shards in [1, 2] {
        let upstream = Upstream::with(SocketAddr::from(([127, 0, 0, 1], 0)), holding);
        let dir = Folder::new();
        let mut node = proxy_on(driver, shards, &[upstream.addr]);
        let addr = node.http[0];
        let mut slow: Vec<HttpClient> = (0..20).map(|_| HttpClient::connect(addr)).collect();
        for web in &mut slow {
            let file = dir.path("released");
            web.send(format!("GET /held{} HTTP/1.1\r\nHost: a\r\n\r\n", file.display()));
        }
        eventually("all are under way", Duration::from_secs(10), || upstream.requests() == 20);
        let load = Load::start(addr, 6, &["/slow/1/1000", "/chunked/30000"], NO_PAUSE);
        load.wait_for(200);
        node.signal(Signal::TERM);
        eventually("the port is closed", Duration::from_secs(5), || {
            HttpClient::try_connect(addr).is_err()
        });
        dir.write("released", "");
        for web in &mut slow {
            let response = web.response();
            assert_eq!((response.status, response.body.len()), (200, 70_000), "{}", response.head);
            assert!(response.closes(), "the last answer says so: {}", response.head);
        }
        assert_eq!(node.wait(Duration::from_secs(10)).code(), Some(0));
        let done = load.stop();
        let cut: Vec<_> = done.reported.iter().filter(|reason| !is_refusal(reason)).collect();
        assert!(cut.is_empty(), "{cut:?} of {} good ones", done.good);
        assert_eq!(upstream.requests(), done.good + 20, "what went to the server was answered");
        assert!(HttpClient::try_connect(addr).is_err());
    }
}

/// On SIGTERM, an upload and a tunnel run to completion while idle clients are closed.
fn shutdown_during_uploads(driver: &str) {
    let upstream = Upstream::start();
    let mut node = proxy_on(driver, 2, &[upstream.addr]);
    let addr = node.http[0];
    let mut idle = HttpClient::connect(addr);
    assert_eq!(idle.get("/bytes/1").status, 200);
    let mut tunnel = HttpClient::connect(addr);
    tunnel.send("GET /upgrade HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n");
    assert_eq!(tunnel.response().status, 101);
    let body = content("upload", 300_000);
    let mut upload = HttpClient::connect(addr);
    upload.send("POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 300000\r\n\r\n");
    upload.send(&body[..100_000]);
    eventually("all are there", Duration::from_secs(5), || upstream.requests() == 3);
    node.signal(Signal::TERM);
    assert_eq!(idle.until_closed(Duration::from_secs(5)), b"");
    eventually("the port is closed", Duration::from_secs(5), || {
        HttpClient::try_connect(addr).is_err()
    });
    node.signal(Signal::HUP);
    eventually("SIGHUP comes too late", Duration::from_secs(5), || {
        node.output().contains("SIGHUP: the node is ending")
    });
    for part in body[100_000..].chunks(50_000) {
        std::thread::sleep(Duration::from_millis(100)); // a slow upload
        upload.send(part);
    }
    let response = upload.response();
    assert_eq!((response.status, difference(&body, &response.body)), (200, None));
    tunnel.send("still here");
    assert_eq!(tunnel.take(10).expect("an echo"), b"still here");
    drop(tunnel);
    assert_eq!(node.wait(Duration::from_secs(10)).code(), Some(0));
}

/// Returns whether a load error means that the node never accepted the request: it had exited or
/// had closed the idle connection.
fn is_refusal(reason: &str) -> bool {
    let gone = ["Connection refused", "unexpected end of file", "reset by peer", "Broken pipe"];
    // A request that arrives while the listener is closing gets a 503.
    let expected_parts = ["HTTP/1.1 503 ", "Connection: close", "Retry-After: "];
    gone.iter().any(|part| reason.contains(part))
        || expected_parts.iter().all(|part| reason.contains(part))
}

/// Up to a hundred 1xx responses are forwarded. More than that result in a 502.
fn a_flood_of_interim_responses(driver: &str) {
    let server = Upstream::with("127.0.0.1:0".parse().expect("an address"), |line, request| {
        let count = request.target[1..].parse().expect("a number");
        for _ in 0..count {
            line.write("HTTP/1.1 103 Early Hints\r\nLink: </x.css>\r\n\r\n")?;
        }
        line.write("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").map(|()| true)
    });
    let node = proxy_on(driver, 1, &[server.addr]);
    for (count, last) in [(100, "HTTP/1.1 200 OK"), (101, "HTTP/1.1 502 Bad Gateway")] {
        let mut web = HttpClient::connect(node.http[0]);
        web.send(format!("GET /{count} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"));
        let message = web.until_closed(Duration::from_secs(10));
        let message = String::from_utf8_lossy(&message);
        assert_eq!(message.matches("HTTP/1.1 103 ").count(), 100, "{message}");
        assert!(message.contains(last), "{count}: {message}");
    }
    assert_eq!(errors(&node, "bad_response"), 1);
}

/// A route without endpoints responds with 503 until a reload adds one.
fn a_route_without_endpoints(driver: &str) {
    let dir = Folder::new();
    let node = of_file(driver, 1, &dir, &manifests(&[], "", ""));
    let response = HttpClient::connect(node.http[0]).get("/");
    assert_eq!(response.status, 503, "{}", response.head);
    assert!(response.text().contains("urn:corelane:no_endpoint"), "{}", response.text());
    let upstream = Upstream::start();
    let addr: SocketAddr = upstream.addr;
    dir.write("config.yaml", &manifests(&[addr], "", ""));
    assert!(reload(&node));
    assert_eq!(HttpClient::connect(node.http[0]).get("/bytes/4").status, 200);
}

on_each_driver!(
    #[ignore = "all: slow, needs Node.js"]
    a_hundred_reloads,
    #[ignore = "ci: slow"]
    an_invalid_configuration_is_rejected_entirely,
    #[ignore = "ci: needs Node.js"]
    a_server_is_killed,
    all_servers_are_down,
    connections_to_removed_backends_are_closed,
    #[ignore = "ci: slow"]
    clients_cannot_eject,
    #[ignore = "ci: slow"]
    a_failing_backend_is_ejected,
    #[ignore = "ci: slow"]
    shutdown_under_load,
    shutdown_during_uploads,
    a_route_without_endpoints,
    a_flood_of_interim_responses,
);
