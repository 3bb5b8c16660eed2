//! A node under test, started from the built binary on free ports and killed on drop.

use std::fs;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::{Client, eventually, http, resp};

/// Maximum time for a node to become ready or exit during startup.
const START: Duration = Duration::from_secs(15);

/// Options for starting a node.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Value of `--driver`. With `None`, the node chooses.
    pub driver: Option<String>,
    /// Additional command-line arguments.
    pub args: Vec<String>,
    /// Shell `ulimit` options, such as `-n 64`; several are separated by `;`.
    pub ulimit: Option<String>,
    /// Directory of the cgroup in which the node starts.
    pub cgroup: Option<PathBuf>,
    /// The node's `oom_score_adj`, which Kubernetes raises for most pods.
    pub oom_score: Option<u16>,
    /// CPU list for `taskset`. If set, the node chooses its own shard count.
    pub cores: Option<String>,
    /// Installs a seccomp filter that fails the io_uring system calls with EPERM.
    pub forbid_uring: bool,
    /// User and group ID to run as.
    pub user: Option<u32>,
    /// Password to pass with `--requirepass-file`.
    pub password: Option<String>,
    /// Additional environment variables.
    pub env: Vec<(String, String)>,
    /// Working directory of the node. If set, the node keeps its default durability, instead of
    /// getting `--durability none` as in other tests.
    pub dir: Option<PathBuf>,
    /// Uses the default Redis Cluster ports instead of free ones.
    pub default_cluster: bool,
    /// Uses the default HTTP address instead of a free port.
    pub default_http: bool,
    /// File for stdout. The default is the file that [`Node::output`] reads.
    pub stdout: Option<PathBuf>,
    /// Executable to start instead of the binary under test. It runs in its own process group,
    /// which is killed on drop, so that processes started by upgrades end too.
    pub program: Option<PathBuf>,
}

impl Options {
    pub fn driver(driver: &str) -> Self {
        Self { driver: Some(driver.into()), ..Self::default() }
    }

    pub fn arg(mut self, arg: impl Into<String>) -> Self {
        self.args.push(arg.into());
        self
    }
}

/// A running node.
pub struct Node {
    child: Child,
    dir: PathBuf,
    pub resp: SocketAddr,
    /// Redis Cluster address of each shard.
    pub cluster: Vec<SocketAddr>,
    pub admin: SocketAddr,
    /// HTTP addresses: the default listener, then the Gateway listeners.
    pub http: Vec<SocketAddr>,
    /// The I/O driver that the node reported at startup.
    pub driver: String,
    password: Option<String>,
    _group: Option<ProcessGroup>,
}

/// Kills the processes of a group on drop.
struct ProcessGroup(Pid);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _ = kill_process_group(self.0, Signal::KILL);
    }
}

static BINARY: std::sync::OnceLock<PathBuf> = std::sync::OnceLock::new();

/// The path of the binary under test. `./test` passes it in `CORELANE_BINARY`, because Cargo does
/// not build one package's binary for another package's tests.
pub fn binary() -> PathBuf {
    let named = std::env::var_os("CORELANE_BINARY").map(PathBuf::from);
    let binary = named.or_else(|| BINARY.get().cloned());
    binary.expect("CORELANE_BINARY is not set: run these tests with `./test quick FILTER`")
}

/// Sets the binary to use if `CORELANE_BINARY` is unset. Benchmarks call this with the path that
/// cargo provides.
pub fn set_default_binary(path: &str) {
    BINARY.get_or_init(|| path.into());
}

/// Returns the shard count for all nodes of this test run: `CORELANE_SHARDS`, or 1.
pub fn shards() -> String {
    std::env::var("CORELANE_SHARDS").unwrap_or_else(|_| "1".into())
}

/// Creates a unique temporary directory.
pub fn fresh_dir() -> PathBuf {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let n = NEXT.fetch_add(1, Ordering::Relaxed);
    let dir = std::env::temp_dir().join(format!("corelane-test-{}-{n}", std::process::id()));
    fs::create_dir_all(&dir).expect("make a folder for the node");
    dir
}

impl Node {
    /// Starts a node, waits until it is ready, and asserts that it uses the I/O driver `driver`.
    #[track_caller]
    pub fn start(driver: &str) -> Self {
        Self::start_with(Options::driver(driver))
    }

