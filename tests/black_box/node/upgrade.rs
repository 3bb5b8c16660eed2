//! `corelane upgrade` and SIGUSR2: clients and keys survive, also if the new binary fails.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use support::commands::{apply, must, refused};
use support::http_client::HttpClient;
use support::http_node::{Folder, configured, counter, flags, manifests};
use support::http_server::{Line, ScriptRequest, Upstream};
use support::peer::free_address;
use support::upgrade::Installation;
use support::{Client, Node, Options, eventually, node, on_each_driver, resp, tools};

const SOON: Duration = Duration::from_secs(20);
/// Idle time after which the old process may close a keep-alive connection during an upgrade.
const KEEP_ALIVE_GRACE: Duration = Duration::from_secs(2);

on_each_driver!(
    #[ignore = "ci: slow"]
    clients_and_journal_survive,
    #[ignore = "ci: slow"]
    keys_survive_without_a_journal,
);

/// A background client that repeats an operation until stopped. The operation returns whether it
/// made progress.
struct Load {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl Load {
    fn start(mut step: impl FnMut(u64) -> bool + Send + 'static) -> Self {
        let (stop, done) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let (is_stopped, count) = (stop.clone(), done.clone());
        let thread = std::thread::spawn(move || {
            while !is_stopped.load(Ordering::Relaxed) {
                count.fetch_add(step(count.load(Ordering::Relaxed)).into(), Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        let load = Self { stop, done, thread: Some(thread) };
        load.wait_for_progress();
        load
    }

    /// Starts a background client that keeps sending HTTP requests for `path`, and panics if one
    /// fails.
    fn http(address: SocketAddr, path: &'static str, keeps_alive: bool) -> Self {
        let mut open = None;
        Self::start(move |_| {
            let began = Instant::now();
            let (mut client, active) =
                open.take().unwrap_or_else(|| (HttpClient::connect(address), began));
            match client.try_get(path) {
                Ok(response) => {
                    assert_eq!(response.status, 200, "{}", response.text());
                    open = (keeps_alive && !response.closes()).then_some((client, began));
                }
                Err(error) => {
                    let is_closed =
                        !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
                    assert!(
                        is_closed && active.elapsed() >= KEEP_ALIVE_GRACE,
                        "{address}: {error}"
                    );
                }
            }
            true
        })
    }

    /// Starts a load that sets `key0`, `key1` and so on. A connection may be closed, but not
    /// refused.
    fn redis(address: SocketAddr) -> Self {
        let mut open = None;
        Self::start(move |n| {
            let mut client = open.take().unwrap_or_else(|| Client::connect(address));
            let sent = client.stream.write_all(&resp::request(&["SET", &format!("key{n}"), "v"]));
            let Ok(Some(reply)) = sent.and_then(|()| client.try_reply()) else { return false };
            assert_eq!(reply.text(), "OK");
            open = Some(client);
            true
        })
    }

    fn wait_for_progress(&self) {
        let goal = self.done.load(Ordering::Relaxed) + 5;
        eventually("the client makes progress", SOON, || {
            assert!(!self.thread.as_ref().is_some_and(JoinHandle::is_finished), "it has failed");
            self.done.load(Ordering::Relaxed) >= goal
        });
    }

    /// Stops the background client, and returns its number of successful operations.
    fn finish(mut self) -> u64 {
        self.wait_for_progress();
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().expect("a thread").join().expect("the client has not failed");
        self.done.load(Ordering::Relaxed)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn serving_pid(node: &Node) -> u32 {
    let (_, _, body) = support::http::get(node.admin, "/api/v1/process");
    let process: serde_json::Value = serde_json::from_str(&body).expect("JSON");
    process["pid"].as_u64().expect("a process ID") as u32
}

fn expect_keys(node: &Node, count: u64) {
    let names: Vec<String> = (0..count).map(|n| format!("key{n}")).collect();
    let command: Vec<&str> = ["EXISTS"].into_iter().chain(names.iter().map(|it| &**it)).collect();
    assert_eq!(node.client().command(&command), support::Value::Int(count as i64));
}

fn tcp_route(port: u16) -> String {
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: raw}}\n\
         spec: {{gatewayClassName: corelane, listeners: [{{name: raw, port: {port}, protocol: TCP}}]}}\n\
         ---\napiVersion: gateway.networking.k8s.io/v1alpha2\nkind: TCPRoute\nmetadata: {{name: raw}}\n\
         spec: {{parentRefs: [{{name: raw}}], rules: [{{backendRefs: [{{name: test, port: 80}}]}}]}}\n"
    )
}

fn clients_and_journal_survive(driver: &str) {
    let (installation, dir, backend) = (Installation::new(), Folder::new(), Upstream::start());
    let (tcp, rls, socket) = (free_address(), free_address(), dir.path("socket"));
    let options =
        Options::driver(driver).arg("--shards").arg("2").arg("--rls").arg(rls.to_string());
    let options = options.arg("--data-dir").arg(dir.path("data").display().to_string());
    let options = options.arg("--resp-socket").arg(socket.display().to_string());
    let mut node = Node::start_with(installation.options(options));
    apply(node.admin, &manifests(&[backend.addr], "", &tcp_route(tcp.port())));
    let loads = [
        Load::http(node.http[0], "/bytes/100", true),
        Load::http(node.http[0], "/bytes/100", false),
        Load::http(tcp, "/bytes/100", false),
        Load::http(node.admin, "/readyz", false),
    ];
    let writer = Load::redis(node.resp);

    let output = must(node.admin, &["upgrade"]);
    let second = serving_pid(&node);
    assert!(
        second != node.pid() && output.contains(&format!("process {second} serves")),
        "{output}"
    );
    writer.wait_for_progress();
    must(node.admin, &["upgrade"]);
    assert_ne!(serving_pid(&node), second);
    assert!(node.wait(SOON).success());

    loads.into_iter().for_each(|load| _ = load.finish());
    expect_keys(&node, writer.finish());
    assert_eq!(node.cluster_client(1).call("PING").text(), "PONG");
    TcpStream::connect(rls).expect("the rate-limit service listens");
    let (mut local, mut reply) = (UnixStream::connect(socket).expect("the Unix socket"), [0; 7]);
    local.write_all(b"PING\r\n").and_then(|()| local.read_exact(&mut reply)).expect("a reply");
    assert_eq!(&reply, b"+PONG\r\n");
    apply(node.admin, &manifests(&[backend.addr, backend.addr], "", ""));
}

fn keys_survive_without_a_journal(driver: &str) {
    let installation = Installation::new();
    let options = Options::driver(driver).arg("--shards").arg("3");
    let mut node = Node::start_with(installation.options(options));
    let mut client = node.client();
    let members: Vec<String> = (0..20_000).map(|n| format!("member{n}")).collect();
    let large = ["SADD", "large"].into_iter().chain(members.iter().map(|it| &**it));
    client.command(&large.collect::<Vec<_>>());
    let long = "x".repeat(1 << 20);
    client.command(&["SET", "long", &long]);
    let library = "#!lua name=lib\nredis.register_function('one', function() return 1 end)";
    client.command(&["FUNCTION", "LOAD", library]);
    for command in ["SET expiring v EXAT 4000000000", "SELECT 3", "RPUSH list a b"] {
        assert!(!client.call(command).is_error(), "{command}");
    }
    let writer = Load::redis(node.resp);

    node.signal(Signal::USR2);
    assert!(node.wait(SOON).success());

    expect_keys(&node, writer.finish());
    let mut client = node.client();
    assert!(client.call("GET long").text() == long);
    for (command, expected) in
        [("SCARD large", 20_000), ("EXPIRETIME expiring", 4_000_000_000), ("FCALL one 0", 1)]
    {
        assert_eq!(client.call(command), support::Value::Int(expected), "{command}");
    }
    client.call("SELECT 3");
    assert_eq!(client.call("LINDEX list 1").text(), "b");
}

#[test]
fn an_upgrade_replaces_the_flags() {
    let installation = Installation::new();
    let dir = Folder::new();
    let mut node = Node::start_with(installation.options(Options::default()));
    assert_eq!(node.client().call("SET key0 v").text(), "OK");

    let pid = node.pid().to_string();
    let command_line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).expect("its flags");
    let upgrade_with = |flag: &str, value: &str| {
        let mut command = Command::new(installation.program());
        command.args(["upgrade", "--pid", &pid, "--"]);
        command.args(command_line.split_terminator('\0').skip(1)).args([flag, value]);

        let output = tools::run(&mut command, 3 * SOON);
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };

    let socket = dir.path("socket").display().to_string();
    let (is_upgraded, errors) = upgrade_with("--resp-socket", &socket);
    assert!(!is_upgraded && errors.contains("--resp-socket needs a restart"), "{errors}");
    assert_eq!(serving_pid(&node), node.pid());

    let (is_upgraded, errors) = upgrade_with("--maxmemory", "123456789");
    assert!(is_upgraded && errors.contains("until the node is restarted"), "{errors}");
    assert!(node.wait(SOON).success());

    assert!(node.client().call("INFO memory").text().contains("maxmemory:123456789"));
    expect_keys(&node, 1);
}

#[test]
#[ignore = "ci: slow"]
fn keys_above_maxmemory_load_with_a_warning() {
    for policy in ["noeviction", "allkeys-lru"] {
        let installation = Installation::new();
        let options = Options::default().arg("--maxmemory-policy").arg(policy);
        let mut node = Node::start_with(installation.options(options));

        let mut client = node.client();
        for number in 0..80 {
            client.command(&["SET", &format!("key{number}"), &"v".repeat(100_000)]);
        }
        drop(client);

        let pid = node.pid().to_string();
        let command_line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).expect("flags");
        let mut command = Command::new(installation.program());
        command.args(["upgrade", "--pid", &pid, "--"]);
        command.args(command_line.split_terminator('\0').skip(1)).args(["--maxmemory", "4mb"]);

        let output = tools::run(&mut command, 3 * SOON);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && errors.contains("above the maxmemory"), "{errors}");
        assert!(node.wait(SOON).success());

        eventually("status warns", SOON, || must(node.admin, &["status"]).contains("of maxmemory"));
        if policy == "noeviction" {
            assert_eq!(node.client().call("DBSIZE").int(), 80);
        }
    }
}

#[test]
fn a_rollback_uses_the_old_flags() {
    let (installation, dir) = (Installation::new(), Folder::new());
    let mut node = Node::start_with(installation.options(Options::default()));
    assert_eq!(node.client().call("SET key0 v").text(), "OK");

    let pid = node.pid().to_string();
    let command_line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).expect("its flags");
    let mut command = Command::new(installation.program());
    command.args(["upgrade", "--pid", &pid, "--"]);
    command.args(command_line.split_terminator('\0').skip(1));
    // The check does not open the access log, so this fails after the old process has released its keys.
    command.args(["--maxmemory", "123456789", "--access-log"]).arg(dir.path("missing/access.log"));

