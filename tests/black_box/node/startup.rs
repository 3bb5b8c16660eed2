//! The startup output of a node, and its one-line errors when it cannot start.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use support::http_client::HttpClient;
use support::http_node::manifests;
use support::http_server::Upstream;
use support::node::{binary, fresh_dir, public_copy};
use support::peer::free_address;
use support::rejection::{refused, serve};
use support::{Client, Node, Options, eventually, tools};

/// An unprivileged user and group: Debian's `nobody`.
const NOBODY: u32 = 65_534;

fn the_banner_lists_the_listeners(driver: &str) {
    let node = Node::start(driver);
    let output = node.output();
    let lines: Vec<_> = output.lines().take_while(|line| *line != "ready").collect();
    assert!((3..=11).contains(&lines.len()), "a few lines:\n{output}");
    assert!(output.contains("redis-cli -p"), "commands to paste:\n{output}");
    assert!(output.contains("/metrics"), "commands to paste:\n{output}");
    assert!(!output.contains('\x1b'), "no colours where there is no terminal:\n{output:?}");
    let port = node.resp.port().to_string();
    assert!(output.matches(&port).count() >= 2, "they name its port {port}:\n{output}");
}

/// The first core that this process may use.
fn first_core() -> String {
    let status = fs::read_to_string("/proc/self/status").expect("the test's own status");
    let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    let allowed = allowed.expect("a list of cores").trim();
    allowed.chars().take_while(char::is_ascii_digit).collect()
}

/// With one allowed core, the node runs one unpinned shard, and explains why if the machine has
/// more.
fn one_shard_on_one_core(driver: &str) {
    let first = first_core();
    let cores = Some(first.clone());
    let node = Node::start_with(Options { cores, ..Options::driver(driver) });
    let log = node.output();
    assert!(log.contains("one shard on any core"), "{log}");
    let online = fs::read_to_string("/sys/devices/system/cpu/online").expect("cores");
    let explained = log.contains("this process may use 1");
    assert_eq!(explained, online.trim() != first, "{log}");
}

fn a_port_that_is_taken(driver: &str) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let addr = listener.local_addr().expect("an address").to_string();
    for flag in ["--resp", "--admin", "--http"] {
        let line = refused(&mut serve(driver, &[flag, &addr]));
        assert!(line.contains(&addr) && line.contains("in use"), "{line}");
        assert!(line.contains("choose another") || line.contains(flag), "what to do: {line}");
    }
}

alone_on_each_driver!(the_clusters_default_ports, default_ports);

fn with_default_cluster(driver: &str) -> Node {
    let options = Options::driver(driver).arg("--shards").arg("2");
    Node::start_with(Options { default_cluster: true, ..options })
}

/// The default Redis Cluster ports are opened either all or not at all, and the node reports which.
fn default_ports(driver: &str) {
    let [first, second] = [7000, 7001].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let node = with_default_cluster(driver);
    let line = "cluster listening on 127.0.0.1:7000-7001, a port for each shard";
    assert!(node.output().lines().any(|l| l == line), "{}", node.output());
    assert_eq!(node.cluster, [first, second]);
    assert_eq!(node.cluster_client(1).call("PING").text(), "PONG");
    drop(node);

    // io_uring releases a port shortly after its process has exited.
    let mut taken = None;
    eventually("the port is free again", Duration::from_secs(5), || {
        taken = TcpListener::bind(second).ok();
        taken.is_some()
    });
    let node = with_default_cluster(driver);
    let output = node.output();
    let line = output.lines().find(|line| line.starts_with("no cluster ports: "));
    let line = line.unwrap_or_else(|| panic!("it says so:\n{output}"));
    assert!(line.contains("127.0.0.1:7001") && line.contains("in use"), "{line}");
    assert!(line.contains("--cluster"), "what to do: {line}");
    assert!(output.contains("WARN no cluster ports"), "and in the log:\n{output}");
    assert!(node.cluster.is_empty());
    assert!(Client::try_connect(first).is_err(), "none, not some");
    let reported = node.client().call("CLUSTER SLOTS").text();
    assert_eq!(reported, "ERR This instance has cluster support disabled");
}

