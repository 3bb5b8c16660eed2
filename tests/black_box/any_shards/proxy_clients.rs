//! The proxy with real HTTP clients: curl, wrk, httpx, Node's fetch, `ws` and Chromium.

use std::fs;
use std::process::Command;
use std::time::Duration;

use support::http_client::content;
use support::http_node::{Folder, counter, errors, expect_files_back, open_files, proxy};
use support::http_server::Upstream;
use support::{Node, eventually, http_peers, root, tools};

/// Timeout for one client program.
const LIMIT: Duration = Duration::from_secs(60);

fn script(name: &str) -> String {
    let dir = root().join("tests/clients");
    dir.join(name).to_str().expect("a path in UTF-8").to_owned()
}

/// A proxy with its backend, a scratch directory, and the proxy's initial file descriptor count.
struct Stage {
    upstream: Upstream,
    node: Node,
    dir: Folder,
    files: usize,
}

impl Stage {
    fn new(driver: &str) -> Self {
        let upstream = Upstream::start();
        let node = proxy(driver, &[upstream.addr]);
        let files = open_files(&node);
        Self { upstream, node, dir: Folder::new(), files }
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.node.http[0])
    }

    /// Runs curl and returns its stdout and its verbose log.
    #[track_caller]
    fn curl(&self, args: &[&str], path: &str) -> (Vec<u8>, String) {
        let mut command = Command::new("curl");
        command.args(["-sS", "-v", "--max-time", "40"]).args(args).arg(self.url(path));
        let output = tools::run(&mut command, LIMIT);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "curl {args:?} {path}: {}\n{stderr}", output.status);
        (output.stdout, stderr)
    }

    /// Asserts that no proxy errors occurred and no file descriptors leaked.
    #[track_caller]
    fn end(self) {
        self.upstream.expect_no_complaints();
        assert_eq!(counter(&self.node, "corelane_http_errors_total", &["status=\"5"]), 0);
        assert_eq!(errors(&self.node, "truncated"), 0);
        drop(self.upstream);
        expect_files_back(&self.node, self.files);
    }
}

fn curl_gets_and_sends(driver: &str) {
    let stage = Stage::new(driver);
    for path in ["/bytes/0", "/bytes/70000", "/chunked/300000", "/close/50000", "/trailers/5000"] {
        let len = path.rsplit('/').next().and_then(|n| n.parse().ok()).expect("a length");
        for version in ["--http1.1", "--http1.0"] {
            let (got, _) = stage.curl(&[version], path);
            assert!(got == content(path, len), "{version} {path}: {} bytes", got.len());
        }
    }
    let (got, _) = stage.curl(&["-d", "a=b&c=d"], "/echo");
    assert_eq!(got, b"a=b&c=d");
    let (head, message) = stage.curl(&["-I"], "/bytes/12345");
    assert!(String::from_utf8_lossy(&head).contains("Content-Length: 12345"), "{message}");
    let big = content("big", 10 << 20);
    let file = stage.dir.path("big");
    fs::write(&file, &big).expect("write");
    let from = format!("@{}", file.display());
    // Without the 100 Continue, curl would wait 30 s before sending the body.
    let expecting =
        ["-H", "Expect: 100-continue", "--expect100-timeout", "30", "--data-binary", &from];
    let (got, message) = stage.curl(&expecting, "/echo");
    assert!(got == big && message.contains("< HTTP/1.1 100 Continue"), "{} {message}", got.len());
    let (got, message) = stage.curl(&["-T", &file.display().to_string()], "/echo");
    assert!(got == big, "{message}");
    let piped = format!("cat {} | curl -sS -T - {}", file.display(), stage.url("/echo"));
    let output = tools::run(Command::new("bash").args(["-c", &piped]), LIMIT);
    assert!(output.stdout == big, "{}", String::from_utf8_lossy(&output.stderr));
    stage.end();
}

fn curl_keeps_its_connection(driver: &str) {
    let stage = Stage::new(driver);
    let (one, two) = (stage.url("/bytes/5"), stage.url("/chunked/5"));
    let format = "%{num_connects} %{http_code}\n";
    let mut command = Command::new("curl");
    command.args(["-sS", "-w", format, "-o", "/dev/null", "-o", "/dev/null", &one, &two]);
    assert_eq!(tools::must(&mut command, LIMIT), "1 200\n0 200\n");
    // HTTP/1.0 with keep-alive, too (RFC 9112 appendix C.2.2).
    let mut command = Command::new("curl");
    command.args(["-sS", "--http1.0", "-H", "Connection: keep-alive", "-w", format]);
    command.args(["-o", "/dev/null", "-o", "/dev/null", &one, &one]);
    assert_eq!(tools::must(&mut command, LIMIT), "1 200\n0 200\n");
    // Trailers are forwarded to clients that send `TE: trailers` (RFC 9110 section 6.5.1).
    let taking = ["--raw", "-i", "-H", "TE: trailers", "-H", "Connection: TE"];
    let (got, _) = stage.curl(&taking, "/trailers/10");
    assert!(got.ends_with(b"\r\n0\r\nX-Sum: 42\r\n\r\n"), "{}", String::from_utf8_lossy(&got));
    let (got, message) = stage.curl(&["-i"], "/status/404");
    assert!(got.starts_with(b"HTTP/1.1 404 "), "{message}");
    stage.end();
}