    let output = tools::run(&mut command, 3 * SOON);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains("serves again"), "{errors}");
    assert!(node.wait(SOON).success());

    assert!(!node.client().call("INFO memory").text().contains("maxmemory:123456789"));
    expect_keys(&node, 1);
}

#[test]
fn kept_streams_run_out_in_the_old_process() {
    let (installation, backend) = (Installation::new(), Upstream::start());
    let options = flags(Options::default(), &[backend.addr]).arg("--drain-timeout").arg("1s");
    let dropped_port = free_address();
    let options = options.arg(format!("--rls={dropped_port}"));
    let mut node = Node::start_with(installation.options(options));

    let mut tunnel = HttpClient::connect(node.http[0]);
    tunnel.send("GET /upgrade HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n");
    assert_eq!(tunnel.head().expect("a head").status, 101);
    let mut unanswered = HttpClient::connect(node.http[0]);
    unanswered.send("GET /hold HTTP/1.1\r\nHost: a\r\n\r\n");
    eventually("the backend has both requests", SOON, || backend.requests() == 2);

    let pid = node.pid().to_string();
    let command_line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).expect("its flags");
    let mut command = Command::new(installation.program());
    command.args(["upgrade", "--pid", &pid, "--keep-streams", "1h", "--"]);
    command
        .args(command_line.split_terminator('\0').skip(1).filter(|it| !it.starts_with("--rls=")));
    let output = tools::run(&mut command, 3 * SOON);
    assert!(output.status.success(), "{output:?}");

    let is_refused = || TcpStream::connect(dropped_port).is_err();
    eventually("the port of the old flags refuses clients", SOON, is_refused);
    assert_eq!(unanswered.response().status, 503, "the drain timeout has passed");
    tunnel.send("ping");
    assert_eq!(tunnel.take(4).expect("an echo"), b"ping");

    drop((tunnel, unanswered));
    assert!(node.wait(SOON).success());
}

