//! Helpers that start a node as an HTTP proxy and observe it from outside.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};

use super::http_server::Upstream;
use super::{Node, Options, comes_about, eventually, http, node};

/// Starts a node that proxies to `upstreams`, with the test run's default shard count.
#[track_caller]
pub fn proxy(driver: &str, upstreams: &[SocketAddr]) -> Node {
    Node::start_with(flags(Options::driver(driver), upstreams))
}

/// Starts a proxy for `upstreams` with `shards` shards.
#[track_caller]
pub fn proxy_on(driver: &str, shards: u16, upstreams: &[SocketAddr]) -> Node {
    let options = Options::driver(driver).arg("--shards").arg(shards.to_string());
    Node::start_with(flags(options, upstreams))
}

/// Adds a `--proxy` flag for each backend.
pub fn flags(options: Options, upstreams: &[SocketAddr]) -> Options {
    let flag =
        |options: Options, addr: &SocketAddr| options.arg("--proxy").arg(format!("http://{addr}"));
    upstreams.iter().fold(options, flag)
}

/// Returns the manifests of an HTTPRoute and a Service, both named `test`, that lead to
/// `upstreams`. `rule` holds extra YAML fields for the route's rule, and `more` holds additional
/// documents.
pub fn manifests(upstreams: &[SocketAddr], rule: &str, more: &str) -> String {
    let mut text = format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: test}}\n\
         spec:\n  rules:\n  - name: all\n    backendRefs: [{{name: test, port: 80}}]\n{rule}---\n\
         apiVersion: v1\nkind: Service\nmetadata: {{name: test}}\nspec: {{ports: [{{port: 80}}]}}\n"
    );
    for (n, addr) in upstreams.iter().enumerate() {
        text += &format!(
            "---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata: \
             {{name: test-{n}, labels: {{kubernetes.io/service-name: test}}}}\naddressType: IPv4\n\
             endpoints: [{{addresses: ['{}']}}]\nports: [{{port: {}}}]\n",
            addr.ip(),
            addr.port()
        );
    }
    if more.is_empty() { text } else { format!("{text}---\n{more}") }
}

/// A temporary directory that is removed on drop.
pub struct Folder(pub PathBuf);

impl Folder {
    pub fn new() -> Self {
        Self(node::fresh_dir())
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Writes a file atomically, by renaming a temporary file.
    pub fn write(&self, name: &str, text: &str) -> PathBuf {
        let (file, draft) = (self.path(name), self.path("draft"));
        fs::write(&draft, text).expect("write");
        fs::rename(draft, &file).expect("rename");
        file
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Adds `--config FILE` to the options.
pub fn configured(options: Options, file: &Path) -> Options {
    options.arg("--config").arg(file.display().to_string())
}

/// Sums the series of a metric that have all `labels` (`name="value"`). Returns 0 if none match.
pub fn counter(node: &Node, name: &str, labels: &[&str]) -> u64 {
    let (status, _, body) = http::get(node.admin, "/metrics");
    assert_eq!(status, 200);
    let of = |line: &&str| {
        line.split(['{', ' ']).next() == Some(name) && labels.iter().all(|l| line.contains(l))
    };
    let number = |line: &str| line.rsplit(' ').next().and_then(|v| v.parse::<f64>().ok());
    body.lines().filter(of).map(|line| number(line).expect("a value") as u64).sum()
}

/// Returns how many requests the proxy failed or aborted for `cause`.
pub fn errors(node: &Node, cause: &str) -> u64 {
    counter(node, "corelane_http_errors_total", &[&format!("cause=\"{cause}\"")])
}

/// Sends SIGHUP and waits until the reload is counted and logged. Returns whether the new
/// configuration was accepted.
#[track_caller]
pub fn reload(node: &Node) -> bool {
    let count = |outcome: &str| {
        counter(node, "corelane_config_reloads_total", &[&format!("outcome=\"{outcome}\"")])
    };
    let (good, bad) = (count("published"), count("refused"));
    let logged_count = || {
        let log = node.output();
        log.matches("is published: ").count() + log.matches("SIGHUP: ").count()
    };
    let before = logged_count();
    node.signal(Signal::HUP);
    let mut outcome = None;
    eventually("SIGHUP is heeded", Duration::from_secs(10), || {
        outcome = match (count("published") - good, count("refused") - bad) {
            (0, 0) => None,
            (1, 0) => Some(true),
            (0, 1) => Some(false),
            other => panic!("one SIGHUP, {other:?} outcomes"),
        };
        outcome.is_some()
    });
    eventually("it is said", Duration::from_secs(10), || {
        logged_count() > before && node.output().ends_with('\n')
    });
    outcome.expect("heeded")
}

fn files_now(node: &Node) -> usize {
    fs::read_dir(format!("/proc/{}/fd", node.pid())).expect("the node's files").count()
}

/// Returns the node's number of open file descriptors, once it has stabilized.
pub fn open_files(node: &Node) -> usize {
    let (mut last, mut same) = (0, 0);
    eventually("the number of open files settles", Duration::from_secs(10), || {
        let now = files_now(node);
        same = if now == last { same + 1 } else { 0 };
        last = now;
        same == 8
    });
    last
}

/// Asserts that the node's number of open file descriptors returns to at most `before`.
#[track_caller]
pub fn expect_files_back(node: &Node, before: usize) {
    let mut now = 0;
    let done = || {
        now = files_now(node);
        now <= before
    };
    if comes_about(Duration::from_secs(10), done) {
        return;
    }
    let client = counter(node, "corelane_http_connections", &["side=\"client\""]);
    let upstream = counter(node, "corelane_http_connections", &["side=\"upstream\""]);
    let dir = fs::read_dir(format!("/proc/{}/fd", node.pid())).expect("the node's files");
    let links = dir.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
    let open: Vec<_> = links.map(|link| link.display().to_string()).collect();
    panic!(
        "{now} files are open, {before} were before; {client} clients, {upstream} connections to \
         servers: {open:?}"
    );
}

/// Starts a backend and a proxy for it. Also returns the proxy's initial file descriptor count.
pub fn stage(driver: &str) -> (Upstream, Node, usize) {
    let upstream = Upstream::start();
    let node = proxy(driver, &[upstream.addr]);
    let files = open_files(&node);
    (upstream, node, files)
}

/// Checks that the backend received no malformed request and stops it. Then asserts that the node's
/// file descriptor count returns to at most `files`.
#[track_caller]
pub fn clear_stage(upstream: Upstream, node: &Node, files: usize) {
    upstream.expect_no_complaints();
    drop(upstream);
    expect_files_back(node, files);
}

/// Raises the file descriptor limit of this process and its children to `wanted`, or to the hard
/// limit if that is lower. Returns the resulting value.
pub fn allow_files(wanted: u64) -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let allowed = wanted.min(limit.maximum.unwrap_or(u64::MAX));
    if limit.current.is_some_and(|now| now < allowed) {
        let raised = Rlimit { current: Some(allowed), maximum: limit.maximum };
        setrlimit(Resource::Nofile, raised).expect("raise the soft limit to the hard one");
    }
    assert!(allowed >= 19_000, "only {allowed} open files: raise `ulimit -Hn`");
    allowed
}
