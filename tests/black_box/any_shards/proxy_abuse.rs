//! Proxy clients that send too much, too slowly or nothing. Each gets the right response, is
//! counted, and leaks no resources.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::time::{Duration, Instant};

use support::eventually;
use support::http_client::{HttpClient, content, difference};
use support::http_load::request;
use support::http_node::{clear_stage, counter, errors, stage};

/// Returns oversized or malformed HTTP requests as `(description, bytes, expected status)`. Status
/// 0 means that several error statuses are acceptable.
fn heads_and_chunks() -> Vec<(&'static str, Vec<u8>, u16)> {
    let head = |fields: String| format!("GET / HTTP/1.1\r\nHost: a\r\n{fields}\r\n").into_bytes();
    let chunked = |chunks: String| {
        let head = "POST /echo HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
        format!("{head}{chunks}").into_bytes()
    };
    let fields = |n: usize| (0..n).map(|n| format!("X-{n}: v\r\n")).collect::<String>();
    let extensions = |n: usize| "1;extension=value\r\na\r\n".repeat(n);
    vec![
        ("33 KB of fields", head(format!("X: {}\r\n", "v".repeat(33 << 10))), 431),
        ("many fields of 33 KB", head(fields(99).replace("v\r", &("v".repeat(340) + "\r"))), 431),
        ("a head without an end", vec![b'x'; 64 << 10], 0),
        ("101 fields", head(fields(100)), 431),
        ("a long target", format!("GET /{} HTTP/1.1\r\n", "x".repeat(9 << 10)).into(), 414),
        ("extensions of 60 KB", chunked(extensions(4_000)), 400),
        ("an extension of 60 KB", chunked(format!("1;{}\r\n", "e".repeat(60 << 10))), 400),
        ("a size of 17 digits", chunked("1000000000000000a\r\n".into()), 400),
        ("a size of a thousand zeros", chunked(format!("{}1\r\n", "0".repeat(1_000))), 400),
        ("a size without digits", chunked(";\r\n".into()), 400),
        ("a size below zero", chunked("-1\r\n".into()), 400),
        ("trailers of 40 KB", chunked(format!("0\r\nX: {}\r\n", "v".repeat(40 << 10))), 431),
        ("a length of 20 digits", head("Content-Length: 99999999999999999999\r\n".into()), 400),
    ]
}

fn oversized_requests_are_rejected(driver: &str) {
    let (upstream, node, files) = stage(driver);
    for (what, bytes, status) in heads_and_chunks() {
        let refused = || -> u64 {
            [400, 414, 431, 501]
                .map(|s| {
                    counter(&node, "corelane_http_errors_total", &[&format!("status=\"{s}\"")])
                })
                .iter()
                .sum()
        };
        let before = refused();
        let mut web = HttpClient::connect(node.http[0]);
        web.stream.write_all(&bytes).unwrap_or_else(|error| panic!("{what}: {error}"));
        let response = web.try_answer(false).unwrap_or_else(|error| panic!("{what}: {error}"));
        if status == 0 {
            assert!(matches!(response.status, 400 | 414 | 431 | 501), "{what}: {}", response.head);
        } else {
            assert_eq!(response.status, status, "{what}: {}{}", response.head, response.text());
        }
        assert!(response.closes(), "{what}: {}", response.head);
        assert_eq!(web.until_closed(Duration::from_secs(3)), b"", "{what}: and then the end");
        eventually(&format!("{what} is counted"), Duration::from_secs(3), || {
            refused() == before + 1
        });
    }
    // A head just under the limits is accepted: almost 32 KiB in 100 headers, including Host.
    let all = |pad: usize| {
        let fields: String = (0..99).map(|n| format!("X-{n}: {}\r\n", "v".repeat(pad))).collect();
        format!("GET /bytes/3 HTTP/1.1\r\nHost: a\r\n{fields}\r\n")
    };
    let pad = (31 << 10) / 99 - 9;
    let mut web = HttpClient::connect(node.http[0]);
    web.send(all(pad));
    assert_eq!(web.response().status, 200, "a head of {} bytes", all(pad).len());
    drop(web);
    clear_stage(upstream, &node, files);
}