/// A node under a service manager, with a tunnel that its first process keeps through upgrades.
struct SupervisedNode {
    node: Node,
    tunnel: HttpClient,
    _backend: Upstream,
    _service_manager: UnixDatagram,
    _installation: Installation,
}

impl SupervisedNode {
    fn start() -> Self {
        let installation = Installation::new();
        let backend = Upstream::start();
        let notify_path = installation.program().with_file_name("notify");
        let service_manager = UnixDatagram::bind(&notify_path).expect("a socket");

        let mut options = flags(Options::default(), &[backend.addr]).arg("--keep-streams=1h");
        options.env.push(("NOTIFY_SOCKET".into(), notify_path.display().to_string()));
        let node = Node::start_with(installation.options(options));

        let mut tunnel = HttpClient::connect(node.http[0]);
        tunnel.send(
            "GET /upgrade HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n",
        );
        assert_eq!(tunnel.head().expect("a head").status, 101);

        Self {
            node,
            tunnel,
            _backend: backend,
            _service_manager: service_manager,
            _installation: installation,
        }
    }

    /// Upgrades the node, and returns the ID of its new process.
    fn upgrade(&self) -> Pid {
        must(self.node.admin, &["upgrade"]);
        Pid::from_raw(serving_pid(&self.node) as i32).expect("a process ID")
    }

