//! Misbehaving servers are counted by kind and do not end a run, and a full disk loses no report.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;

use super::support::{LONG_TIMEOUT, OK, Recorder, bench, file, run, serve, web};

#[test]
fn a_408_on_an_idle_connection_is_counted() {
    // The first connection gets the only request, and responds once the idle one has been replaced.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let (mut busy, mut idle) = (listener.accept().unwrap().0, listener.accept().unwrap().0);
        assert!(busy.read(&mut [0; 4096]).unwrap() > 0);
        idle.write_all(b"HTTP/1.1 408 Timeout\r\n\r\n").unwrap();
        let _replacement = listener.accept().unwrap();
        busy.write_all(OK.as_bytes()).unwrap();
        let _ = busy.read(&mut [0]);
    });
    let (_, document) = run(&[&url, "-n1", "-c2", LONG_TIMEOUT]);
    assert_eq!(document["protocol_errors"], json!({"status 408 on an idle connection": 1}));
    assert_eq!(document["error_rate"], 0.0, "{document}");
}

#[test]
fn folded_headers_and_trailing_line_endings_are_accepted() {
    let server = web(|_| "HTTP/1.1 200 OK\r\nA: b\r\n c\r\nContent-Length: 1\r\n\r\nx\r\n".into());
    let (_, document) = run(&[&format!("http://{server}/"), "-n20", "-c2", LONG_TIMEOUT]);
    assert_eq!(document["by_status"][0]["requests"], 20, "{document}");
    assert_eq!(document["error_rate"], 0.0, "{document}");
}

#[test]
fn malformed_responses_are_counted_by_kind() {
    let served = Arc::new(AtomicUsize::new(0));
    let server = web(move |_| match served.fetch_add(1, Ordering::Relaxed) % 3 {
        0 => "garbage\r\n\r\n".into(),
        1 => "HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n".into(),
        _ => OK.into(),
    });
    let (output, document) = run(&[&format!("http://{server}/"), "-n12", "-c1", LONG_TIMEOUT]);
    let expected =
        json!({"the response is not HTTP/1.1": 4, "invalid Content-Length in an HTTP response": 4});
    assert_eq!((output.status.code(), &document["wrong"]), (Some(2), &expected));
    assert_eq!(document["by_name"][0]["errors"], 8);
}

#[test]
fn a_timeout_does_not_end_a_run_of_a_fixed_count() {
    for model in ["--closed", "-R1k"] {
        let served = Arc::new(AtomicUsize::new(0));
        let server = web(move |_| match served.fetch_add(1, Ordering::Relaxed) {
            1 => String::new(),
            _ => OK.into(),
        });
        let (_, document) = run(&[&format!("http://{server}/"), model, "-n5", "-c1", "-T3s"]);
        assert_eq!(document["latency"]["requests"], 5, "{model}: {document}");
        assert_eq!(document["unsent"], 0, "{model}: {document}");
    }
}

#[test]
fn quoted_arguments_are_sent_and_the_error_text_is_shown() {
    const REQUEST: &[u8] = b"*3\r\n$5\r\nRPUSH\r\n$5\r\n{a}:b\r\n$11\r\nhello world\r\n";
    let server = serve(|mut stream| {
        let mut request = [0; REQUEST.len()];
        while stream.read_exact(&mut request).is_ok() && request == REQUEST {
            stream.write_all(b"-ERR the list is full\r\n").unwrap();
        }
    });
    let command = r#"RPUSH {a}:b "hello world""#;
    let (_, document) =
        run(&[&format!("redis://{server}"), "--command", command, "-n5", "-c1", LONG_TIMEOUT]);
    assert_eq!(document["wrong"], json!({"error ERR": 5}));
    assert!(document["objections"].to_string().contains("ERR the list is full"), "{document}");
}

#[test]
fn open_connections_follow_a_new_thread_address() {
    let (first, second) = (Recorder::start(), Recorder::start());
    let port = second.url.rsplit(':').next().unwrap();
    let script =
        format!("function response() wrk.thread.addr = wrk.lookup('127.0.0.1', '{port}')[1] end");
    run(&[&first.url, "-s", &file("move.lua", script), "-n10", "-c1", LONG_TIMEOUT]);
    assert_eq!((first.count(""), second.count("")), (1, 9));
}

#[test]
fn a_full_disk_is_named_and_loses_no_other_report() {
    let (server, html) = (Recorder::start(), file("kept.html", "old"));
    let args = ["run", &server.url, "-n1", "-c1", LONG_TIMEOUT, "--html", &html];
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let output = bench().args(args).arg("--json=/dev/full").stdout(full).output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.contains("--json /dev/full: ") && message.contains("standard output: "));
    let page = std::fs::read(&html).unwrap();
    assert!(page.len() > 4_096);

    let mut limited = std::process::Command::new("sh");
    limited.args(["-c", "trap '' XFSZ; ulimit -f 1; exec \"$@\"", "sh"]).arg(bench().get_program());
    assert_eq!(limited.args(args).output().unwrap().status.code(), Some(1));
    assert!(std::fs::read(&html).unwrap() == page, "the old report was changed");
}