/// A slowly sent request head gets 408 ten seconds after its first byte, regardless of earlier idle
/// time. So does a body below 500 bytes per second, while a slow but steady body succeeds. All
/// cases run concurrently.
fn slow_clients_get_408(driver: &str) {
    let (upstream, node, files) = stage(driver);
    let mut head = HttpClient::connect(node.http[0]);
    let mut body = HttpClient::connect(node.http[0]);
    let mut silent = HttpClient::connect(node.http[0]);
    let mut steady = HttpClient::connect(node.http[0]);
    let addr = node.http[0];
    let late = std::thread::spawn(move || {
        let mut web = HttpClient::connect(addr);
        std::thread::sleep(Duration::from_secs(2)); // idle time does not count towards the head timeout
        let start = Instant::now();
        web.send("GET / HT");
        (web.response().status, start.elapsed().as_secs_f64())
    });
    let post =
        |len: usize| format!("POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: {len}\r\n\r\n");
    body.send(post(100_000));
    silent.send(post(100));
    let content = content("steady", 24_000);
    steady.send(post(content.len()));
    let slow =
        b"GET / HTTP/1.1\r\nX: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
    let mut sent = 0;
    while sent < 24 {
        // Ignore errors: the proxy closes connections that have timed out.
        let _ = head.stream.write_all(&slow[sent..=sent]);
        let _ = body.stream.write_all(&[b'x'; 20]);
        steady.send(&content[sent * 1_000..(sent + 1) * 1_000]);
        sent += 1;
        std::thread::sleep(Duration::from_millis(500));
    }
    for (mut web, what, cause) in
        [(head, "head", "slow_head"), (body, "body", "slow_body"), (silent, "none", "slow_body")]
    {
        let response = web.try_answer(false).unwrap_or_else(|error| panic!("{what}: {error}"));
        assert_eq!(response.status, 408, "{what}: {}", response.head);
        assert!(response.text().contains(cause), "{what}: {}", response.text());
    }
    let response = steady.response();
    assert_eq!(response.status, 200, "2 kB a second: {}{}", response.head, response.text());
    assert_eq!(difference(&content, &response.body), None);
    drop(steady);
    let (status, took) = late.join().expect("the late one");
    assert!(status == 408 && took > 9.5, "{status} after {took} s: it has ten of its own");
    assert_eq!((errors(&node, "slow_head"), errors(&node, "slow_body")), (2, 2));
    clear_stage(upstream, &node, files);
}

/// Ten thousand pipelined requests whose responses are read late. Memory stays bounded, and all
/// responses arrive in order.
fn a_pipeline_without_a_reader(driver: &str) {
    const COUNT: usize = 10_000;
    let (upstream, node, files) = stage(driver);
    let mut warm = HttpClient::connect(node.http[0]);
    assert_eq!(warm.get("/bytes/1000").status, 200);
    let before = node.anonymous_bytes();
    let mut web = HttpClient::connect(node.http[0]);
    let all: String = (0..COUNT)
        .map(|n| format!("GET /bytes/{} HTTP/1.1\r\nHost: a\r\n\r\n", 1_000 + n))
        .collect();
    let mut writer = web.stream.try_clone().expect("a second handle");
    writer.set_write_timeout(None).expect("no limit");
    let sender = std::thread::spawn(move || writer.write_all(all.as_bytes()));
    let mut asked_for = 0;
    eventually("it stops asking", Duration::from_secs(15), || {
        std::thread::sleep(Duration::from_millis(300));
        let now = upstream.requests();
        std::mem::replace(&mut asked_for, now) == now && now > 10
    });
    assert!(asked_for < COUNT as u64 / 2, "{asked_for} were asked for without a reader");
    let grown = node.anonymous_bytes().saturating_sub(before);
    assert!(grown < 8 << 20, "a client that reads nothing costs {grown} bytes");
    assert_eq!(warm.get("/bytes/7").status, 200, "others are served");
    for n in 0..COUNT {
        let response = web.response();
        let len = 1_000 + n;
        assert_eq!(response.status, 200, "answer {n}: {}", response.head);
        assert_eq!(difference(&content(&format!("/bytes/{len}"), len), &response.body), None);
    }
    sender.join().expect("the sender").expect("all was taken");
    drop((web, warm));
    clear_stage(upstream, &node, files);
}