    fn expect_echo(&mut self) {
        self.tunnel.send("ping");
        assert_eq!(self.tunnel.take(4).expect("an echo"), b"ping");
    }
}

/// While the old process lives, systemd cannot see a failure of the new one.
#[test]
fn a_supervised_old_process_ends_when_the_new_one_fails() {
    let mut service = SupervisedNode::start();
    let successor = service.upgrade();
    service.expect_echo();

    kill_process(successor, Signal::KILL).expect("kill the new process");
    assert_eq!(service.node.wait(SOON).code(), Some(1));
    assert!(service.node.output().contains(&format!("the new process {successor} has failed")));
}

#[test]
#[ignore = "ci: slow"]
fn a_supervised_old_process_outlasts_a_further_upgrade() {
    let mut service = SupervisedNode::start();
    let second = service.upgrade();
    let third = service.upgrade();

    eventually("the second process ends", SOON, || {
        let status = std::fs::read_to_string(format!("/proc/{second}/status"));
        status.expect("its parent has not reaped it").contains("(zombie)")
    });
    service.expect_echo();

    kill_process(third, Signal::KILL).expect("kill the last process");
    drop(service.tunnel);
    assert!(service.node.wait(SOON).success());
}

#[test]
#[ignore = "ci: slow"]
fn the_old_process_of_an_upgrade_does_not_reload() {
    let service = SupervisedNode::start();
    service.upgrade();

    let mut command = Command::new(node::binary());
    command.args(["reload", "--pid", &service.node.pid().to_string()]);
    let output = tools::run(&mut command, SOON);

    assert_eq!(output.status.code(), Some(3), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("being upgraded"), "{output:?}");
    must(service.node.admin, &["reload"]);
}

