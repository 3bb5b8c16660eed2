//! A search with a pause of the load generator, and with a stall of the server.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use serde_json::Value;

use super::support::{LONG_TIMEOUT, OK, bench, unless_paused, us, web};

const FAULT: Duration = Duration::from_millis(500);

/// Returns the first run of a search, in which the server calls `fault` before its tenth response.
fn first_run(limit: &str, fault: fn(Pid)) -> Value {
    let (pid, requests) = (Arc::new(OnceLock::new()), Arc::new(AtomicU32::new(0)));
    let shared_pid = pid.clone();
    let server = web(move |_| {
        if requests.fetch_add(1, Ordering::Relaxed) == 9 {
            fault(*shared_pid.wait());
        }
        OK.into()
    });
    let mut command = bench();
    command.args(["curve", "--json=-", "-R50", "-c1", "-d2s", "--warmup=0", LONG_TIMEOUT, limit]);
    command.arg(format!("http://{server}/")).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let pid = *pid.get_or_init(|| Pid::from_child(&child));
    let mut rows = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(rows.any(|row| row.trim_start().starts_with("50 ")));
    kill_process(pid, Signal::INT).unwrap();
    let mut json = String::new();
    child.stdout.take().unwrap().read_to_string(&mut json).unwrap();
    child.wait().unwrap();
    serde_json::from_str::<Value>(&json).unwrap()[0].take()
}

#[test]
#[ignore = "ci: slow"]
fn a_pause_of_the_load_is_reported_and_repeated() {
    unless_paused(|| {
        let run = first_run("--p99=1h", |pid| {
            kill_process(pid, Signal::STOP).unwrap();
            waitpid(Some(pid), WaitOptions::UNTRACED).unwrap();
            std::thread::sleep(FAULT);
            kill_process(pid, Signal::CONT).unwrap();
        });
        let mut repeats = run["repeated_intervals"].as_array().unwrap().iter();
        assert!(repeats.any(|repeat| repeat["pause_ms"].as_f64().unwrap() > 490.0), "{run}");
        assert_eq!(run["latency"]["requests"], 100, "{run}");
    });
}

#[test]
fn a_stall_of_the_server_stays_in_the_result() {
    unless_paused(|| {
        let run = first_run("--p99=10ms", |_| std::thread::sleep(3 * FAULT));
        assert!(us(&run, "latency", "max") >= 1_490_000.0, "{run}");
    });
}