    #[track_caller]
    pub fn start_with(options: Options) -> Self {
        let requested = options.driver.clone();
        let node = Self::try_start(options).unwrap_or_else(|message| panic!("no node:\n{message}"));
        if let Some(requested) = requested {
            assert_eq!(node.driver, requested, "the driver that was asked for runs");
        }
        let mut info = None;
        // A node that has just joined serves no keys until it knows whether they are replicated.
        eventually("the node serves Redis clients", Duration::from_secs(20), || {
            info = node.server_info();
            info.is_some()
        });
        let info = info.expect("a reply");
        let line = format!("corelane_driver:{}", node.driver);
        assert!(info.lines().any(|l| l == line), "INFO names the driver {}:\n{info}", node.driver);
        node
    }

    /// Fetches `INFO server`. Returns `None` while the cache has no primary, or if a failover
    /// closes the connection.
    fn server_info(&self) -> Option<String> {
        let mut client = Client::connect(self.resp);
        let mut call = |words: &[&str]| {
            client.stream.write_all(&resp::request(words)).ok()?;
            let text = client.try_reply().ok()??.text();
            (!text.starts_with("CLUSTERDOWN")).then_some(text)
        };
        if let Some(password) = &self.password {
            assert_eq!(call(&["AUTH", password.as_str()])?, "OK");
        }
        let info = call(&["INFO", "server"]);
        // Tests count clients, so the node must have closed this one before they start.
        client.close();
        info
    }

    /// Starts a node. If it exits before becoming ready, returns its output and exit status as the
    /// error.
    pub fn try_start(options: Options) -> Result<Self, String> {
        let dir = fresh_dir();
        let mut child = spawn(&options, &dir).map_err(|error| error.to_string())?;
        let _group = options.program.as_ref().map(|_| ProcessGroup(Pid::from_child(&child)));
        let mut ended = None;
        let mut ready = false;
        eventually("the node is ready or ends", START, || {
            ended = child.try_wait().expect("wait for the node");
            ready = output_in(&dir).lines().any(|line| line.trim_end() == "ready");
            ready || ended.is_some()
        });
        let output = output_in(&dir);
        if let (false, Some(status)) = (ready, ended) {
            let _ = fs::remove_dir_all(&dir);
            return Err(format!("{output}{status}"));
        }
        let found = listening(&output);
        let Some((resp, driver, admin)) = found else {
            let _ = child.kill();
            let _ = child.wait();
            return Err(format!("ready, but the addresses are not told:\n{output}"));
        };
        let cluster = cluster_ports(&output);
        let http = http_ports(&output);
        Ok(Self {
            child,
            dir,
            resp,
            cluster,
            admin,
            http,
            driver,
            password: options.password,
            _group,
        })
    }

    /// A new connection, authenticated if the node has a password.
    #[track_caller]
    pub fn client(&self) -> Client {
        let mut client = Client::connect(self.resp);
        if let Some(password) = &self.password {
            assert_eq!(client.command(&["AUTH", password]).text(), "OK");
        }
        client
    }