fn no_cluster_on_request(driver: &str) {
    let node = Node::start_with(Options::driver(driver).arg("--cluster").arg("off"));
    assert!(!node.output().contains("cluster"), "{}", node.output());
    assert!(node.cluster.is_empty());
    assert_eq!(node.info("cluster_enabled"), "0");
}

/// A node started from a custom command line, and killed on drop.
struct Bare(Child, PathBuf);

impl Bare {
    /// Starts the node, waits until it is ready, and returns its output.
    fn start(command: &mut Command) -> (Self, String) {
        let dir = fresh_dir();
        let file = dir.join("output");
        let output = fs::File::create(&file).expect("create");
        let child = command.stdin(Stdio::null()).stdout(output).spawn().expect("start it");
        let bare = Self(child, dir);
        let mut message = String::new();
        eventually("the node is ready", Duration::from_secs(15), || {
            message = fs::read_to_string(&file).expect("what it says");
            message.lines().any(|line| line == "ready")
        });
        (bare, message)
    }
}

impl Drop for Bare {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
        let _ = fs::remove_dir_all(&self.1);
    }
}

fn no_http_and_no_admin_on_request(driver: &str) {
    let args = ["--http", "off", "--admin", "off", "--cluster", "off", "--shards", "1"];
    let (node, message) = Bare::start(&mut serve(driver, &args));
    let listening = message.lines().filter(|line| line.contains("listening on"));
    assert_eq!(listening.count(), 1, "RESP alone:\n{message}");
    assert!(!message.contains("http") && !message.contains("admin"), "{message}");
    drop(node);

    // With `--http off`, Gateways still listen, but routes without a Gateway are an error.
    let dir = fresh_dir();
    let (gateway, file) = (dir.join("gateway.yaml"), |path: &PathBuf| path.display().to_string());
    let free = free_address();
    let text = format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: web}}\nspec:\n  \
         gatewayClassName: corelane\n  listeners: [{{name: a, port: {}, protocol: HTTP}}]\n",
        free.port()
    );
    fs::write(&gateway, text).expect("write");
    let config = file(&gateway);
    let (_node, message) = Bare::start(serve(driver, &args).args(["--config", &config]));
    assert!(message.contains(&format!("http listening on http://{free}\n")), "{message}");
    assert_eq!(message.matches("http listening").count(), 1, "{message}");
    let proxy = ["--http", "off", "--proxy", "http://127.0.0.1:9"];
    let line = refused(&mut serve(driver, &proxy));
    assert!(
        line.contains("--http off: the routes have no port") && line.contains("Gateway"),
        "{line}"
    );
    fs::remove_dir_all(dir).expect("clean up");
}

/// A node with `--resp off` proxies HTTP and still locks its data directory.
fn no_redis_on_request(driver: &str) {
    let (backend, dir) = (Upstream::start(), fresh_dir());
    let data = dir.join("data").display().to_string();
    let proxy = format!("http://{}", backend.addr);
    let args = ["--resp", "off", "--cluster", "off", "--data-dir", &data, "--proxy", &proxy];
    let (node, message) = Bare::start(&mut serve(driver, &args));
    assert!(
        message.contains(&format!("\ndriver {driver}: ")) && !message.contains("redis"),
        "{message}"
    );
    let http = message.split_once("http listening on http://").expect("a port").1;
    let http: SocketAddr = http.lines().next().and_then(|at| at.parse().ok()).expect("an address");
    assert_eq!(HttpClient::connect(http).get("/bytes/5").body.len(), 5);
    let line = refused(&mut serve(driver, &args));
    assert!(line.contains("is in use by process") && line.contains("(--resp off)"), "{line}");
    drop(node);
    fs::remove_dir_all(dir).expect("clean up");
}

