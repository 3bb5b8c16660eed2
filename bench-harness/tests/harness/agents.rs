//! A load that is divided among agents.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::channel;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use serde_json::Value;

use super::support::{LONG_TIMEOUT, OK, Recorder, bench, error_of, file, run, serve, web};

const TOKEN: &str = "--token=secret";
const DEADLINE: Duration = Duration::from_secs(120);

/// A child process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts an agent on a free port, and returns it with its address.
fn agent() -> (Process, String) {
    let child = bench().args(["agent", "--listen=0", TOKEN]).stdout(Stdio::piped()).spawn();
    let (mut agent, mut line) = (Process(child.unwrap()), String::new());
    BufReader::new(agent.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    let address = line.split_whitespace().last().unwrap().to_owned();
    assert!(address.starts_with("127.0.0.1:"), "{line}");
    (agent, address)
}

fn coordinator(args: &[&str]) -> Process {
    let mut command = bench();
    command.args(["run", "--json=-", "--warmup=0", TOKEN, LONG_TIMEOUT]).args(args);
    Process(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap())
}

#[test]
#[ignore = "ci: slow"]
fn agents_send_each_request_of_one_schedule_once() {
    let (server, agents) = (Recorder::start(), [agent(), agent(), agent()]);
    let list = agents.each_ref().map(|(_, address)| address.as_str()).join(",");
    let line = |n| format!("{{\"time\":1.{n:03},\"method\":\"GET\",\"path\":\"/{n:03}\"}}\n");
    let log = file("agents.log", (0..100).map(line).collect::<String>());
    let (_, document) =
        run(&[&server.url, "--replay", &log, "--agents", &list, TOKEN, "-c6", LONG_TIMEOUT]);
    let mut paths = server.paths();
    paths.sort();
    assert_eq!(paths, (0..100).map(|n| format!("/{n:03}")).collect::<Vec<_>>());
    assert_eq!(
        [0, 1, 2].map(|n| document["agents"][n]["requests"].as_u64()),
        [34, 33, 33].map(Some)
    );
    assert_eq!(document["latency"]["requests"], 100);
    assert_eq!(document["server_timing"][0]["requests"], 100);
}

#[test]
fn agents_share_the_sequence_numbers_and_the_rows_of_a_template() {
    let (server, agents) = (Recorder::start(), [agent(), agent()]);
    let list = agents.each_ref().map(|(_, address)| address.as_str()).join(",");
    let (url, data) =
        (format!("{}/{{{{seq}}}}{{{{a}}}}", server.url), file("agents.csv", "a\nx\ny\nz\n"));
    run(&[
        &url,
        "--template",
        "--data",
        &data,
        "--agents",
        &list,
        TOKEN,
        "-n8",
        "-c4",
        "-t2",
        LONG_TIMEOUT,
    ]);
    let mut paths = server.paths();
    paths.sort();
    assert_eq!(paths, ["/0x", "/1y", "/2z", "/3x", "/4y", "/5z", "/6x", "/7y"]);
}

#[test]
fn agents_need_the_token() {
    let output = bench().arg("agent").env_remove("CORELANE_BENCH_TOKEN").output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("need a token"));
    let (server, (_agent, address)) = (Recorder::start(), agent());
    let message = error_of(&[&server.url, "--agents", &address, "--token=other"]);
    assert!(message.contains(&format!("agent {address}: the token is wrong")), "{message}");
    assert_eq!(server.count(""), 0);
}

#[test]
fn a_lost_agent_makes_the_run_invalid_and_keeps_the_other_results() {
    let ((_kept, first), (lost, second)) = (agent(), agent());
    // The server holds its responses until the agent is gone, so the run cannot end before.
    let (gate, (sender, requests)) = (Arc::new(RwLock::new(())), channel());
    let (closed, shared) = (gate.write().unwrap(), gate.clone());
    let server = web(move |_| {
        let _ = sender.send(());
        drop(shared.read().unwrap());
        OK.into()
    });
    let mut run = coordinator(&[
        &format!("http://{server}/"),
        "--agents",
        &format!("{first},{second}"),
        "-n20",
        "-c2",
    ]);
    requests.recv_timeout(DEADLINE).unwrap();
    drop(lost);
    drop(closed);
    let document: Value = serde_json::from_reader(run.0.stdout.take().unwrap()).unwrap();
    assert_eq!(run.0.wait().unwrap().code(), Some(2));
    assert!(document["objections"].to_string().contains(&format!("agent {second} was lost")));
    assert_eq!(document["latency"]["requests"], 10);
}

#[test]
fn an_agent_that_is_paused_while_it_awaits_a_response_is_late() {
    let (agent, address) = agent();
    let pid = Pid::from_child(&agent.0);
    let server = web(move |_| {
        kill_process(pid, Signal::STOP).unwrap();
        waitpid(Some(pid), WaitOptions::UNTRACED).unwrap();
        std::thread::sleep(Duration::from_millis(500));
        kill_process(pid, Signal::CONT).unwrap();
        OK.into()
    });
    let url = format!("http://{server}/");
    let (_, document) = run(&[&url, "--agents", &address, TOKEN, "-n1", "-c1", LONG_TIMEOUT]);
    let objections = document["objections"].to_string();
    assert!(objections.contains(&format!("agent {address} was late")), "{objections}");
}

#[test]
fn an_agent_stops_its_load_when_the_coordinator_is_gone() {
    let ((_agent, address), (sender, events)) = (agent(), channel());
    let server = serve(move |mut stream| {
        while stream.read(&mut [0; 4096]).is_ok_and(|n| n > 0) {
            let _ = sender.send("request");
            let _ = stream.write_all(OK.as_bytes());
        }
        let _ = sender.send("closed");
    });
    let run =
        coordinator(&[&format!("http://{server}/"), "--agents", &address, "-R20", "-d3d", "-c1"]);
    assert_eq!(events.recv_timeout(DEADLINE), Ok("request"));
    drop(run);
    let mut events = std::iter::from_fn(|| events.recv_timeout(DEADLINE).ok()).take(2_000);
    assert!(events.any(|event| event == "closed"));
}

#[test]
#[ignore = "ci: needs network namespaces and iproute2"]
fn agents_in_network_namespaces() {
    let output = Command::new("unshare")
        .args(["--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child"])
        .args(["sh", "-ec", include_str!("namespaces.sh"), "sh"])
        .arg(env!("CARGO_BIN_EXE_corelane-bench"))
        .output()
        .unwrap();
    let document: Value = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr)));
    assert_eq!(document["by_status"][0]["requests"], 90, "{document}");
    assert_eq!([0, 1, 2].map(|n| document["agents"][n]["requests"].as_u64()), [Some(30); 3]);
}
