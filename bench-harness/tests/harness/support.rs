//! Mock servers with known faults, and helpers that run `corelane-bench`.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::process::{Command, Output};
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant};

use serde_json::Value;

/// Starts a server that calls `talk` on a new thread for each connection.
pub(crate) fn serve(talk: impl Fn(TcpStream) + Clone + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (stream, talk) = (stream.unwrap(), talk.clone());
            stream.set_nodelay(true).unwrap();
            std::thread::spawn(move || talk(stream));
        }
    });
    address
}

const PING: usize = b"*1\r\n$4\r\nPING\r\n".len();

/// Starts a server that answers each PING with `reply` after `delay`. It stalls while `gate` is
/// write-locked.
pub(crate) fn pong(reply: &'static [u8], delay: Duration, gate: Arc<RwLock<()>>) -> SocketAddr {
    serve(move |mut stream| {
        let (mut buffer, mut left) = (vec![0; 64 << 10], 0);
        while let Ok(n) = stream.read(&mut buffer)
            && n > 0
        {
            std::thread::sleep(delay);
            drop(gate.read().unwrap());
            left += n;
            if stream.write_all(&reply.repeat(left / PING)).is_err() {
                return;
            }
            left %= PING;
        }
    })
}

/// Spawns a thread that write-locks `gate` for `pause` once every `period`.
pub(crate) fn stall(gate: Arc<RwLock<()>>, period: Duration, pause: Duration) {
    std::thread::spawn(move || {
        let start = Instant::now();
        for n in 1..=u32::MAX {
            std::thread::sleep((start + period * n).saturating_duration_since(Instant::now()));
            let _held = gate.write().unwrap();
            std::thread::sleep(pause);
        }
    });
}

/// Starts an HTTP server that passes each request head to `response` and sends back the result.
pub(crate) fn web(response: impl Fn(&str) -> String + Clone + Send + 'static) -> SocketAddr {
    serve(move |mut stream| {
        let (mut seen, mut buffer) = (Vec::new(), vec![0; 4096]);
        while let Ok(n) = stream.read(&mut buffer)
            && n > 0
        {
            seen.extend_from_slice(&buffer[..n]);
            while let Some(end) = seen.windows(4).position(|four| four == b"\r\n\r\n") {
                let head: Vec<u8> = seen.drain(..end + 4).collect();
                let reply = response(std::str::from_utf8(&head).unwrap());
                if stream.write_all(reply.as_bytes()).is_err() || reply.contains("close") {
                    return;
                }
            }
        }
    })
}

/// An empty response with status 200.
pub(crate) const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
/// A `--timeout` option that is long enough not to expire when a busy test machine stalls.
pub(crate) const LONG_TIMEOUT: &str = "--timeout=2m";

/// An HTTP server that keeps the request heads. It responds with 404 to paths that contain
/// `missing`, and sends `Server-Timing`.
pub(crate) struct Recorder {
    pub(crate) url: String,
    heads: Arc<Mutex<Vec<String>>>,
}

impl Recorder {
    pub(crate) fn start() -> Self {
        let heads = Arc::new(Mutex::new(Vec::new()));
        let seen = heads.clone();
        let address = web(move |head| {
            seen.lock().unwrap().push(head.to_owned());
            let status = if head.contains("missing") { 404 } else { 200 };
            format!(
                "HTTP/1.1 {status} X\r\nServer-Timing: db;dur=12, hit\r\nContent-Length: 0\r\n\r\n"
            )
        });
        Self { url: format!("http://{address}"), heads }
    }

    /// The number of request heads that contain `text`.
    pub(crate) fn count(&self, text: &str) -> u64 {
        self.heads.lock().unwrap().iter().filter(|head| head.contains(text)).count() as u64
    }

    /// The requested paths, in the order of their arrival.
    pub(crate) fn paths(&self) -> Vec<String> {
        let path = |head: &String| head.split(' ').nth(1).unwrap().to_owned();
        self.heads.lock().unwrap().iter().map(path).collect()
    }
}

/// Writes a temporary file, and returns its path.
pub(crate) fn file(name: &str, content: impl AsRef<[u8]>) -> String {
    let name = format!("{}-{name}", std::process::id());
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR"));
    std::fs::create_dir_all(dir).unwrap();
    let path = dir.join(name);
    std::fs::write(&path, content).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Returns the row called `name` from the given table of a run's JSON result.
#[track_caller]
pub(crate) fn row<'a>(document: &'a Value, table: &str, name: &str) -> &'a Value {
    let row = document[table].as_array().unwrap().iter().find(|row| row["name"] == name);
    row.unwrap_or_else(|| panic!("no {name} in {}", document[table]))
}

/// Runs `corelane-bench run` with `args`, expects exit status 1, and returns the message.
#[track_caller]
pub(crate) fn error_of(args: &[&str]) -> String {
    let output = bench().arg("run").args(args).output().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{message}");
    message
}

pub(crate) fn bench() -> Command {
    Command::new(env!("CARGO_BIN_EXE_corelane-bench"))
}

/// Runs `corelane-bench run` with `args`. Returns its output and the parsed JSON result.
pub(crate) fn run(args: &[&str]) -> (Output, Value) {
    let output = bench().args(["run", "--json", "-"]).args(args).output().unwrap();
    let document = serde_json::from_slice(&output.stdout).unwrap_or_else(|error| {
        panic!("{error}: {}", String::from_utf8_lossy(&output.stderr));
    });
    (output, document)
}

/// Runs a check that counts the requests of a one-second open-loop run, and retries it after a
/// suspected machine stall.
///
/// The load generator drops requests that are still unsent a second after its schedule ends, so a
/// failed check that took that long may be the machine's fault.
pub(crate) fn unless_paused(check: impl Fn()) {
    for attempt in 1.. {
        let began = Instant::now();
        let Err(panic) = catch_unwind(AssertUnwindSafe(&check)) else { return };
        if began.elapsed() < Duration::from_secs(2) || attempt == 3 {
            resume_unwind(panic);
        }
    }
}

/// Returns a quantile, in microseconds, from the section named `of` in a run's JSON result.
pub(crate) fn us(document: &Value, of: &str, quantile: &str) -> f64 {
    document[of][format!("{quantile}_us")].as_f64().unwrap()
}

/// Returns the number of replies received within the measurement window.
pub(crate) fn answered(document: &Value) -> u64 {
    let value = |name: &str| document[name].as_f64().unwrap();
    (value("requests_per_second") * value("seconds")).round() as u64
}