/// Whenever a client disconnects during an exchange, the proxy closes the backend connection.
fn a_disconnect_closes_the_backend_connection(driver: &str) {
    let (upstream, node, files) = stage(driver);
    let large = "/bytes/100000000";
    for (what, request, read, reset) in [
        ("awaiting an answer", "GET /hold HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(), 0, false),
        ("the same, reset", "GET /hold HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(), 0, true),
        (
            "amid an answer that stalls",
            "GET /stall/9000 HTTP/1.1\r\nHost: a\r\n\r\n".into(),
            4_000,
            false,
        ),
        ("amid a long answer", format!("GET {large} HTTP/1.1\r\nHost: a\r\n\r\n"), 100_000, false),
        ("the same, reset", format!("GET {large} HTTP/1.1\r\nHost: a\r\n\r\n"), 100_000, true),
        (
            "amid its own content",
            format!(
                "POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 99999\r\n\r\n{}",
                "x".repeat(50_000)
            ),
            0,
            false,
        ),
        (
            "amid a chunk",
            "POST /hold HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nffff\r\nabc"
                .into(),
            0,
            true,
        ),
        (
            "in a tunnel",
            "GET /upgrade HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n"
                .into(),
            20,
            false,
        ),
    ] {
        let idle = upstream.open();
        let mut web = HttpClient::connect(node.http[0]);
        web.send(&request);
        let mut part = vec![0; read];
        web.stream.read_exact(&mut part).unwrap_or_else(|error| panic!("{what}: {error}"));
        eventually(&format!("{what}: it is there"), Duration::from_secs(5), || {
            upstream.open() > idle || counter(&node, "corelane_http_idle_upstreams", &[]) == 0
        });
        if reset {
            web.reset_on_drop();
        }
        let start = Instant::now();
        drop(web);
        eventually(
            &format!("{what}: the backend connection is closed"),
            Duration::from_secs(4),
            || {
                upstream.open() == counter(&node, "corelane_http_idle_upstreams", &[])
                    && counter(&node, "corelane_http_connections", &["side=\"client\""]) == 0
            },
        );
        println!("{driver}: {what}: {:?}", start.elapsed());
    }
    clear_stage(upstream, &node, files);
}

/// A half-closed client still gets its responses (RFC 9112 section 9.6) if the backend responds
/// promptly.
fn half_closed_clients_are_answered(driver: &str) {
    let (upstream, node, files) = stage(driver);
    eventually("the backend responds within a second", Duration::from_secs(10), || {
        let start = Instant::now();
        let mut web = HttpClient::connect(node.http[0]);
        web.send(
            "GET /bytes/500 HTTP/1.1\r\nHost: a\r\n\r\n\
             GET /slow/20/70000 HTTP/1.1\r\nHost: a\r\n\r\n",
        );
        web.stream.shutdown(Shutdown::Write).expect("half-close");
        for (path, len) in [("/bytes/500", 500), ("/slow/20/70000", 70_000)] {
            let response = match web.try_answer(false) {
                Ok(response) => response,
                // The proxy drops a half-closed client after one second without progress.
                Err(_) if start.elapsed() >= Duration::from_secs(1) => return false,
                Err(error) => panic!("{path}: {error}"),
            };
            assert_eq!(difference(&content(path, len), &response.body), None, "{path}");
        }
        assert_eq!(web.until_closed(Duration::from_secs(3)), b"");
        true
    });
    clear_stage(upstream, &node, files);
}

/// Clients that disconnect before or during a request head are not counted as errors.
fn early_disconnects_are_not_errors(driver: &str) {
    let (upstream, node, files) = stage(driver);
    for round in 0..300 {
        let mut web = HttpClient::connect(node.http[0]);
        match round % 4 {
            0 => {}
            1 => web.send("GET / HTTP/1.1\r\nHo"),
            2 => web.reset_on_drop(),
            _ => {
                let mut done = support::http_load::Done::default();
                request(&mut web, "/bytes/10", &mut done).expect("an answer");
                web.send("\r\n"); // RFC 9112 section 2.2
            }
        }
    }
    eventually("all are gone", Duration::from_secs(5), || {
        counter(&node, "corelane_http_connections", &["side=\"client\""]) == 0
    });
    // No request has been rejected.
    assert_eq!(counter(&node, "corelane_http_errors_total", &["status=\"4"]), 0);
    // RFC 9112 section 2.2: one empty line before a request is ignored, but more are rejected.
    for (before, status) in [("\r\n", 200), ("\r\n\r\n", 400)] {
        let mut web = HttpClient::connect(node.http[0]);
        web.send(format!("{before}GET /bytes/3 HTTP/1.1\r\nHost: a\r\n\r\n"));
        assert_eq!(web.response().status, status, "behind {before:?}");
    }
    clear_stage(upstream, &node, files);
}

on_each_driver!(
    #[ignore = "ci: slow"]
    oversized_requests_are_rejected,
    slow_clients_get_408,
    #[ignore = "ci: slow"]
    a_pipeline_without_a_reader,
    #[ignore = "ci: slow"]
    a_disconnect_closes_the_backend_connection,
    half_closed_clients_are_answered,
    early_disconnects_are_not_errors,
);