    /// Connects to the Redis Cluster port of a shard.
    #[track_caller]
    pub fn cluster_client(&self, shard: usize) -> Client {
        let mut client = Client::connect(self.cluster[shard]);
        if let Some(password) = &self.password {
            assert_eq!(client.command(&["AUTH", password]).text(), "OK");
        }
        client
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).expect("signal the node");
    }

    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("wait for the node")
    }

    /// Waits until the node has ended.
    #[track_caller]
    pub fn wait(&mut self, limit: Duration) -> ExitStatus {
        let mut status = None;
        eventually("the node ends", limit, || {
            status = self.try_wait();
            status.is_some()
        });
        status.expect("it ended")
    }

    /// Returns the node's stdout and stderr so far.
    pub fn output(&self) -> String {
        output_in(&self.dir)
    }

    /// Returns the node's stderr from byte offset `at`.
    pub fn errors_after(&self, at: usize) -> String {
        let bytes = fs::read(self.dir.join("stderr")).unwrap_or_default();
        String::from_utf8_lossy(bytes.get(at..).unwrap_or_default()).into_owned()
    }

    /// Resident memory in bytes.
    pub fn resident_bytes(&self) -> u64 {
        status_bytes(self.pid(), "VmRSS:")
    }

    /// The highest resident memory so far, in bytes.
    pub fn peak_resident_bytes(&self) -> u64 {
        status_bytes(self.pid(), "VmHWM:")
    }

    /// Resident memory without the program's code, which is paged in at unpredictable times.
    pub fn anonymous_bytes(&self) -> u64 {
        status_bytes(self.pid(), "RssAnon:")
    }

    /// Returns the CPU time used so far by all threads of the node.
    pub fn cpu_time(&self) -> Duration {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid())).expect("it runs");
        let fields: Vec<&str> = stat.rsplit(") ").next().expect("fields").split(' ').collect();
        let ticks = [fields[11], fields[12]].map(|it| it.parse::<u64>().expect("a number"));
        Duration::from_millis(10 * ticks.iter().sum::<u64>())
    }

    /// Sum over all series of one metric.
    #[track_caller]
    pub fn metric(&self, name: &str) -> f64 {
        let (status, _, body) = http::get(self.admin, "/metrics");
        assert_eq!(status, 200);
        let samples: Vec<f64> = body
            .lines()
            .filter(|line| line.split(['{', ' ']).next() == Some(name))
            .map(|line| line.rsplit(' ').next().and_then(|v| v.parse().ok()).expect("a value"))
            .collect();
        assert!(!samples.is_empty(), "no metric {name} in:\n{body}");
        samples.iter().sum()
    }

    /// Returns the value of one field of the node's INFO reply.
    #[track_caller]
    pub fn info(&self, field: &str) -> String {
        let text = self.client().call("INFO everything").text();
        let found = text.lines().find_map(|line| line.strip_prefix(&format!("{field}:")));
        found.unwrap_or_else(|| panic!("no {field} in INFO:\n{text}")).trim().to_owned()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the node wrote:\n{}", self.output());
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Reads a size from `/proc/PID/status`.
pub(crate) fn status_bytes(pid: u32, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("status");
    let line = status.lines().find_map(|l| l.strip_prefix(field)).expect("the field");
    let kb: u64 = line.trim().trim_end_matches(" kB").parse().expect("a number of kB");
    kb << 10
}

fn output_in(dir: &Path) -> String {
    let read = |name: &str| fs::read(dir.join(name)).unwrap_or_default();
    let (out, err) = (read("stdout"), read("stderr"));
    format!("{}{}", String::from_utf8_lossy(&out), String::from_utf8_lossy(&err))
}

/// Parses the RESP address, driver and admin address from a node's startup output.
fn listening(output: &str) -> Option<(SocketAddr, String, SocketAddr)> {
    let line = output.lines().find_map(|l| l.split_once("resp listening on ").map(|(_, r)| r))?;
    let (resp, rest) = line.split_once(' ')?;
    let driver = rest.strip_prefix("(driver ")?.split([')', ',', ':', ' ']).next()?;
    let admin = output.lines().find_map(|l| l.split_once("admin listening on http://"))?.1;
    let admin = admin.split([' ', '/']).next()?;
    Some((resp.parse().ok()?, driver.to_owned(), admin.trim().parse().ok()?))
}

/// Parses the addresses in `cluster listening on 127.0.0.1:7000-7002,7005, ...`. Returns none if
/// the line is missing.
fn cluster_ports(output: &str) -> Vec<SocketAddr> {
    let lines = output.lines();
    let Some(text) = lines.filter_map(|l| l.strip_prefix("cluster listening on ")).next() else {
        return Vec::new();
    };
    let text = text.split(' ').next().expect("an address").trim_end_matches(',');
    let (ip, ports) = text.rsplit_once(':').expect("an address with ports");
    let ip: std::net::IpAddr = ip.trim_matches(['[', ']']).parse().expect("an address");
    let port = |text: &str| text.parse::<u16>().expect("a port");
    let ranges = ports.split(',').map(|r| r.split_once('-').unwrap_or((r, r)));
    ranges.flat_map(|(a, b)| port(a)..=port(b)).map(|port| SocketAddr::new(ip, port)).collect()
}

/// The addresses in lines `http listening on http://127.0.0.1:8080`.
fn http_ports(output: &str) -> Vec<SocketAddr> {
    let lines = output.lines().filter_map(|l| l.strip_prefix("http listening on http://"));
    lines.map(|address| address.trim().parse().expect("an address")).collect()
}

/// A copy of the binary in `dir` that every user may run.
pub fn public_copy(dir: &Path) -> io::Result<PathBuf> {
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
    let copy = dir.join("corelane");
    // Copy in a child process. If this process had the file open for writing, a concurrent fork
    // would inherit it until exec, and running the copy would fail with "Text file busy".
    let copied = Command::new("cp").arg(binary()).arg(&copy).status()?;
    assert!(copied.success(), "cp {}", copy.display());
    fs::set_permissions(&copy, fs::Permissions::from_mode(0o755))?;
    Ok(copy)
}

/// Returns the value of the node's `--key-shards` flag. By default all shards own keys in tests.
/// `CORELANE_KEY_SHARDS` overrides that with `auto`, a number, or `cycle` for a number that keeps
/// changing.
fn key_shards_flag(options: &Options) -> Option<String> {
    let count = options.args.iter().skip_while(|arg| *arg != "--shards").nth(1).cloned();
    match std::env::var("CORELANE_KEY_SHARDS").as_deref() {
        Ok("cycle") => Some("--debug-cycle-key-shards".into()),
        Ok(value) => Some(format!("--key-shards={value}")),
        Err(_) => {
            let count = count.unwrap_or_else(shards).parse().ok().filter(|count: &u16| *count > 1);
            count.map(|count| format!("--key-shards={count}"))
        }
    }
}

fn spawn(options: &Options, dir: &Path) -> io::Result<Child> {
    let program = if options.user.is_some() { public_copy(dir)? } else { binary() };
    let program = options.program.clone().unwrap_or(program);
    let mut command = match (&options.ulimit, &options.cores) {
        (None, None) => Command::new(&program),
        (None, Some(cores)) => {
            let mut taskset = Command::new("taskset");
            taskset.args(["-c", cores]).arg(&program);
            taskset
        }
        (Some(limits), _) => {
            let set: String =
                limits.split(';').map(|limit| format!("ulimit {} && ", limit.trim())).collect();
            let mut shell = Command::new("bash");
            shell.args(["-c", &format!("{set} exec \"$0\" \"$@\"")]).arg(&program);
            shell
        }
    };
    if let Some(group) = &options.cgroup {
        let mut shell = Command::new("sh");
        shell.args(["-c", "echo 0 > \"$0/cgroup.procs\" && exec \"$@\""]).arg(group);
        shell.arg(command.get_program()).args(command.get_args());
        command = shell;
    }
    if let Some(score) = options.oom_score {
        let mut shell = Command::new("sh");
        shell.args([
            "-c",
            &format!("echo {score} > /proc/self/oom_score_adj && exec \"$@\""),
            "sh",
        ]);
        shell.arg(command.get_program()).args(command.get_args());
        command = shell;
    }
    if options.program.is_some() {
        command.process_group(0);
    }
    command.arg("serve");
    for flag in ["--resp", "--admin", "--cluster", "--http"] {
        let default = flag == "--cluster" && options.default_cluster
            || flag == "--http" && options.default_http;
        if !default && !options.args.iter().any(|arg| arg == flag) {
            command.args([flag, "127.0.0.1:0"]);
        }
    }
    let stores = options.args.iter().any(|arg| arg == "--data-dir" || arg == "--durability");
    if let Some(directory) = &options.dir {
        command.current_dir(directory);
    } else if !stores {
        // Disable persistence: some tests use a fixed port, whose data another test may have left
        // behind.
        command.args(["--durability", "none"]);
    }
    if options.cores.is_none() && !options.args.iter().any(|arg| arg == "--shards") {
        command.args(["--shards", &shards()]);
    }
    if !options.args.iter().any(|arg| arg.starts_with("--key-shards")) {
        command.args(key_shards_flag(options));
    }
    if let Some(driver) = &options.driver {
        command.args(["--driver", driver]);
    }
    if let Some(password) = &options.password {
        let file = dir.join("password");
        fs::write(&file, format!("{password}\n"))?;
        command.arg("--requirepass-file").arg(file);
    }
    command.args(&options.args).stdin(Stdio::null());
    command.envs(options.env.iter().map(|(name, value)| (name, value)));
    let stdout = options.stdout.clone().unwrap_or_else(|| dir.join("stdout"));
    command.stdout(fs::File::create(stdout)?);
    command.stderr(fs::File::create(dir.join("stderr"))?);
    super::seccomp::prepare_spawn(&mut command);
    if let Some(user) = options.user {
        crate::needs_root();
        command.uid(user).gid(user);
    }
    const IO_URING: [i64; 3] = [425, 426, 427]; // setup, enter, register: the same on all architectures
    if options.forbid_uring { spawn_without(command, &IO_URING) } else { command.spawn() }
}

/// Spawns a program for which the system calls `calls` fail with EPERM, as in container profiles.
pub fn spawn_without(mut command: Command, calls: &'static [i64]) -> io::Result<Child> {
    super::seccomp::refusing(calls, rustix::io::Errno::PERM, || command.spawn())
}