fn curl_upgrades(driver: &str) {
    let stage = Stage::new(driver);
    let upgrading = ["-i", "-N", "-H", "Connection: Upgrade", "-H", "Upgrade: echo"];
    let args = ["--max-time", "5"].iter().chain(&upgrading);
    let mut command = Command::new("curl");
    // curl runs until the server closes or `--max-time` expires (exit code 28).
    command.arg("-sS").args(args).arg(stage.url("/upgrade"));
    let output = tools::run(&mut command, LIMIT);
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(stdout.starts_with("HTTP/1.1 101 "), "{output:?}");
    assert!(stdout.to_lowercase().contains("upgrade: echo"), "{stdout}");
    assert_eq!(counter(&stage.node, "corelane_http_tunnels_total", &[]), 1);
    stage.end();
}

/// Runs wrk, asserts that it reports no errors, and returns its request count.
#[track_caller]
fn wrk(args: &[&str], url: &str) -> u64 {
    let mut command = Command::new("wrk");
    let text = tools::must(command.args(["-t", "2", "-d", "2s"]).args(args).arg(url), LIMIT);
    assert!(!text.contains("Socket errors") && !text.contains("Non-2xx"), "{text}");
    let line = text.lines().find(|line| line.contains(" requests in ")).expect("a sum");
    line.trim().split(' ').next().and_then(|n| n.parse().ok()).expect("a number")
}

fn wrk_loads_it(driver: &str) {
    let stage = Stage::new(driver);
    let url = stage.url("/bytes/100");
    let single = wrk(&["-c", "40"], &url);
    let long = wrk(&["-c", "10"], &stage.url("/chunked/100000"));
    let lua = stage.dir.write(
        "pipeline.lua",
        "init = function(args)\n  local all = {}\n  for n = 1, 16 do all[n] = wrk.format('GET', \
         '/bytes/' .. n) end\n  requests = table.concat(all)\nend\n\
         request = function() return requests end\n",
    );
    let pipelined = wrk(&["-c", "20", "-s", &lua.display().to_string()], &url);
    println!("{driver}: {single} single, {long} long, {pipelined} pipelined");
    assert!(single > 1_000 && long > 100 && pipelined > 1_000);
    let counted = counter(&stage.node, "corelane_http_requests_total", &[]);
    assert!(counted >= single + long + pipelined, "{counted} are counted");
    stage.end();
}

fn httpx_works(driver: &str) {
    let stage = Stage::new(driver);
    let mut command = Command::new(tools::python());
    let text = tools::must(command.arg(script("httpx_client.py")).arg(stage.url("")), LIMIT);
    assert_eq!(text.matches("ok ").count(), 4, "{text}");
    stage.end();
}

fn node_fetch_works(driver: &str) {
    let stage = Stage::new(driver);
    let mut command = Command::new("node");
    let text = tools::must(command.arg(script("fetch.js")).arg(stage.url("")), LIMIT);
    assert_eq!(text, "ok\n");
    eventually("what it has left is let go", Duration::from_secs(10), || {
        counter(&stage.node, "corelane_http_connections", &["side=\"client\""]) == 0
    });
    stage.end();
}

fn websockets_pass(driver: &str) {
    let server = http_peers::node("ws", 0, Duration::from_secs(5));
    let node = proxy(driver, &[server.addr]);
    let files = open_files(&node);
    let mut command = Command::new("node");
    command.env("NODE_PATH", tools::node_modules()).arg(script("websocket.js"));
    let text = tools::must(command.arg(node.http[0].to_string()), LIMIT);
    assert_eq!(text, "ok\n");
    assert_eq!(counter(&node, "corelane_http_tunnels_total", &[]), 52);
    drop(server);
    expect_files_back(&node, files);
}

fn chromium_shows_a_page(driver: &str) {
    let server = http_peers::node("page", 0, Duration::from_secs(5));
    let node = proxy(driver, &[server.addr]);
    let browser = http_peers::chromium(&format!("http://{}/", node.http[0]));
    let reported = server.line("report ", LIMIT);
    let reported: serde_json::Value = serde_json::from_str(&reported).expect("JSON");
    let expected = serde_json::json!({
        "image": 16, "style": "rgb(1, 2, 3)", "parts": 30, "echo": true,
        "message": "over a socket", "socket": 4001,
    });
    assert_eq!(reported, expected);
    drop(browser);
    assert_eq!(counter(&node, "corelane_http_errors_total", &["status=\"5"]), 0);
}

on_each_driver!(
    #[ignore = "ci: slow"]
    curl_gets_and_sends,
    curl_keeps_its_connection,
    curl_upgrades,
    #[ignore = "ci: needs wrk"]
    wrk_loads_it,
    #[ignore = "ci: needs Python"]
    httpx_works,
    #[ignore = "ci: needs Node.js"]
    node_fetch_works,
    #[ignore = "ci: needs Node.js"]
    websockets_pass,
    #[ignore = "ci: needs Node.js"]
    chromium_shows_a_page,
);
