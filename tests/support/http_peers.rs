//! Third-party HTTP servers and clients: nginx, HAProxy, Envoy, Node.js, Python and Chromium.
//!
//! Each runs in a child process that is killed on drop.

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

use super::http_node::Folder;
use super::peer::free_address;
use super::{eventually, root, tools};

/// Maximum time for a server to start listening.
const START: Duration = Duration::from_secs(60);

/// A child process that is killed on drop.
pub struct Process {
    child: Child,
    pub addr: SocketAddr,
    lines: Arc<Mutex<Vec<String>>>,
    _folder: Option<Folder>,
}

impl Process {
    /// Kills the whole process group with SIGKILL, to simulate a crash.
    pub fn kill(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.wait();
    }

    /// Returns the lines written to stdout so far.
    pub fn lines(&self) -> Vec<String> {
        self.lines.lock().expect("lines").clone()
    }

    /// Waits for an output line with the prefix `begin` and returns the rest of the line.
    #[track_caller]
    pub fn line(&self, begin: &str, limit: Duration) -> String {
        let mut found = None;
        eventually(&format!("it says {begin:?}"), limit, || {
            found = self.lines().iter().find_map(|l| l.strip_prefix(begin).map(str::to_owned));
            found.is_some()
        });
        found.expect("found")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

fn spawn(command: &mut Command, dir: Option<Folder>) -> Process {
    let displayed = format!("{command:?}");
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .process_group(0)
        .spawn()
        .unwrap_or_else(|error| panic!("{displayed}: {error}; ./test setup installs it"));
    let lines: Arc<Mutex<Vec<String>>> = Arc::default();
    let out = BufReader::new(child.stdout.take().expect("piped"));
    let kept = lines.clone();
    std::thread::spawn(move || {
        out.lines().map_while(Result::ok).for_each(|line| kept.lock().expect("lines").push(line));
    });
    let addr = "127.0.0.1:0".parse().expect("an address");
    Process { child, addr, lines, _folder: dir }
}

/// Starts a server process, and reads its listening port from its output.
fn telling(command: &mut Command) -> Process {
    let mut process = spawn(command, None);
    let port = process.line("listening ", START);
    process.addr.set_port(port.parse().expect("a port"));
    process
}

/// Starts a server on a free port, using the command that `configure` builds for that address.
fn start_peer(name: &str, configure: impl Fn(SocketAddr, &Folder) -> Command) -> Process {
    // Retry with a new port if another process takes this one first.
    for _ in 0..5 {
        let addr = free_address();
        let dir = Folder::new();
        let mut process = spawn(&mut configure(addr, &dir), Some(dir));
        process.addr = addr;
        let mut gone = false;
        eventually(&format!("{name} listens"), START, || {
            gone = process.child.try_wait().expect("wait").is_some();
            gone || TcpStream::connect(addr).is_ok()
        });
        if !gone {
            return process;
        }
    }
    panic!("{name} does not start on any of five free ports");
}

fn script(name: &str) -> String {
    let dir = root().join("tests/clients");
    dir.join(name).display().to_string()
}

/// Starts the Node.js server `name` on `port` (0 for a free one), with the idle timeout
/// `keep_alive`.
pub fn node(name: &str, port: u16, keep_alive: Duration) -> Process {
    let mut command = Command::new("node");
    command.env("NODE_PATH", tools::node_modules()).arg(script("server.js"));
    command.args([&port.to_string(), name, &keep_alive.as_millis().to_string()]);
    telling(&mut command)
}

/// Opens `url` in headless Chromium, which runs until the result is dropped.
pub fn chromium(url: &str) -> Process {
    chromium_with(url, &["--disable-quic"])
}

/// Like [`chromium`], with QUIC and further `flags`.
pub fn chromium_with(url: &str, flags: &[&str]) -> Process {
    let profile = Folder::new();
    let mut command = Command::new("chromium");
    command.args(["--headless", "--no-sandbox", "--disable-gpu"]).args(flags);
    command.args(["--no-first-run", "--disable-background-networking", "--disable-sync"]);
    command.args(["--disable-component-update", "--disable-dev-shm-usage"]);
    command.arg("--remote-debugging-port=0"); // keeps the browser running
    command.arg(format!("--user-data-dir={}", profile.path("profile").display()));
    command.arg(url).stderr(Stdio::null());
    spawn(&mut command, Some(profile))
}

/// Starts the Python server for the given HTTP version.
pub fn python(version: &str) -> Process {
    telling(Command::new(tools::python()).arg(script("server.py")).arg(version))
}

/// Serves the directory `files` with Python's `http.server`.
pub fn python_files(files: &Path) -> Process {
    start_peer("http.server", |addr, _| {
        let mut command = Command::new(tools::python());
        command.args(["-m", "http.server", &addr.port().to_string(), "--bind", "127.0.0.1"]);
        command.arg("--directory").arg(files).stderr(Stdio::null());
        command
    })
}

/// Starts nginx with short-lived keep-alive connections. It serves `files` under /files (plain),
/// /gzip (compressed) and /sub (chunked), closes without a response on /drop, and proxies all other
/// paths to `behind`.
pub fn nginx(files: &Path, behind: SocketAddr) -> Process {
    start_peer("nginx", |addr, dir| {
        let here = dir.0.display();
        let files = files.display();
        let config = format!(
            "daemon off; master_process off; pid {here}/pid; error_log {here}/errors;\n\
             events {{ worker_connections 1024; }}\n\
             http {{ access_log off; default_type text/plain; client_max_body_size 100m;\n\
             client_body_temp_path {here}/body; proxy_temp_path {here}/proxy;\n\
             fastcgi_temp_path {here}/fcgi; uwsgi_temp_path {here}/uwsgi; scgi_temp_path {here}/scgi;\n\
             keepalive_requests 7; keepalive_timeout 300ms;\n\
             server {{ listen {addr}; server_name _;\n\
             location /files/ {{ alias {files}/; }}\n\
             location /gzip/ {{ alias {files}/; gzip on; gzip_types *; gzip_min_length 1;\n\
             gzip_proxied any; }}\n\
             location /sub/ {{ alias {files}/; sub_filter 'zzzz' 'yyyy'; sub_filter_types *; }}\n\
             location = /drop {{ return 444; }}\n\
             location / {{ proxy_pass http://{behind}; proxy_http_version 1.1;\n\
             proxy_set_header Connection ''; proxy_request_buffering off; }} }} }}\n"
        );
        let file = dir.write("nginx.conf", &config);
        let mut command = Command::new("nginx");
        command.arg("-c").arg(file).arg("-e").arg(dir.path("errors"));
        command
    })
}

/// Starts HAProxy in front of the backend `behind`, with the idle timeout `keep_alive`.
pub fn haproxy(behind: SocketAddr, keep_alive: Duration) -> Process {
    start_peer("haproxy", |addr, dir| {
        let config = format!(
            "global\n  maxconn 1000\ndefaults\n  mode http\n  timeout connect 2s\n  timeout client 5s\n  \
             timeout server 5s\n  timeout http-keep-alive {}ms\nfrontend front\n  bind {addr}\n  \
             default_backend back\nbackend back\n  server one {behind}\n",
            keep_alive.as_millis()
        );
        let file = dir.write("haproxy.cfg", &config);
        let mut command = Command::new("haproxy");
        command.args(["-db", "-q", "-f"]).arg(file);
        command
    })
}

/// Starts Envoy in front of `backend`, for HTTP/1.1 and HTTP/2 clients. It replaces a client's
/// connection after 50 requests. With `rls`, it checks the limit `per-user`, keyed by the header
/// `x-user`, against the rate limit service at that address.
pub fn envoy(backend: SocketAddr, rls: Option<SocketAddr>) -> Process {
    start_peer("envoy", |addr, dir| {
        let config = include_str!("envoy.yaml")
            .replace("LISTEN_PORT", &addr.port().to_string())
            .replace("BACKEND_PORT", &backend.port().to_string())
            .replace("RLS_PORT", &rls.unwrap_or(backend).port().to_string())
            .replace("RLS_DISABLED", &rls.is_none().to_string());
        let mut command = Command::new(tools::envoy());
        command.args(["--disable-hot-restart", "--concurrency", "1", "--log-level", "error", "-c"]);
        command.arg(dir.write("envoy.yaml", &config));
        command
    })
}
