//! Signals end each phase, although the peer that it waits for never responds.

use std::io::Read;
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::support::{LONG_TIMEOUT, bench, file, serve};

/// Ends a test that hangs. It is shorter than the timeouts of the interrupted phases.
const DEADLINE: Duration = Duration::from_secs(100);

/// Runs a command against a silent server, and sends it `signal` once that has received something.
/// Returns the exit code and the output.
fn interrupt(command_line: &str, script: Option<&str>, signal: Signal) -> (Option<i32>, String) {
    let (sender, requests) = channel();
    let server = serve(move |mut stream| {
        while stream.read(&mut [0; 4096]).is_ok_and(|n| n > 0) {
            let _ = sender.send(());
        }
    });
    let command_line = command_line.replace("SERVER", &server.to_string());
    let mut command = bench();
    command.args(command_line.split(' ')).args(["--timeout=1h", "-c1", "--warmup=0"]);
    if let Some(path) = script {
        command.args(["-s", path]);
    }
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let (pid, (sender, exited)) = (Pid::from_child(&child), channel());
    std::thread::spawn(move || sender.send(child.wait_with_output().unwrap()));
    let output = requests.recv_timeout(DEADLINE).and_then(|()| {
        kill_process(pid, signal).unwrap();
        exited.recv_timeout(DEADLINE)
    });
    let Ok(output) = output else {
        kill_process(pid, Signal::KILL).unwrap();
        panic!("{command_line} has not ended");
    };
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
#[ignore = "ci: slow"]
fn a_signal_ends_the_fill_and_the_wait_for_replies() {
    for (command_line, signal) in [
        ("run redis://SERVER --fill", Signal::INT),
        ("run memcached://SERVER --fill", Signal::TERM),
        ("curve redis://SERVER --fill", Signal::TERM),
        ("run redis://SERVER --cluster", Signal::INT),
        ("run http://SERVER/ -n1", Signal::TERM),
        ("run http://SERVER/ --closed -d1h", Signal::INT),
        ("-t1 -R10 -d1h http://SERVER/", Signal::INT),
    ] {
        let (code, output) = interrupt(command_line, None, signal);
        assert!(code == Some(2) && output.contains("interrupted"), "{command_line}: {output}");
    }
}

#[test]
fn a_signal_ends_a_script_that_never_returns() {
    let source = "function request() if sent then os.execute('sleep 1000') end \
                  sent = true return wrk.format() end";
    let script = file("hangs.lua", source);
    let (code, output) = interrupt("run http://SERVER/ -P2 -d1h", Some(&script), Signal::TERM);
    // The signal can arrive before the script's second call.
    assert!(matches!(code, Some(2 | 143)) && output.contains("interrupted"), "{output}");
}

#[test]
#[ignore = "ci: needs Python"]
fn a_hangup_ends_the_servers_of_a_comparison() {
    let (sender, connections) = channel();
    let watcher = serve(move |stream| sender.send(stream).unwrap());
    let server = format!(
        "silent=python3 -c 'import socket
listener = socket.create_server((\"127.0.0.1\", {{port}}))
socket.create_connection((\"127.0.0.1\", {})).recv(1)'",
        watcher.port()
    );

    // The tests themselves may run under `nohup`.
    let mut child = Command::new("env")
        .arg("--default-signal=HUP")
        .arg(bench().get_program())
        .args(["compare", "--no-calls", "--server", &server])
        .args(["http://127.0.0.1:{port}/", "-c1", "-n1", LONG_TIMEOUT])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let mut connection = connections.recv_timeout(DEADLINE).unwrap();

    kill_process(Pid::from_child(&child), Signal::HUP).unwrap();
    assert!(!child.wait().unwrap().success());

    connection.set_read_timeout(Some(DEADLINE)).unwrap();
    assert_eq!(connection.read(&mut [0]).expect("the server still runs"), 0);
}
