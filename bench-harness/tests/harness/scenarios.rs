//! Tests of loads read from files with `--targets` and `--replay`.

use super::support::{LONG_TIMEOUT, Recorder, error_of, file, row, run};

#[test]
fn targets_go_to_their_servers_by_weight() {
    let (a, b) = (Recorder::start(), Recorder::start());
    let lines = format!(
        "\u{feff}{{\"url\":\"{}/a\",\"weight\":9,\"name\":\"a\"}}\r\n{{\"method\":\"PUT\",\"url\":\"{}/b\"}}\r\n",
        a.url, b.url
    );
    let (_, document) = run(&["--targets", &file("two.json", lines), "-n300", "-c4", LONG_TIMEOUT]);
    assert_eq!(a.count("GET /a ") + b.count("PUT /b "), 300);
    assert!((15..50).contains(&b.count("")), "{}", b.count(""));
    assert_eq!(row(&document, "by_name", "a")["requests"], a.count(""));
    assert_eq!(row(&document, "by_name", &format!("PUT {}/b", b.url))["requests"], b.count(""));
}

#[test]
fn a_url_on_the_command_line_gets_all_targets() {
    let (server, other) = (Recorder::start(), Recorder::start());
    let targets = file("targets.txt", format!("GET {}/a\r\nX-A: b\r\n\r\n/c\r\n", other.url));
    run(&[
        &server.url,
        "--targets",
        &targets,
        "-n40",
        "-c2",
        "-H",
        "X-All: 1",
        "-HContent-Length: 3",
        "-HTransfer-Encoding: chunked",
        LONG_TIMEOUT,
    ]);
    assert_eq!((server.count("Content-Length"), server.count("Transfer-Encoding")), (0, 0));
    assert_eq!((server.count("X-All: 1"), other.count("")), (40, 0));
    assert!((1..40).contains(&server.count("X-A: b")));
    assert_eq!(server.count("X-A: b"), server.count("GET /a "));
}

#[test]
fn unusable_files_are_rejected_before_the_run() {
    let url = Recorder::start().url;
    for (flag, content, expected) in [
        ("--targets", "/a\n\nGET\n", "line 3: "),
        ("--targets", "POST /a\n@no-such-body\n", "line 2: @no-such-body"),
        ("--targets", "# nothing\n", "no requests"),
        ("--replay", "\nnot a log\n", "line 2: "),
    ] {
        let message = error_of(&[&url, flag, &file("unusable", content)]);
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn a_replay_sends_safe_requests_in_order_and_counts_the_rest() {
    let (server, other) = (Recorder::start(), Recorder::start());
    let line = |second: u32, request: &str, status: u32| {
        format!(
            "::1 - - [01/Mar/2025:00:00:{second:02} +0000] \"{request} HTTP/1.1\" {status} 0\r\n"
        )
    };
    let elsewhere = format!("GET {}/b", other.url);
    let lines = [
        line(9, "GET /missing", 404),
        line(0, "GET /a?x", 200),
        "cut off\n".into(),
        line(1, "DELETE /c", 200),
        line(2, &elsewhere, 200),
    ];
    let log = file("access.log", lines.concat());
    let args = [&server.url, "--replay", &log, "--speed=30", "-c1", LONG_TIMEOUT];
    let (output, document) = run(&args);
    assert_eq!(server.paths(), ["/a?x", "/b", "/missing"]);
    assert!(document["seconds"].as_f64().unwrap() >= 0.3, "{document}");
    assert_eq!((&document["replay"]["skipped"], &document["error_rate"]), (&2.into(), &0.0.into()));
    assert!(String::from_utf8_lossy(&output.stderr).contains("line 3: "));
    run(&[&args[..], &["--unsafe-methods"]].concat());
    assert_eq!((server.count("DELETE /c "), other.count("")), (1, 0));
}

#[test]
fn sequential_targets_are_sent_once_each_to_their_servers() {
    let (a, b) = (Recorder::start(), Recorder::start());
    let line = |n| format!("DELETE {}/{n}\n", if n % 3 == 0 { &a.url } else { &b.url });
    let targets = file("sequential.txt", (0..7).map(line).collect::<String>());
    let load = ["--targets", &targets, "--order=sequential", "-n7", "-c2", LONG_TIMEOUT];
    run(&[&load[..], &["-R100"]].concat());
    run(&[&load[..], &["--closed"]].concat());
    assert_eq!(a.paths(), ["/0", "/3", "/6"].repeat(2));
    assert_eq!(b.paths(), ["/1", "/2", "/4", "/5"].repeat(2));
}

#[test]
fn a_replay_names_other_hosts_and_can_leave_them_out() {
    let server = Recorder::start();
    let line = |(host, path)| {
        format!(r#"{{"ts":1.5,"request":{{"method":"GET","host":"{host}","uri":"{path}"}}}}"#)
    };
    let lines = [("shop.example", "/a"), ("tracker.example", "/pixel")].map(line).join("\n");
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::Write::write_all(&mut gzip, lines.as_bytes()).unwrap();
    let log = file("hosts.log.gz", gzip.finish().unwrap());
    for filter in [&[][..], &["--replay-host=shop.example"]] {
        let (output, _) =
            run(&[&[&server.url, "--replay", &log, "-c1", LONG_TIMEOUT], filter].concat());
        assert!(String::from_utf8_lossy(&output.stderr).contains("tracker.example (1)"));
    }
    assert_eq!(server.paths(), ["/a", "/pixel", "/a"]);
}