/// Startup fails if explicitly requested cluster ports are unavailable.
fn explicit_cluster_ports_must_be_available(driver: &str) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let addr = listener.local_addr().expect("an address");
    let below = SocketAddr::new(addr.ip(), addr.port() - 1).to_string();
    let line = refused(&mut serve(driver, &["--cluster", &below, "--shards", "2"]));
    assert!(line.contains("--cluster") && line.contains("in use"), "{line}");
    let line = refused(&mut serve(driver, &["--cluster", "127.0.0.1:65535", "--shards", "2"]));
    assert!(line.contains("--cluster") && line.contains("65535"), "{line}");
}

fn an_address_of_another_machine(driver: &str) {
    let line = refused(&mut serve(driver, &["--admin", "192.0.2.1:0"]));
    assert!(line.contains("192.0.2.1"), "{line}");
}

/// Listening beyond loopback without a password is refused with a hint.
fn a_public_address_without_a_password(driver: &str) {
    let line = refused(&mut serve(driver, &["--resp", "0.0.0.0:0"]));
    assert!(line.contains("--requirepass-file"), "{line}");
    let line = refused(&mut serve(driver, &["--cluster", "0.0.0.0:0"]));
    assert!(line.contains("--cluster") && line.contains("--requirepass-file"), "{line}");
    let line = refused(&mut serve(driver, &["--admin", "0.0.0.0:0"]));
    assert!(line.contains("0.0.0.0") || line.contains("loopback"), "{line}");
}

fn as_nobody(program: &PathBuf, driver: &str, args: &[&str]) -> Command {
    use std::os::unix::process::CommandExt;
    support::needs_root();
    let mut command = Command::new(program);
    command.args(["serve", "--driver", driver]).args(args).uid(NOBODY).gid(NOBODY);
    command.current_dir("/");
    command
}

fn a_privileged_port_without_permission(driver: &str) {
    let first = fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start");
    let first: u32 = first.expect("the setting").trim().parse().expect("a port");
    assert!(first > 999, "ports below 1000 are open to all here: run where they are not");
    let program = public_copy(&fresh_dir()).expect("copy the binary");
    let args = ["--resp", "127.0.0.1:999", "--admin", "127.0.0.1:0"];
    let line = refused(&mut as_nobody(&program, driver, &args));
    assert!(line.contains("127.0.0.1:999") && line.to_lowercase().contains("permission"), "{line}");

    let secret = program.with_file_name("secret");
    fs::write(&secret, "password").expect("write");
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).expect("close it");
    let secret = secret.to_str().expect("a path");
    for flag in ["--requirepass-file", "--access-log", "--config"] {
        let http = ["--http", "127.0.0.1:0", "--shards", "1"];
        let args = ["--resp", "127.0.0.1:0", "--admin", "127.0.0.1:0", flag, secret];
        let line = refused(as_nobody(&program, driver, &args).args(http));
        assert!(line.contains(secret) && line.to_lowercase().contains("permission"), "{line}");
        let names_user = line.contains(&format!("runs as user {NOBODY}"));
        assert_eq!(names_user, flag == "--requirepass-file", "{line}");
    }
    fs::remove_dir_all(program.parent().expect("a folder")).expect("clean up");
}

fn missing_files(driver: &str) {
    let line = refused(&mut serve(driver, &["--requirepass-file", "/nonexistent/password"]));
    assert!(line.contains("/nonexistent/password"), "{line}");
    let dir = fresh_dir();
    let empty = dir.join("empty");
    fs::write(&empty, "\n").expect("write");
    let line = refused(&mut serve(driver, &["--requirepass-file", empty.to_str().expect("path")]));
    assert!(line.contains("empty"), "an empty password is none: {line}");
    let wide = dir.join("utf-16");
    fs::write(&wide, b"\xff\xfes\0e\0c\0r\0e\0t\0").expect("write");
    let line = refused(&mut serve(driver, &["--requirepass-file", wide.to_str().expect("path")]));
    assert!(line.contains("save the file as UTF-8"), "{line}");
    fs::remove_dir_all(dir).expect("clean up");
}