#[test]
#[ignore = "ci: slow"]
fn a_binary_that_fails_does_no_harm() {
    let (installation, dir, backend) = (Installation::new(), Folder::new(), Upstream::start());
    let node = Node::start_with(installation.options(flags(Options::default(), &[backend.addr])));
    let (http, writer) = (Load::http(node.http[0], "/bytes/100", true), Load::redis(node.resp));
    let mut client = node.client();

    installation.install_script(r#"exec "$REAL" "$@" --unknown-flag"#);
    let error = refused(node.admin, &["upgrade"]);
    assert!(error.contains("runs unchanged") && error.contains("--unknown-flag"), "{error}");
    assert_eq!((serving_pid(&node), &*client.call("PING").text()), (node.pid(), "PONG"));

    // The check does not open the access log, so this fails after the old process has released its keys.
    let log = dir.path("missing/access.log");
    installation.install_script(&format!(r#"exec "$REAL" "$@" --access-log '{}'"#, log.display()));
    let error = refused(node.admin, &["upgrade"]);
    assert!(error.contains("serves again") && error.contains("missing/access.log"), "{error}");
    writer.wait_for_progress();

    installation.install_binary();
    must(node.admin, &["upgrade"]);
    http.finish();
    expect_keys(&node, writer.finish());
}

/// For a process that does not support upgrades, `corelane upgrade` exits with status 3, which
/// makes the Debian package restart the service instead.
#[test]
fn a_process_without_upgrades_is_left_alone() {
    // Not this process, in which another test opens the socket of a node.
    let pid = std::os::unix::process::parent_id();
    let mut command = Command::new(node::binary());
    command.args(["upgrade", "--pid", &pid.to_string()]);
    let output = tools::run(&mut command, SOON);
    assert_eq!(output.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&output.stderr).contains("restart the node"));
}

#[test]
#[ignore = "ci: slow"]
fn a_busy_script_delays_the_upgrade_and_settings_survive_it() {
    let installation = Installation::new();
    let node = Node::start_with(installation.options(Options::default()));
    let (mut looping, mut other) = (node.client(), node.client());
    assert_eq!(other.call("CONFIG SET busy-reply-threshold 10").text(), "OK");
    looping.send(&resp::request(&["EVAL", "while true do end", "1", "key"]));
    eventually("the script is busy", SOON, || other.call("GET key").is_error());
    assert!(refused(node.admin, &["upgrade"]).contains("SCRIPT KILL"));
    assert_eq!(other.call("SCRIPT KILL").text(), "OK");
    assert!(looping.reply().is_error());

    assert_eq!(other.call("CONFIG SET requirepass secret").text(), "OK");
    for _ in 0..2 {
        must(node.admin, &["upgrade"]);
        let mut client = Client::connect(node.resp);
        assert!(client.call("GET key").text().starts_with("NOAUTH"));
        assert_eq!(client.call("AUTH secret").text(), "OK");
    }
}

#[test]
fn requests_that_the_old_process_serves_while_it_drains_use_the_quota() {
    let dir = Folder::new();
    check_quota_across_upgrade(
        Options::default().arg("--data-dir").arg(dir.path("data").display().to_string()),
    );
}

#[test]
#[ignore = "ci: slow"]
fn a_node_without_a_data_directory_keeps_its_quotas_across_an_upgrade() {
    check_quota_across_upgrade(Options::default());
}

fn check_quota_across_upgrade(options: Options) {
    let (installation, dir, backend) = (Installation::new(), Folder::new(), Upstream::start());
    let policy = "apiVersion: corelane.dev/v1\nkind: RateLimitPolicy\nmetadata: {name: quota}\nspec:\n  \
        targetRefs: [{kind: HTTPRoute, name: test}]\n  \
        limits: [{name: quota, algorithm: slidingLog, rate: 100, period: 1h, key: [method]}]\n";
    let file = dir.write("config.yaml", &manifests(&[backend.addr], "", policy));
    let node = Node::start_with(installation.options(configured(options, &file)));
    let mut clients: Vec<_> = (0..10).map(|_| HttpClient::connect(node.http[0])).collect();
    clients.iter_mut().for_each(|client| assert_eq!(client.get("/bytes/1").status, 200));
    must(node.admin, &["upgrade"]);
    // On a busy machine, the old process may have closed some of these connections.
    let drained = clients.iter_mut().filter_map(|client| client.try_get("/bytes/1").ok()).count();
    assert_eq!(HttpClient::connect(node.http[0]).get("/bytes/1").status, 200);
    let remaining = || node.client().call("CL.THROTTLE quota:GET 0 1 1 0").items()[2].int();
    eventually("all requests are counted", SOON, || remaining() == 89 - drained as i64);
}

#[test]
fn a_failing_endpoint_gets_no_request_before_the_new_process_has_checked_it() {
    static HOLDS_CHECKS: AtomicBool = AtomicBool::new(false);
    /// A backend handler that passes health checks until `HOLDS_CHECKS` is set, and then never
    /// responds to them.
    fn healthy(line: &mut Line, request: &ScriptRequest) -> std::io::Result<bool> {
        let is_held = request.target == "/healthz" && HOLDS_CHECKS.load(Ordering::Relaxed);
        if is_held { line.until_closed() } else { line.whole(b"healthy") }
    }
    fn failing(line: &mut Line, request: &ScriptRequest) -> std::io::Result<bool> {
        if request.target == "/healthz" { line.until_closed() } else { line.whole(b"failing") }
    }
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let backends = [Upstream::with(any_port, healthy), Upstream::with(any_port, failing)];
    let policy = "apiVersion: corelane.dev/v1\nkind: TrafficPolicy\nmetadata: {name: checks}\nspec:\n  \
        targetRefs: [{kind: Service, name: test}]\n  \
        healthCheck: {path: /healthz, interval: 10m, timeout: 5m}\n";
    let (installation, dir) = (Installation::new(), Folder::new());
    let addresses = backends.each_ref().map(|backend| backend.addr);
    let file = dir.write("config.yaml", &manifests(&addresses, "", policy));
    let node = Node::start_with(installation.options(configured(Options::default(), &file)));
    let checks = || counter(&node, "corelane_http_health_checks_total", &[]);
    eventually("one endpoint has passed its check", SOON, || checks() == 1);
    HOLDS_CHECKS.store(true, Ordering::Relaxed);
    must(node.admin, &["upgrade"]);
    for _ in 0..20 {
        assert_eq!(HttpClient::connect(node.http[0]).get("/").text(), "healthy");
    }
}

#[test]
#[ignore = "ci: needs root"]
fn an_upgrade_is_refused_if_the_threads_of_both_processes_do_not_fit() {
    // The limit counts all threads of a user, so no other test may have this one.
    let user = 40_000 + std::process::id() % 20_000;
    let node = Node::start_with(Options { user: Some(user), ..Options::default() });
    assert_eq!(node.client().call("SET key 1").text(), "OK");
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).expect("it runs").count();
    let mut limit = Command::new("prlimit");
    limit.arg(format!("--pid={}", node.pid())).arg(format!("--nproc={}", threads + 10));
    tools::must(limit.uid(user).gid(user), SOON);
    let message = refused(node.admin, &["upgrade"]);
    assert!(message.contains("further threads"), "{message}");
    assert_eq!(node.client().call("GET key").text(), "1");
}
