//! `corelane-bench run` against servers with known faults.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;
use std::sync::{Arc, RwLock, mpsc};
use std::time::{Duration, Instant};

use super::support::{answered, bench, pong, run, serve, stall, us, web};

const MS: Duration = Duration::from_millis(1);

fn free() -> Arc<RwLock<()>> {
    Arc::new(RwLock::new(()))
}

#[test]
fn stalls_are_not_hidden_by_coordinated_omission() {
    let gate = free();
    let server = pong(b"+PONG\r\n", Duration::ZERO, gate.clone()).to_string();
    stall(gate, 500 * MS, 100 * MS);
    let args = ["--mix", "ping", "--rate", "1000", "--duration", "3", "--connections", "8"];
    for driver in driver::test_support::kernel_drivers().into_iter().map(|it| it.name()) {
        let (_, document) = run(&[&args[..], &["--driver", driver, "--target", &server]].concat());
        assert_eq!(document["latency"]["requests"], 3_000, "{driver}");
        assert_eq!(document["driver"], driver);
        // A fifth of the requests fall into a stall and wait 50 ms on average, so a tenth wait
        // longer than that. A closed loop would send only 8 of the 100 requests due in each stall.
        let (p90, max) = (us(&document, "latency", "p90"), us(&document, "latency", "max"));
        assert!(p90 >= 40_000.0, "{driver}: p90 {p90} us");
        assert!(max >= 90_000.0, "{driver}: the first waits 100 ms: {max} us");
    }
}

#[test]
fn measures_fixed_server_delay() {
    let url = format!("redis://{}", pong(b"+PONG\r\n", 50 * MS, free()));
    // More connections than requests in 50 ms, so that none waits for another.
    let (_, document) = run(&[&url, "--mix", "ping", "-R", "100", "-d", "1s", "-c", "50"]);
    assert_eq!(document["latency"]["requests"], 100);
    // A sleep lasts at least as long as requested, and longer on a busy machine.
    let p50 = us(&document, "latency", "p50");
    assert!((50_000.0..1_000_000.0).contains(&p50), "{p50}");
    let slices = document["over_time"].as_array().unwrap();
    assert_eq!(slices.len(), 10);
    assert!(slices.iter().all(|slice| slice["requests"] == 10), "{slices:?}");
}

#[test]
fn errors_and_missing_answers_make_a_run_invalid() {
    let errors = format!("redis://{}", pong(b"-OOM no\r\n", Duration::ZERO, free()));
    let (output, document) =
        run(&[&errors, "--mix", "ping", "--duration", "2", "--warmup", "2.5", "-R", "100"]);
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(document["valid"], false);
    assert!(String::from_utf8_lossy(&output.stderr).contains("replies were errors"));
    assert_eq!(document["latency"]["requests"], 200, "not those of the warm-up");
    // Replies count by arrival time, so some of the 250 warmup replies may be included.
    let answered = answered(&document);
    assert!((1..400).contains(&answered), "{document}");
    assert_eq!(document["wrong"]["error OOM"], answered, "{document}");
    let silent = format!("redis://{}", pong(b"", Duration::ZERO, free()));
    let args = ["--mix", "ping", "-d", "0.2", "--warmup", "0", "-R", "50", "--timeout", "1s"];
    let (output, document) = run(&[&[silent.as_str()], &args[..]].concat());
    assert_eq!(output.status.code(), Some(2));
    let warnings = document["objections"].to_string();
    assert!(warnings.contains("10 requests were never answered"), "{warnings}");
    // Unanswered requests are recorded with the time they waited.
    assert_eq!(document["latency"]["requests"], 10);
    assert!(us(&document, "latency", "p50") >= 800_000.0, "{document}");
}