/// Password files may contain a BOM, CRLF or trailing spaces. IPv4 clients of an IPv6 listener
/// appear with their plain IPv4 address.
fn password_file_formats_and_mapped_ipv4_addresses(driver: &str) {
    let dir = fresh_dir();
    let file = dir.join("password");
    for (text, password, warns) in
        [("\u{feff}secret\r\nnotes\n", "secret", false), ("secret \n", "secret ", true)]
    {
        fs::write(&file, text).expect("write");
        let options = Options::driver(driver).arg("--resp").arg("[::]:0");
        let path = file.to_str().expect("a path");
        let node = Node::try_start(options.arg("--requirepass-file").arg(path)).expect("a node");
        assert_eq!(node.output().contains("space, which"), warns, "{}", node.output());
        let mut client = Client::connect(SocketAddr::from(([127, 0, 0, 1], node.resp.port())));
        assert_eq!(client.command(&["AUTH", password]).text(), "OK");
        let info = client.call("CLIENT INFO").text();
        let own = info.split(' ').find_map(|field| field.strip_prefix("addr=")).expect("a field");
        assert!(own.starts_with("127.0.0.1:"), "{info}");
        assert_eq!(client.call(&format!("CLIENT KILL ADDR {own} SKIPME no")).int(), 1);
    }
    fs::remove_dir_all(dir).expect("clean up");
}

/// Paths of the wrong file type, or that cannot be written, are reported with their flag.
fn unusable_paths_are_reported_with_their_flag(driver: &str) {
    let dir = fresh_dir();
    let path = |name: &str| dir.join(name).display().to_string();
    fs::create_dir(dir.join("empty")).expect("a folder");
    fs::write(dir.join("notes.txt"), "no manifest").expect("write");
    let _socket = UnixListener::bind(dir.join("socket")).expect("a socket");
    std::os::unix::fs::symlink("/dev/zero", dir.join("zero")).expect("a link");
    for (flag, name, parts) in [
        ("--access-log", "empty", ["directory", "--access-log"]),
        ("--access-log", "missing/log", ["No such file", "--access-log"]),
        ("--access-log", "notes.txt/log", ["Not a directory", "--access-log"]),
        ("--access-log", "socket", ["name a file or a pipe", "--access-log"]),
        ("--config", "empty", ["no file named *.yaml", ""]),
        ("--config", ".", ["no file named *.yaml", ""]),
        ("--config", "missing", ["no such file", ""]),
        ("--config", "notes.txt/x", ["not a directory", ""]),
        ("--config", "zero", ["longer than 64 MiB", ""]),
    ] {
        let line = refused(serve(driver, &[flag, &path(name)]).arg("--shards=1"));
        for part in parts.into_iter().chain([&*path(name)]) {
            assert!(line.contains(part), "{flag} {name}, {part}: {line}");
        }
    }
    fs::remove_dir_all(dir).expect("clean up");
}

/// The node sends `READY=1` to `NOTIFY_SOCKET`, for systemd and similar service managers.
fn the_service_manager_is_notified(driver: &str) {
    let dir = fresh_dir();
    let path = dir.join("notify");
    let socket = UnixDatagram::bind(&path).expect("a socket");
    socket.set_read_timeout(Some(Duration::from_secs(30))).expect("a limit");
    let args = ["--http", "off", "--admin", "off", "--cluster", "off", "--shards", "1"];
    let (_node, _) = Bare::start(serve(driver, &args).env("NOTIFY_SOCKET", &path));
    let mut word = [0; 64];
    let length = socket.recv(&mut word).expect("a word");
    assert_eq!(&word[..length], b"READY=1\n");
    fs::remove_dir_all(dir).expect("clean up");
}

