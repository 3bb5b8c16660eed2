//! Tests of `corelane-bench compare` and `floor`.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use super::support::{LONG_TIMEOUT, bench, run};

/// The command of a Python test server that sends a fixed response after 0.5 ms of CPU work per
/// request.
const BUSY: &str = "python3 -c 'import socketserver, sys, time
class Talk(socketserver.BaseRequestHandler):
    def handle(self):
        while (data := self.request.recv(65536)):
            end = time.thread_time() + 0.0005 * data.count(b\"\\r\\n\\r\\n\")
            while time.thread_time() < end: pass
            self.request.sendall(b\"HTTP/1.1 200 OK\\r\\nContent-Length: 0\\r\\n\\r\\n\" * data.count(b\"\\r\\n\\r\\n\"))
class Server(socketserver.ThreadingTCPServer):
    daemon_threads = True
Server((\"127.0.0.1\", {port}), Talk).serve_forever()'";

#[test]
#[ignore = "ci: needs Python"]
fn busy_server_uses_more_cpu_than_floor() {
    assert_busy_server_costs_more(&["-d", "300ms", LONG_TIMEOUT]);
}

#[test]
#[ignore = "ci: needs Python"]
fn servers_that_take_turns_keep_their_own_cpu_time() {
    assert_busy_server_costs_more(&["-d", "600ms", "--cpu-only", "--turn", "100ms", LONG_TIMEOUT]);
}

fn assert_busy_server_costs_more(options: &[&str]) {
    let output = bench()
        .args(["compare", "--rounds", "2", "--repeats", "0", "--no-calls", "--server"])
        .arg("floor={bench} floor http --port {port} --body-bytes 0")
        .arg("--server")
        .arg(format!("busy={BUSY}"))
        .args(["http://127.0.0.1:{port}/", "-c", "2"])
        .args(options)
        .output()
        .unwrap();
    let (text, message) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    // A busy machine may invalidate the runs, but it does not change their CPU time.
    assert!(matches!(output.status.code(), Some(0 | 2)), "{message}");
    let cell = |name: &str, column: usize| {
        let line = text.lines().find(|line| line.starts_with(name));
        let line = line.unwrap_or_else(|| panic!("{name} in\n{text}{message}"));
        line.split_whitespace().nth(column).unwrap().parse::<f64>().unwrap()
    };

    let floor = cell("floor ", 1);
    let busy = cell("busy ", 1);
    assert!(floor > 0.0 && busy >= 500.0, "{text}");
    assert!(busy > 3.0 * floor, "{text}");
    assert!(text.contains("floor again"), "{text}");

    // One core allows 2,000. A load that ignored its turns would report up to three times as many.
    let requests_per_second = cell("busy ", 3);
    assert!(requests_per_second < 2_500.0, "{text}");
}

#[test]
fn turns_need_a_closed_loop_with_a_duration() {
    for (options, message) in [
        ("--turn=50ms", "--cpu-only"),
        ("--turn=50ms --cpu-only -R100", "needs a closed loop"),
        ("--turn=50ms --cpu-only -n100", "--turn needs a duration"),
        ("--turn=0 --cpu-only", "expected 10ms to 250ms"),
    ] {
        let output = bench()
            .args(["compare", "--no-calls", "--server=unused=false", "http://127.0.0.1:{port}/"])
            .args(options.split(' '))
            .output()
            .unwrap();

        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && stderr.contains(message), "{options}: {stderr}");
    }
}

/// The eight runs open 400 connections in all.
#[test]
#[ignore = "ci: slow"]
fn runs_release_their_descriptors() {
    let output = Command::new("sh")
        .args(["-c", "ulimit -n 200; exec \"$@\"", "sh"])
        .arg(bench().get_program())
        .args(["compare", "--rounds", "4", "--repeats", "0", "--no-calls", "--server"])
        .arg("floor={bench} floor http --port {port}")
        .args(["http://127.0.0.1:{port}/", "-c", "50", "-d", "300ms", "--warmup", "0"])
        .arg(LONG_TIMEOUT)
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    // A busy machine may invalidate the runs.
    assert!(matches!(output.status.code(), Some(0 | 2)), "{stderr}");
}

#[test]
fn startup_failure_shows_server_output() {
    let output = bench()
        .args(["compare", "--no-calls", "--server", "broken=sh -c \"echo out of luck; exit 3\""])
        .arg("redis://127.0.0.1:{port}")
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("broken exited") && stderr.contains("out of luck"), "{stderr}");
}

#[test]
#[ignore = "ci: needs Python"]
fn a_server_that_exits_during_a_run_is_named() {
    let server = "crash=python3 -c 'import os, socket
listener = socket.create_server((\"127.0.0.1\", {port}))
while not (client := listener.accept()[0]).recv(1): pass
print(\"out of luck\", flush=True)
os._exit(7)'";

    let output = bench()
        .args(["compare", "--no-calls", "--repeats=0", "--server", server])
        .args(["http://127.0.0.1:{port}/", "-c1", "-n100", "-T1s"])
        .output()
        .unwrap();

    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("crash exited during the run (exit status: 7)"), "{stderr}");
    assert!(stderr.contains("out of luck"), "{stderr}");
}

#[test]
#[ignore = "ci: slow"]
fn peers_fails_fast_without_corelane() {
    let directory = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("alone");
    std::fs::create_dir_all(&directory).unwrap();
    let program = directory.join(format!("corelane-bench-{}", std::process::id()));
    std::fs::hard_link(env!("CARGO_BIN_EXE_corelane-bench"), &program).unwrap();
    let output = Command::new(&program).arg("peers").env("PATH", "").output();
    std::fs::remove_file(&program).unwrap();
    let output = output.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(
        stderr.contains("cargo build --release") && stderr.contains("--program corelane="),
        "{stderr}"
    );
    assert_eq!(output.stdout, b"", "nothing is measured");
}

#[test]
fn null_servers_answer_the_load() {
    for (args, scheme, load) in [
        (
            &["resp", "--value-bytes", "64"][..],
            "redis",
            &["--fill", "--keys", "100", "-P", "8"][..],
        ),
        (&["http"], "http", &["--verify"]),
    ] {
        let mut floor = bench().arg("floor").args(args).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(floor.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let url = format!("{scheme}://{}", line.trim().strip_prefix("listening on ").unwrap());
        // A closed loop sends nothing if its thread is descheduled for the whole duration.
        let closed = ["--closed", "-c", "4", "-d", "1500ms", "--warmup", "0"];
        let (_, document) = run(&[&[url.as_str()], &closed[..], load].concat());
        floor.kill().unwrap();
        floor.wait().unwrap();
        assert!(document["latency"]["requests"].as_u64().unwrap() > 0, "{scheme}");
        assert_eq!(document["wrong"].as_object().unwrap().len(), 0, "{scheme}: {document}");
        assert_eq!(document["unanswered"], 0, "{scheme}");
    }
}