#[test]
fn requests_without_a_free_connection_count_from_when_they_were_due() {
    // One connection and 20 ms a request: 50 a second at most, of 200.
    let slow = web(|_| {
        std::thread::sleep(20 * MS);
        "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".into()
    });
    let url = format!("http://{slow}/");
    let (output, document) = run(&[&url, "-R", "200", "-c", "1", "-d", "2s", "--warmup", "0"]);
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(document["latency"]["requests"], 400, "the whole plan counts");
    let unsent = document["unsent"].as_u64().unwrap();
    assert!(unsent >= 250, "3 s are enough for 150 requests: {unsent} unsent");
    assert!(document["objections"].to_string().contains("no connection was free"));
    // The last ones that were sent have waited for most of a run.
    assert!(us(&document, "latency", "p50") > 1_000_000.0, "{document}");
}

#[test]
#[ignore = "ci: slow"]
fn web_requests_have_paths_by_weight_headers_and_statuses() {
    let server = web(|head| {
        assert!(head.contains("\r\nX-Test: yes\r\n"), "{head}");
        let status = if head.starts_with("GET /good ") { "200 OK" } else { "404 Not Found" };
        // The server closes the connection after `/last`.
        let last = if head.starts_with("GET /last ") { "Connection: close\r\n" } else { "" };
        format!("HTTP/1.1 {status}\r\n{last}Content-Length: 3\r\n\r\nabc")
    });
    let url = format!("http://{server}/");
    // Only responses within the duration count, so it must be long compared with a stall.
    let args = ["-R", "125", "-c", "5", "-d", "4s", "--warmup", "0", "-H", "X-Test: yes"];
    let paths = ["--path", "8=/good", "--path", "1=/bad", "--path", "/last"];
    let (output, document) = run(&[&[url.as_str()], &args[..], &paths].concat());
    assert_eq!(output.status.code(), Some(2));
    let wrong = document["wrong"]["status 404"].as_u64().unwrap();
    assert!((50..=150).contains(&wrong), "a fifth of 500: {wrong}");
    let errors = &document["socket_errors"];
    assert_eq!((&errors["read"], &document["unanswered"]), (&0.into(), &0.into()), "{errors}");
}

#[test]
fn the_report_reads_like_wrk2s() {
    let server = web(|_| "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc".into());
    let output = bench()
        .args(["run", "-t1", "-c8", "-d1s", "-R300", "-L", "--timeout", "2s"])
        .arg(format!("http://{server}/a"))
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    for line in [
        &format!("Running 1.00s test @ http://{server}/a"),
        "  1 threads and 8 connections",
        "  Latency Distribution (HdrHistogram - Recorded Latency)",
        " 50.000%",
        " 99.900%",
        "100.000%",
        "  Detailed Percentile spectrum:",
        "Requests/sec: ",
        "Transfer/sec: ",
    ] {
        assert!(text.lines().any(|seen| seen.starts_with(line)), "{line} in\n{text}");
    }
    assert!(!text.contains("Socket errors"), "{text}");
    let expected_verdict = if output.status.success() { "\nVALID\n" } else { "\nINVALID: " };
    assert!(text.contains(expected_verdict), "{text}");
}

#[test]
fn interrupted_run_reports_partial_results() {
    const REQUESTS: u32 = 400;
    let (sender, received) = mpsc::channel();
    let server = web(move |_| {
        let _ = sender.send(());
        "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".into()
    });
    let spawned_at = Instant::now();
    let mut child = bench()
        .args(["run", "-R", "200", "-d", "10m", "--warmup", "0", "--json", "-"])
        .arg(format!("http://{server}/"))
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    for _ in 0..REQUESTS {
        received.recv_timeout(Duration::from_secs(60)).unwrap();
    }
    let pid = rustix::process::Pid::from_child(&child);
    // Twice, as `timeout` does.
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    let mut text = String::new();
    child.stdout.take().unwrap().read_to_string(&mut text).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(2));
    let document: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(document["partial"], true);
    let requests = document["latency"]["requests"].as_u64().unwrap() as f64;
    let seconds = document["seconds"].as_f64().unwrap();
    // A descheduled load thread sends fewer requests than the rate predicts.
    assert!((f64::from(REQUESTS)..=200.0 * seconds + 40.0).contains(&requests), "{document}");
    assert!(seconds <= spawned_at.elapsed().as_secs_f64(), "{document}");
}