/// A SIGHUP during startup does not kill the node, and triggers a reload afterwards.
fn sighup_during_startup(driver: &str) {
    let dir = fresh_dir();
    let config = dir.join("config.yaml");
    fs::write(&config, manifests(&["127.0.0.1:9".parse().expect("an address")], "", ""))
        .expect("write");
    for round in 0..5 {
        let mut command = serve(driver, &["--config", &config.display().to_string()]);
        let log = dir.join(format!("log-{round}"));
        command.stderr(fs::File::create(&log).expect("a file")).stdout(Stdio::null());
        let mut child = command.spawn().expect("start");
        // The logging thread starts after the SIGHUP handler is installed and before the files are
        // read.
        let threads = format!("/proc/{}/task", child.id());
        eventually("SIGHUP is caught", Duration::from_secs(5), || {
            fs::read_dir(&threads).is_ok_and(|threads| threads.count() > 1)
        });
        let pid = rustix::process::Pid::from_child(&child);
        rustix::process::kill_process(pid, Signal::HUP).expect("signal it");
        eventually("it is heeded", Duration::from_secs(10), || {
            assert!(child.try_wait().expect("a state").is_none(), "it goes on, round {round}");
            let message = fs::read_to_string(&log).expect("the log");
            message.contains("configuration 2 is published")
        });
        rustix::process::kill_process(pid, Signal::KILL).expect("end it");
        child.wait().expect("its end");
    }
    fs::remove_dir_all(dir).expect("clean up");
}

/// If SIGHUP cannot reopen the access log, the error names the file.
fn an_access_log_that_cannot_be_reopened(driver: &str) {
    let dir = fresh_dir();
    let (directory, file) = (dir.join("folder"), dir.join("folder/log").display().to_string());
    fs::create_dir(&directory).expect("a folder");
    let node = Node::start_with(Options::driver(driver).arg("--access-log").arg(&file));
    fs::remove_dir_all(&directory).expect("take it away");
    node.signal(Signal::HUP);
    eventually("it says which file", Duration::from_secs(5), || {
        let output = node.output();
        let mut lines = output.lines().filter(|line| line.contains("cannot be opened"));
        lines.any(|line| line.contains(&file) && line.contains("No such file"))
    });
    fs::remove_dir_all(dir).expect("clean up");
}

