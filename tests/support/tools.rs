//! Locates and runs the third-party programs that `./test setup` installs. A missing program fails
//! the test.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use super::BUSY;

/// Returns the directory into which `./test setup` downloads tools.
pub fn cache() -> PathBuf {
    let home = std::env::var_os("HOME").expect("HOME is set");
    PathBuf::from(home).join(".cache/corelane")
}

/// Returns the Python interpreter that has redis-py installed.
pub fn python() -> PathBuf {
    installed(cache().join("venv/bin/python"))
}

/// Returns the virtual environment that has the packages of `examples/shop`.
pub fn shop_packages() -> PathBuf {
    installed(cache().join("shop/venv"))
}

/// Returns the path of Envoy, from its Python package: neither Debian nor conda-forge has it.
pub fn envoy() -> PathBuf {
    installed(cache().join("venv/bin/envoy"))
}

/// Returns the path of `kube-apiserver`, `etcd`, `kubectl` or `helm`.
pub fn kubernetes(program: &str) -> PathBuf {
    installed(cache().join("kubernetes/bin").join(program))
}

/// Returns the path of `valkey-server`, which Debian 12 does not package.
pub fn valkey_server() -> PathBuf {
    installed(cache().join("valkey/bin/valkey-server"))
}

/// Returns the `node_modules` directory of the JavaScript clients.
pub fn node_modules() -> PathBuf {
    installed(cache().join("clients/node_modules"))
}

/// Returns the path of a curl that has HTTP/3.
pub fn http3_curl() -> PathBuf {
    installed(cache().join("curl/curl"))
}

/// Returns the path of oauth2-proxy.
pub fn oauth2_proxy() -> PathBuf {
    installed(cache().join("oauth2-proxy/bin/oauth2-proxy"))
}

/// Returns the path of libfaketime, which skews a program's wall clock through `LD_PRELOAD`.
pub fn faketime() -> String {
    installed("/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1").display().to_string()
}

/// Returns the absolute path of a file that `./test setup` installs.
#[track_caller]
pub fn installed(path: impl Into<PathBuf>) -> PathBuf {
    let path = path.into();
    crate::tier::assert_not_basic(path.file_name().unwrap_or_default().display());
    assert!(path.exists(), "{} is missing: ./test setup installs it", path.display());
    path
}

/// Runs a program to completion and returns its output. Panics after [`BUSY`] times `limit`.
#[track_caller]
pub fn run(command: &mut Command, limit: Duration) -> Output {
    let (displayed, limit) = (format!("{command:?}"), limit * BUSY);
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| {
            panic!("{displayed}: {error} (./test setup installs programs for tests with a mark)")
        });
    let (mut out, mut err) = (child.stdout.take(), child.stderr.take());
    let stdout = std::thread::spawn(move || drain(out.as_mut().expect("piped")));
    let stderr = std::thread::spawn(move || drain(err.as_mut().expect("piped")));
    let end = Instant::now() + limit;
    let status = loop {
        if let Some(status) = child.try_wait().expect("wait") {
            break status;
        }
        if Instant::now() > end {
            child.kill().expect("end what took too long");
            child.wait().expect("wait");
            let text = String::from_utf8_lossy(&stdout.join().expect("reader")).into_owned();
            panic!("{displayed}: not done within {limit:?}; it wrote:\n{text}");
        }
        std::thread::sleep(Duration::from_millis(10));
    };
    Output {
        status,
        stdout: stdout.join().expect("reader"),
        stderr: stderr.join().expect("reader"),
    }
}

/// Runs a program that must succeed; returns its standard output.
#[track_caller]
pub fn must(command: &mut Command, limit: Duration) -> String {
    let displayed = format!("{command:?}");
    let output = run(command, limit);
    let (out, err) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{displayed}: {}\n{out}\n{err}", output.status);
    out.into_owned()
}

fn drain(from: &mut impl std::io::Read) -> Vec<u8> {
    let mut all = Vec::new();
    from.read_to_end(&mut all).expect("read a program's output");
    all
}

/// An IP address reserved for documentation (RFC 5737), which [`alone`] makes a local address in
/// the test's network namespace.
pub const OWN_ADDRESS: &str = "192.0.2.7";

/// Runs the ignored test `in_a_network_of_its_own::DRIVER` of `module` in a new network namespace,
/// where all ports are free and [`OWN_ADDRESS`] is a local address.
#[track_caller]
pub fn alone(module: &str, driver: &str) {
    crate::needs_root();
    // Test names omit the crate name.
    let inner = module.split_once("::").map_or(String::new(), |(_, path)| format!("{path}::"));
    let test = format!("{inner}in_a_network_of_its_own::{driver}");
    const LOOPBACK_UP: &str = "import fcntl, socket, struct, sys\n\
        interface = struct.pack('16sH14s', b'lo', 0x41, b'') # IFF_UP, IFF_RUNNING\n\
        fcntl.ioctl(socket.socket(), 0x8914, interface) # SIOCSIFFLAGS\n\
        address = socket.inet_aton(sys.argv[1])\n\
        alias = struct.pack('16sH2x4s8x', b'lo:1', socket.AF_INET, address)\n\
        fcntl.ioctl(socket.socket(), 0x8916, alias) # SIOCSIFADDR";
    let mut command = Command::new("unshare");
    command.args([
        "--net",
        "bash",
        "-c",
        "\"$0\" -c \"$1\" \"$4\" && exec \"$2\" --ignored --exact \"$3\"",
    ]);
    command.arg(python()).arg(LOOPBACK_UP);
    command.arg(std::env::current_exe().expect("this program")).arg(test).arg(OWN_ADDRESS);
    let text = must(&mut command, Duration::from_secs(60));
    assert!(text.contains("test result: ok. 1 passed"), "{text}");
}