#[test]
fn requests_count_although_the_harness_is_paused_past_the_end() {
    let (sender, received) = mpsc::channel();
    let server = web(move |_| {
        let _ = sender.send(());
        "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".into()
    });
    let child = bench()
        .args(["run", "-R", "50", "-c", "2", "-d", "2s", "--warmup", "0", "--json", "-"])
        .arg(format!("http://{server}/"))
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    // A busy machine may cause the pause by itself, before five requests were sent.
    let _ = (0..5).try_for_each(|_| received.recv_timeout(Duration::from_secs(20)));
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::STOP).unwrap();
    std::thread::sleep(3_200 * MS);
    rustix::process::kill_process(pid, rustix::process::Signal::CONT).unwrap();
    let output = child.wait_with_output().unwrap();
    let document: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(document["latency"]["requests"], 100, "{document}");
    // All requests arrive only if this thread was too late to pause the run.
    if received.try_iter().count() < 90 {
        assert_eq!(output.status.code(), Some(2), "{document}");
        assert_eq!(document["valid"], false);
    }
}

#[test]
fn closed_stdout_exits_without_panic() {
    let (reader, mut writer) = std::io::pipe().unwrap();
    drop(reader);
    // The child of another test can hold the read end until it execs.
    while writer.write_all(b"x").is_ok() {
        std::thread::sleep(10 * MS);
    }
    let output = bench()
        .args(["run", "-d", "0.1", "--warmup", "0", "-R", "100"])
        .arg(format!("http://{}/", web(|_| "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".into())))
        .stdout(writer)
        .output()
        .unwrap();
    let signal = std::os::unix::process::ExitStatusExt::signal(&output.status);
    assert_eq!(signal, Some(rustix::process::Signal::PIPE.as_raw()));
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
}

#[test]
fn fatal_errors_are_one_line() {
    let text = serve(|mut stream| {
        let _ = stream.read(&mut [0; 4096]);
        let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
    });
    // The port of a client refuses connections, and no listener can take it meanwhile.
    let client = TcpStream::connect(text).unwrap();
    let closed = client.local_addr().unwrap();
    for (target, args, expected) in [
        (closed, &["--duration", "1"][..], "refused"),
        (text, &["--duration", "1"], "not a RESP reply"),
        (closed, &["--duration", "-1"], "--duration"),
        (closed, &["--rate", "0"], "--rate"),
        (closed, &["--mix", "flushall=1"], "--mix"),
        (closed, &["--disturb", "KEYS *", "--disturb-prepare", "x"], "--disturb-prepare"),
        (closed, &["--scenario", "/no/such.yaml"], "/no/such.yaml"),
        (closed, &["--json", "/no/such/a.json"], "--json /no/such/a.json"),
    ] {
        let output =
            bench().args(["run", "--target", &target.to_string()]).args(args).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{args:?}: {stderr}");
        assert!(stderr.contains(expected), "{args:?}: {stderr}");
        assert_eq!(stderr.lines().count(), 1, "{args:?}: {stderr}");
    }
}

#[test]
fn a_disturbance_shows_in_the_windows_it_belongs_to() {
    let server = pong(b"+PONG\r\n", Duration::ZERO, free()).to_string();
    // This server never stalls, so both windows should be complete and similar.
    let args = ["--mix", "ping", "--rate", "500", "--duration", "0.3"];
    // The last window stays empty if the load thread is descheduled when the run stops.
    let disturb = ["--disturb", "PING", "--disturb-times", "6", "--target", &server];
    let (output, document) = run(&[&args[..], &disturb].concat());
    assert!(output.status.code() == Some(0) || document["valid"] == false);
    for (window, about) in [("latency", 900), ("disturbed", 300)] {
        let requests = document[window]["requests"].as_u64().unwrap();
        assert!(requests >= about * 4 / 5, "{window}: {requests} of at least {about}");
    }
    assert!(document["p99_ratio"].as_f64().unwrap() > 0.0);
    // The run reports its actual length, not the 30-minute limit for disturbances.
    assert!(document["seconds"].as_f64().unwrap() < 1_700.0, "{document}");
    assert_eq!(document["answers_ms"].as_array().unwrap().len(), 6);
}