/// A file descriptor limit too low even for the listeners gives a clear error.
fn far_too_few_open_files(driver: &str) {
    let mut shell = Command::new("bash");
    shell.args(["-c", "ulimit -n 8 && exec \"$0\" \"$@\""]).arg(binary());
    shell.args(["serve", "--resp", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--driver", driver]);
    let line = refused(&mut shell);
    assert!(line.contains("ulimit -n") || line.contains("open files"), "{line}");
}

/// With a low file descriptor limit, the node warns, serves some clients and rejects the rest with
/// an error.
fn few_open_files(driver: &str) {
    few_files(Options::driver(driver), 100);
    // Each shard needs descriptors of its own. At most eight shards per core are allowed.
    let cores = std::thread::available_parallelism().expect("a number of cores");
    let shards = (8 * cores.get()).min(16);
    few_files(Options::driver(driver).arg("--shards").arg(shards.to_string()), 50);
}

#[track_caller]
fn few_files(options: Options, fewest: usize) {
    let ulimit = Some("-n 200".to_owned());
    let node = Node::start_with(Options { ulimit, ..options });
    assert!(node.output().contains("ulimit -n"), "{}", node.output());
    let mut held: Vec<_> = Vec::new();
    let reported = loop {
        let mut client = support::Client::connect(node.resp);
        client.send(b"PING\r\n");
        match client.reply() {
            reply if reply.is_error() => break reply.text(),
            _ => held.push(client),
        }
        assert!(held.len() < 200, "200 files cannot hold {} clients", held.len());
    };
    assert_eq!(reported, "ERR max number of clients reached");
    assert!(held.len() >= fewest, "{} clients in 200 files", held.len());
    assert_eq!(held[0].call("PING").text(), "PONG");
}

fn invalid_flags(driver: &str) {
    for (args, named) in [
        (["--resp", "nonsense"], "nonsense"),
        (["--admin", "127.0.0.1:99999"], "127.0.0.1:99999"),
        (["--cluster", "nonsense"], "nonsense"),
        (["--cluster", "127.0.0.1"], "127.0.0.1"),
        (["--maxmemory", "lots"], "lots"),
        (["--cpus", "4096"], "4096"),
        (["--cpus", "x"], "x"),
        (["--shards", "0"], "0"),
        (["--spin", "-1"], "-1"),
        (["--nonsense", "1"], "--nonsense"),
    ] {
        let output = tools::run(&mut serve(driver, &args), Duration::from_secs(10));
        assert!(!output.status.success(), "{args:?} must not start");
        assert!(output.status.code().is_some(), "{args:?}: {}", output.status);
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(text.contains(named), "{args:?}: {text}");
        assert!(!text.contains("panicked"), "{args:?}: {text}");
    }
    let output = tools::run(&mut serve("nonsense", &[]), Duration::from_secs(10));
    assert!(String::from_utf8_lossy(&output.stderr).contains("epoll"), "it names the drivers");
}

/// The shard count is limited per core, because every pair of shards reserves memory.
fn too_many_shards_for_the_cores(driver: &str) {
    let core = first_core();
    let line = refused(&mut serve(driver, &["--cpus", &core, "--shards", "9"]));
    assert!(line.contains("--shards 9: expected 1 to 8") && line.contains("core"), "{line}");
    let line = refused(&mut serve(driver, &["--shards", "1025"]));
    assert!(line.contains("--shards 1025: expected 1 to "), "{line}");
}

/// A new node can bind the port of a node that has just crashed.
fn the_same_port_again_after_a_kill(driver: &str) {
    let node = Node::start(driver);
    let addr = node.resp.to_string();
    let mut client = node.client();
    client.call("SET k v");
    drop(node); // SIGKILL, with a connection open
    let again = Node::start_with(Options::driver(driver).arg("--resp").arg(&addr));
    assert_eq!(again.resp.to_string(), addr);
    assert_eq!(again.client().call("EXISTS k").int(), 0);
}

#[test]
fn help_and_version() {
    for flag in ["--help", "--version"] {
        let text = tools::must(Command::new(binary()).arg(flag), Duration::from_secs(10));
        assert!(text.contains("corelane") || text.contains("Corelane"), "{text}");
    }
}

/// The command suggested at startup works when a password is set.
fn commands_with_a_password(driver: &str) {
    let password = Some("a secret".to_owned());
    let node = Node::start_with(Options { password, ..Options::driver(driver) });
    let output = node.output();
    let command = output.lines().find_map(|line| line.strip_prefix("try:")).expect("a command");
    let message = tools::run(Command::new("sh").args(["-c", command]), Duration::from_secs(10));
    assert_eq!(String::from_utf8_lossy(&message.stdout).trim(), "OK", "{command}: {message:?}");
}

/// A configuration without routes is valid, and the startup output mentions that it has none.
fn files_without_routes(driver: &str) {
    let dir = fresh_dir();
    let config = dir.join("config.yaml");
    let service =
        "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec: {ports: [{port: 80}]}\n";
    fs::write(&config, service).expect("write");
    let options = Options::driver(driver).arg("--config").arg(config.display().to_string());
    let message = Node::start_with(options).output();
    assert!(message.contains("no routes in the configuration files"), "{message}");
    fs::remove_dir_all(dir).expect("clean up");
}

on_each_driver!(
    #[ignore = "ci: needs redis-cli"]
    commands_with_a_password,
    files_without_routes,
    the_banner_lists_the_listeners,
    #[ignore = "ci: needs taskset"]
    one_shard_on_one_core,
    a_port_that_is_taken,
    #[ignore = "ci: needs root"]
    the_clusters_default_ports,
    no_cluster_on_request,
    no_http_and_no_admin_on_request,
    no_redis_on_request,
    explicit_cluster_ports_must_be_available,
    an_address_of_another_machine,
    a_public_address_without_a_password,
    #[ignore = "ci: needs root"]
    a_privileged_port_without_permission,
    missing_files,
    #[ignore = "ci: needs IPv6"]
    password_file_formats_and_mapped_ipv4_addresses,
    unusable_paths_are_reported_with_their_flag,
    an_access_log_that_cannot_be_reopened,
    the_service_manager_is_notified,
    sighup_during_startup,
    far_too_few_open_files,
    few_open_files,
    invalid_flags,
    too_many_shards_for_the_cores,
    the_same_port_again_after_a_kill,
);
