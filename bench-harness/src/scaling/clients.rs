//! Benchmark clients outside the load engine: Pub/Sub subscribers and BullMQ.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::process::{Command, Stdio};
use std::thread::JoinHandle;
use std::time::Duration;

use shards::time::Nanos;

use super::workloads::CHANNEL;
use crate::interrupt::Interrupt;

const SUBSCRIBERS: usize = 4;
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Connections that subscribe to [`CHANNEL`] and discard its messages until they are dropped.
pub(super) struct Subscribers(Vec<(TcpStream, JoinHandle<()>)>);

impl Subscribers {
    pub(super) fn start(port: u16) -> io::Result<Self> {
        let mut subscribers = Self(Vec::new());
        for _ in 0..SUBSCRIBERS {
            let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
            stream.write_all(format!("SUBSCRIBE {CHANNEL}\r\n").as_bytes())?;
            stream.set_read_timeout(Some(SUBSCRIBE_TIMEOUT))?;
            let mut first = [0];
            stream.read_exact(&mut first)?;
            if first != *b"*" {
                return Err(io::Error::other("the server rejected SUBSCRIBE"));
            }
            stream.set_read_timeout(None)?;
            let mut reader = stream.try_clone()?;
            let thread = std::thread::spawn(move || drop(io::copy(&mut reader, &mut io::sink())));
            subscribers.0.push((stream, thread));
        }
        Ok(subscribers)
    }
}

impl Drop for Subscribers {
    fn drop(&mut self) {
        for (stream, thread) in self.0.drain(..) {
            // If the shutdown fails, the connection is already closed and the thread has ended.
            let _ = stream.shutdown(Shutdown::Both);
            let _ = thread.join();
        }
    }
}

/// Whether Node.js is installed and finds BullMQ, in the current directory or through `NODE_PATH`.
pub(super) fn has_bullmq() -> bool {
    let mut node = Command::new("node");
    node.args(["-e", "require.resolve('bullmq')"]).stderr(Stdio::null());
    node.status().is_ok_and(|status| status.success())
}

/// Runs BullMQ for `duration`, and returns the number of completed jobs, the seconds they took, and
/// the seconds for which the client was busy.
pub(super) fn run_bullmq(port: u16, duration: Nanos) -> io::Result<[f64; 3]> {
    // With `-e`, modules are resolved from the current directory. The script reads its arguments
    // from where they would be after a file name.
    let node = Command::new("node")
        .args(["-e", include_str!("bullmq.cjs"), "bullmq.cjs"])
        .args([u64::from(port), duration.0 / 1_000_000].map(|number| number.to_string()))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let pid = rustix::process::Pid::from_child(&node);
    let output = std::thread::scope(|scope| {
        let (finished, result) = std::sync::mpsc::channel();
        scope.spawn(move || finished.send(node.wait_with_output()));
        loop {
            match result.recv_timeout(POLL_INTERVAL) {
                Ok(output) => return output,
                Err(_) if Interrupt::of_signals().is_set() => {
                    rustix::process::kill_process(pid, rustix::process::Signal::KILL)?;
                    return Err(io::Error::other("interrupted"));
                }
                Err(_) => {}
            }
        }
    })?;
    let text = String::from_utf8_lossy(&output.stdout);
    let numbers: Option<Vec<f64>> =
        text.split_whitespace().map(|number| number.parse().ok()).collect();
    let result = numbers.and_then(|numbers| numbers.try_into().ok());
    result
        .ok_or_else(|| io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}
